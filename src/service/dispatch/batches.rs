//! Serves a batch of gets (reads of one key each) by running the checks of only its first get.
//!
//! The *service* runs on the first executor (thread), and has the store. A *worker* is any other
//! executor. A worker collects the gets of its connections that need the same checks, and sends
//! them here as a *batch* (`shards/gets.rs`). Each key has an *owner*: the executor that looks it
//! up, in its copy of a part of the keys.
//!
//! An *ordinary call* has its own entry in the service's table `calls`, and runs its own handler.
//! To *open* a call is to create that entry. A batch saves this work: only its first get has a
//! call, and requests a read index. The other gets then go directly to the owners of their keys.
//!
//! If anything unusual happens, the batch is *split*: the other gets become ordinary calls, in the
//! state that the first has reached. So failures, rejections and *records* (the descriptions of
//! calls for the logs and `mokv top`) are implemented only for ordinary calls. The calls of a split
//! batch still share the first get's read index, so cancelling one get costs the other gets no
//! extra round trip.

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
    /// The batches of gets that wait for one shared read index, by the id of their first get. Only
    /// that get has an entry in the table of open calls, which stays for as long as its batch is in
    /// this map.
    unsplit: BTreeMap<CallId, GetBatch>,
    /// The gets that began as a batch with one shared read index, but now each have their own call,
    /// for example because one was cancelled. The replica reports the read index only under the
    /// first get's id, so this maps that id to the other gets. The entry stays until that result
    /// arrives, even if all the calls end earlier.
    split: BTreeMap<CallId, Vec<CallId>>,
}

impl GetBatches {
    /// Returns whether any gets still wait for a read index as a batch, without a call for each
    /// get. The check for leaked resources uses this.
    ///
    /// The map `split` is ignored: its gets have their own calls, and its entries may outlast those
    /// calls.
    pub(super) fn has_unsplit(&self) -> bool {
        !self.unsplit.is_empty()
    }
}

impl ClientService {
    /// Handles single-key reads that another thread has collected into a batch, so that they share
    /// one authentication and one read index. If the store may be read now, has their keys looked
    /// up. Otherwise the batch waits for its read index, or, if anything is unusual, each get runs
    /// as a separate call.
    pub(super) fn receive_batch(&mut self, batch: GetBatch, now_ms: u64) {
        let id = batch.first.id;
        let envelope = &batch.first.envelope;
        // Run each get as a separate call if the batch has only one, or if this member must reject
        // the gets, because only a call can be ended with an error.
        if batch.rest.is_empty()
            || self.rejection_at_open(&envelope.head, envelope.request.method(), now_ms).is_some()
        {
            let rest = batch.rest.into_iter().flat_map(|(_, gets)| gets);
            return self.start_as_calls([batch.first].into_iter().chain(rest), now_ms);
        }

        self.calls.insert(id, ServiceCall::new(envelope.clone(), &self.shared.limits, now_ms));
        let checked = self.check_first_get(id, now_ms);

        // The authentication of the caller can request a read index too, if this member's users and
        // roles may be out of date. The gets wait as a batch only if the caller is already
        // authenticated, which sets `checked_version`.
        match checked {
            Ok(readable) if !self.needs_records(&batch, now_ms) => {
                self.dispatch_gets(batch, &readable, now_ms);
            }
            Err(Suspend::WaitForReadIndex)
                if self.calls.expect_mut(id).state.caller.checked_version.is_some() =>
            {
                self.batches.unsplit.insert(id, batch);
                return self.suspend(id, Suspend::WaitForReadIndex, now_ms);
            }
            _ => self.start_as_calls(batch.rest.into_iter().flat_map(|(_, gets)| gets), now_ms),
        }

        // The first get of a batch has its own call, so it always runs its handler like a get that
        // arrived alone.
        self.run(id, CallRunKind::Inline, now_ms);
    }

    /// Serves the batch of gets that has waited for the read index of its first get `id`, if there
    /// is such a batch. Returns the number of the other gets whose keys are now looked up directly,
    /// without running a handler. The caller must still run the call `id`.
    pub(super) fn serve_batch(&mut self, id: CallId, now_ms: u64) -> usize {
        let Some(batch) = self.batches.unsplit.remove(&id) else { return 0 };
        self.calls.expect_mut(id).state.has_read_index = true;

        // The permissions may have changed during the wait.
        match self.check_first_get(id, now_ms) {
            Ok(readable) if !self.needs_records(&batch, now_ms) => {
                self.dispatch_gets(batch, &readable, now_ms)
            }
            _ => {
                self.split_batch(batch);
                0
            }
        }
    }

