//! Sends events to the watch streams that the service has offloaded to this worker (`offload.rs`).
//!
//! The *service* runs on the first executor (thread), and has the store. A *worker* is any other
//! executor. The service *offloads* a busy watch stream by handing it to the worker that has its
//! connection, and then sends that worker all events in *batches*. The worker *returns* a stream to
//! make the service run it again. A client's *credit* is the signal that it has taken the previous
//! response. The worker's *budget* is its memory limit for events and responses.
//!
//! ```text
//!   a batch of events ── index ──> the queue of each stream ── its client's credit ──> a response
//! ```
//!
//! A stream whose queue is full is returned to the service, which then reads its events from the
//! store. That is expensive for the first executor, so a queue is large enough for a burst: one
//! batch of writes can produce megabytes of events, however fast the client reads. A stream with a
//! long queue is also returned if other streams need the memory.
//!
//! All streams are returned once none of them gets events, because each write wakes every worker
//! that has an offloaded stream.

use std::collections::{BTreeMap, VecDeque};

use crate::proto::etcdserverpb::{ResponseHeader, WatchResponse};
use crate::service::admission::limits::ClientLimits;
use crate::service::call::CallOutput;
use crate::service::call_id::CallId;
use crate::service::handlers::watch::RESPONSE_OVERHEAD_BYTES;
use crate::service::methods::Response;
use crate::service::offload::{OffloadedWatchers, RelayBatch, RelayReport, ReturnedStream};
use crate::service::response::{ResponseBatch, WatchChunk};
use crate::service::watchers::{WatcherRegistry, WatcherSlot};
use crate::store::{StoreEvent, StoreEvents};
use crate::types::Revision;

/// A worker thread that has taken over watch streams is woken for all events of the store. So it
/// hands the streams back after this many consecutive messages of events that none of them wants.
/// The threshold rises by one for each stream, because handing one back costs about as much as
/// receiving such a message.
const QUIET_BATCHES: usize = 8;

/// To absorb a burst of writes, the unsent events of one watch stream may take the worker thread's
/// memory budget (`shard_bytes`) divided by this number, or [`ClientLimits::max_relayed_bytes`] if
/// that is larger. Beyond that, the stream is handed back to the store's thread.
const BURST_DIVISOR: usize = 4;
/// Once the unsent events of all watch streams exceed the worker thread's memory budget
/// (`shard_bytes`) divided by this number, streams with more than
/// [`ClientLimits::max_relayed_bytes`] of them are handed back to the store's thread. That leaves
/// memory for the other streams.
const CROWDED_DIVISOR: usize = 2;

/// The watch streams that are offloaded to one worker, with their queued events.
pub(super) struct EventRelay {
    /// The watches of all streams that this thread has taken over. The registry is used only to
    /// find the watches that match an event. Its mechanism for waking calls is unused, because
    /// events go directly into the queues in `streams`.
    watchers: WatcherRegistry<CallId>,
    streams: BTreeMap<CallId, RelayQueue>,
    /// The response header that came with the latest events from the store's thread. Its revision
    /// is the last one that this thread has received.
    header: ResponseHeader,
    /// The total size of the events in all queues.
    pub(super) queued_bytes: usize,
    /// The oldest revision that any stream still needs, as last reported to the service.
    reported: Revision,
    /// The number of consecutive messages of store events that no watch on this thread wanted.
    /// Adding a stream resets it. Once it is high, the streams are handed back, so that writes stop
    /// waking this thread.
    quiet_batches: usize,
}

/// The events that wait to be sent on one watch stream that this worker thread has taken over,
/// until its client has read the previous response.
#[derive(Default)]
struct RelayQueue {
    slots: Vec<WatcherSlot>,
    /// The unsent events with their watchers, in revision order.
    events: VecDeque<(WatcherSlot, StoreEvent)>,
    len_bytes: usize,
    /// The size of the queued events of the newest revision. A revision is never split across
    /// responses, so this tells `is_too_long` how large a response may get.
    revision_bytes: usize,
    /// True once the queue has exceeded a memory limit and drops further events. Its newest
    /// revision may then be incomplete, so nothing more is sent from it, and the stream is handed
    /// back to the store's thread.
    is_full: bool,
    sent_bytes: usize,
}

