//! Admits a worker's batch of gets by running the checks of only its first get (`shards/gets.rs`).
//!
//! Only the first get opens a call and requests a read index. If anything unusual happens, the
//! other gets become ordinary calls in the same state, so the rules for failures, rejections and
//! records are implemented only once. These calls still share the read index, so cancelling one get
//! costs the other gets no extra round trip.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use super::records::is_slow;
use super::{CallRunKind, ClientService};
use crate::service::call::{CallWait, ServiceCall};
use crate::service::call_id::CallId;
use crate::service::context::{HandlerContext, HandlerResult, ReadConsistency, Suspend};
use crate::service::guard;
use crate::service::record::CallTimes;
use crate::service::shards::gets::{BatchedGet, GetBatch, ShardGets};
use crate::store::ReadableKeys;

/// The batches that wait for a read index, by the id of their first get.
#[derive(Default)]
pub(super) struct GetBatches {
    /// The batches in which only the first get has a call. That call stays open for as long as its
    /// batch is in this map.
    unopened: BTreeMap<CallId, GetBatch>,
    /// For each batch that was split into ordinary calls, the ids of all its gets but the first.
    opened: BTreeMap<CallId, Vec<CallId>>,
}

impl GetBatches {
    pub(super) fn has_gets(&self) -> bool {
        !self.unopened.is_empty()
    }
}

impl ClientService {
    /// Handles a batch of gets from a worker: looks it up at once, waits for a read index, or
    /// splits it into ordinary calls.
    pub(super) fn open_batch(&mut self, batch: GetBatch, now_ms: u64) {
        let id = batch.first.id;
        let envelope = &batch.first.envelope;
        if batch.rest.is_empty()
            || self.rejection_at_open(&envelope.head, envelope.request.method(), now_ms).is_some()
        {
            let rest = batch.rest.into_iter().flat_map(|(_, gets)| gets);
            return self.open_each([batch.first].into_iter().chain(rest), now_ms);
        }

        self.calls.insert(id, ServiceCall::new(envelope.clone(), &self.shared.limits, now_ms));
        match self.admit_first(id, now_ms) {
            Ok(readable) if !self.needs_records(&batch, now_ms) => {
                _ = self.dispatch_gets(batch, &readable, now_ms)
            }
            Err(Suspend::WaitForReadIndex)
                if self.calls.expect_mut(id).state.caller.checked_version.is_some() =>
            {
                self.batches.unopened.insert(id, batch);
                return self.suspend(id, Suspend::WaitForReadIndex, now_ms);
            }
            _ => self.open_each(batch.rest.into_iter().flat_map(|(_, gets)| gets), now_ms),
        }
        self.run(id, CallRunKind::Inline, now_ms);
    }

    /// Continues the batch whose first get is `id`, if there is one, now that its read index is
    /// reached. Returns the number of gets that are served without a call.
    pub(super) fn serve_batch(&mut self, id: CallId, now_ms: u64) -> usize {
        let Some(batch) = self.batches.unopened.remove(&id) else { return 0 };
        self.calls.expect_mut(id).state.has_read_index = true;

        // The permissions may have changed during the wait.
        match self.admit_first(id, now_ms) {
            Ok(readable) if !self.needs_records(&batch, now_ms) => {
                self.dispatch_gets(batch, &readable, now_ms)
            }
            _ => {
                self.open_waiting(batch);
                0
            }
        }
    }

    /// Returns `calls`, for which the replica has a result, together with the other gets of their
    /// batches. Opens a call for each of those gets.
    pub(super) fn expand_batches(&mut self, mut calls: Vec<CallId>) -> Vec<CallId> {
        let mut extra_calls = Vec::new();
        for id in &calls {
            if let Some(batch) = self.batches.unopened.remove(id) {
                self.open_waiting(batch);
            }
            extra_calls.extend(self.batches.opened.remove(id).unwrap_or_default());
        }
        calls.append(&mut extra_calls);
        calls
    }

