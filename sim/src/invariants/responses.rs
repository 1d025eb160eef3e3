//! Checks every response against a [model](crate::model) of the store. A write must return the
//! result that the model computed for its command. A linearizable read must be served from a store
//! that has every entry committed before the read arrived.
//!
//! This also finds wrong responses that the linearizability checker would miss, because no other
//! operation contradicts them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use prost::Message;

use super::coverage::{CoverageCounters, CoveragePoint};
use crate::history::{CallResult, ClientCall, WorkloadValue};
use crate::model::{StoreModel, header};
use crate::requests::{is_of_session, marker_of};
use crate::values::{decode, decode_key, decode_only, decode_value};
use crate::workload::SimRequestId;
use mokv::proto::api;
use mokv::proto::etcdserverpb::compare::TargetUnion;
use mokv::proto::etcdserverpb::request_op::Request as Operation;
use mokv::proto::etcdserverpb::response_op::Response;
use mokv::proto::etcdserverpb::{
    self as pb, RangeRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse,
};
use mokv::service::{Error, PrefixQuotaError, Request, WriteOutcome};
use mokv::store::{ApplyOutcome, CommandEffect, StoreError, is_read_only};
use mokv::types::{Command, Index, Revision};

/// The requests that servers received, and the results of all committed commands.
#[derive(Clone, Debug, Default)]
pub(super) struct ResponseChecker {
    pub(super) model: StoreModel,
    /// For each request: the last index that any server had applied when the request arrived, and
    /// the revision at that index.
    arrivals: BTreeMap<SimRequestId, (Index, i64)>,
    /// The committed single-key writes of the workload, by revision.
    changes: BTreeMap<Revision, ClientCall>,
    /// The values of all committed `Set`s. Clients send each value once, so a repeat means that a
    /// write was applied twice.
    values: BTreeSet<WorkloadValue>,
    /// The revision that the format upgrade consumed. No client operation accounts for it.
    pub(super) upgrade_revision: Option<Revision>,
    /// The other revisions that no operation in the history accounts for, such as those of leases
    /// and locks.
    pub(super) unrecorded_revisions: Vec<Revision>,
    /// The expected results of each committed transaction, keyed by its encoded request. Clients
    /// send each transaction once, but a member may repeat one that only renews and reads keys.
    txns: BTreeMap<Vec<u8>, Vec<ApplyOutcome>>,
}

impl ResponseChecker {
    pub(super) fn new(model: StoreModel) -> ResponseChecker {
        ResponseChecker { model, ..ResponseChecker::default() }
    }

    /// Applies a newly committed command to the model. Call it once, when the first server applies
    /// its entry. Fails if a write is applied twice.
    pub(super) fn on_commit(
        &mut self,
        command: &Command,
        counts: &mut CoverageCounters,
    ) -> Result<(), String> {
        let before = self.model.revision();
        let applied = self.model.apply(command);
        let revisions = (before.cast_unsigned() + 1..=applied.revision.0).map(Revision);
        let command = if let Command::AsUser(_, command) = command { &**command } else { command };

        match (command, recorded_write(command)) {
            // A command that failed authorization does not count as applied: the member may propose
            // it again with another user.
            _ if matches!(applied.result, Err(StoreError::Auth(_))) => {}
            (Command::Txn(request), _) if marker_of(request).is_some() => {
                count_extensions(request, &applied, counts);
                if is_of_session(request) {
                    self.unrecorded_revisions.extend(revisions);
                }
                let outcomes = self.txns.entry(request.encode_to_vec()).or_default();
                outcomes.push(applied);
                if outcomes.len() > 1 && may_change_keys(request) {
                    return Err(format!("a transaction is applied twice: {request:?}"));
                }
            }
            (_, Some(call @ ClientCall::Set { value, .. })) if !self.values.insert(value) => {
                return Err(format!("{call} is applied twice"));
            }
            _ if self.model.revision() == before => {}
            (_, Some(call)) => _ = self.changes.insert(applied.revision, call),
            (Command::Upgrade(_), _) => self.upgrade_revision = Some(applied.revision),
            _ => self.unrecorded_revisions.extend(revisions),
        }
        Ok(())
    }

