//! Checks every response against a [model](crate::model) of the store. A write must return the result that the model computed for its command. A linearizable read must be served from a store that has every entry committed before the read arrived.
//!
//! This also finds wrong responses that the linearizability checker would miss, because no other operation contradicts them.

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
    /// For each request: the last index that any server had applied when the request arrived, and the revision at that index.
    asked: BTreeMap<RequestId, (Index, i64)>,
    /// The committed single-key writes of the workload, by revision.
    changes: BTreeMap<Revision, Call>,
    /// The values of all committed `Set`s. Clients send each value once, so a repeat means that a write was applied twice.
    values: BTreeSet<Value>,
    /// The revision that the format upgrade consumed. No client operation accounts for it.
    pub(super) upgrade: Option<Revision>,
    /// The other revisions that no operation in the history accounts for, such as those of leases and locks.
    pub(super) unrecorded: Vec<Revision>,
    /// The expected result of each committed transaction, keyed by its encoded request. Clients send each transaction once.
    txns: BTreeMap<Vec<u8>, Applied>,
}

impl Answers {
    pub(super) fn new(model: Model) -> Answers {
        Answers { model, ..Answers::default() }
    }

    /// Applies the commands of a newly committed entry to the model. Call it once, when the first server applies the entry. Fails if a write is applied twice.
    pub(super) fn commits(&mut self, entry: &Entry) -> Result<(), String> {
        for command in entry.commands().map_while(Result::ok) {
            let before = self.model.revision();
            let applied = self.model.apply(&command);
            let command = if let Command::By(_, command) = command { *command } else { command };
            match (&command, recorded_write(&command)) {
                // A command that failed authorization does not count as applied: the member may propose it again with another user.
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

    /// Records what was committed when `request` arrived.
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

    /// Checks the result of a workload call against the model, and converts it for the history.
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
                // Concatenated protobuf messages decode as one merged message.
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

    /// Converts a quota rejection into the store error that the model expects. If the rejection omits the usage figures, only its prefix can be checked.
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

    /// Checks a definite failure: a transaction that was committed must not be reported as failed.
    fn refuses(&self, request: &Request, error: &Error) -> Result<Return, String> {
        match request {
            Request::Txn(txn) if self.txns.contains_key(&txn.encode_to_vec()) => {
                Err(format!("a committed transaction is reported as not done: {error:?}"))
            }
            _ => Ok(Return::NotDone),
        }
    }

    /// Checks the response to a range read. `floor` is the revision that was committed when the request arrived.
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

    /// Checks the result of a transaction. A read-only one must match the model at some revision from `floor` on. Any other must match the result that the model computed when it was committed.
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

/// Converts the response to a single-key request or a list into a result for the history.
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

/// Returns the workload call that corresponds to `command`, if the command writes a key that the history tracks.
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

/// Returns whether a transaction changed the store. If so, the revision in its header is the revision of that change.
fn has_written(response: &TxnResponse) -> bool {
    response.responses.iter().any(|operation| match &operation.response {
        Some(Response::ResponsePut(_)) => true,
        Some(Response::ResponseDeleteRange(deleted)) => deleted.deleted > 0,
        Some(Response::ResponseTxn(inner)) => has_written(inner),
        Some(Response::ResponseRange(_)) | None => false,
    })
}
