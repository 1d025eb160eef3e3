//! Tracks the watch streams that the service has *offloaded*: a worker sends their events for a
//! while (`shards/relay.rs`).
//!
//! The *service* runs on the first executor (thread), and has the store. A *worker* is any other
//! executor. A busy stream costs the service less if the worker that has its connection builds its
//! responses. The service then only *relays* the store's events to that worker.
//!
//! 1. The service offloads a stream that is busy and up to date, with the message `Lend`.
//! 2. It *recalls* the stream, with `Recall`, after a request from the client, at a timer, or when
//!    permissions change.
//! 3. The worker gives the stream back with `Return`. It also does so unasked if the client is
//!    behind, or if none of its streams gets events.
//!
//! A worker handles only the common case and returns the stream for anything else, so the rules of
//! watches are implemented only in `handlers/watch/`. Each event is sent to a worker once, however
//! many of its watchers want it.
//!
//! A returned stream reads its unsent events from the store. So this module also tracks the first
//! revision that each stream may still need, which the store must keep.

use std::collections::{BTreeMap, BTreeSet};

use super::admission::limits::ClientLimits;
use super::call_id::CallId;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::store::{EventCursor, EventFilter, Store, StoreEvents, WorkBudget};
use crate::types::Revision;

/// The watchers of a stream that is handed to a worker: the watch id, the filter and the first
/// needed revision of each.
#[derive(Debug)]
pub struct OffloadedWatchers(pub(super) Vec<(i64, EventFilter, Revision)>);

/// All events of consecutive revisions, with the values that they replaced.
#[derive(Debug)]
pub struct RelayBatch {
    /// The response header, whose revision is the last one in this batch.
    pub(super) header: ResponseHeader,
    pub(super) events: StoreEvents,
}

/// The state of a watch stream when a worker returns it to the service.
#[derive(Debug)]
pub struct ReturnedStream {
    /// For each watcher, in the order in which they were offloaded: the first revision that it
    /// still needs, and the revision of the last event that the worker sent for it, if any.
    pub(super) watchers: Vec<(Revision, Option<Revision>)>,
    /// The client has not taken the last response.
    pub(super) awaits_credit: bool,
    /// The total size of the responses that the worker has sent.
    pub(super) sent_bytes: usize,
}

/// A progress report from an executor that relays watch events.
#[derive(Clone, Copy, Debug)]
pub struct RelayReport {
    pub(super) executor: u16,
    /// No stream on this executor needs an event before this revision.
    pub(super) needed: Revision,
    /// The number of events sent since the previous report.
    pub(super) sent_events: u64,
}

impl RelayBatch {
    /// Returns the number of events.
    #[must_use]
    pub fn count(&self) -> usize {
        self.events.len()
    }
}

/// The watch streams that workers currently serve, and those that are on their way back to the
/// service.
#[derive(Default)]
pub(super) struct OffloadedStreams {
    /// The workers that have offloaded streams, by executor.
    workers: BTreeMap<u16, RelayWorker>,
    /// The first revision whose events have not been sent to the workers.
    next_revision: Revision,
    /// The streams that were recalled or returned and have not run since. Each value is the first
    /// revision that the stream may need, and the stream's state once the worker has sent it.
    returning: BTreeMap<CallId, (Revision, Option<ReturnedStream>)>,
    /// The streams of `returning`, sorted by the first revision that they may need.
    returning_by_revision: BTreeSet<(Revision, CallId)>,
}

/// A worker that has offloaded streams.
struct RelayWorker {
    streams: BTreeSet<CallId>,
    /// None of the worker's streams needs an event before this revision.
    needed: Revision,
}

impl OffloadedStreams {
    /// Records that a stream is handed to its worker. The stream must have read all events up to
    /// `scanned`, the last revision whose events have woken their watchers.
    pub(super) fn offload(&mut self, id: CallId, scanned: Revision) {
        if self.workers.is_empty() {
            self.next_revision = scanned.next();
        }
        let new = || RelayWorker { streams: BTreeSet::new(), needed: scanned.next() };
        self.workers.entry(id.executor).or_insert_with(new).streams.insert(id);
    }