    /// Records what was committed when `request` arrived.
    pub(super) fn on_request(&mut self, request: SimRequestId, committed: Index) {
        self.arrivals.insert(request, (committed, self.model.revision()));
    }

    /// Checks that a store with the entries up to `applied` may serve a linearizable read.
    pub(super) fn check_linearizable_read(
        &self,
        request: SimRequestId,
        applied: Index,
    ) -> Result<(), String> {
        match self.arrivals[&request] {
            (committed, _) if applied < committed => Err(format!(
                "read {} is served from entry {applied}; {committed} was committed before",
                request.0
            )),
            _ => Ok(()),
        }
    }

    /// Checks the result of a workload call against the model, and converts it for the history.
    pub(super) fn check_result(
        &mut self,
        id: SimRequestId,
        call: ClientCall,
        request: &Request,
        result: Result<Vec<Bytes>, Error>,
    ) -> Result<CallResult, String> {
        let (_, floor) = self.arrivals[&id];
        let result = match result {
            Ok(messages) => Ok(messages),
            Err(error @ Error::Store(StoreError::Auth(_))) => {
                return self.check_failure(request, &error);
            }
            Err(Error::Store(error)) => Err(error),
            Err(Error::PrefixQuotaExceeded(rejection)) => {
                Err(self.quota_error(request, *rejection)?)
            }
            Err(Error::KeyNotFound) => return Ok(CallResult::Read(None)),
            Err(error) if error.outcome() == WriteOutcome::Unknown => {
                return Ok(CallResult::Unknown);
            }
            Err(error) => return self.check_failure(request, &error),
        };

        match (request, result) {
            (Request::Txn(txn) | Request::ExtendedTxn(txn), Ok(messages)) => {
                self.check_txn(txn, Ok(decode_only(&messages)?), floor)
            }
            (Request::Txn(txn) | Request::ExtendedTxn(txn), Err(error)) => {
                self.check_txn(txn, Err(error), floor)
            }
            (Request::Range(range), Ok(messages)) => {
                self.check_range(call, range, decode_only(&messages)?, floor)
            }
            (Request::RangeStream(range), Ok(messages)) => {
                // Concatenated protobuf messages decode as one merged message.
                let merged: pb::RangeStreamResponse = decode(&messages.concat().into())?;
                self.check_range(call, range, merged.range_response.unwrap_or_default(), floor)
            }
            (Request::Range(range) | Request::RangeStream(range), Err(error)) => {
                self.model.check_range(range, &Err(error), floor).map(|()| CallResult::Read(None))
            }
            (Request::Compact(_), _) => Ok(CallResult::Read(None)),
            (_, Err(error)) => Err(format!("{call} fails: {error}")),
            (_, Ok(messages)) => match decode_result(request, &messages)? {
                CallResult::Written(at) if self.changes.get(&at) != Some(&call) => Err(format!(
                    "{call} returns {at}, which is the revision of another write, or of none"
                )),
                converted => Ok(converted),
            },
        }
    }

    /// Converts a quota rejection into the store error that the model expects. If the rejection
    /// omits the usage figures, only its prefix can be checked.
    fn quota_error(
        &self,
        request: &Request,
        rejection: PrefixQuotaError,
    ) -> Result<StoreError, String> {
        let prefix = match rejection {
            PrefixQuotaError::WithUsage(quota) => {
                return Ok(StoreError::PrefixQuotaExceeded(quota.into()));
            }
            PrefixQuotaError::PrefixOnly(prefix) => prefix,
        };
        let expected = match request {
            Request::Txn(txn) | Request::ExtendedTxn(txn) => self.outcomes_of(txn).first(),
            _ => None,
        };
        match expected.map(|applied| &applied.result) {
            Some(Err(error @ StoreError::PrefixQuotaExceeded(quota))) if quota.prefix == prefix => {
                Ok(error.clone())
            }
            _ => Err(format!("the quota of {prefix:?} refuses {request:?}; expected {expected:?}")),
        }
    }

