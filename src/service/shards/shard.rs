//! Implements the part of the service that runs on a worker.
//!
//! The *service* runs on the first executor (thread), has the store, and executes the calls. A
//! *worker* is any other executor. It has some of the client connections, and takes work off the
//! service in three ways:
//!
//! - It collects gets (reads of one key) into *batches*, and small writes into *groups* (`gets.rs`,
//!   `writes.rs`). A batch or group is *open* until the worker sends it to the service, at the
//!   latest in [`WorkerShard::flush`].
//! - It looks up gets in its *shard*, which is a copy of the current versions of some keys.
//! - It sends the events of busy watch streams that the service has *offloaded* to it (`relay.rs`).
//!
//! A worker has no information on the leader or on users. It never waits for memory: a response
//! that does not fit in its own memory budget is left to the service.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use super::gets::{BatchedGet, GetBatch, ShardGets};
use super::layout::ExecutorLayout;
use super::messages::ExecutorMessage;
use super::relay::EventRelay;
use super::writes::{GroupableWrite, OpenGroup};
use crate::service::admission::limits::ClientLimits;
use crate::service::call::{CallEnvelope, CallInput, CallOutput};
use crate::service::call_id::{CallId, SERVICE_EXECUTOR};
use crate::service::methods::MethodMode;
use crate::service::offload::RelayBatch;
use crate::service::response::EncodeResponse;
use crate::store::{KeyTable, PREFETCH_KEYS, StoreGarbage, Version};

/// The maximum number of batches of gets that a worker collects at once, and likewise of groups of
/// writes. It is small because each new request is compared with all of them.
const MAX_OPEN_BATCHES: usize = 8;

/// The state machine of a worker thread, which takes work off the store's thread. It serves
/// single-key reads from a copy of some keys, collects its connections' gets and small writes to
/// send them in bulk, and sends the events of watch streams that were handed to it.
pub struct WorkerShard {
    executor: usize,
    layout: ExecutorLayout,
    limits: ClientLimits,
    /// The current version of each key in this shard. The versions share their memory with the
    /// store.
    pub keys: KeyTable<Version>,
    /// The number of key changes and gets that this thread has processed since it last sent
    /// [`ExecutorMessage::Processed`]. The store's thread uses those reports to stop sending gets
    /// to a thread that is behind.
    unreported_keys: usize,
    /// The batches of gets that were collected since the last flush.
    open_batches: Vec<GetBatch>,
    /// The small writes that this thread has collected since the last `flush`, in groups that are
    /// each authorized and proposed together. A client address has at most one group here, so that
    /// its writes keep their order.
    groups: Vec<OpenGroup>,
    relay: EventRelay,
    /// The responses that this worker has produced and that their clients have not taken yet.
    unread: BTreeMap<CallId, UnreadResponse>,
    unread_bytes: usize,
    actions: VecDeque<ShardAction>,
}

/// A response that counts against the worker's memory budget until its client has taken it.
struct UnreadResponse {
    bytes: usize,
    /// True if this is the final response of its call, as for a get. The store's thread has no
    /// state for such a call, so this thread must end the call once the client has read the
    /// response.
    is_last: bool,
}

/// An output of the `WorkerShard` state machine, which does no I/O itself. The server or the
/// simulator executes it.
#[derive(Debug)]
pub enum ShardAction {
    /// Pass this to the transport of the call.
    Output(CallId, CallOutput),
    /// Send this to another executor.
    Send(usize, ExecutorMessage),
    /// Free this memory in small steps.
    Free(Box<StoreGarbage>),
}

impl WorkerShard {
    /// Creates the state machine of the worker thread `executor`. Its copy of the keys starts
    /// empty, and is filled by messages from the store's thread.
    #[must_use]
    pub fn new(
        executor: usize,
        layout: ExecutorLayout,
        limits: ClientLimits,
        hash_seed: u64,
    ) -> WorkerShard {
        WorkerShard {
            executor,
            layout,
            limits,
            keys: KeyTable::new(hash_seed),
            unreported_keys: 0,
            open_batches: Vec::new(),
            groups: Vec::new(),
            relay: EventRelay::new(),
            unread: BTreeMap::new(),
            unread_bytes: 0,
            actions: VecDeque::new(),
        }
    }

