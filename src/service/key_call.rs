//! Translates a plain HTTP request for `/kv/KEY` into one call of the service, and that call's
//! response into an HTTP result.
//!
//! The entity tag of a key is its `mod_revision`. Preconditions follow RFC 9110, section 13:
//!
//! ```text
//!   GET, HEAD, also ?stale       Range; the preconditions are evaluated on its result
//!   PUT, DELETE                  Put, DeleteRange
//!   these with a precondition    Txn, so that apply evaluates it together with the write
//!   GET ?prefix, GET ?since      ListKeys, WaitKeys
//!   PUT ?ttl, GET ?ttl           PutTtl, ReadTtl
//!   POST ?renew                  RenewKey
//!   POST ?add, GET ?renew        ExtendedTxn
//! ```
//!
//! Metrics and logs use the method names in the right column.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use prost::Message;

use super::error::Error;
use super::handlers::key_list::{KeyItems, KeysResponse};
use super::key_query::{AddQuery, KeyQuery, KeyVerb, encode_next, percent_decode};
use super::methods::{Method, Response};
use super::response::{EncodeResponse, MessageChunk};
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request as Operation;
use crate::proto::etcdserverpb::response_op::Response as OperationResult;
use crate::proto::etcdserverpb::{self as pb, RequestOp};
use crate::proto::mokv::v1::{AddRequest, RenewRequest};
use crate::store::parse_number;
use crate::types::MAX_KEY_BYTES;

/// The maximum number of revisions in one precondition header. Each becomes a compare, and a
/// transaction allows 128 by default.
const MAX_TAGS: usize = 100;
/// The `mod_revision` of a missing key in a compare.
const MISSING: i64 = 0;
/// An upper bound for the encoded size of a compare or an operation, not counting its key and
/// value.
const FIELD_BYTES: usize = 32;

/// A parsed HTTP request for one key or prefix, without its body.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyCall {
    /// The operation on the key.
    pub verb: KeyVerb,
    key: Bytes,
    query: KeyQuery,
    /// The revisions that satisfy `If-Match` alone.
    if_match: RevisionSet,
    /// The revisions that satisfy both `If-Match` and `If-None-Match`.
    allowed: RevisionSet,
}

/// The result of a [`KeyCall`], with the values for the headers of its response.
#[derive(Debug)]
pub struct KeyReply {
    /// The outcome, which determines the status and the body.
    pub result: KeyResult,
    /// For a read, the store's revision at which it was served.
    pub revision: Option<i64>,
    /// The seconds until the key expires, if the call reports them.
    pub ttl_s: Option<i64>,
}

/// The outcome of a [`KeyCall`]. An unnamed `i64` in a variant is the key's `mod_revision`.
#[derive(Debug)]
pub enum KeyResult {
    /// A read has found this value, or an add has stored it.
    Value(i64, Bytes),
    /// A read has found no key. This takes precedence over its preconditions (RFC 9110, section
    /// 13.2.1).
    NotFound,
    /// A read of a prefix has found this page.
    List(KeyPage),
    /// The key's revision matches `If-None-Match`, so the client already has the value.
    NotModified(i64),
    /// A put with `If-None-Match: *` was applied.
    Created(i64),
    /// Any other put was applied. The result does not say whether the key existed, because that
    /// would require the permission to read.
    Written(i64),
    /// The key was deleted, or had no value.
    Deleted,
    /// The key's lease was renewed.
    Renewed,
    /// The key has no lease to renew.
    NotLeased,
    /// An add was not applied, because its sum would lie outside its bounds.
    OutOfBounds {
        /// The present number of the key.
        value: i64,
    },
    /// Nothing was read or changed.
    PreconditionFailed,
}

/// A page of the keys with a prefix.
#[derive(Debug)]
pub struct KeyPage {
    /// The keys, in ascending order.
    pub items: KeyItems,
    /// The client wants no values.
    pub keys_only: bool,
    /// The value for the query parameter `after` that requests the next page, if there is one.
    pub next: Option<String>,
}

/// A set of values of `mod_revision`.
#[derive(Debug, PartialEq, Eq)]
enum RevisionSet {
    Only(BTreeSet<i64>),
    Except(BTreeSet<i64>),
}