impl RelayQueue {
    /// Queues an event for the watch `slot`, and returns the bytes that it counts against this
    /// thread's memory budget.
    fn push(&mut self, slot: WatcherSlot, event: StoreEvent) -> usize {
        let last = self.events.back().map(|(_, last)| last.version.revision());
        if last != Some(event.version.revision()) {
            self.revision_bytes = 0;
        }

        let bytes = size(&event);
        self.revision_bytes += bytes;
        self.len_bytes += bytes;
        self.events.push_back((slot, event));
        bytes
    }

    /// Returns whether this watch stream has more unsent events than one stream may queue. It is
    /// then handed back to the store's thread, which reads the events from the store instead.
    fn is_too_long(&self, limits: &ClientLimits) -> bool {
        // A response must end with a whole revision, so it can exceed `chunk_bytes` by one
        // revision. A response above `max_relayed_bytes` may have to be split into etcd's watch
        // fragments, which this thread cannot do. If the newest revision is that large, allow no
        // extra room for bursts, so that the stream is handed back to the store's thread.
        let may_need_fragments =
            limits.chunk_bytes + self.revision_bytes > limits.max_relayed_bytes();
        let burst_bytes = if may_need_fragments { 0 } else { limits.shard_bytes / BURST_DIVISOR };
        self.len_bytes > limits.max_relayed_bytes().max(burst_bytes)
    }
}

impl EventRelay {
    pub(super) fn new() -> EventRelay {
        let watchers = WatcherRegistry::new();
        let streams = BTreeMap::new();
        let header = <_>::default();
        EventRelay {
            watchers,
            streams,
            header,
            queued_bytes: 0,
            reported: Revision(0),
            quiet_batches: 0,
        }
    }

    pub(super) fn contains(&self, id: CallId) -> bool {
        self.streams.contains_key(&id)
    }

