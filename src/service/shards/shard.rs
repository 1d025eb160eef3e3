//! The part of the service on each other executor: it answers reads of one key from a copy of a part of
//! the store, and sends the events of busy watches (`relay.rs`).
//!
//! ```text
//!   stale:          connection ─────────────────────────────> owner of the key ──> connection
//!   linearizable:   connection ──> service: read index ─────> owner of the key ──> connection
//!                                           and rights, behind the changes that the read must see
//! ```
//!
//! A shard knows no leader and no users. So the service also answers stale reads under access control,
//! and etcd's serializable ones, whose header has the store's revision. A shard never waits for memory:
//! what does not fit in its own budget goes back to the service.

use std::collections::{BTreeMap, VecDeque};

use super::mesh::{Message, ShardRead};
use super::relay::Relay;
use crate::service::admission::limits::Limits;
use crate::service::call::{Head, Input, Output};
use crate::service::call_id::{CallId, SERVICE_EXECUTOR};
use crate::service::error::Error;
use crate::service::handlers::range::{is_plain_get, point_response};
use crate::service::loans::Batch;
use crate::service::methods::{Request, Response};
use crate::service::response::{Encode, Values};
use crate::store::{Garbage, PREFETCH_KEYS, Table, Version};
use crate::types::MAX_KEY_BYTES;

/// One executor's part of the keys and of the watches.
pub struct Shard {
    executor: usize,
    executors: usize,
    limits: Limits,
    /// The present versions. They share their memory with the store.
    pub keys: Table<Version>,
    answers_stale_reads: bool,
    relay: Relay,
    /// The size of each response of this shard that its client has not taken, and whether it is the last.
    unread: BTreeMap<CallId, (usize, bool)>,
    unread_bytes: usize,
    actions: VecDeque<ShardAction>,
}

