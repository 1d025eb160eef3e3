//! Implements the part of the service that runs on a worker. It batches the gets and the small writes of the worker's connections (`gets.rs`, `writes.rs`), looks up gets in its shard of the keys, and sends the events of busy watch streams (`relay.rs`).
//!
//! A worker has no information on the leader or on users. It never waits for memory: a response that does not fit in its own budget is left to the service.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use super::gets::{Get, Gets, Group};
use super::layout::Layout;
use super::mesh::Message;
use super::relay::Relay;
use super::writes::{Candidate, OpenGroup};
use crate::service::admission::limits::Limits;
use crate::service::call::{Envelope, Input, Output};
use crate::service::call_id::{CallId, SERVICE_EXECUTOR};
use crate::service::loans::Batch;
use crate::service::methods::Mode;
use crate::service::response::Encode;
use crate::store::{Garbage, PREFETCH_KEYS, Table, Version};

/// The maximum number of open get batches, and of open write groups. It is small because each new request is compared with all of them.
const MAX_OPEN_BATCHES: usize = 8;

/// The state machine of one worker: its shard of the keys, its open batches, and its offloaded watch streams.
pub struct Shard {
    executor: usize,
    layout: Layout,
    limits: Limits,
    /// The current version of each key in this shard. The versions share their memory with the store.
    pub keys: Table<Version>,
    /// The number of changes and gets processed since the last [`Message::Handled`].
    unreported_keys: usize,
    /// The batches of gets that were collected since the last flush.
    open: Vec<Gets>,
    /// The groups of small writes that were collected since the last flush. A client address has at most one open group.
    groups: Vec<OpenGroup>,
    relay: Relay,
    /// For each call with an unread response that this worker produced: the response's size, and whether it is the call's last.
    unread: BTreeMap<CallId, (usize, bool)>,
    unread_bytes: usize,
    actions: VecDeque<ShardAction>,
}

/// An action that a worker's shard asks its driver to execute.
#[derive(Debug)]
pub enum ShardAction {
    /// Pass this to the transport of the call.
    Output(CallId, Output),
    /// Send this to another executor.
    Send(usize, Message),
    /// Free this memory in small steps.
    Free(Box<Garbage>),
}

impl Shard {
    /// Creates the shard of a worker, without keys.
    #[must_use]
    pub fn new(executor: usize, layout: Layout, limits: Limits, hash_seed: u64) -> Shard {
        Shard {
            executor,
            layout,
            limits,
            keys: Table::new(hash_seed),
            unreported_keys: 0,
            open: Vec::new(),
            groups: Vec::new(),
            relay: Relay::new(),
            unread: BTreeMap::new(),
            unread_bytes: 0,
            actions: VecDeque::new(),
        }
    }

    /// Handles an event of a call on one of this executor's connections.
    pub fn input(&mut self, id: CallId, input: Input) {
        match input {
            Input::Open(envelope) => match Get::new(id, envelope) {
                Ok(get) => self.add_get(get),
                Err(envelope) => self.open(id, envelope),
            },
            Input::Close | Input::Cancel if self.unread.get(&id).is_some_and(|(_, last)| *last) => {
                self.output(id, Output::End(Ok(None)));
            }
            Input::Cancel => {
                // Send the open batches first. The service would ignore a cancellation that arrives before its call.
                self.flush();
                self.pass_on(id, input);
            }
            Input::Credit if self.taken(id) && self.relay.has(id) => self.relay_to(id),
            input => self.pass_on(id, input),
        }
    }

    /// Sends the collected gets and writes to the service. Call this at the end of each event-loop iteration that had an input.
    pub fn flush(&mut self) {
        self.flush_writes();
        self.flush_gets();
    }

    /// Handles a message from another executor.
    pub fn receive(&mut self, message: Message) {
        match message {
            Message::Output(id, output) => self.output(id, output),
            Message::LookUp(group) => self.look_up(group),
            Message::Found(group) => self.answer(group),
            Message::Written(results) => {
                results.into_outputs().for_each(|(id, output)| self.output(id, output));
            }
            Message::Changes(changes) => self.copy(changes),
            Message::Clear => {
                self.actions.push_back(ShardAction::Free(Box::new(self.keys.clear())))
            }
            Message::Lend(id, loan) => self.relay.borrow(id, loan),
            Message::Events(batch) => self.relay_all(&batch),
            Message::Recall(id) => self.give_back(id),
            _ => unreachable!("only the service's executor gets this"),
        }
    }

    /// Reports the progress of the offloaded watch streams to the service. Call this a few times per second.
    pub fn report(&mut self) {
        if let Some(report) = self.relay.report(self.executor as u16) {
            self.send(SERVICE_EXECUTOR, Message::Relayed(report));
        }
    }

    /// Returns the next action to execute.
    pub fn poll(&mut self) -> Option<ShardAction> {
        self.actions.pop_front()
    }