impl KeyCall {
    /// Parses the path after `/kv/`, the query, and the values of `If-Match` and `If-None-Match`.
    ///
    /// # Errors
    /// When the key, the query or a header is invalid.
    pub fn parse(
        verb: KeyVerb,
        path: &[u8],
        query: Option<&str>,
        if_match: Option<&[u8]>,
        if_none_match: Option<&[u8]>,
    ) -> Result<KeyCall, Error> {
        let key = percent_decode(path).map(Bytes::from).ok_or_else(|| {
            Error::MalformedHeader("the key has a % without two hex digits; write it as %25".into())
        })?;

        let query = match query {
            None if verb != KeyVerb::Post => KeyQuery::None,
            text => KeyQuery::parse(verb, &key, text.unwrap_or_default())
                .map_err(Error::MalformedHeader)?,
        };

        let is_list = query.listing().is_some();
        if key.len() > MAX_KEY_BYTES || key.is_empty() && !is_list {
            return Err(Error::InvalidKey(key.len()));
        }

        if (is_list || query == KeyQuery::Renew) && if_match.or(if_none_match).is_some() {
            let problem =
                "prefix and POST ?renew take no If-Match or If-None-Match; leave them out";
            return Err(Error::MalformedHeader(problem.into()));
        }

        let if_match = if_match.map_or(Ok(RevisionSet::ALL), |header| {
            RevisionSet::parse("If-Match", header, EtagComparison::Strong)
        })?;
        let excluded = RevisionSet::parse(
            "If-None-Match",
            if_none_match.unwrap_or_default(),
            EtagComparison::Weak,
        )?;
        Ok(KeyCall { verb, key, query, allowed: if_match.without(&excluded), if_match })
    }

    /// Returns the method that serves the call.
    #[must_use]
    pub fn method(&self) -> Method {
        match (&self.query, self.verb) {
            (KeyQuery::List(_), _) => Method::ListKeys,
            (KeyQuery::Wait(_), _) => Method::WaitKeys,
            (KeyQuery::PutTtl(_), _) => Method::PutTtl,
            (KeyQuery::ReadTtl { .. }, _) => Method::ReadTtl,
            (KeyQuery::Add(_) | KeyQuery::ReadAndRenew, _) => Method::ExtendedTxn,
            (_, KeyVerb::Post) => Method::RenewKey,
            (_, KeyVerb::Get | KeyVerb::Head) => Method::Range,
            _ if self.allowed != RevisionSet::ALL => Method::Txn,
            (_, KeyVerb::Put) => Method::Put,
            (_, KeyVerb::Delete) => Method::DeleteRange,
        }
    }

    /// Returns an upper bound for the size of the encoded [request](KeyCall::request), not counting
    /// the value.
    #[must_use]
    pub fn overhead_bytes(&self) -> usize {
        let key_count = match &self.query {
            KeyQuery::List(request) | KeyQuery::Wait(request) => return request.encoded_len(),
            KeyQuery::ReadAndRenew => self.if_match.listed().len() + 2,
            KeyQuery::Add(_) => self.allowed.listed().len() + 4,
            _ => self.allowed.listed().len() + 1,
        };
        key_count * (self.key.len() + FIELD_BYTES)
    }

    /// Returns the encoded request of the [method](KeyCall::method). Only a put uses `value`.
    #[must_use]
    pub fn request(&self, value: Bytes) -> Bytes {
        let key = || self.key.clone();
        let put = pb::PutRequest { key: key(), value, ..Default::default() };
        let delete = pb::DeleteRangeRequest { key: key(), ..Default::default() };
        let get =
            |serializable| pb::RangeRequest { key: key(), serializable, ..Default::default() };
        let renew = RenewRequest { key: key() };
        let write = |operation| self.conditional_txn(&self.allowed, [operation]).encode_to_vec();

        Bytes::from(match (&self.query, self.method()) {
            (KeyQuery::List(request) | KeyQuery::Wait(request), _) => request.encode_to_vec(),
            (&KeyQuery::PutTtl(ttl_s), _) => {
                write(Operation::RequestPut(pb::PutRequest { ttl: Some(ttl_s), ..put }))
            }
            (KeyQuery::Add(add), _) => write(self.bounded_add(add)),
            (KeyQuery::Renew, _) => renew.encode_to_vec(),
            // `If-None-Match` only spares the client the value, so it does not prevent the renewal.
            (KeyQuery::ReadAndRenew, _) => {
                let operations =
                    [Operation::RequestRange(get(false)), Operation::RequestRenew(renew)];
                self.conditional_txn(&self.if_match, operations).encode_to_vec()
            }
            (&KeyQuery::ReadTtl { is_stale }, _) => get(is_stale).encode_to_vec(),
            (_, Method::Txn) if self.verb == KeyVerb::Put => write(Operation::RequestPut(put)),
            (_, Method::Txn) => write(Operation::RequestDeleteRange(delete)),
            (_, Method::Put) => put.encode_to_vec(),
            (_, Method::DeleteRange) => delete.encode_to_vec(),
            (query, _) => get(*query == KeyQuery::Stale).encode_to_vec(),
        })
    }