    /// Records that an offloaded stream is recalled, and gets no more events from its worker.
    pub(super) fn recall(&mut self, id: CallId) {
        let worker = self.workers.get_mut(&id.executor).expect("the stream is lent");
        worker.streams.remove(&id);
        let needed = worker.needed;
        self.workers.retain(|_, worker| !worker.streams.is_empty());
        self.track_returning(id, needed, None);
    }

    /// Stores the state that a worker has returned, until the stream runs again.
    pub(super) fn returned(&mut self, id: CallId, returned: ReturnedStream) {
        self.take(id);
        let needed = returned.watchers.iter().map(|(next, _)| *next).min();
        self.track_returning(id, needed.expect("a lent stream has watchers"), Some(returned));
    }

    /// Stops tracking a recalled stream, and returns its state if the worker has sent it.
    pub(super) fn take(&mut self, id: CallId) -> Option<ReturnedStream> {
        let (needed, returned) = self.returning.remove(&id)?;
        self.returning_by_revision.remove(&(needed, id));
        returned
    }

    /// Records how far the streams of a worker have got.
    pub(super) fn report(&mut self, RelayReport { executor, needed, .. }: RelayReport) {
        self.workers.entry(executor).and_modify(|worker| worker.needed = worker.needed.max(needed));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.workers.is_empty() && self.returning.is_empty()
    }

    pub(super) fn executors(&self) -> impl Iterator<Item = usize> {
        self.workers.keys().map(|executor| usize::from(*executor))
    }

    pub(super) fn offloaded(&self) -> Vec<CallId> {
        self.workers.values().flat_map(|worker| &worker.streams).copied().collect()
    }

    /// Returns the first revision that must still be sent to the workers, or `None` if no stream is
    /// offloaded.
    pub(super) fn next_revision(&self) -> Option<Revision> {
        (!self.workers.is_empty()).then_some(self.next_revision)
    }

    /// Returns the first revision that a stream needs, if a worker has returned it and its client
    /// has not taken the last response.
    pub(super) fn needed_by(&self, id: CallId) -> Option<Revision> {
        let (needed, returned) = self.returning.get(&id)?;
        returned.as_ref().is_some_and(|stream| stream.awaits_credit).then_some(*needed)
    }

    /// Returns the oldest revision that any offloaded or returning stream may still need from the
    /// store.
    pub(super) fn first_needed(&self) -> Option<Revision> {
        let offloaded = self.workers.values().map(|worker| worker.needed);
        offloaded.chain(self.returning_by_revision.first().map(|(needed, _)| *needed)).min()
    }

    /// Reads the next whole revisions for the workers, up to `scanned`. Returns their events and
    /// the last revision read, or `None` if the next revision is too large or no longer available.
    pub(super) fn read(
        &mut self,
        store: &Store,
        scanned: Revision,
        limits: &ClientLimits,
    ) -> Option<(StoreEvents, Revision)> {
        // In etcd's notation, the range from `[0]` to `[0]` has all keys.
        let key = [0].into();
        let range_end = [0].into();
        let all = EventFilter {
            key,
            range_end,
            previous_after: Some(Revision(0)),
            ..EventFilter::default()
        };
        let work_budget = &mut WorkBudget {
            visits: 4 * limits.keys_per_slice,
            bytes: limits.max_relayed_bytes(),
        };
        let mut cursor = EventCursor::at(self.next_revision);
        let events = store.read_events(&all, &mut cursor, scanned, work_budget).ok()?;
        // A cursor with an offset has stopped inside a revision, because that revision is too
        // large.
        (cursor.offset == 0).then(|| {
            self.next_revision = cursor.revision;
            (events, cursor.revision.prev())
        })
    }

    fn track_returning(&mut self, id: CallId, needed: Revision, returned: Option<ReturnedStream>) {
        self.returning.insert(id, (needed, returned));
        self.returning_by_revision.insert((needed, id));
    }
}
