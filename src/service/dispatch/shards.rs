//! Handles the messages that workers send to the service, and offloads watch streams to workers.

use std::sync::Arc;

use super::{Action, Service};
use crate::proto::etcdserverpb::ResponseHeader;
use crate::service::call::{Input, Wait};
use crate::service::call_id::CallId;
use crate::service::handlers::txn_admission;
use crate::service::loans::{Batch, Loan, Returned};
use crate::service::methods::Request;
use crate::service::shards::mesh::Message;
use crate::store::PREFETCH_KEYS;

impl Service {
    /// Handles messages from a worker.
    pub fn receive(&mut self, messages: Vec<Message>, now_ms: u64) {
        let mut messages = messages.into_iter();
        while messages.len() > 0 {
            let next = messages.as_slice().iter().take(PREFETCH_KEYS);
            self.replica.store().prefetch_reads(next.filter_map(estimated_key));
            messages.by_ref().take(PREFETCH_KEYS).for_each(|message| self.handle(message, now_ms));
        }
    }

    fn handle(&mut self, message: Message, now_ms: u64) {
        match message {
            Message::Input(id, input) => self.input(id, input, now_ms),
            Message::Gets(batch) => self.open_batch(batch, now_ms),
            Message::Writes(group) => self.open_group(group, now_ms),
            Message::Reopen(group) => self.reopen(group, now_ms),
            Message::Handled { owner, keys } => self.owners.handled(owner, keys),
            Message::Return(id, returned) => self.take_back(id, returned, now_ms),
            Message::Relayed(report) => {
                self.watchers.sent_events += report.sent_events;
                self.shared.loans.get_mut().report(report);
            }
            Message::Drained => self.drained_workers += 1,
            _ => unreachable!("the service's executor has no shard"),
        }
    }

    /// Returns whether all workers have closed their connections, and their last inputs have arrived.
    #[must_use]
    pub fn are_workers_drained(&self) -> bool {
        self.drained_workers == self.layout.workers().len()
    }

    /// Hands a watch stream to the worker that has its connection, until `until_ms` at the latest.
    pub(super) fn lend(&mut self, id: CallId, loan: Loan, until_ms: u64, now_ms: u64) {
        debug_assert!(!loan.0.is_empty(), "only a stream with watches is offloaded");

        self.calls.open(id).progress.permits = None;
        self.wait(id, Wait::Lent, Some(until_ms), now_ms);
        self.shared.loans.get_mut().lend(id, self.watchers.scanned());
        self.actions.push_back(Action::Send(id.executor.into(), Message::Lend(id, loan)));
    }

    /// Asks the worker to return an offloaded watch stream. This is called whenever a call leaves [`Wait::Lent`].
    pub(super) fn recall(&mut self, id: CallId) {
        self.shared.loans.get_mut().recall(id);
        self.actions.push_back(Action::Send(id.executor.into(), Message::Recall(id)));
    }

    pub(super) fn recall_all(&mut self, now_ms: u64) {
        for id in self.shared.loans.get_mut().lent() {
            self.wait(id, Wait::Return, None, now_ms);
        }
    }

    fn take_back(&mut self, id: CallId, returned: Returned, now_ms: u64) {
        if self.calls.get(id).is_some_and(|call| matches!(call.wait, Wait::Lent | Wait::Return)) {
            self.recorder.sent(self.calls.open(id), returned.sent_bytes);
            self.wait(id, Wait::Credit, None, now_ms);
            if !returned.awaits_credit {
                self.wake(id, Wait::Credit, now_ms);
            }
            self.shared.loans.get_mut().returned(id, returned);
        }
    }

    pub(super) fn must_relay(&self) -> bool {
        let next = self.shared.loans.borrow().next();
        next.is_some_and(|next| next <= self.watchers.scanned()) && self.replica.has_caught_up()
    }

    /// Sends the next scanned events to the workers that have offloaded streams. Recalls all streams instead if the next revision is too large or no longer available.
    pub(super) fn relay_events(&mut self, now_ms: u64) {
        let loans = self.shared.loans.get_mut();
        let read = loans.read(self.replica.store(), self.watchers.scanned(), &self.shared.limits);
        let Some((events, last)) = read else {
            return self.recall_all(now_ms);
        };
        let header = ResponseHeader { revision: last.0.cast_signed(), ..self.replica.header() };
        let batch = Arc::new(Batch { header, events });
        let send = |executor| Action::Send(executor, Message::Events(Arc::clone(&batch)));
        self.actions.extend(loans.executors().map(send));
    }
}

/// Returns the key that the admission of a transaction will probably look up.
fn estimated_key(message: &Message) -> Option<&[u8]> {
    let Message::Input(_, Input::Open(envelope)) = message else { return None };
    let Request::Txn(txn) = &envelope.request else { return None };
    txn_admission::likely_key(txn)
}