    /// Returns a transaction that executes `operations` only if the key has one of the `allowed`
    /// revisions.
    ///
    /// etcd's compares cannot express "or". So "one of these revisions" is written as the failure
    /// branch of "none of these revisions".
    fn conditional_txn(
        &self,
        allowed: &RevisionSet,
        operations: impl IntoIterator<Item = Operation>,
    ) -> pb::TxnRequest {
        let differs = |revision: &i64| pb::Compare {
            result: CompareResult::NotEqual.into(),
            target: CompareTarget::Mod.into(),
            key: self.key.clone(),
            target_union: Some(TargetUnion::ModRevision(*revision)),
            range_end: Bytes::new(),
        };
        let compare = allowed.listed().iter().map(differs).collect();
        let (success, failure) = match allowed {
            RevisionSet::Only(_) => (Vec::new(), branch(operations)),
            RevisionSet::Except(_) => (branch(operations), Vec::new()),
        };
        pb::TxnRequest { compare, success, failure }
    }

    /// Returns an operation that adds to the key if the sum lies within the bounds, and otherwise
    /// reads the key.
    fn bounded_add(&self, &AddQuery { amount, min, max, ttl_s }: &AddQuery) -> Operation {
        let key = || self.key.clone();
        let add = Operation::RequestAdd(AddRequest { key: key(), amount, ttl: ttl_s });

        // The compares are strict, and test the value before the add. A limit may exceed 64 bits.
        // If every value passes it, it needs no compare. If none does, it is clamped.
        let limit = |bound: i64, margin: i128| i128::from(bound) - i128::from(amount) + margin;
        let above = min.and_then(|min| i64::try_from(limit(min, -1).min(i64::MAX.into())).ok());
        let below = max.and_then(|max| i64::try_from(limit(max, 1).max(i64::MIN.into())).ok());

        let limits = [(CompareResult::Greater, above), (CompareResult::Less, below)];
        let compare = Vec::from_iter(limits.into_iter().filter_map(|(result, limit)| {
            let target_union = Some(TargetUnion::Number(limit?));
            Some(pb::Compare {
                result: result.into(),
                key: key(),
                target_union,
                ..Default::default()
            })
        }));
        if compare.is_empty() {
            return add;
        }

        let get = Operation::RequestRange(pb::RangeRequest { key: key(), ..Default::default() });
        Operation::RequestTxn(pb::TxnRequest {
            compare,
            success: branch([add]),
            failure: branch([get]),
        })
    }

    /// Interprets the response to the [request](KeyCall::request).
    #[must_use]
    pub fn reply(&self, response: &Response) -> KeyReply {
        let (result, revision, ttl_s) = match response {
            Response::Range(_) => {
                let range: pb::RangeResponse = decode(response);
                (self.read_range(&range), Some(revision_in(range.header)), None)
            }
            Response::ReadTtl(read) => {
                (self.read_range(&read.range), Some(revision_in(read.range.header)), read.ttl_s)
            }
            Response::ListKeys(page) | Response::WaitKeys(page) => {
                (self.read_page(page), Some(page.revision.cast_signed()), None)
            }
            Response::RenewKey(0) => (KeyResult::NotLeased, None, None),
            Response::RenewKey(ttl_s) => (KeyResult::Renewed, None, Some(*ttl_s)),
            Response::Txn(MessageChunk::Whole(txn))
            | Response::ExtendedTxn(MessageChunk::Whole(txn))
            | Response::PutTtl(txn) => {
                let revision = revision_in(txn.header);
                let read_at = (self.query == KeyQuery::ReadAndRenew).then_some(revision);
                (self.executed(txn, revision), read_at, renewed_ttl_s(txn))
            }
            Response::Put(put) => (self.written(revision_in(put.header)), None, None),
            Response::DeleteRange(_) => (KeyResult::Deleted, None, None),
            _ => unreachable!("no other response belongs to a call for one key"),
        };
        KeyReply { result, revision, ttl_s }
    }