    /// Checks a definite failure: a transaction that was committed must not be reported as failed.
    fn check_failure(&self, request: &Request, error: &Error) -> Result<CallResult, String> {
        match request {
            Request::Txn(txn) | Request::ExtendedTxn(txn)
                if may_change_keys(txn) && !self.outcomes_of(txn).is_empty() =>
            {
                Err(format!("a committed transaction is reported as not done: {error:?}"))
            }
            _ => Ok(CallResult::NotDone),
        }
    }

    fn outcomes_of(&self, txn: &TxnRequest) -> &[ApplyOutcome] {
        self.txns.get(&txn.encode_to_vec()).map_or(&[][..], Vec::as_slice)
    }

    /// Checks the response to a range read. `floor` is the revision that was committed when the
    /// request arrived.
    fn check_range(
        &self,
        call: ClientCall,
        request: &RangeRequest,
        response: RangeResponse,
        floor: i64,
    ) -> Result<CallResult, String> {
        let at = revision_of(response.header);
        if at < floor && !request.serializable {
            return Err(format!("a range is read at revision {at}; {floor} was committed before"));
        }

        let found = response.kvs.first().filter(|_| call != ClientCall::Range);
        let found =
            found.map(|kv| (decode_value(&kv.value), Revision(kv.mod_revision.cast_unsigned())));
        self.model.check_range(
            request,
            &Ok(RangeResponse { header: header(at), ..response }),
            at,
        )?;
        Ok(CallResult::Read(found))
    }

    /// Checks the result of a transaction. A read-only one must match the model at some revision
    /// from `floor` on. Any other must match the result that the model computed when it was
    /// committed.
    fn check_txn(
        &mut self,
        request: &TxnRequest,
        result: Result<TxnResponse, StoreError>,
        floor: i64,
    ) -> Result<CallResult, String> {
        let at = result.as_ref().ok().map(|response| revision_of(response.header));
        let written = at.filter(|_| result.as_ref().is_ok_and(has_written));
        let result = result.map(|response| TxnResponse { header: header(0), ..response });
        let fits = |revision: i64| at.is_none_or(|at| at == revision);

        if is_read_only(request) {
            let mut revisions = floor..=self.model.revision();
            if !revisions
                .any(|revision| fits(revision) && self.model.may_read(request, &result, revision))
            {
                return Err(format!(
                    "no revision from {floor} on gives {result:?} at {at:?} for {request:?}"
                ));
            }
            return Ok(CallResult::Read(None));
        }

        let result = result.map(|response| CommandEffect::Txn(Box::new(response)));
        let expected = self.outcomes_of(request);
        if !expected
            .iter()
            .any(|applied| applied.result == result && fits(applied.revision.0.cast_signed()))
        {
            return Err(format!("{request:?} returns {result:?} at {at:?}, not {expected:?}"));
        }
        Ok(written
            .map_or(CallResult::Read(None), |at| CallResult::Written(Revision(at.cast_unsigned()))))
    }
}