    /// Handles an event of a call on one of this executor's connections.
    pub fn input(&mut self, id: CallId, input: CallInput) {
        match input {
            CallInput::Open(envelope) => match BatchedGet::new(id, envelope) {
                Ok(get) => self.add_get(get),
                Err(envelope) => self.handle_non_get(id, envelope),
            },
            CallInput::Close | CallInput::Cancel
                if self.unread.get(&id).is_some_and(|response| response.is_last) =>
            {
                self.output(id, CallOutput::End(Ok(None)));
            }
            CallInput::Cancel => {
                // The request may still be in a batch that was not sent, so send those first. The
                // service would ignore a cancellation that arrives before its call.
                self.flush();
                self.forward_to_service(id, input);
            }
            CallInput::Credit => {
                // `Credit` means that the client has read a response, so the stream may send the
                // next. If this thread sent that response and still serves the watch stream, send
                // its next events. Otherwise the store's thread runs the stream, and needs the
                // signal.
                let was_own_response = self.release_response(id);
                if was_own_response && self.relay.contains(id) {
                    self.relay_to(id);
                } else {
                    self.forward_to_service(id, input);
                }
            }
            input => self.forward_to_service(id, input),
        }
    }

    /// Sends the collected gets and writes to the service. Call this at the end of each event-loop
    /// iteration that had an input.
    pub fn flush(&mut self) {
        self.flush_writes();
        self.flush_gets();
    }

    /// Handles a message from another executor.
    pub fn receive(&mut self, message: ExecutorMessage) {
        match message {
            ExecutorMessage::Output(id, output) => self.output(id, output),
            ExecutorMessage::LookUp(group) => self.look_up(group),
            ExecutorMessage::Found(group) => self.respond_to_gets(group),
            ExecutorMessage::Written(results) => {
                results.into_outputs().for_each(|(id, output)| self.output(id, output));
            }
            ExecutorMessage::Changes(changes) => self.apply_changes(changes),
            ExecutorMessage::Clear => {
                self.actions.push_back(ShardAction::Free(Box::new(self.keys.clear())))
            }
            ExecutorMessage::Lend(id, watchers) => self.relay.add_stream(id, watchers),
            ExecutorMessage::Events(batch) => self.relay_all(&batch),
            ExecutorMessage::Recall(id) => self.return_stream(id),
            _ => unreachable!("only the service's executor gets this"),
        }
    }

    /// Reports the progress of the offloaded watch streams to the service. Call this a few times
    /// per second.
    pub fn report(&mut self) {
        if let Some(report) = self.relay.report(self.executor as u16) {
            self.send(SERVICE_EXECUTOR, ExecutorMessage::RelayProgress(report));
        }
    }

    /// Returns the next action to execute.
    pub fn poll(&mut self) -> Option<ShardAction> {
        self.actions.pop_front()
    }

    /// Returns whether no memory is in use for calls. This must hold whenever no call is open.
    #[must_use]
    pub fn holds_no_resources(&self) -> bool {
        self.relay.is_empty() && self.relay.queued_bytes + self.unread_bytes == 0
    }

    fn forward_to_service(&mut self, id: CallId, input: CallInput) {
        self.actions
            .push_back(ShardAction::Send(SERVICE_EXECUTOR, ExecutorMessage::Input(id, input)));
    }

    fn add_get(&mut self, get: BatchedGet) {
        if let Some(batch) = self.open_batches.iter_mut().rfind(|batch| batch.accepts(&get)) {
            return batch.push(get, self.layout);
        }

        if self.open_batches.len() == MAX_OPEN_BATCHES {
            self.flush_gets();
        }
        self.open_batches.push(GetBatch::new(get));
    }

    fn flush_gets(&mut self) {
        let send = |gets| ShardAction::Send(SERVICE_EXECUTOR, ExecutorMessage::Gets(gets));
        self.actions.extend(self.open_batches.drain(..).map(send));
    }

    /// Handles a new call that is not a get: adds it to a group of writes if possible, or else
    /// forwards it to the service.
    fn handle_non_get(&mut self, id: CallId, envelope: Arc<CallEnvelope>) {
        match GroupableWrite::new(id, envelope, self.limits.txn) {
            Ok(write) => self.add_write(write),
            Err(envelope) => {
                // Send the writes that were collected from this client first, so that its writes
                // keep their order.
                if envelope.request.method().properties().mode == MethodMode::Write {
                    self.close_group_of(envelope.head.client);
                }
                self.forward_to_service(id, CallInput::Open(envelope));
            }
        }
    }

    fn add_write(&mut self, write: GroupableWrite) {
        let client = write.client();
        if let Some(group) = self.groups.iter_mut().rfind(|group| group.accepts(&write)) {
            group.push(write);
            if group.is_full() {
                self.close_group_of(client);
            }
            return;
        }

        self.close_group_of(client);
        if self.groups.len() == MAX_OPEN_BATCHES {
            self.flush_writes();
        }
        self.groups.push(OpenGroup::new(write));
    }

    fn close_group_of(&mut self, client: IpAddr) {
        if let Some(position) = self.groups.iter().position(|group| group.client() == client) {
            let group = self.groups.remove(position);
            self.send_group(group);
        }
    }

    fn flush_writes(&mut self) {
        while !self.groups.is_empty() {
            let oldest = self.groups.remove(0);
            self.send_group(oldest);
        }
    }