    /// Splits the batches whose first gets have these ids into ordinary calls, so that each get can
    /// end on its own.
    pub(super) fn unbatch(&mut self, ids: impl RangeBounds<CallId>) {
        let batches: Vec<_> = self.batches.unopened.extract_if(ids, |_, _| true).collect();
        batches.into_iter().for_each(|(_, batch)| self.open_waiting(batch));
    }

    /// Splits the batch that contains `id`, so that this get can be closed. If `id` has no call,
    /// its batch is unknown, so all batches of its executor are split.
    pub(super) fn unbatch_for(&mut self, id: CallId) {
        match self.calls.get_mut(id) {
            Some(_) => self.unbatch(id..=id),
            None => self.unbatch(id.all_of_executor()),
        }
    }

    /// Opens ordinary calls for the gets that a worker could not complete.
    pub(super) fn reopen(&mut self, group: ShardGets, now_ms: u64) {
        for BatchedGet { id, envelope, .. } in group.gets {
            let mut call = ServiceCall::new(envelope, &self.shared.limits, group.opened_ms);
            call.state.has_read_index = group.has_read_index;

            // With this wait, the time so far is recorded as time spent waiting for the quorum.
            call.wait = CallWait::Sleep;
            self.calls.insert(id, call);
            self.run(id, CallRunKind::Inline, now_ms);
        }
    }

    fn open_each(&mut self, gets: impl Iterator<Item = BatchedGet>, now_ms: u64) {
        gets.for_each(|get| self.open(get.id, get.envelope, now_ms));
    }

    /// Opens a call for each get of the batch but the first. These calls share the first get's read
    /// index and waiting time.
    fn open_waiting(&mut self, batch: GetBatch) {
        let mut ids = Vec::new();
        for BatchedGet { id, envelope, .. } in batch.rest.into_iter().flat_map(|(_, gets)| gets) {
            let call =
                self.calls.expect_mut(batch.first.id).new_sibling(envelope, &self.shared.limits);
            self.calls.insert(id, call);
            ids.push(id);
        }
        self.batches.opened.insert(batch.first.id, ids);
    }

    /// Runs all checks of a batch's first get that precede the look-up of its key. Returns the key
    /// ranges that the caller may read.
    fn admit_first(&mut self, id: CallId, now_ms: u64) -> HandlerResult<ReadableKeys> {
        let ServiceCall { envelope, state: progress, .. } = self.calls.expect_mut(id);
        let ClientService { replica, watchers, shared, .. } = self;
        let cx = &mut HandlerContext {
            replica,
            watchers,
            shared,
            id,
            state: progress,
            has_time_slice: false,
            now_ms,
        };

        guard::authorize(&envelope.request, &envelope.head, guard::CallPhase::Handler, cx)?;
        cx.wait_until_readable(ReadConsistency::stale_if(guard::is_stale(&envelope.request)))?;
        Ok(cx.permissions()?.readable())
    }

    /// Returns whether each get needs its own record, for `mokv top` or for the log of slow calls.
    fn needs_records(&mut self, batch: &GetBatch, now_ms: u64) -> bool {
        let first = self.calls.expect_mut(batch.first.id);
        self.recorder.record_wait(first, now_ms);

        let longest = CallTimes { request_ms: batch.request_ms, ..first.trace.times };
        self.recorder.is_counting() || is_slow(longest, &self.shared.limits)
    }

    /// Passes all gets but the first to the owners of their keys, to be looked up in the current
    /// state of the store. Returns their number.
    fn dispatch_gets(&mut self, batch: GetBatch, readable: &ReadableKeys, now_ms: u64) -> usize {
        let first = self.calls.expect_mut(batch.first.id);
        let opened_ms = first.opened_ms;
        let has_read_index = first.state.has_read_index;
        let header = self.replica.header();

        let mut count = 0;
        for (owner, gets) in batch.rest {
            debug_assert!(!gets.is_empty(), "a batch lists only the owners that have gets");
            count += gets.len();
            let group =
                ShardGets { gets, header, readable: readable.clone(), opened_ms, has_read_index };
            self.look_up(owner, group, now_ms);
        }
        count
    }
}
