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

/// The watches of a stream that the store's thread hands to the thread with the stream's
/// connection, which then sends its events. Each entry has the watch id, the event filter, and the
/// first revision whose events are not sent yet.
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
    /// The progress of each watch while a worker thread was sending the stream's events, in the
    /// order of `OffloadedWatchers`: the first revision that is not sent yet, and the revision of
    /// the last event that the worker sent, if any.
    pub(super) watchers: Vec<(Revision, Option<Revision>)>,
    /// True if the client has not yet read the last response that the worker thread sent. The
    /// stream must not produce another before it has.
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
    /// The number of watch events that this thread has sent to clients since its previous report,
    /// for the metrics.
    pub(super) sent_events: u64,
}

impl RelayBatch {
    /// Returns the number of events.
    #[must_use]
    pub fn count(&self) -> usize {
        self.events.len()
    }
}

/// Tracks the watch streams whose responses are built by the worker threads that have their
/// connections, to relieve the store's thread. Also tracks the streams that are being handed back,
/// because the store must keep their unsent events.
#[derive(Default)]
pub(super) struct OffloadedStreams {
    /// The workers that have offloaded streams, by executor.
    workers: BTreeMap<u16, RelayWorker>,
    /// The first revision whose events have not been forwarded to the worker threads that have
    /// taken over watch streams.
    next_revision: Revision,
    /// The watch streams that a worker thread is handing back or has handed back, and that have not
    /// run here since. Each value has the first revision that the store must keep for the stream,
    /// and the stream's progress once the worker has reported it.
    returning: BTreeMap<CallId, (Revision, Option<ReturnedStream>)>,
    /// An index of `returning`, the watch streams that worker threads are handing back, by the
    /// first revision that each may need. It gives the oldest revision that the store must keep for
    /// them.
    returning_by_revision: BTreeSet<(Revision, CallId)>,
}

/// The watch streams that one worker thread has taken over, and their progress.
struct RelayWorker {
    streams: BTreeSet<CallId>,
    /// None of the worker's streams needs an event before this revision.
    needed: Revision,
}

impl OffloadedStreams {
    /// Records that the worker thread with the connection of watch stream `id` sends its events
    /// from now on. The stream must have read all events up to `scanned`, the last revision that
    /// has been matched against all watchers.
    pub(super) fn offload(&mut self, id: CallId, scanned: Revision) {
        if self.workers.is_empty() {
            self.next_revision = scanned.next();
        }
        let new = || RelayWorker { streams: BTreeSet::new(), needed: scanned.next() };
        self.workers.entry(id.executor).or_insert_with(new).streams.insert(id);
    }

    /// Records that the worker thread that was sending the events of watch stream `id` is asked to
    /// hand it back. Until it reports the stream's exact progress, the oldest revision that any of
    /// its streams needs stays in the store.
    pub(super) fn recall(&mut self, id: CallId) {
        let worker = self.workers.get_mut(&id.executor).expect("the stream is lent");
        worker.streams.remove(&id);
        let needed = worker.needed;
        self.workers.retain(|_, worker| !worker.streams.is_empty());
        self.track_returning(id, needed, None);
    }

    /// Stores the progress with which a worker thread has handed back the watch stream `id`. The
    /// stream continues from there when it next runs.
    pub(super) fn returned(&mut self, id: CallId, returned: ReturnedStream) {
        self.take(id);
        let needed = returned.watchers.iter().map(|(next, _)| *next).min();
        self.track_returning(id, needed.expect("a lent stream has watchers"), Some(returned));
    }

    /// Forgets a watch stream that was being taken back from a worker thread, because it runs again
    /// or ends. Returns how far the worker got with its events, if the worker has reported that.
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

    /// Returns the first revision whose events must still be forwarded to the worker threads that
    /// have taken over watch streams, or `None` if there are no such streams.
    pub(super) fn next_revision(&self) -> Option<Revision> {
        (!self.workers.is_empty()).then_some(self.next_revision)
    }

    /// Returns the first unsent revision of a watch stream that a worker thread has handed back,
    /// but that cannot run because its client has not read the last response. `mokv top` computes
    /// the stream's lag from it.
    pub(super) fn needed_by(&self, id: CallId) -> Option<Revision> {
        let (needed, returned) = self.returning.get(&id)?;
        returned.as_ref().is_some_and(|stream| stream.awaits_credit).then_some(*needed)
    }

    /// Returns the oldest revision that any watch stream on a worker thread, or on its way back
    /// from one, may not have sent yet. Such a stream reads its unsent events from the store once
    /// it is back, so the store should keep them.
    pub(super) fn first_needed(&self) -> Option<Revision> {
        let offloaded = self.workers.values().map(|worker| worker.needed);
        offloaded.chain(self.returning_by_revision.first().map(|(needed, _)| *needed)).min()
    }

    /// Reads the events of the next whole revisions up to `scanned`, to forward them to the worker
    /// threads that have taken over watch streams. Returns the events and the last revision read,
    /// or `None` if the next revision is too large for one message or no longer in the store.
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
        // A non-zero offset means that the read stopped inside a revision, whose events alone
        // exceed `work_budget`. Worker threads can send only whole revisions, so return `None`.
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