/// Converts the response to a single-key request or a list into a result for the history.
fn decode_result(request: &Request, messages: &[Bytes]) -> Result<CallResult, String> {
    let to_entry = |response: &api::GetResponse| -> (WorkloadValue, Revision) {
        (decode_value(&response.value), Revision(response.revision))
    };

    let (is_written, revision) = match request {
        Request::Get(_) => return Ok(CallResult::Read(Some(to_entry(&decode_only(messages)?)))),
        Request::List(()) => {
            let all: Vec<api::GetResponse> =
                messages.iter().map(decode).collect::<Result<_, _>>()?;
            if !all.is_sorted_by(|one, next| one.key < next.key) {
                return Err("a list repeats a key, or is out of order".to_owned());
            }
            let listed = all.iter().filter_map(|response| {
                Some((decode_key(response.key.as_bytes())?, to_entry(response)))
            });
            return Ok(CallResult::Listed(listed.collect()));
        }
        Request::Set(_) => (true, decode_only::<api::SetResponse>(messages)?.revision),
        Request::Delete(_) => decode_only(messages)
            .map(|response: api::DeleteResponse| (response.deleted, response.revision))?,
        Request::Put(_) => {
            (true, revision_of(decode_only::<pb::PutResponse>(messages)?.header).cast_unsigned())
        }
        Request::DeleteRange(_) => {
            let response: pb::DeleteRangeResponse = decode_only(messages)?;
            (response.deleted > 0, revision_of(response.header).cast_unsigned())
        }
        other => unreachable!("the history has no {other:?}"),
    };
    Ok(if is_written { CallResult::Written(Revision(revision)) } else { CallResult::Read(None) })
}

/// Returns the workload call that corresponds to `command`, if the command writes a key that the
/// history tracks.
fn recorded_write(command: &Command) -> Option<ClientCall> {
    match command {
        Command::Set { key, value } | Command::SetAsUser { key, value, .. } => {
            Some(ClientCall::Set { key: decode_key(key)?, value: decode_value(value) })
        }
        Command::Delete { key } => Some(ClientCall::Delete { key: decode_key(key)? }),
        _ => None,
    }
}

/// Returns whether any branch of a transaction has a put, an add or a delete.
fn may_change_keys(request: &TxnRequest) -> bool {
    request.success.iter().chain(&request.failure).any(|operation| match &operation.request {
        Some(Operation::RequestTxn(txn)) => may_change_keys(txn),
        Some(Operation::RequestRange(_) | Operation::RequestRenew(_)) | None => false,
        Some(_) => true,
    })
}

/// Counts the extensions in the outermost compares and operations of a committed transaction.
fn count_extensions(request: &TxnRequest, applied: &ApplyOutcome, counts: &mut CoverageCounters) {
    let operations = match &applied.result {
        Ok(CommandEffect::Txn(response)) if response.succeeded => &request.success,
        Ok(_) => &request.failure,
        Err(StoreError::NotANumber(_)) => return counts.add(CoveragePoint::NotANumber),
        Err(StoreError::NumberOverflow(_)) => return counts.add(CoveragePoint::Overflow),
        Err(_) => return,
    };

    for compare in &request.compare {
        match (&compare.target_union, compare.range_end.is_empty()) {
            (Some(TargetUnion::Number(_)), true) => counts.add(CoveragePoint::NumericCompare),
            (Some(TargetUnion::Number(_)), false) => counts.add(CoveragePoint::NumericRangeCompare),
            _ => {}
        }
    }
    for operation in operations {
        match &operation.request {
            Some(Operation::RequestAdd(_)) => counts.add(CoveragePoint::Add),
            Some(Operation::RequestPut(put)) if put.version.is_some() => {
                counts.add(CoveragePoint::PutWithVersion);
            }
            Some(Operation::RequestPut(put)) if put.remaining_ttl.is_some() => {
                counts.add(CoveragePoint::PutWithRemainingTtl);
            }
            _ => {}
        }
    }
}

fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

/// Returns whether a transaction changed the store. If so, the revision in its header is the
/// revision of that change.
fn has_written(response: &TxnResponse) -> bool {
    response.responses.iter().any(|operation| match &operation.response {
        Some(Response::ResponsePut(_) | Response::ResponseAdd(_)) => true,
        Some(Response::ResponseDeleteRange(deleted)) => deleted.deleted > 0,
        Some(Response::ResponseTxn(inner)) => has_written(inner),
        Some(Response::ResponseRange(_) | Response::ResponseRenew(_)) | None => false,
    })
}