    /// Returns whether no memory is in use for calls. This must hold whenever no call is open.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.relay.is_empty() && self.relay.queued_bytes + self.unread_bytes == 0
    }

    fn pass_on(&mut self, id: CallId, input: Input) {
        self.actions.push_back(ShardAction::Send(SERVICE_EXECUTOR, Message::Input(id, input)));
    }

    fn add_get(&mut self, get: Get) {
        if let Some(batch) = self.open.iter_mut().rfind(|batch| batch.accepts(&get)) {
            return batch.push(get, self.layout);
        }

        if self.open.len() == MAX_OPEN_BATCHES {
            self.flush_gets();
        }
        self.open.push(Gets::new(get));
    }

    fn flush_gets(&mut self) {
        let send = |gets| ShardAction::Send(SERVICE_EXECUTOR, Message::Gets(gets));
        self.actions.extend(self.open.drain(..).map(send));
    }

    /// Handles a new call that is not a get: adds it to a group of writes if possible, or else forwards it to the service.
    fn open(&mut self, id: CallId, envelope: Arc<Envelope>) {
        match Candidate::new(id, envelope, self.limits.txn) {
            Ok(write) => self.add_write(write),
            Err(envelope) => {
                // Send the client's open group first, so that its writes keep their order.
                if envelope.request.method().row().mode == Mode::Write {
                    self.close_group_of(envelope.head.client);
                }
                self.pass_on(id, Input::Open(envelope));
            }
        }
    }

    fn add_write(&mut self, write: Candidate) {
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
            Ok(group) => self.send(SERVICE_EXECUTOR, Message::Writes(Box::new(group))),
            Err(lone) => self.pass_on(lone.id, Input::Open(lone.envelope)),
        }
    }

    fn copy(&mut self, changes: Vec<Version>) {
        self.count_handled(changes.len());

        let mut changes = changes.into_iter();
        while changes.len() > 0 {
            self.keys.prefetch(changes.as_slice().iter().map(Version::key));
            changes.by_ref().take(PREFETCH_KEYS).for_each(|change| self.keys.copy(change));
        }
    }

    fn look_up(&mut self, mut group: Group) {
        self.count_handled(group.gets.len());

        let prefetch = |gets: &[Get]| self.keys.prefetch(gets.iter().map(Get::key));
        group.look_up(prefetch, |key| self.keys.get(key));
        self.send(group.origin(), Message::Found(group));
    }

    /// Counts processed changes and gets, and reports them to the service once there are enough to justify a message.
    fn count_handled(&mut self, keys: usize) {
        self.unreported_keys += keys;
        if self.unreported_keys >= self.limits.turn_keys {
            let keys = std::mem::take(&mut self.unreported_keys);
            self.send(SERVICE_EXECUTOR, Message::Handled { owner: self.executor, keys });
        }
    }

    /// Responds to looked-up gets of this worker's connections. Sends a get back to the service if its key is forbidden, or if its value exceeds this worker's budget.
    fn answer(&mut self, mut group: Group) {
        for mut get in std::mem::take(&mut group.gets) {
            let result = get.take_result(group.header);
            let bytes = result.iter().flatten().map(Encode::len_bytes).sum();
            match result {
                Some(result) if bytes <= self.limits.small_response_bytes => {
                    self.output(get.id, Output::End(result.map(Some)));
                }
                Some(Ok(response)) if self.relay.queued_bytes + bytes <= self.room_bytes() => {
                    self.respond(get.id, bytes, Output::Last(response));
                }
                _ => group.gets.push(get),
            }
        }

        if !group.gets.is_empty() {
            self.send(SERVICE_EXECUTOR, Message::Reopen(group));
        }
    }

    fn relay_all(&mut self, batch: &Batch) {
        for id in self.relay.enqueue(batch, self.room_bytes(), &self.limits) {
            if self.relay.is_full(id) {
                self.give_back(id);
            } else if !self.unread.contains_key(&id) {
                self.relay_to(id);
            }
        }

        while let Some(id) = self.relay.next_unwanted(&self.limits) {
            self.give_back(id);
        }
    }

    fn relay_to(&mut self, id: CallId) {
        if let Some((bytes, output)) = self.relay.respond(id, self.limits.part_bytes / 2) {
            self.respond(id, bytes, output);
        }
    }

    fn give_back(&mut self, id: CallId) {
        if let Some(returned) = self.relay.give_back(id, self.unread.contains_key(&id)) {
            self.send(SERVICE_EXECUTOR, Message::Return(id, returned));
        }
    }

    /// Returns the worker's budget minus the memory of its unread responses.
    fn room_bytes(&self) -> usize {
        self.limits.shard_bytes.saturating_sub(self.unread_bytes)
    }

    fn respond(&mut self, id: CallId, bytes: usize, output: Output) {
        self.unread_bytes += bytes;
        self.unread.insert(id, (bytes, matches!(output, Output::Last(_))));
        self.output(id, output);
    }

    /// Releases the memory of a call's unread response. Returns false if this worker had produced none for that call.
    fn taken(&mut self, id: CallId) -> bool {
        self.unread.remove(&id).inspect(|(bytes, _)| self.unread_bytes -= bytes).is_some()
    }

    fn output(&mut self, id: CallId, output: Output) {
        if let Output::End(_) = output {
            self.taken(id);
        }
        self.actions.push_back(ShardAction::Output(id, output));
    }

    fn send(&mut self, to: usize, message: Message) {
        match to == self.executor {
            true => self.receive(message),
            false => self.actions.push_back(ShardAction::Send(to, message)),
        }
    }
}
