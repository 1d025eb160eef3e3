//! Rejects and ends calls while there is no leader, or while other members can serve them and this member cannot.
//!
//! The replica fails its pending requests after 5 s without a majority, without a leader, or with a stalled disk. On slow machines it waits longer. The first 20 s of an election among a live majority do not count. Even in a healthy cluster, a write can fail with `OUTCOME_UNKNOWN` if its member's disk is full, or if that member has fallen far behind.

use super::{Action, Service};
use crate::replica::{Failure, Unready};
use crate::service::call::{Call, Head, Wait};
use crate::service::context::CallId;
use crate::service::error::Error;
use crate::service::methods::{Method, Mode, Right, Shape};
use crate::service::user_agent::Quirk;

/// The maximum delay before a call is rejected because the majority is lost. With this delay, the retries of etcd's Go client last for 25 s instead of 1.4 s.
const REFUSAL_DELAY_MS: u64 = 250;
/// The delay of a rejection is at most the call's timeout divided by this number.
const DEADLINE_PARTS: u64 = 10;
/// Rejections are delayed only for this long after the majority was lost.
const DELAYING_MS: u64 = 30_000;

impl Service {
    /// Returns the error for a call that must not be opened now. Ordinary reads and writes pass here, because the replica rejects them itself.
    pub(super) fn refusal(&mut self, head: &Head, method: Method, now_ms: u64) -> Option<Error> {
        if head.access < method.row().access {
            return Some(Error::NotAdmin);
        }

        let is_stream = follows_store(method);
        if !is_stream && !head.requires_leader {
            return None;
        }

        self.notice_leader(now_ms);
        let lacks_leader =
            head.requires_leader && (self.shared.led_at_ms.is_none() || self.lacks_majority());
        match self.replica.sends_away() {
            Some(reason) if is_stream || lacks_leader => Some(error_for(head, reason.into())),
            _ => lacks_leader.then_some(Error::NoLeader),
        }
    }

    fn lacks_majority(&self) -> bool {
        self.replica.unready() == Some(Unready::NoMajority)
    }

    /// Ends a call that the replica did not serve and that is not retried. Chooses an error that makes the client try another member, if that can help.
    pub(super) fn give_up(&mut self, id: CallId, failure: Failure, now_ms: u64) {
        let error = match (failure, self.replica.sends_away()) {
            (Failure::Superseded, Some(reason)) => reason.into(),
            (Failure::NoLeader, _) if self.lacks_majority() => Unready::NoMajority.into(),
            _ => failure.into(),
        };
        self.fail(id, failure, error, now_ms);
    }

    /// Ends the calls that the replica has rejected so that their clients try another member. Some are delayed and tried once more first.
    pub(super) fn sent_away(&mut self, calls: Vec<CallId>, reason: Unready, now_ms: u64) {
        for id in self.with_batches(calls) {
            self.ungroup(id, now_ms);
            match self.refusal_due_ms(id, reason, now_ms).filter(|due_ms| now_ms < *due_ms) {
                Some(due_ms) => {
                    self.calls.open(id).progress.is_in_doubt = false;
                    self.wait(id, Wait::Sleep, Some(due_ms), now_ms);
                }
                None => self.fail(id, reason.failure(), reason.into(), now_ms),
            }
        }
    }

    /// Returns the time until which the rejection of a call is delayed, or `None` to reject it now. The call is tried once more at that time.
    ///
    /// Without a majority, every member makes etcd's Go client try another member. The client does so 100 times with hardly a pause, and then fails with an error that programs do not retry. The delay stretches these attempts. A member cannot distinguish a lost majority from being partitioned alone, where the delay only slows the failover. So the delay is short, and stops during a long outage.
    fn refusal_due_ms(&mut self, id: CallId, reason: Unready, now_ms: u64) -> Option<u64> {
        let call = self.calls.get(id)?;
        let head = &call.envelope.head;
        let is_retried = reason == Unready::NoMajority
            && head.has(Quirk::FailsOverByText)
            && !head.requires_leader
            && call.method().row().shape == Shape::Unary
            && !call.is_closed;
        let is_recent = now_ms < self.replica.majority_missing_since_ms()? + DELAYING_MS;

        let allowed_ms = head.timeout_ms.map_or(u64::MAX, |timeout_ms| timeout_ms / DEADLINE_PARTS);
        (is_retried && is_recent).then(|| call.opened_ms + REFUSAL_DELAY_MS.min(allowed_ms))
    }

    /// Ends a call that the replica did not serve, and counts its failure.
    pub(super) fn fail(&mut self, id: CallId, failure: Failure, error: Error, now_ms: u64) {
        let Some(call) = self.calls.get(id) else {
            return self.shared.claims.get_mut().failed(id, now_ms);
        };
        call.progress.is_in_doubt = failure == Failure::OutcomeUnknown;
        let mode = if call.wait == Wait::ReadIndex { Mode::Read } else { Mode::Write };
        self.actions.push_back(Action::Failed(mode, failure));
        let error = error_for(&call.envelope.head, error);
        self.end(id, Err(error), now_ms);
    }

    /// Ends the long-lived streams if this member cannot serve them, so that their clients move to another member. A stream with a write in flight is ended only after that write, because its client would repeat it.
    pub(super) fn send_streams_away(&mut self, now_ms: u64) {
        let Some(reason) = self.replica.sends_readers_away() else { return };
        let must_end = |call: &Call| {
            let method = call.method();
            let progress = &call.progress;
            let is_writing = method.row().mode == Mode::Write && progress.is_in_doubt;
            follows_store(method) && !is_writing && !call.is_closed && call.wait != Wait::Close
        };

        for id in self.calls_that(must_end) {
            self.dismiss(id, reason.into(), now_ms);
        }
    }

    /// Detects the start of a period without a leader, and then ends the streams and reads that have etcd's `hasleader` option. Writes are left alone, and end when the replica fails them.
    pub(super) fn notice_leader(&mut self, now_ms: u64) {
        if self.shared.notice_outage(&self.replica, now_ms) {
            let must_end = |call: &Call| {
                let is_stream = call.method().is_endless() && call.wait != Wait::Close;
                call.envelope.head.requires_leader && (is_stream || call.wait == Wait::ReadIndex)
            };
            for id in self.calls_that(must_end) {
                self.end(id, Err(Error::NoLeader), now_ms);
            }
        }
    }

    /// Returns the calls that match `must_end`. Batched gets are turned into calls first, so that they are included.
    fn calls_that(&mut self, must_end: impl Fn(&Call) -> bool) -> Vec<CallId> {
        self.unbatch(..);
        self.calls.iter().filter_map(|(id, call)| must_end(call).then_some(id)).collect()
    }
}

/// Returns the form of `error` that the calling client understands.
///
/// Only a lost majority has several forms. etcd's Go client fails over only on a text that omits the cause. mökv's clients display the text, so they get the cause. Other clients compare the text with etcd's "no leader".
fn error_for(head: &Head, error: Error) -> Error {
    if error != Error::NotServing(Unready::NoMajority) {
        return error;
    }
    match head.requires_leader {
        false if head.has(Quirk::FailsOverByText) => error,
        false if head.has(Quirk::ShowsErrorText) => Error::NoMajority,
        _ => Error::NoLeader,
    }
}

/// Returns whether a call lasts for as long as its client wants and depends on the store. Such a call would stall unnoticed if this member stopped applying entries.
fn follows_store(method: Method) -> bool {
    method.is_endless() && method.row().right != Right::Public
}
