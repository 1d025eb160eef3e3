//! Admits a worker's batch of gets by the checks of its first one (`shards/gets.rs`).
//!
//! Only the first get opens a call, and asks for a read index. If anything is unusual, the others become
//! ordinary calls in the same state, so each rule for failures, refusals and records stands once. They still share
//! that read index, so a cancellation costs its neighbours no round trip.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use super::Service;
use super::records::is_slow;
use crate::service::call::{Call, Wait};
use crate::service::call_id::CallId;
use crate::service::context::{Context, Halt, Handled};
use crate::service::guard;
use crate::service::record::Times;
use crate::service::shards::gets::{Get, Gets, Group};
use crate::store::Readable;

/// The batches that wait for a read index, by the id of their first get.
#[derive(Default)]
pub(super) struct Batches {
    /// The call of the first get is open for as long as its batch is here.
    whole: BTreeMap<CallId, Gets>,
    /// The further gets of the batches that have become ordinary calls.
    opened: BTreeMap<CallId, Vec<CallId>>,
}

impl Batches {
    pub(super) fn has_gets(&self) -> bool {
        !self.whole.is_empty()
    }
}

impl Service {
    pub(super) fn open_batch(&mut self, batch: Gets, now_ms: u64) {
        let id = batch.first.id;
        let envelope = &batch.first.envelope;
        if batch.rest.is_empty()
            || self.refusal(&envelope.head, envelope.request.method(), now_ms).is_some()
        {
            let rest = batch.rest.into_iter().flat_map(|(_, gets)| gets);
            return self.open_each([batch.first].into_iter().chain(rest), now_ms);
        }

        self.calls.insert(id, Call::new(envelope.clone(), &self.shared.limits, now_ms));
        match self.admit_first(id, now_ms) {
            Ok(readable) if !self.is_recorded(&batch, now_ms) => {
                _ = self.pass_on(batch, &readable, now_ms)
            }
            Err(Halt::ReadIndex) if self.calls.open(id).progress.caller.checked.is_some() => {
                self.batches.whole.insert(id, batch);
                return self.halt(id, Halt::ReadIndex, now_ms);
            }
            _ => self.open_each(batch.rest.into_iter().flat_map(|(_, gets)| gets), now_ms),
        }
        self.run(id, false, now_ms);
    }

    /// Continues the batch of a read that has got its read index, if it has one. Returns the number of gets
    /// that need no call.
    pub(super) fn serve_batch(&mut self, id: CallId, now_ms: u64) -> usize {
        let Some(batch) = self.batches.whole.remove(&id) else { return 0 };
        self.calls.open(id).progress.has_read_index = true;

        // The permissions may have changed during the wait.
        match self.admit_first(id, now_ms) {
            Ok(readable) if !self.is_recorded(&batch, now_ms) => {
                self.pass_on(batch, &readable, now_ms)
            }
            _ => {
                self.open_waiting(batch);
                0
            }
        }
    }

    /// Returns the calls of an answer of the replica, with those of their batches.
    pub(super) fn with_batches(&mut self, mut calls: Vec<CallId>) -> Vec<CallId> {
        let mut further = Vec::new();
        for id in &calls {
            if let Some(batch) = self.batches.whole.remove(id) {
                self.open_waiting(batch);
            }
            further.extend(self.batches.opened.remove(id).unwrap_or_default());
        }
        calls.append(&mut further);
        calls
    }

    /// Turns the batches whose first gets have these ids into calls, so that each can end on its own.
    pub(super) fn unbatch(&mut self, ids: impl RangeBounds<CallId>) {
        let batches: Vec<_> = self.batches.whole.extract_if(ids, |_, _| true).collect();
        batches.into_iter().for_each(|(_, batch)| self.open_waiting(batch));
    }

    /// Makes sure that a get which is about to be closed is in no batch.
    pub(super) fn unbatch_for(&mut self, id: CallId) {
        match self.calls.get(id) {
            Some(_) => self.unbatch(id..=id),
            None => self.unbatch(id.all_of_executor()),
        }
    }

    /// Opens calls for the gets that a worker could not answer.
    pub(super) fn reopen(&mut self, group: Group, now_ms: u64) {
        for Get { id, envelope, .. } in group.gets {
            let mut call = Call::new(envelope, &self.shared.limits, group.opened_ms);
            call.progress.has_read_index = group.has_read_index;

            // The time so far counts as a wait for the quorum.
            call.wait = Wait::Sleep;
            self.calls.insert(id, call);
            self.run(id, false, now_ms);
        }
    }

    fn open_each(&mut self, gets: impl Iterator<Item = Get>, now_ms: u64) {
        gets.for_each(|get| self.open(get.id, get.envelope, now_ms));
    }

    /// Opens calls that wait for the read index of the first get, and have done so for as long.
    fn open_waiting(&mut self, batch: Gets) {
        let mut ids = Vec::new();
        for Get { id, envelope, .. } in batch.rest.into_iter().flat_map(|(_, gets)| gets) {
            let call = self.calls.open(batch.first.id).beside(envelope, &self.shared.limits);
            self.calls.insert(id, call);
            ids.push(id);
        }
        self.batches.opened.insert(batch.first.id, ids);
    }

    /// Runs the checks of a get up to the look-up of its key, and returns the keys that its caller may read.
    fn admit_first(&mut self, id: CallId, now_ms: u64) -> Handled<Readable> {
        let Call { envelope, progress, .. } = self.calls.open(id);
        let Service { replica, watchers, shared, .. } = self;
        let cx = &mut Context { replica, watchers, shared, id, progress, has_turn: false, now_ms };

        guard::admit(&envelope.request, &envelope.head, false, cx)?;
        cx.read(guard::is_stale(&envelope.request))?;
        Ok(cx.rights()?.readable())
    }

    /// Returns whether `top` or the log of slow calls must see each get.
    fn is_recorded(&mut self, batch: &Gets, now_ms: u64) -> bool {
        let first = self.calls.open(batch.first.id);
        self.recorder.end_wait(first, now_ms);

        let longest = Times { request_ms: batch.request_ms, ..first.trace.times };
        self.recorder.is_counting() || is_slow(longest, &self.shared.limits)
    }

    /// Has the further gets looked up in the present state of the store. Returns their number.
    fn pass_on(&mut self, batch: Gets, readable: &Readable, now_ms: u64) -> usize {
        let first = self.calls.open(batch.first.id);
        let opened_ms = first.opened_ms;
        let has_read_index = first.progress.has_read_index;
        let header = self.replica.header();

        let mut count = 0;
        for (owner, gets) in batch.rest {
            count += gets.len();
            let group =
                Group { gets, header, readable: readable.clone(), opened_ms, has_read_index };
            self.look_up(owner, group, now_ms);
        }
        count
    }
}