    /// Extends `calls`, for which the replica has reported a result, by the gets that share a read
    /// index with one of them. The replica knows only the first get of such a batch. Each added get
    /// has its own call afterwards, so that the result can be passed to it.
    pub(super) fn expand_batches(&mut self, mut calls: Vec<CallId>) -> Vec<CallId> {
        let mut extra_calls = Vec::new();
        for id in &calls {
            if let Some(batch) = self.batches.unsplit.remove(id) {
                self.split_batch(batch);
            }
            extra_calls.extend(self.batches.split.remove(id).unwrap_or_default());
        }
        calls.append(&mut extra_calls);
        calls
    }

    /// Creates a separate call for each get in the waiting batches whose first gets have these ids.
    /// Batched gets share one read index and have no calls, but a get needs one to be cancelled or
    /// to fail.
    pub(super) fn unbatch(&mut self, ids: impl RangeBounds<CallId>) {
        let batches: Vec<_> = self.batches.unsplit.extract_if(ids, |_, _| true).collect();
        for (_, batch) in batches {
            self.split_batch(batch);
        }
    }

    /// If the get `id` waits for a read index as part of a batch, creates a separate call for each
    /// get in that batch, so that `id` can be closed without the others.
    ///
    /// Batches are indexed only by their first get, which is the only one with a call. If `id` has
    /// no call, it may be in any batch from its connection's thread, so all of those batches get
    /// calls.
    pub(super) fn unbatch_for(&mut self, id: CallId) {
        match self.calls.get_mut(id) {
            Some(_) => self.unbatch(id..=id),
            None => self.unbatch(id.all_of_executor()),
        }
    }

    /// Runs as ordinary calls the gets that a worker has sent back, because the caller may not read
    /// the key or the worker has no memory for the value.
    pub(super) fn run_returned_gets(&mut self, group: ShardGets, now_ms: u64) {
        for BatchedGet { id, envelope, .. } in group.gets {
            let mut call = ServiceCall::new(envelope, &self.shared.limits, group.opened_ms);
            call.state.has_read_index = group.has_read_index;

            // The get has probably waited for a read index since `opened_ms`. Time in
            // `CallWait::Sleep` is counted as time waiting for the quorum, so use that state to
            // make the log of slow calls show the right cause.
            call.wait = CallWait::Sleep;
            self.calls.insert(id, call);
            self.run(id, CallRunKind::Inline, now_ms);
        }
    }

    /// Starts each get as a new ordinary call, as if it had arrived alone.
    fn start_as_calls(&mut self, gets: impl Iterator<Item = BatchedGet>, now_ms: u64) {
        gets.for_each(|get| self.open(get.id, get.envelope, now_ms));
    }

    /// Creates an ordinary call for each get of a waiting batch but the first, without running it.
    /// These calls share the first get's read index and waiting time.
    fn split_batch(&mut self, batch: GetBatch) {
        let mut ids = Vec::new();
        for BatchedGet { id, envelope, .. } in batch.rest.into_iter().flat_map(|(_, gets)| gets) {
            let call =
                self.calls.expect_mut(batch.first.id).new_sibling(envelope, &self.shared.limits);
            self.calls.insert(id, call);
            ids.push(id);
        }
        self.batches.split.insert(batch.first.id, ids);
    }

    /// Authorizes the first get of a batch, and checks that the store may be read, which may need a
    /// read index. The other gets have the same credential and options, so the result holds for
    /// them too. Returns the key ranges that the caller may read, against which their keys are
    /// checked.
    fn check_first_get(&mut self, id: CallId, now_ms: u64) -> HandlerResult<ReadableKeys> {
        let ServiceCall { envelope, state, .. } = self.calls.expect_mut(id);
        let ClientService { replica, watchers, shared, .. } = self;
        let cx = &mut HandlerContext {
            replica,
            watchers,
            shared,
            id,
            state,
            has_time_slice: false,
            now_ms,
        };

        guard::authorize(&envelope.request, &envelope.head, guard::CallPhase::Handler, cx)?;
        cx.wait_until_readable(ReadConsistency::stale_if(guard::allows_stale_read(
            &envelope.request,
        )))?;
        Ok(cx.permissions()?.readable())
    }

    /// Returns whether the gets of the batch must be recorded one by one, which needs ordinary
    /// calls. That is the case while `mokv top` counts calls, and if the batch has taken long
    /// enough for the log of slow calls.
    fn needs_records(&mut self, batch: &GetBatch, now_ms: u64) -> bool {
        let first = self.calls.expect_mut(batch.first.id);
        self.recorder.record_wait(first, now_ms);

        let longest = CallTimes { request_ms: batch.request_ms, ..first.trace.times };
        self.recorder.is_counting() || is_slow(longest, &self.shared.limits)
    }

    /// Has the keys of all gets of a batch but the first looked up in the current state of the
    /// store. Each key goes to the thread that keeps a copy of it. Returns the number of those
    /// gets.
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