    /// Interprets the response to a [conditional transaction](KeyCall::conditional_txn), by the
    /// result of its first operation.
    fn executed(&self, txn: &pb::TxnResponse, revision: i64) -> KeyResult {
        match txn.responses.first().and_then(|first| first.response.as_ref()) {
            None => KeyResult::PreconditionFailed,
            Some(OperationResult::ResponseTxn(bounded)) => self.executed(bounded, revision),
            Some(OperationResult::ResponseAdd(add)) => {
                KeyResult::Value(revision, add.sum.to_string().into())
            }
            Some(OperationResult::ResponseRange(range)) if self.verb == KeyVerb::Post => {
                KeyResult::OutOfBounds { value: number_in(range).unwrap_or(0) }
            }
            Some(OperationResult::ResponseRange(range)) => self.read_range(range),
            Some(OperationResult::ResponseDeleteRange(_)) => KeyResult::Deleted,
            Some(_) => self.written(revision),
        }
    }

    /// Returns the result of a put that was applied at `revision`.
    fn written(&self, revision: i64) -> KeyResult {
        match &self.allowed {
            RevisionSet::Only(only) if only.contains(&MISSING) => KeyResult::Created(revision),
            _ => KeyResult::Written(revision),
        }
    }

    fn read_range(&self, range: &pb::RangeResponse) -> KeyResult {
        self.read(range.kvs.first().map(|entry| (entry.mod_revision, entry.value.clone())))
    }

    /// Interprets the response to a list or a long poll, which may be for a prefix or for one key.
    fn read_page(&self, page: &KeysResponse) -> KeyResult {
        let mut items = KeyItems(page.items.clone());
        let Some(request) = self.query.listing() else {
            return self.read(items.next().map(|(_, value, at)| (at.cast_signed(), value)));
        };
        let next =
            (!page.next.is_empty()).then(|| encode_next(&self.key, page.revision, &page.next));
        KeyResult::List(KeyPage { items, keys_only: request.keys_only, next })
    }

    /// Applies the preconditions to the `mod_revision` and value that a read has found, if any.
    fn read(&self, entry: Option<(i64, Bytes)>) -> KeyResult {
        match entry {
            None => KeyResult::NotFound,
            Some((at, value)) if self.allowed.contains(at) => KeyResult::Value(at, value),
            Some((at, _)) if self.if_match.contains(at) => KeyResult::NotModified(at),
            Some(_) => KeyResult::PreconditionFailed,
        }
    }
}

/// The way in which HTTP compares entity tags (RFC 9110, section 8.8.3.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EtagComparison {
    /// A weak tag, such as `W/"7"`, matches no revision.
    Strong,
    /// A weak tag matches the same revision as a strong one.
    Weak,
}

impl RevisionSet {
    const ALL: RevisionSet = RevisionSet::Except(BTreeSet::new());

    /// Returns the revisions that the header `name` matches. It is `*`, or a list of entity tags.
    fn parse(name: &str, text: &[u8], comparison: EtagComparison) -> Result<RevisionSet, Error> {
        let malformed = |problem: &str| Error::MalformedHeader(format!("{name} {problem}"));
        let mut rest = text.trim_ascii();
        let mut revisions = BTreeSet::new();
        if rest == b"*" {
            return Ok(RevisionSet::Except([MISSING].into()));
        }
        // HTTP allows empty elements in a list, so skip any run of commas and spaces.
        while let Some(start) = rest.iter().position(|byte| !b", \t".contains(byte)) {
            let weak = rest[start..].strip_prefix(b"W/");
            let (tag, after) = split_tag(weak.unwrap_or(&rest[start..])).ok_or_else(|| {
                malformed("is malformed; give * or revisions in double quotes, as in the ETag")
            })?;
            let is_comparable = comparison == EtagComparison::Weak || weak.is_none();
            if is_comparable && let Some(revision) = revision_of(tag) {
                revisions.insert(revision);
            }
            if revisions.len() > MAX_TAGS {
                return Err(malformed(&format!("has more than {MAX_TAGS} revisions")));
            }
            rest = after;
        }
        Ok(RevisionSet::Only(revisions))
    }

    fn listed(&self) -> &BTreeSet<i64> {
        let (RevisionSet::Only(listed) | RevisionSet::Except(listed)) = self;
        listed
    }

    fn contains(&self, revision: i64) -> bool {
        self.listed().contains(&revision) == matches!(self, RevisionSet::Only(_))
    }

    fn without(&self, other: &RevisionSet) -> RevisionSet {
        use RevisionSet::{Except, Only};
        match (self, other) {
            (Only(own), Only(other)) => Only(own - other),
            (Only(own), Except(other)) => Only(own & other),
            (Except(own), Only(other)) => Except(own | other),
            (Except(own), Except(other)) => Only(other - own),
        }
    }
}

