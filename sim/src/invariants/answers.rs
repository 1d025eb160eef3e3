//! Each request is answered truthfully: a write with the result that a [model](crate::model) of the
//! store has for its command, and a read from a store with all that was committed before.
//!
//! This finds false answers that no client would notice, because no other request shows them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;

use crate::history::{Call, Return, Value};
use crate::model::{Model, header};
use crate::requests::is_drawn;
use crate::values::{decode, decode_key, decode_only, decode_value};
use crate::workload::RequestId;
use mokv::proto::api;
use mokv::proto::etcdserverpb::response_op::Response;
use mokv::proto::etcdserverpb::{
    self as pb, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use mokv::service::{Error, Outcome, QuotaRefusal, Request};
use mokv::store::{Applied, Effect, StoreError, is_read_only};
use mokv::types::{Command, Entry, Index, Revision};

/// The requests that servers received, and the results of all committed commands.
#[derive(Clone, Debug, Default)]
pub(super) struct Answers {
    pub(super) model: Model,
    /// The last entry that any server had applied when a request arrived, and the revision after it.
    asked: BTreeMap<RequestId, (Index, i64)>,
    /// The writes of single keys, by revision.
    changes: BTreeMap<Revision, Call>,
    /// The values that were set. Each is sent once.
    values: BTreeSet<Value>,
    /// The revision of the upgrade, which no client sent.
    pub(super) upgrade: Option<Revision>,
    /// The other revisions that no call of the history made: those of leases and locks.
    pub(super) unrecorded: Vec<Revision>,
    /// The results of transactions, by their encoding. Each is sent once.
    txns: BTreeMap<Vec<u8>, Applied>,
}

impl Answers {
    pub(super) fn new(model: Model) -> Answers {
        Answers { model, ..Answers::default() }
    }

    /// Applies the commands of an entry to the model, when a server is the first to apply it.
    pub(super) fn commits(&mut self, entry: &Entry) -> Result<(), String> {
        for command in entry.commands().map_while(Result::ok) {
            let before = self.model.revision();
            let applied = self.model.apply(&command);
            let command = if let Command::By(_, command) = command { *command } else { command };
            match (&command, recorded_write(&command)) {
                // The member may log it again, with another user.
                _ if matches!(applied.result, Err(StoreError::Auth(_))) => {}
                (Command::Txn(request), _) if is_drawn(request) => {
                    if self.txns.insert(request.encode_to_vec(), applied).is_some() {
                        return Err(format!("a transaction is applied twice: {request:?}"));
                    }
                }
                (_, Some(call @ Call::Set { value, .. })) if !self.values.insert(value) => {
                    return Err(format!("{call} is applied twice"));
                }
                _ if self.model.revision() == before => {}
                (_, Some(call)) => _ = self.changes.insert(applied.revision, call),
                (Command::Upgrade(_), _) => self.upgrade = Some(applied.revision),
                _ => self
                    .unrecorded
                    .extend((before.cast_unsigned() + 1..=applied.revision.0).map(Revision)),
            }
        }
        Ok(())
    }

    pub(super) fn asks(&mut self, request: RequestId, committed: Index) {
        self.asked.insert(request, (committed, self.model.revision()));
    }

    /// Checks that a store with the entries up to `applied` may serve a linearizable read.
    pub(super) fn serves(&self, request: RequestId, applied: Index) -> Result<(), String> {
        match self.asked[&request] {
            (committed, _) if applied < committed => Err(format!(
                "read {} is served from entry {applied}; {committed} was committed before",
                request.0
            )),
            _ => Ok(()),
        }
    }

    /// Checks the result of a call of the history, and returns its answer.
    pub(super) fn answers(
        &mut self,
        id: RequestId,
        call: Call,
        request: &Request,
        result: Result<Vec<Bytes>, Error>,
    ) -> Result<Return, String> {
        let (_, floor) = self.asked[&id];
        let result = match result {
            Ok(messages) => Ok(messages),
            Err(error @ Error::Store(StoreError::Auth(_))) => return self.refuses(request, &error),
            Err(Error::Store(error)) => Err(error),
            Err(Error::PrefixQuotaExceeded(refusal)) => Err(self.quota_error(request, *refusal)?),
            Err(Error::KeyNotFound) => return Ok(Return::Read(None)),
            Err(error) if error.outcome() == Outcome::Unknown => return Ok(Return::Unknown),
            Err(error) => return self.refuses(request, &error),
        };
        match (request, result) {
            (Request::Txn(txn), Ok(messages)) => self.txn(txn, Ok(decode_only(&messages)?), floor),
            (Request::Txn(txn), Err(error)) => self.txn(txn, Err(error), floor),
            (Request::Range(range), Ok(messages)) => {
                self.range(call, range, decode_only(&messages)?, floor)
            }
            (Request::RangeStream(range), Ok(messages)) => {
                // Protobuf merges messages in a row.
                let merged: pb::RangeStreamResponse = decode(&messages.concat().into())?;
                self.range(call, range, merged.range_response.unwrap_or_default(), floor)
            }
            (Request::Range(range) | Request::RangeStream(range), Err(error)) => {
                self.model.check_range(range, &Err(error), floor).map(|()| Return::Read(None))
            }
            (Request::Compact(_), _) => Ok(Return::Read(None)),
            (_, Err(error)) => Err(format!("{call} fails: {error}")),
            (_, Ok(messages)) => match plain_answer(request, &messages)? {
                Return::Written(at) if self.changes.get(&at) != Some(&call) => Err(format!(
                    "{call} returns {at}, which is the revision of another write, or of none"
                )),
                answer => Ok(answer),
            },
        }
    }

    /// Returns the store's error behind a refusal by a quota. If that hides the figures, only its prefix can be checked.
    fn quota_error(&self, request: &Request, refusal: QuotaRefusal) -> Result<StoreError, String> {
        let prefix = match refusal {
            QuotaRefusal::Shown(quota) => return Ok(StoreError::PrefixQuotaExceeded(quota.into())),
            QuotaRefusal::Hidden(prefix) => prefix,
        };
        let expected = match request {
            Request::Txn(txn) => self.txns.get(&txn.encode_to_vec()).map(|it| &it.result),
            _ => None,
        };
        match expected {
            Some(Err(error @ StoreError::PrefixQuotaExceeded(quota))) if quota.prefix == prefix => {
                Ok(error.clone())
            }
            _ => Err(format!("the quota of {prefix:?} refuses {request:?}; expected {expected:?}")),
        }
    }

    fn refuses(&self, request: &Request, error: &Error) -> Result<Return, String> {
        match request {
            Request::Txn(txn) if self.txns.contains_key(&txn.encode_to_vec()) => {
                Err(format!("a committed transaction is reported as not done: {error:?}"))
            }
            _ => Ok(Return::NotDone),
        }
    }

    /// Checks a range. `floor` is the revision that was committed before it arrived.
    fn range(
        &self,
        call: Call,
        request: &RangeRequest,
        response: RangeResponse,
        floor: i64,
    ) -> Result<Return, String> {
        let at = revision_of(response.header);
        if at < floor && !request.serializable {
            return Err(format!("a range is read at revision {at}; {floor} was committed before"));
        }
        let found = response.kvs.first().filter(|_| call != Call::Range);
        let found =
            found.map(|it| (decode_value(&it.value), Revision(it.mod_revision.cast_unsigned())));
        self.model.check_range(
            request,
            &Ok(RangeResponse { header: header(at), ..response }),
            at,
        )?;
        Ok(Return::Read(found))
    }

    fn txn(
        &mut self,
        request: &TxnRequest,
        result: Result<TxnResponse, StoreError>,
        floor: i64,
    ) -> Result<Return, String> {
        let at = result.as_ref().ok().map(|response| revision_of(response.header));
        let written = at.filter(|_| result.as_ref().is_ok_and(has_written));
        let result = result.map(|response| TxnResponse { header: header(0), ..response });
        let fits = |revision: i64| at.is_none_or(|at| at == revision);
        if is_read_only(request) {
            let mut revisions = floor..=self.model.revision();
            if !revisions.any(|it| fits(it) && self.model.may_read(request, &result, it)) {
                return Err(format!(
                    "no revision from {floor} on gives {result:?} at {at:?} for {request:?}"
                ));
            }
            return Ok(Return::Read(None));
        }
        let result = result.map(|response| Effect::Txn(Box::new(response)));
        let expected = self.txns.get(&request.encode_to_vec());
        if !expected.is_some_and(|it| it.result == result && fits(it.revision.0.cast_signed())) {
            return Err(format!("{request:?} returns {result:?} at {at:?}, not {expected:?}"));
        }
        Ok(written.map_or(Return::Read(None), |at| Return::Written(Revision(at.cast_unsigned()))))
    }
}

/// Decodes the response to a request for one key, or for a list.
fn plain_answer(request: &Request, messages: &[Bytes]) -> Result<Return, String> {
    let found = |it: &api::GetResponse| -> (Value, Revision) {
        (decode_value(&it.value), Revision(it.revision))
    };
    let (is_written, revision) = match request {
        Request::Get(_) => return Ok(Return::Read(Some(found(&decode_only(messages)?)))),
        Request::List(()) => {
            let all: Vec<api::GetResponse> =
                messages.iter().map(decode).collect::<Result<_, _>>()?;
            if !all.is_sorted_by(|one, next| one.key < next.key) {
                return Err("a list repeats a key, or is out of order".to_owned());
            }
            let listed =
                all.iter().filter_map(|it| Some((decode_key(it.key.as_bytes())?, found(it))));
            return Ok(Return::Listed(listed.collect()));
        }
        Request::Set(_) => (true, decode_only::<api::SetResponse>(messages)?.revision),
        Request::Delete(_) => {
            decode_only(messages).map(|it: api::DeleteResponse| (it.deleted, it.revision))?
        }
        Request::Put(_) => {
            (true, revision_of(decode_only::<pb::PutResponse>(messages)?.header).cast_unsigned())
        }
        Request::DeleteRange(_) => {
            let response: pb::DeleteRangeResponse = decode_only(messages)?;
            (response.deleted > 0, revision_of(response.header).cast_unsigned())
        }
        other => unreachable!("the history has no {other:?}"),
    };
    Ok(if is_written { Return::Written(Revision(revision)) } else { Return::Read(None) })
}

/// Returns the call of a command that writes a key of the history.
fn recorded_write(command: &Command) -> Option<Call> {
    match command {
        Command::Set { key, value } | Command::SetBy { key, value, .. } => {
            Some(Call::Set { key: decode_key(key)?, value: decode_value(value) })
        }
        Command::Delete { key } => Some(Call::Delete { key: decode_key(key)? }),
        _ => None,
    }
}

fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

/// Returns whether a transaction changed the store: its revision is then that of the change.
fn has_written(response: &TxnResponse) -> bool {
    response.responses.iter().any(|operation| match &operation.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(deleted)) => deleted.deleted > 0,
        Some(Response::ResponseTxn(inner)) => has_written(inner),
        Some(Response::ResponseRange(_)) | None => false,
    })
}