    fn send_group(&mut self, group: OpenGroup) {
        match group.close() {
            Ok(group) => self.send(SERVICE_EXECUTOR, ExecutorMessage::Writes(Box::new(group))),
            Err(lone) => self.forward_to_service(lone.id, CallInput::Open(lone.envelope)),
        }
    }

    fn apply_changes(&mut self, changes: Vec<Version>) {
        self.count_processed(changes.len());

        let mut changes = changes.into_iter();
        while changes.len() > 0 {
            self.keys.prefetch(changes.as_slice().iter().map(Version::key));
            changes.by_ref().take(PREFETCH_KEYS).for_each(|change| self.keys.apply_change(change));
        }
    }

    fn look_up(&mut self, mut group: ShardGets) {
        self.count_processed(group.gets.len());

        let prefetch = |gets: &[BatchedGet]| self.keys.prefetch(gets.iter().map(BatchedGet::key));
        group.look_up(prefetch, |key| self.keys.get(key));
        self.send(group.origin(), ExecutorMessage::Found(group));
    }

    /// Counts the key changes and gets that this thread has processed, and reports them once there
    /// are enough to justify a message. The store's thread uses the count to stop sending gets to a
    /// thread that is behind.
    fn count_processed(&mut self, keys: usize) {
        self.unreported_keys += keys;
        if self.unreported_keys >= self.limits.keys_per_slice {
            let keys = std::mem::take(&mut self.unreported_keys);
            self.send(SERVICE_EXECUTOR, ExecutorMessage::Processed { owner: self.executor, keys });
        }
    }

    /// Responds to single-key reads from this thread's connections, whose keys have been looked up.
    /// If the caller may not read a key, or this thread lacks the memory for a value, sends that
    /// get to the store's thread, which can report the denial or wait for memory.
    fn respond_to_gets(&mut self, mut group: ShardGets) {
        for mut get in std::mem::take(&mut group.gets) {
            let result = get.take_result(group.header);
            let bytes = result.iter().flatten().map(EncodeResponse::len_bytes).sum();
            match result {
                Some(result) if bytes <= self.limits.small_response_bytes => {
                    self.output(get.id, CallOutput::End(result.map(Some)));
                }
                Some(Ok(response)) if self.relay.queued_bytes + bytes <= self.free_bytes() => {
                    self.respond(get.id, bytes, CallOutput::Last(response));
                }
                _ => group.gets.push(get),
            }
        }

        if !group.gets.is_empty() {
            self.send(SERVICE_EXECUTOR, ExecutorMessage::Reopen(group));
        }
    }

    /// Queues new events of the store for the watch streams that this thread has taken over, and
    /// sends them to the clients that have read their previous response. Hands streams back to the
    /// store's thread if they have too many unsent events, or if none has had an event for long.
    fn relay_all(&mut self, batch: &RelayBatch) {
        for id in self.relay.enqueue(batch, self.free_bytes(), &self.limits) {
            if self.relay.is_full(id) {
                self.return_stream(id);
            } else if !self.unread.contains_key(&id) {
                self.relay_to(id);
            }
        }

        while let Some(id) = self.relay.next_to_return(&self.limits) {
            self.return_stream(id);
        }
    }

    fn relay_to(&mut self, id: CallId) {
        if let Some((bytes, output)) = self.relay.respond(id, self.limits.chunk_bytes / 2) {
            self.respond(id, bytes, output);
        }
    }

    fn return_stream(&mut self, id: CallId) {
        if let Some(returned) = self.relay.return_stream(id, self.unread.contains_key(&id)) {
            self.send(SERVICE_EXECUTOR, ExecutorMessage::Return(id, returned));
        }
    }

    /// Returns the worker's budget minus the memory of its unread responses.
    fn free_bytes(&self) -> usize {
        self.limits.shard_bytes.saturating_sub(self.unread_bytes)
    }

    fn respond(&mut self, id: CallId, bytes: usize, output: CallOutput) {
        self.unread_bytes += bytes;
        let is_last = matches!(output, CallOutput::Last(_));
        self.unread.insert(id, UnreadResponse { bytes, is_last });
        self.output(id, output);
    }

    /// Releases the memory of a call's unread response. Returns false if this worker had produced
    /// none for that call.
    fn release_response(&mut self, id: CallId) -> bool {
        let Some(response) = self.unread.remove(&id) else { return false };
        self.unread_bytes -= response.bytes;
        true
    }

    fn output(&mut self, id: CallId, output: CallOutput) {
        if let CallOutput::End(_) = output {
            self.release_response(id);
        }
        self.actions.push_back(ShardAction::Output(id, output));
    }

    fn send(&mut self, to: usize, message: ExecutorMessage) {
        match to == self.executor {
            true => self.receive(message),
            false => self.actions.push_back(ShardAction::Send(to, message)),
        }
    }
}