/// Splits a list after its first quoted tag. A tag may contain commas, and has no escapes.
fn split_tag(list: &[u8]) -> Option<(&[u8], &[u8])> {
    let list = list.strip_prefix(b"\"")?;
    let (tag, rest) = list.split_at(list.iter().position(|byte| *byte == b'"' || *byte <= b' ')?);
    let rest = rest.strip_prefix(b"\"")?.trim_ascii_start();
    matches!(rest, [] | [b',', ..]).then_some((tag, rest))
}

/// Returns the revision that an entity tag stands for. HTTP compares tags as text, so `07` and `+7`
/// match no revision.
fn revision_of(tag: &[u8]) -> Option<i64> {
    if !matches!(tag, [b'1'..=b'9', ..]) {
        return None;
    }
    str::from_utf8(tag).ok()?.parse().ok()
}

fn branch(operations: impl IntoIterator<Item = Operation>) -> Vec<RequestOp> {
    operations.into_iter().map(|operation| RequestOp { request: Some(operation) }).collect()
}

fn revision_in(header: Option<pb::ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

/// Returns the number of a key that a numeric comparison has accepted, or `None` if the key is
/// missing.
fn number_in(range: &pb::RangeResponse) -> Option<i64> {
    parse_number(&range.kvs.first()?.value)
}

/// Returns the TTL that the last operation of a transaction has restarted, if it has.
fn renewed_ttl_s(txn: &pb::TxnResponse) -> Option<i64> {
    match txn.responses.last()?.response.as_ref()? {
        OperationResult::ResponseRenew(renewal) if renewal.ttl > 0 => Some(renewal.ttl),
        _ => None,
    }
}

/// Converts a response into its protobuf message, by encoding and decoding it. This copies a value
/// once, as gRPC does.
fn decode<M: Message + Default>(response: &Response) -> M {
    let mut encoded = BytesMut::with_capacity(response.len_bytes());
    response.put(&mut encoded, |_, _| {});
    M::decode(encoded.freeze()).expect("the response for one key is not sent in parts")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_list_matches_the_revisions_of_its_exact_tags() {
        let parse =
            |text: &str, comparison| RevisionSet::parse("If-Match", text.as_bytes(), comparison);
        for (text, strong, weak) in [
            ("", vec![], vec![]),
            (", \"7\"\t,,W/\"8\" ,", vec![7], vec![7, 8]),
            (r#""1,2", "*", "", "ö\", "3""#, vec![3], vec![3]),
            (r#""0", "07", "+7", "-7", "9223372036854775808""#, vec![], vec![]),
        ] {
            assert_eq!(
                parse(text, EtagComparison::Strong),
                Ok(RevisionSet::Only(BTreeSet::from_iter(strong)))
            );
            assert_eq!(
                parse(text, EtagComparison::Weak),
                Ok(RevisionSet::Only(BTreeSet::from_iter(weak)))
            );
        }
        for text in ["7", "\"7", "\"7\" \"8\"", "\"7 \"", "w/\"7\"", "W/", "*, \"7\"", "W/*"] {
            assert!(parse(text, EtagComparison::Weak).is_err(), "{text}");
        }
        let list = |len| (1..=len).map(|it| format!("\"{it}\"")).collect::<Vec<_>>().join(",");
        assert!(
            parse(&list(MAX_TAGS), EtagComparison::Weak).is_ok()
                && parse(&list(MAX_TAGS + 1), EtagComparison::Weak).is_err()
        );
    }

    proptest! {
        #[test]
        fn any_key_is_decoded_and_its_request_is_within_the_estimate(
            key in proptest::collection::vec(any::<u8>(), 1..200),
            tags in "(\"[1-8][0-9]{0,18}\",){0,3}",
            (verb, query) in prop_oneof![
                (Just(KeyVerb::Put), proptest::option::of("ttl=[1-8][0-9]{0,9}")),
                (Just(KeyVerb::Post), "add=-?[1-8][0-9]{18}&min=-9&max=9&ttl=9y".prop_map(Some)),
                (Just(KeyVerb::Get), "ttl|renew".prop_map(Some)),
            ],
        ) {
            let path = key.iter().map(|byte| format!("%{byte:02x}")).collect::<Vec<_>>().concat();
            let tags = Some(tags.as_bytes());
            let call = KeyCall::parse(verb, path.as_bytes(), query.as_deref(), None, tags).unwrap();
            prop_assert_eq!(&call.key, &key);
            let value_bytes = if verb == KeyVerb::Put { 20_000 } else { 0 };
            let request = call.request(vec![0; value_bytes].into());
            prop_assert!(request.len() <= call.overhead_bytes() + value_bytes);
        }
    }
}