    pub(super) fn is_full(&self, id: CallId) -> bool {
        self.streams.get(&id).is_some_and(|queue| queue.is_full)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    /// Chooses a watch stream that this worker thread should hand back to the store's thread. If no
    /// stream has had an event for long, that is any stream, so that writes stop waking this
    /// thread. If memory is short, it is the one with the most unsent events.
    pub(super) fn next_to_return(&self, limits: &ClientLimits) -> Option<CallId> {
        if self.quiet_batches >= QUIET_BATCHES + self.streams.len() {
            return self.streams.keys().next().copied();
        }
        if self.queued_bytes <= limits.shard_bytes / CROWDED_DIVISOR {
            return None;
        }

        let (id, longest) = self.streams.iter().max_by_key(|(_, queue)| queue.len_bytes)?;
        (longest.len_bytes > limits.max_relayed_bytes()).then_some(*id)
    }

    pub(super) fn add_stream(
        &mut self,
        call: CallId,
        OffloadedWatchers(watchers): OffloadedWatchers,
    ) {
        let mut queue = RelayQueue::default();
        for (id, filter, next) in watchers {
            let slot = self.watchers.add(call, filter, next, Revision(0));
            self.watchers[slot].state.id = id;
            queue.slots.push(slot);
        }
        self.streams.insert(call, queue);
        self.quiet_batches = 0;
    }

    /// Adds each event of `batch` to the queues of the watch streams that want it. Marks a queue as
    /// full if it exceeds its own limit, or if all queues together exceed `free_bytes`.
    ///
    /// Returns the streams that the caller must act on: those whose queues were empty and now have
    /// something to send, and the full ones, which must be handed back to the store's thread.
    pub(super) fn enqueue(
        &mut self,
        batch: &RelayBatch,
        free_bytes: usize,
        limits: &ClientLimits,
    ) -> Vec<CallId> {
        let EventRelay { watchers, streams, queued_bytes, quiet_batches, .. } = self;
        *quiet_batches += 1;

        let mut calls = Vec::new();
        for StoreEvent { version, previous } in &batch.events {
            for slot in watchers.matching(version) {
                *quiet_batches = 0;
                let watcher = &watchers[slot];
                let queue = streams.get_mut(&watcher.call).expect("a watcher has a stream");
                if queue.is_full {
                    continue;
                }
                let previous = previous.as_ref().filter(|_| watcher.filter.wants_previous(version));
                let event = StoreEvent { version: version.clone(), previous: previous.cloned() };
                *queued_bytes += queue.push(slot, event);
                queue.is_full = queue.is_too_long(limits) || *queued_bytes > free_bytes;
                calls.extend((queue.events.len() == 1 || queue.is_full).then_some(watcher.call));
            }
        }
        self.header = batch.header;
        calls
    }

    /// Removes whole revisions from a stream's queue until their size reaches `max_bytes`. Returns
    /// that size and the response, or `None` if no event is queued.
    pub(super) fn respond(&mut self, id: CallId, max_bytes: usize) -> Option<(usize, CallOutput)> {
        let queue = self.streams.get_mut(&id)?;
        let mut taken = Vec::new();
        let mut bytes = 0;
        let mut last = Revision(0);
        while let Some((slot, event)) = queue
            .events
            .pop_front_if(|(_, next)| bytes < max_bytes || next.version.revision() == last)
        {
            bytes += size(&event);
            last = event.version.revision();
            taken.push((slot, event));
        }

        if taken.is_empty() {
            return None;
        }
        queue.len_bytes -= bytes;
        queue.sent_bytes += bytes;
        self.queued_bytes -= bytes;
        self.watchers.sent_events += taken.len() as u64;

        // A header's revision tells the client how far its watch has got. So if later events stay
        // queued, it must be the last revision in this response. If none stay, free the queue's
        // buffer.
        let mut header = self.header;
        match queue.events.is_empty() {
            true => queue.events = VecDeque::new(),
            false => header.revision = last.0.cast_signed(),
        }

        // Send one response for each watcher. The sort is stable, so its events stay in order.
        taken.sort_by_key(|(slot, _)| *slot);
        let mut taken = taken.into_iter().peekable();
        let mut chunks = Vec::new();
        while let Some(&(slot, _)) = taken.peek() {
            let events = std::iter::from_fn(|| taken.next_if(|(next_slot, _)| *next_slot == slot))
                .map(|(_, event)| event);
            let events: StoreEvents = events.collect();
            let state = &mut self.watchers[slot].state;
            state.record_events(events.last().expect("the slot has one").version.revision());
            let head = WatchResponse { header: Some(header), watch_id: state.id, ..<_>::default() };
            chunks.push(WatchChunk::new(events).with_head(head, 0));
        }
        Some((bytes, CallOutput::More(Response::Watch(ResponseBatch(chunks)))))
    }

    /// Stops serving the watch stream `id` on this worker thread, and drops its queued events.
    /// Returns how far each watch has got, so that the store's thread can continue from there.
    pub(super) fn return_stream(
        &mut self,
        id: CallId,
        awaits_credit: bool,
    ) -> Option<ReturnedStream> {
        let queue = self.streams.remove(&id)?;
        self.queued_bytes -= queue.len_bytes;
        let needed = self.first_unsent(&queue);
        let remove = |slot: &WatcherSlot| {
            let state = self.watchers[*slot].state;
            let last_sent = state.was_active.then(|| state.resumes_at.prev());
            let position = (self.watchers.next_revision(*slot).max(needed), last_sent);
            self.watchers.remove(*slot);
            position
        };
        let watchers = queue.slots.iter().map(remove).collect();
        Some(ReturnedStream { watchers, awaits_credit, sent_bytes: queue.sent_bytes })
    }

    /// Returns the oldest revision that this thread's watch streams have not sent, which the store
    /// should keep, and the number of events sent since the last report. Returns `None` if neither
    /// is new.
    pub(super) fn report(&mut self, executor: u16) -> Option<RelayReport> {
        let needed = self.streams.values().map(|queue| self.first_unsent(queue)).min();
        let needed = needed.unwrap_or(self.reported);
        let sent_events = std::mem::take(&mut self.watchers.sent_events);
        let has_progress =
            std::mem::replace(&mut self.reported, needed) != needed || sent_events > 0;
        has_progress.then_some(RelayReport { executor, needed, sent_events })
    }

    /// Returns the first revision whose events a watch stream has not sent: that of its oldest
    /// queued event, or else the one after the last that this thread has received.
    fn first_unsent(&self, queue: &RelayQueue) -> Revision {
        let next = Revision(self.header.revision.cast_unsigned()).next();
        queue.events.front().map_or(next, |(_, event)| event.version.revision())
    }
}

/// Returns the most bytes that an event can add to a response.
fn size(event: &StoreEvent) -> usize {
    event.max_bytes() + RESPONSE_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::service::call::CallInput;
    use crate::service::shards::layout::ExecutorLayout;
    use crate::service::shards::messages::ExecutorMessage;
    use crate::service::shards::shard::{ShardAction, WorkerShard};
    use crate::store::{EventFilter, Version, VersionFields};

    const KIB: usize = 1 << 10;
    const MIB: usize = 1 << 20;

    /// A worker whose stream `n` watches the key `[n]`.
    struct Worker {
        shard: WorkerShard,
        revision: Revision,
        /// The streams that the worker has returned to the service.
        returned: Vec<u8>,
        /// The number of events that were sent.
        sent_events: u64,
    }

    fn id(stream: u8) -> CallId {
        CallId { executor: 1, slot: stream.into(), generation: 0 }
    }

    impl Worker {
        fn new(shard_bytes: usize, streams: u8) -> Worker {
            let limits = ClientLimits { shard_bytes, ..ClientLimits::default() };
            let mut shard = WorkerShard::new(1, ExecutorLayout { executors: 4 }, limits, 1);
            for stream in 0..streams {
                let filter = EventFilter { key: [stream].into(), ..EventFilter::default() };
                shard.receive(ExecutorMessage::Lend(
                    id(stream),
                    OffloadedWatchers(vec![(0, filter, Revision(1))]),
                ));
            }
            Worker { shard, revision: Revision(1), returned: Vec::new(), sent_events: 0 }
        }

        /// Passes one batch of puts, each with a revision of its own.
        fn put(&mut self, stream: u8, count: usize, value_bytes: usize) {
            let key = &[stream];
            let value = vec![0; value_bytes];
            let event = |_| {
                self.revision = self.revision.next();
                let revision = self.revision;
                let created = self.revision;
                let item = VersionFields {
                    key,
                    value: Some(&value),
                    revision,
                    created,
                    writes: 1,
                    lease: 0,
                };
                StoreEvent { version: Version::new(&item), previous: None }
            };
            let events = (0..count).map(event).collect();
            let header = ResponseHeader { revision: self.revision.0 as i64, ..<_>::default() };
            self.shard.receive(ExecutorMessage::Events(Arc::new(RelayBatch { header, events })));
            self.run();
        }

        /// Lets the client of a stream read all responses.
        fn read(&mut self, stream: u8) {
            loop {
                self.shard.input(id(stream), CallInput::Credit);
                if !self.run() {
                    return;
                }
            }
        }

        /// Executes the actions of the worker. Returns whether it has sent a response.
        fn run(&mut self) -> bool {
            self.shard.report();
            let mut has_responded = false;
            while let Some(action) = self.shard.poll() {
                match action {
                    ShardAction::Output(..) => has_responded = true,
                    ShardAction::Send(_, ExecutorMessage::Return(id, _)) => {
                        self.returned.push(id.slot as u8)
                    }
                    ShardAction::Send(_, ExecutorMessage::RelayProgress(it)) => {
                        self.sent_events += it.sent_events
                    }
                    _ => {}
                }
            }
            has_responded
        }
    }

    #[test]
    fn a_stream_stays_through_bursts_that_its_client_reads() {
        let mut worker = Worker::new(16 * MIB, 1);
        for _ in 0..3 {
            (0..3).for_each(|_| worker.put(0, 250, 4 * KIB));
            worker.read(0);
        }
        assert_eq!((worker.returned.len(), worker.sent_events), (0, 2_250));
    }

    #[test]
    fn a_stalled_stream_returns_at_a_quarter_of_the_budget_but_not_below_1_mib() {
        for (shard_mib, queue_mib) in [(2, 1), (4, 1), (16, 4), (64, 16)] {
            let mut worker = Worker::new(shard_mib * MIB, 1);
            let mut puts = 0;
            while worker.returned.is_empty() {
                worker.put(0, 1, 64 * KIB);
                puts += 1;
            }
            // The first event was sent at once, so it does not count against the queue.
            assert_eq!(puts, 1 + 16 * queue_mib, "with a budget of {shard_mib} MiB");
        }
    }

    #[test]
    fn stalled_streams_leave_space_for_the_burst_of_another_stream() {
        let mut worker = Worker::new(16 * MIB, 7);
        for stalled in 1..7 {
            (0..4).for_each(|_| worker.put(stalled, 15, 64 * KIB));
        }
        (0..3).for_each(|_| worker.put(0, 250, 4 * KIB));

        assert_eq!(worker.returned.len(), 5);
        assert!(!worker.returned.contains(&0));
    }

    #[test]
    fn a_revision_that_may_need_fragments_returns_its_stream() {
        let mut worker = Worker::new(64 * MIB, 1);
        worker.put(0, 1, MIB);
        assert_eq!((worker.returned, worker.sent_events), (vec![0], 0));
    }
}
