//! Sends events to the streams that the service has lent to this executor (`loans.rs`).
//!
//! ```text
//!   a batch of events ── index ──> the queue of each stream ── its client's credit ──> a response
//! ```
//!
//! A stream whose queue is full goes back to the service, which reads its events from the store.
//! All streams go back once none gets events, because each write wakes an executor that has one.

use std::collections::{BTreeMap, VecDeque};

use crate::proto::etcdserverpb::{ResponseHeader, WatchResponse};
use crate::service::admission::limits::Limits;
use crate::service::call::Output;
use crate::service::call_id::CallId;
use crate::service::handlers::watch::RESPONSE_BYTES;
use crate::service::loans::{Batch, Loan, Relayed, Returned};
use crate::service::methods::Response;
use crate::service::response::{Several, WatchPart};
use crate::service::watchers::{Slot, Watchers};
use crate::store::Event;
use crate::types::Revision;

/// The number of useless batches in a row after which the streams are returned. Each stream adds one, because
/// its return costs about as much.
const QUIET_BATCHES: usize = 8;

/// The lent streams of one executor.
pub(super) struct Relay {
    /// All are parked.
    watchers: Watchers<CallId>,
    streams: BTreeMap<CallId, Queue>,
    /// The header of the last batch.
    header: ResponseHeader,
    /// The size of all queues.
    pub(super) queued_bytes: usize,
    /// The first needed revision in the last report.
    reported: Revision,
    /// The number of batches since a stream was lent or had an event.
    quiet_batches: usize,
}

#[derive(Default)]
struct Queue {
    slots: Vec<Slot>,
    /// In the order of their revisions.
    events: VecDeque<(Slot, Event)>,
    len_bytes: usize,
    /// It has stopped taking events, so its last revision may lack some.
    is_full: bool,
    sent_bytes: usize,
}

impl Relay {
    pub(super) fn new() -> Relay {
        let (watchers, streams, header) = (Watchers::new(), BTreeMap::new(), <_>::default());
        Relay {
            watchers,
            streams,
            header,
            queued_bytes: 0,
            reported: Revision(0),
            quiet_batches: 0,
        }
    }

    pub(super) fn has(&self, id: CallId) -> bool {
        self.streams.contains_key(&id)
    }

    pub(super) fn is_full(&self, id: CallId) -> bool {
        self.streams.get(&id).is_some_and(|queue| queue.is_full)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    /// Returns a stream to give back, if all have been quiet for long.
    pub(super) fn next_quiet(&self) -> Option<CallId> {
        let is_quiet = self.quiet_batches >= QUIET_BATCHES + self.streams.len();
        if is_quiet { self.streams.keys().next().copied() } else { None }
    }

    pub(super) fn borrow(&mut self, call: CallId, Loan(watchers): Loan) {
        let mut queue = Queue::default();
        for (id, filter, next) in watchers {
            let slot = self.watchers.add(call, filter, next, Revision(0));
            self.watchers[slot].options.id = id;
            queue.slots.push(slot);
        }
        self.streams.insert(call, queue);
        self.quiet_batches = 0;
    }

    /// Queues the events of a batch, while all queues stay below `room_bytes`. Returns the streams that
    /// had none before, or are full now.
    pub(super) fn enqueue(
        &mut self,
        batch: &Batch,
        room_bytes: usize,
        limits: &Limits,
    ) -> Vec<CallId> {
        let Relay { watchers, streams, queued_bytes, quiet_batches, .. } = self;
        *quiet_batches += 1;

        let mut calls = Vec::new();
        for Event { version, previous } in &batch.events {
            for slot in watchers.matching(version) {
                *quiet_batches = 0;
                let watcher = &watchers[slot];
                let queue = streams.get_mut(&watcher.call).expect("a watcher has a stream");
                if queue.is_full {
                    continue;
                }
                let previous = previous.as_ref().filter(|_| watcher.filter.wants_previous(version));
                let event = Event { version: version.clone(), previous: previous.cloned() };
                queue.len_bytes += size(&event);
                *queued_bytes += size(&event);
                queue.is_full =
                    queue.len_bytes > limits.relayed_bytes() || *queued_bytes > room_bytes;
                calls.extend((queue.events.is_empty() || queue.is_full).then_some(watcher.call));
                queue.events.push_back((slot, event));
            }
        }
        self.header = batch.header;
        calls
    }

    /// Takes whole revisions of a stream's events, until they exceed `max_bytes`. Returns their size,
    /// and the response.
    pub(super) fn respond(&mut self, id: CallId, max_bytes: usize) -> Option<(usize, Output)> {
        let queue = self.streams.get_mut(&id)?;
        let (mut taken, mut bytes, mut last) = (Vec::new(), 0, Revision(0));
        while let Some((slot, event)) =
            queue.events.pop_front_if(|(_, it)| bytes < max_bytes || it.version.revision() == last)
        {
            (bytes, last) = (bytes + size(&event), event.version.revision());
            taken.push((slot, event));
        }
        taken.first()?;
        queue.len_bytes -= bytes;
        queue.sent_bytes += bytes;
        self.queued_bytes -= bytes;
        self.watchers.sent_events += taken.len() as u64;
        let mut header = self.header;
        match queue.events.is_empty() {
            true => queue.events = VecDeque::new(),
            false => header.revision = last.0.cast_signed(),
        }
        taken.sort_by_key(|(slot, _)| *slot);
        let (mut taken, mut parts) = (taken.into_iter().peekable(), Vec::new());
        while let Some(&(slot, _)) = taken.peek() {
            let events = std::iter::from_fn(|| taken.next_if(|it| it.0 == slot)).map(|it| it.1);
            let options = &mut self.watchers[slot].options;
            options.was_active = true;
            let head =
                WatchResponse { header: Some(header), watch_id: options.id, ..<_>::default() };
            parts.push(WatchPart::new(events.collect()).first(head, 0));
        }
        Some((bytes, Output::More(Response::Watch(Several(parts)))))
    }

    /// Ends the loan of a stream, and drops its queue.
    pub(super) fn give_back(&mut self, id: CallId, awaits_credit: bool) -> Option<Returned> {
        let queue = self.streams.remove(&id)?;
        self.queued_bytes -= queue.len_bytes;
        let needed = self.first_unsent(&queue);
        let remove = |slot: &Slot| {
            let state =
                (self.watchers.next(*slot).max(needed), self.watchers[*slot].options.was_active);
            self.watchers.remove(*slot);
            state
        };
        let watchers = queue.slots.iter().map(remove).collect();
        Some(Returned { watchers, awaits_credit, sent_bytes: queue.sent_bytes })
    }

    /// Returns the progress since the last call, if there is any.
    pub(super) fn report(&mut self, executor: u16) -> Option<Relayed> {
        let needed = self.streams.values().map(|queue| self.first_unsent(queue)).min();
        let needed = needed.unwrap_or(self.reported);
        let sent_events = std::mem::take(&mut self.watchers.sent_events);
        let has_news = std::mem::replace(&mut self.reported, needed) != needed || sent_events > 0;
        has_news.then_some(Relayed { executor, needed, sent_events })
    }

    fn first_unsent(&self, queue: &Queue) -> Revision {
        let next = Revision(self.header.revision.cast_unsigned()).next();
        queue.events.front().map_or(next, |(_, event)| event.version.revision())
    }
}

fn size(event: &Event) -> usize {
    event.max_bytes() + RESPONSE_BYTES
}