/// One action of a shard.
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
    /// Creates the shard of one of the `executors`.
    #[must_use]
    pub fn new(executor: usize, executors: usize, limits: Limits, keys: Table<Version>) -> Shard {
        Shard {
            executor,
            executors,
            limits,
            keys,
            answers_stale_reads: false,
            relay: Relay::new(),
            unread: BTreeMap::new(),
            unread_bytes: 0,
            actions: VecDeque::new(),
        }
    }

    /// Returns the executor whose part of the store contains `key`.
    #[must_use]
    pub fn owner(key: &[u8], executors: usize) -> usize {
        super::layout::Layout { executors }.owner(key)
    }

    /// Returns the executor whose shard may answer a request now, if any.
    pub(in crate::service) fn serving(
        head: &Head,
        request: &Request,
        has_read_index: bool,
        executors: usize,
    ) -> Option<usize> {
        let is_stale = matches!(request, Request::Get(get) if get.stale && !head.requires_leader);
        let key = point_key(request).filter(|_| has_read_index || is_stale)?;
        let owner = Shard::owner(key, executors);
        (owner != SERVICE_EXECUTOR && (1..=MAX_KEY_BYTES).contains(&key.len())).then_some(owner)
    }

    /// Handles an event of a call on one of this executor's connections.
    pub fn input(&mut self, id: CallId, input: Input) {
        match input {
            Input::Open(head, request)
                if self.answers_stale_reads
                    && let Some(owner) = Shard::serving(&head, &request, false, self.executors) =>
            {
                self.send(owner, Message::Read(ShardRead { id, head, request, header: None }));
            }
            Input::Close | Input::Cancel if self.unread.get(&id).is_some_and(|(_, last)| *last) => {
                self.output(id, Output::End(Ok(None)));
            }
            Input::Credit if self.taken(id) && self.relay.has(id) => self.relay_to(id),
            input => self.send(SERVICE_EXECUTOR, Message::Input(id, input)),
        }
    }

    /// Handles messages from another executor.
    pub fn receive(&mut self, messages: Vec<Message>) {
        let mut messages = messages.into_iter();
        while messages.len() > 0 {
            let next = messages.as_slice().iter().take(PREFETCH_KEYS);
            self.keys.prefetch(next.filter_map(|message| match message {
                Message::Read(read) => point_key(&read.request),
                _ => None,
            }));
            messages.by_ref().take(PREFETCH_KEYS).for_each(|message| self.handle(message));
        }
    }

    /// Tells the service how far the watches are. Call it a few times a second.
    pub fn report(&mut self) {
        if let Some(report) = self.relay.report(self.executor as u16) {
            self.send(SERVICE_EXECUTOR, Message::Relayed(report));
        }
    }

    /// Returns the next action to execute.
    pub fn poll(&mut self) -> Option<ShardAction> {
        self.actions.pop_front()
    }

    /// Returns whether no memory is in use for calls, as must be the case without open ones.
    #[must_use]
    pub fn is_at_rest(&self) -> bool {
        self.relay.is_empty() && self.relay.queued_bytes + self.unread_bytes == 0
    }

    fn handle(&mut self, message: Message) {
        match message {
            Message::Output(id, output) => self.output(id, output),
            Message::Read(read) => self.read(read),
            Message::Large(large) => self.send_large(large.0, large.1),
            Message::Changes(changes) => {
                let mut changes = changes.into_iter();
                while changes.len() > 0 {
                    self.keys.prefetch(changes.as_slice().iter().map(Version::key));
                    changes.by_ref().take(PREFETCH_KEYS).for_each(|change| self.keys.copy(change));
                }
            }
            Message::Clear => {
                self.answers_stale_reads = false;
                self.actions.push_back(ShardAction::Free(Box::new(self.keys.clear())));
            }
            Message::AnswerStaleReads(may_answer) => self.answers_stale_reads = may_answer,
            Message::Lend(id, loan) => self.relay.borrow(id, loan),
            Message::Events(batch) => self.relay_all(&batch),
            Message::Recall(id) => self.give_back(id),
            Message::Input(..) | Message::Return(..) | Message::Relayed(_) | Message::Drained => {
                unreachable!("only the service's executor gets this")
            }
        }
    }

    fn read(&mut self, read: ShardRead) {
        if read.header.is_none() && !self.answers_stale_reads {
            return self.send(SERVICE_EXECUTOR, Message::Read(read));
        }
        let found = point_key(&read.request).and_then(|key| self.keys.get(key)).cloned();
        let is_large =
            found.as_ref().is_some_and(|it| it.payload_bytes() > self.limits.small_response_bytes);
        let result = match (&read.request, read.header, found) {
            (Request::Range(range), Some(header), found) => {
                Ok(Response::Range(point_response(range, found, header)))
            }
            (_, _, Some(version)) => Ok(Response::Get(Values([version].into()))),
            (_, _, None) => Err(Error::KeyNotFound),
        };
        let (id, to) = (read.id, usize::from(read.id.executor));
        match result {
            Ok(response) if is_large => self.send(to, Message::Large(Box::new((read, response)))),
            result => self.send(to, Message::Output(id, Output::End(result.map(Some)))),
        }
    }

    fn send_large(&mut self, read: ShardRead, response: Response) {
        let bytes = response.len_bytes();
        if self.relay.queued_bytes + bytes > self.room_bytes() {
            return self.send(SERVICE_EXECUTOR, Message::Read(read));
        }
        self.respond(read.id, bytes, Output::Last(response));
    }

    fn relay_all(&mut self, batch: &Batch) {
        for id in self.relay.enqueue(batch, self.room_bytes(), &self.limits) {
            if self.relay.is_full(id) {
                self.give_back(id);
            } else if !self.unread.contains_key(&id) {
                self.relay_to(id);
            }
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

    /// Returns the part of the budget that unread responses leave.
    fn room_bytes(&self) -> usize {
        self.limits.shard_bytes.saturating_sub(self.unread_bytes)
    }

    fn respond(&mut self, id: CallId, bytes: usize, output: Output) {
        self.unread_bytes += bytes;
        self.unread.insert(id, (bytes, matches!(output, Output::Last(_))));
        self.output(id, output);
    }

    /// Notes that a response needs no memory any more. Returns whether it was one of this shard.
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
            true => self.handle(message),
            false => self.actions.push_back(ShardAction::Send(to, message)),
        }
    }
}

/// Returns the key of a request that reads the present version of one key.
pub(crate) fn point_key(request: &Request) -> Option<&[u8]> {
    match request {
        Request::Get(get) => Some(get.key.as_bytes()),
        Request::Range(range) if is_plain_get(range) => Some(&range.key),
        _ => None,
    }
}
