//! Rejects and ends calls while there is no leader, or while other members can serve them and this
//! member cannot.
//!
//! The replica fails its pending requests after 5 s without a majority, without a leader, or with a
//! stalled disk. On slow machines it waits longer. The first 20 s of an election among a live
//! majority do not count. Even in a healthy cluster, a write can fail with `OUTCOME_UNKNOWN` if its
//! member's disk is full, or if that member has fallen far behind.

use super::{ClientService, ServiceAction};
use crate::replica::{NotReadyReason, RequestFailure};
use crate::service::call::{CallHead, CallWait, ServiceCall};
use crate::service::context::CallId;
use crate::service::error::Error;
use crate::service::methods::{CallShape, Method, MethodMode, RequiredPermission};
use crate::service::user_agent::ClientQuirk;

/// The maximum delay before a call is rejected because the majority is lost. With this delay, the
/// retries of etcd's Go client last for 25 s instead of 1.4 s.
const REJECTION_DELAY_MS: u64 = 250;
/// While the majority is lost, rejections are delayed to slow down a client's retries. The delay is
/// at most the call's timeout divided by this number, which leaves the client time to try other
/// members.
const DEADLINE_DIVISOR: u64 = 10;
/// Rejections are delayed only for this long after the majority was lost.
const DELAY_PERIOD_MS: u64 = 30_000;

impl ClientService {
    /// Returns the error with which a new call must be rejected at once, if any. An outage rejects
    /// only long-lived streams and calls with etcd's `hasleader` option here. The replica itself
    /// rejects other reads and writes.
    pub(super) fn rejection_at_open(
        &mut self,
        head: &CallHead,
        method: Method,
        now_ms: u64,
    ) -> Option<Error> {
        if head.access < method.properties().access {
            return Some(Error::NotAdmin);
        }

        let is_stream = is_store_stream(method);
        if !is_stream && !head.requires_leader {
            return None;
        }

        self.check_for_outage(now_ms);
        let lacks_leader =
            head.requires_leader && (self.shared.leader_seen_ms.is_none() || self.lacks_majority());
        match self.replica.call_rejection() {
            Some(reason) if is_stream || lacks_leader => Some(error_for(head, reason.into())),
            _ => lacks_leader.then_some(Error::NoLeader),
        }
    }

    fn lacks_majority(&self) -> bool {
        self.replica.not_ready_reason() == Some(NotReadyReason::NoMajority)
    }

    /// Ends a call that the replica did not serve and that is not retried. Chooses an error that
    /// makes the client try another member, if that can help.
    pub(super) fn give_up(&mut self, id: CallId, failure: RequestFailure, now_ms: u64) {
        let error = match (failure, self.replica.call_rejection()) {
            (RequestFailure::ProposalDropped, Some(reason)) => reason.into(),
            (RequestFailure::NoLeader, _) if self.lacks_majority() => {
                NotReadyReason::NoMajority.into()
            }
            _ => failure.into(),
        };
        self.fail(id, failure, error, now_ms);
    }

    /// Ends the calls that the replica has rejected, with an error that makes their clients try
    /// another member. Some calls are first delayed and tried once more: see `rejection_due_ms`.
    pub(super) fn on_rejected(&mut self, calls: Vec<CallId>, reason: NotReadyReason, now_ms: u64) {
        for id in self.expand_batches(calls) {
            self.ungroup(id, now_ms);
            match self.rejection_due_ms(id, reason, now_ms).filter(|due_ms| now_ms < *due_ms) {
                Some(due_ms) => {
                    self.calls.expect_mut(id).state.is_write_unresolved = false;
                    self.wait(id, CallWait::Sleep, Some(due_ms), now_ms);
                }
                None => self.fail(id, reason.failure(), reason.into(), now_ms),
            }
        }
    }

