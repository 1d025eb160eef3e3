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
//!   PUT ?ttl, POST ?renew        PutTtl, RenewKey
//! ```
//!
//! Metrics and logs use the method names in the right column. `handlers/key_ttl.rs` has the rules
//! for the lease of a put with `ttl`.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use prost::Message;

use super::error::Error;
use super::handlers::key_list::{KeyItems, KeysResponse};
use super::handlers::key_ttl::{PutTtlRequest, RenewKeyRequest};
use super::key_query::{KeyQuery, KeyVerb, encode_next, percent_decode};
use super::methods::{Method, Response};
use super::response::EncodeResponse;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::etcdserverpb::request_op::Request::{RequestDeleteRange, RequestPut};
use crate::proto::etcdserverpb::{self as pb, request_op};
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

/// The result of a [`KeyCall`]. The `i64` in a variant is the key's `mod_revision`.
#[derive(Debug)]
pub enum KeyResult {
    /// A read has found this value.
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
            let problem = "prefix and renew take no If-Match or If-None-Match; leave them out";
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
            (KeyQuery::Ttl(_), _) => Method::PutTtl,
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
        let query_bytes = match &self.query {
            KeyQuery::List(request) | KeyQuery::Wait(request) => return request.encoded_len(),
            KeyQuery::Ttl(_) => FIELD_BYTES,
            KeyQuery::None | KeyQuery::Stale | KeyQuery::Renew => 0,
        };
        query_bytes + (self.allowed.listed().len() + 1) * (self.key.len() + FIELD_BYTES)
    }

    /// Returns the encoded request of the [method](KeyCall::method). Only a put uses `value`.
    #[must_use]
    pub fn request(&self, value: Bytes) -> Bytes {
        let key = || self.key.clone();
        let put = pb::PutRequest { key: key(), value, ..Default::default() };
        let delete = pb::DeleteRangeRequest { key: key(), ..Default::default() };
        Bytes::from(match (&self.query, self.method()) {
            (KeyQuery::List(request) | KeyQuery::Wait(request), _) => request.encode_to_vec(),
            (&KeyQuery::Ttl(ttl_s), _) => {
                PutTtlRequest { txn: self.conditional_txn(RequestPut(put)), ttl_s }.encode_to_vec()
            }
            (KeyQuery::Renew, _) => RenewKeyRequest { key: key() }.encode_to_vec(),
            (_, Method::Txn) if self.verb == KeyVerb::Put => {
                self.conditional_txn(RequestPut(put)).encode_to_vec()
            }
            (_, Method::Txn) => self.conditional_txn(RequestDeleteRange(delete)).encode_to_vec(),
            (_, Method::Put) => put.encode_to_vec(),
            (_, Method::DeleteRange) => delete.encode_to_vec(),
            (query, _) => {
                let serializable = *query == KeyQuery::Stale;
                pb::RangeRequest { key: key(), serializable, ..Default::default() }.encode_to_vec()
            }
        })
    }

    /// Returns a transaction that executes `write` only if the key has one of the allowed
    /// revisions.
    ///
    /// etcd's compares cannot express "or". So "one of these revisions" is written as the failure
    /// branch of "none of these revisions".
    fn conditional_txn(&self, write: request_op::Request) -> pb::TxnRequest {
        let differs = |revision: &i64| pb::Compare {
            result: CompareResult::NotEqual.into(),
            target: CompareTarget::Mod.into(),
            key: self.key.clone(),
            target_union: Some(TargetUnion::ModRevision(*revision)),
            range_end: Bytes::new(),
        };
        let compare = self.allowed.listed().iter().map(differs).collect();
        let write = vec![pb::RequestOp { request: Some(write) }];
        let (success, failure) = match self.allowed {
            RevisionSet::Only(_) => (Vec::new(), write),
            RevisionSet::Except(_) => (write, Vec::new()),
        };
        pb::TxnRequest { compare, success, failure }
    }

    /// Interprets the response to the [request](KeyCall::request). For a read, also returns the
    /// store's revision at which it was served.
    #[must_use]
    pub fn result(&self, response: &Response) -> (KeyResult, Option<i64>) {
        match response {
            Response::Range(_) => {
                let mut range: pb::RangeResponse = decode(response);
                let entry = range.kvs.pop().map(|entry| (entry.mod_revision, entry.value));
                (self.read(entry), range.header.map(|header| header.revision))
            }
            Response::ListKeys(page) | Response::WaitKeys(page) => {
                (self.read_page(page), Some(page.revision.cast_signed()))
            }
            Response::RenewKey(true) => (KeyResult::Renewed, None),
            Response::RenewKey(false) => (KeyResult::NotLeased, None),
            _ => (self.written(response), None),
        }
    }

    /// Interprets the response to a put or a delete.
    fn written(&self, response: &Response) -> KeyResult {
        let header = match self.method() {
            Method::Put => decode::<pb::PutResponse>(response).header,
            Method::Txn | Method::PutTtl => match decode::<pb::TxnResponse>(response) {
                txn if txn.responses.is_empty() => return KeyResult::PreconditionFailed,
                txn => txn.header,
            },
            _ => None,
        };
        let revision = header.unwrap_or_default().revision;
        match (self.verb, &self.allowed) {
            (KeyVerb::Delete, _) => KeyResult::Deleted,
            (_, RevisionSet::Only(only)) if only.contains(&MISSING) => KeyResult::Created(revision),
            _ => KeyResult::Written(revision),
        }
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
            query in proptest::option::of("ttl=[1-8][0-9]{0,9}"),
        ) {
            let path = key.iter().map(|byte| format!("%{byte:02x}")).collect::<Vec<_>>().concat();
            let tags = Some(tags.as_bytes());
            let call = KeyCall::parse(KeyVerb::Put, path.as_bytes(), query.as_deref(), None, tags).unwrap();
            prop_assert_eq!(&call.key, &key);
            prop_assert!(call.request(vec![0; 20_000].into()).len() <= call.overhead_bytes() + 20_000);
        }
    }
}
