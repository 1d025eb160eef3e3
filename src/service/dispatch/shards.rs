//! Handles the messages that workers send to the service, and offloads watch streams to workers.
//!
//! The *service* runs on the first executor (thread), and has the store. A *worker* is any other
//! executor, and has some of the client connections.
//!
//! A busy watch stream is *offloaded* to the worker that has its connection. The service then
//! *relays* all events to that worker, which builds the stream's responses. The worker returns the
//! stream when the service *recalls* it, or when it cannot handle the stream itself (`offload.rs`).
//! Events are relayed only after the *scan* has seen them: the pass over the store's events that
//! wakes the watchers (`watchers.rs`).

use std::sync::Arc;

use super::{ClientService, ServiceAction};
use crate::proto::etcdserverpb::ResponseHeader;
use crate::service::call::{CallInput, CallWait};
use crate::service::call_id::CallId;
use crate::service::handlers::txn_admission;
use crate::service::offload::{OffloadedWatchers, RelayBatch, ReturnedStream};
use crate::service::shards::messages::ExecutorMessage;
use crate::store::PREFETCH_KEYS;

impl ClientService {
    /// Handles messages from a worker. Before each chunk of messages, loads the keys that they will
    /// look up into the CPU cache.
    pub fn receive(&mut self, messages: Vec<ExecutorMessage>, now_ms: u64) {
        let mut messages = messages.into_iter();
        while messages.len() > 0 {
            let next = messages.as_slice().iter().take(PREFETCH_KEYS);
            self.replica.store().prefetch_reads(next.filter_map(estimated_key));
            messages.by_ref().take(PREFETCH_KEYS).for_each(|message| self.handle(message, now_ms));
        }
    }

    fn handle(&mut self, message: ExecutorMessage, now_ms: u64) {
        match message {
            ExecutorMessage::Input(id, input) => self.input(id, input, now_ms),
            ExecutorMessage::Gets(batch) => self.receive_batch(batch, now_ms),
            ExecutorMessage::Writes(group) => self.receive_group(group, now_ms),
            ExecutorMessage::Reopen(group) => self.run_returned_gets(group, now_ms),
            ExecutorMessage::Processed { owner, keys } => self.owners.record_processed(owner, keys),
            ExecutorMessage::Return(id, returned) => self.on_stream_returned(id, returned, now_ms),
            ExecutorMessage::RelayProgress(report) => {
                self.watchers.sent_events += report.sent_events;
                self.shared.offloaded.get_mut().report(report);
            }
            ExecutorMessage::Drained => self.drained_workers += 1,
            _ => unreachable!("the service's executor has no shard"),
        }
    }

    /// Returns whether all workers have closed their connections, and their last inputs have
    /// arrived.
    #[must_use]
    pub fn are_workers_drained(&self) -> bool {
        self.drained_workers == self.layout.workers().len()
    }

    /// Hands a watch stream to the worker thread that has its connection. That thread then builds
    /// the stream's responses, which saves the store's thread that work. The stream is taken back
    /// at `until_ms` at the latest.
    pub(super) fn offload(
        &mut self,
        id: CallId,
        watchers: OffloadedWatchers,
        until_ms: u64,
        now_ms: u64,
    ) {
        debug_assert!(!watchers.0.is_empty(), "only a stream with watches is offloaded");

        self.calls.expect_mut(id).state.permits = None;
        self.wait(id, CallWait::Offloaded, Some(until_ms), now_ms);
        self.shared.offloaded.get_mut().offload(id, self.watchers.scanned());
        self.actions.push_back(ServiceAction::Send(
            id.executor.into(),
            ExecutorMessage::Lend(id, watchers),
        ));
    }

    /// Asks the worker thread that is sending the events of watch stream `id` to hand it back, so
    /// that the service can run or end it. This is called whenever a call leaves
    /// [`CallWait::Offloaded`].
    pub(super) fn recall(&mut self, id: CallId) {
        self.shared.offloaded.get_mut().recall(id);
        self.actions
            .push_back(ServiceAction::Send(id.executor.into(), ExecutorMessage::Recall(id)));
    }

    /// Asks the worker threads to hand back all watch streams whose events they are sending. `wait`
    /// sends that request for each stream that leaves `CallWait::Offloaded`.
    pub(super) fn recall_all(&mut self, now_ms: u64) {
        for id in self.shared.offloaded.get_mut().offloaded() {
            self.wait(id, CallWait::Recall, None, now_ms);
        }
    }

    /// Takes a watch stream back from its worker, unless its call has ended. The stream runs again
    /// once its client has taken the worker's last response.
    fn on_stream_returned(&mut self, id: CallId, returned: ReturnedStream, now_ms: u64) {
        if self
            .calls
            .get_mut(id)
            .is_some_and(|call| matches!(call.wait, CallWait::Offloaded | CallWait::Recall))
        {
            self.recorder.record_response(self.calls.expect_mut(id), returned.sent_bytes);
            self.wait(id, CallWait::Credit, None, now_ms);
            if !returned.awaits_credit {
                self.wake(id, CallWait::Credit, now_ms);
            }
            self.shared.offloaded.get_mut().returned(id, returned);
        }
    }

    /// Returns whether the store has new events that must be forwarded to the worker threads that
    /// have taken over watch streams.
    pub(super) fn must_relay(&self) -> bool {
        let next = self.shared.offloaded.borrow().next_revision();
        next.is_some_and(|next| next <= self.watchers.scanned()) && self.replica.has_caught_up()
    }

    /// Forwards the store's next events to the worker threads that have taken over watch streams.
    /// Workers can neither split a large revision nor end a watch as compacted. So if the next
    /// revision is too large or no longer in the store, takes all streams back instead.
    pub(super) fn relay_events(&mut self, now_ms: u64) {
        let offloaded = self.shared.offloaded.get_mut();
        let read =
            offloaded.read(self.replica.store(), self.watchers.scanned(), &self.shared.limits);
        let Some((events, last)) = read else {
            return self.recall_all(now_ms);
        };
        let header = ResponseHeader { revision: last.0.cast_signed(), ..self.replica.header() };
        let batch = Arc::new(RelayBatch { header, events });
        let send =
            |executor| ServiceAction::Send(executor, ExecutorMessage::Events(Arc::clone(&batch)));
        self.actions.extend(offloaded.executors().map(send));
    }
}

/// Returns the key that will probably be looked up to estimate the cost of a transaction, if
/// `message` starts one.
fn estimated_key(message: &ExecutorMessage) -> Option<&[u8]> {
    let ExecutorMessage::Input(_, CallInput::Open(envelope)) = message else { return None };
    txn_admission::likely_key(envelope.request.txn()?)
}