    /// Returns the time until which the rejection of a call is delayed, or `None` to reject it now.
    /// The call is tried once more at that time.
    ///
    /// Without a majority, every member makes etcd's Go client try another member. The client does
    /// so 100 times with hardly a pause, and then fails with an error that programs do not retry.
    /// The delay stretches these attempts. A member cannot distinguish a lost majority from being
    /// partitioned alone, where the delay only slows the failover. So the delay is short, and stops
    /// during a long outage.
    fn rejection_due_ms(&mut self, id: CallId, reason: NotReadyReason, now_ms: u64) -> Option<u64> {
        let call = self.calls.get_mut(id)?;
        let head = &call.envelope.head;
        let is_retried = reason == NotReadyReason::NoMajority
            && head.has_quirk(ClientQuirk::FailsOverByText)
            && !head.requires_leader
            && call.method().properties().shape == CallShape::Unary
            && !call.is_closed;
        let is_recent = now_ms < self.replica.majority_missing_since_ms()? + DELAY_PERIOD_MS;

        let allowed_ms =
            head.timeout_ms.map_or(u64::MAX, |timeout_ms| timeout_ms / DEADLINE_DIVISOR);
        (is_retried && is_recent).then(|| call.opened_ms + REJECTION_DELAY_MS.min(allowed_ms))
    }

    /// Ends a call that the replica did not serve, and counts its failure.
    pub(super) fn fail(&mut self, id: CallId, failure: RequestFailure, error: Error, now_ms: u64) {
        let Some(call) = self.calls.get_mut(id) else {
            return self.shared.claims.get_mut().on_failed(id, now_ms);
        };
        call.state.is_write_unresolved = failure == RequestFailure::OutcomeUnknown;
        let mode =
            if call.wait == CallWait::ReadIndex { MethodMode::Read } else { MethodMode::Write };
        self.actions.push_back(ServiceAction::Failed(mode, failure));
        let error = error_for(&call.envelope.head, error);
        self.end(id, Err(error), now_ms);
    }

    /// Ends the long-lived streams if this member cannot serve them, so that their clients move to
    /// another member. A stream with a write in flight is ended only after that write, because its
    /// client would repeat it.
    pub(super) fn drain_streams_if_not_serving(&mut self, now_ms: u64) {
        let Some(reason) = self.replica.reader_rejection() else { return };
        let must_end = |call: &ServiceCall| {
            let method = call.method();
            let state = &call.state;
            let is_writing =
                method.properties().mode == MethodMode::Write && state.is_write_unresolved;
            is_store_stream(method)
                && !is_writing
                && !call.is_closed
                && call.wait != CallWait::Close
        };

        for id in self.find_calls(must_end) {
            self.drain_call(id, reason.into(), now_ms);
        }
    }

    /// Detects the start of a period without a leader, and then ends the streams and reads that
    /// have etcd's `hasleader` option. Writes are left alone, and end when the replica fails them.
    pub(super) fn check_for_outage(&mut self, now_ms: u64) {
        if self.shared.detect_outage(&self.replica, now_ms) {
            let must_end = |call: &ServiceCall| {
                let is_stream = call.method().is_endless() && call.wait != CallWait::Close;
                call.envelope.head.requires_leader
                    && (is_stream || call.wait == CallWait::ReadIndex)
            };
            for id in self.find_calls(must_end) {
                self.end(id, Err(Error::NoLeader), now_ms);
            }
        }
    }

    /// Returns the open calls that match `must_end`. Gets that wait for a read index as a batch are
    /// not in the table of open calls, so this first adds them to it.
    fn find_calls(&mut self, must_end: impl Fn(&ServiceCall) -> bool) -> Vec<CallId> {
        self.unbatch(..);
        self.calls.iter().filter_map(|(id, call)| must_end(call).then_some(id)).collect()
    }
}

/// Returns the form of `error` that the calling client understands.
///
/// Only a lost majority has several forms. etcd's Go client fails over only on a text that omits
/// the cause. mökv's clients display the text, so they get the cause. Other clients compare the
/// text with etcd's "no leader".
fn error_for(head: &CallHead, error: Error) -> Error {
    if error != Error::NotServing(NotReadyReason::NoMajority) {
        return error;
    }
    match head.requires_leader {
        false if head.has_quirk(ClientQuirk::FailsOverByText) => error,
        false if head.has_quirk(ClientQuirk::ShowsErrorText) => Error::NoMajority,
        _ => Error::NoLeader,
    }
}

/// Returns whether a call lasts for as long as its client wants and depends on the store. Such a
/// call would stall unnoticed if this member stopped applying entries.
fn is_store_stream(method: Method) -> bool {
    method.is_endless() && method.properties().permission != RequiredPermission::Public
}
