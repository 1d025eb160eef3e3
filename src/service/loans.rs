//! Tracks the watch streams that the service has *offloaded*: a worker sends their events for a while (`shards/relay.rs`).
//!
//! ```text
//!   busy, and up to date ── Lend ──> offloaded ── a request, a timer, new permissions ── Recall ──+
//!            ^                           +──── its client is behind, or all streams are quiet ────+
//!            +────────────────────────────────── Return ──────────────────────────────────────────+
//! ```
//!
//! A worker handles only the common case and returns the stream for anything else, so the rules of watches are implemented only in `handlers/watch.rs`. Each event is sent to a worker once, however many of its watchers want it.

use std::collections::{BTreeMap, BTreeSet};

use super::admission::limits::Limits;
use super::call_id::CallId;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::store::{Allowance, Cursor, Events, Filter, Store};
use crate::types::Revision;

/// The watchers of a stream that is handed to a worker: the watch id, the filter and the first needed revision of each.
#[derive(Debug)]
pub struct Loan(pub(super) Vec<(i64, Filter, Revision)>);

/// All events of consecutive revisions, with the values that they replaced.
#[derive(Debug)]
pub struct Batch {
    /// The response header, whose revision is the last one in this batch.
    pub(super) header: ResponseHeader,
    pub(super) events: Events,
}

/// The state of a watch stream when a worker returns it to the service.
#[derive(Debug)]
pub struct Returned {
    /// For each watcher, in the order in which they were offloaded: the first revision that it still needs, and the revision of the last event that the worker sent for it, if any.
    pub(super) watchers: Vec<(Revision, Option<Revision>)>,
    /// The client has not taken the last response.
    pub(super) awaits_credit: bool,
    /// The total size of the responses that the worker has sent.
    pub(super) sent_bytes: usize,
}

/// A progress report from an executor that relays watch events.
#[derive(Clone, Copy, Debug)]
pub struct Relayed {
    pub(super) executor: u16,
    /// No stream on this executor needs an event before this revision.
    pub(super) needed: Revision,
    /// The number of events sent since the previous report.
    pub(super) sent_events: u64,
}

impl Batch {
    /// Returns the number of events.
    #[must_use]
    pub fn count(&self) -> usize {
        self.events.len()
    }
}

/// The watch streams that workers currently serve, and those that are on their way back to the service.
#[derive(Default)]
pub(super) struct Loans {
    /// The workers that have offloaded streams, by executor.
    borrowers: BTreeMap<u16, Borrower>,
    /// The first revision whose events have not been sent to the workers.
    next: Revision,
    /// The streams that were recalled or returned and have not run since. Each has the first revision that it may need, and its state once that has arrived.
    returning: BTreeMap<CallId, (Revision, Option<Returned>)>,
    /// The streams of `returning`, sorted by the first revision that they may need.
    needs: BTreeSet<(Revision, CallId)>,
}

struct Borrower {
    streams: BTreeSet<CallId>,
    needed: Revision,
}

impl Loans {
    /// Records that a stream is offloaded. It must have read all events up to `scanned`.
    pub(super) fn lend(&mut self, id: CallId, scanned: Revision) {
        if self.borrowers.is_empty() {
            self.next = scanned.next();
        }
        let new = || Borrower { streams: BTreeSet::new(), needed: scanned.next() };
        self.borrowers.entry(id.executor).or_insert_with(new).streams.insert(id);
    }

    /// Records that an offloaded stream is recalled, and gets no more events from its worker.
    pub(super) fn recall(&mut self, id: CallId) {
        let borrower = self.borrowers.get_mut(&id.executor).expect("the stream is lent");
        borrower.streams.remove(&id);
        let needed = borrower.needed;
        self.borrowers.retain(|_, borrower| !borrower.streams.is_empty());
        self.expect(id, needed, None);
    }

    /// Stores the state that a worker has returned, until the stream runs again.
    pub(super) fn returned(&mut self, id: CallId, returned: Returned) {
        self.take(id);
        let needed = returned.watchers.iter().map(|(next, _)| *next).min();
        self.expect(id, needed.expect("a lent stream has watchers"), Some(returned));
    }

    /// Stops tracking a recalled stream, and returns its state if the worker has sent it.
    pub(super) fn take(&mut self, id: CallId) -> Option<Returned> {
        let (needed, returned) = self.returning.remove(&id)?;
        self.needs.remove(&(needed, id));
        returned
    }

    pub(super) fn report(&mut self, Relayed { executor, needed, .. }: Relayed) {
        self.borrowers.entry(executor).and_modify(|it| it.needed = it.needed.max(needed));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.borrowers.is_empty() && self.returning.is_empty()
    }

    pub(super) fn executors(&self) -> impl Iterator<Item = usize> {
        self.borrowers.keys().map(|executor| usize::from(*executor))
    }

    pub(super) fn lent(&self) -> Vec<CallId> {
        self.borrowers.values().flat_map(|borrower| &borrower.streams).copied().collect()
    }

    /// Returns the first revision that must still be sent to the workers, or `None` if no stream is offloaded.
    pub(super) fn next(&self) -> Option<Revision> {
        (!self.borrowers.is_empty()).then_some(self.next)
    }

    /// Returns the first revision that a stream needs, if a worker has returned it and its client has not taken the last response.
    pub(super) fn needed_by(&self, id: CallId) -> Option<Revision> {
        let (needed, returned) = self.returning.get(&id)?;
        returned.as_ref().is_some_and(|it| it.awaits_credit).then_some(*needed)
    }

    /// Returns the oldest revision that any offloaded or returning stream may still need from the store.
    pub(super) fn first_needed(&self) -> Option<Revision> {
        let lent = self.borrowers.values().map(|borrower| borrower.needed);
        lent.chain(self.needs.first().map(|(needed, _)| *needed)).min()
    }

    /// Reads the next whole revisions for the workers, up to `scanned`. Returns their events and the last revision read, or `None` if the next revision is too large or no longer available.
    pub(super) fn read(
        &mut self,
        store: &Store,
        scanned: Revision,
        limits: &Limits,
    ) -> Option<(Events, Revision)> {
        let key = [0].into();
        let range_end = [0].into();
        let all = Filter { key, range_end, previous_after: Some(Revision(0)), ..Filter::default() };
        let allowance =
            &mut Allowance { visits: 4 * limits.turn_keys, bytes: limits.relayed_bytes() };
        let mut cursor = Cursor::at(self.next);
        let events = store.read_events(&all, &mut cursor, scanned, allowance).ok()?;
        (cursor.offset == 0).then(|| {
            self.next = cursor.revision;
            (events, cursor.revision.prev())
        })
    }

    fn expect(&mut self, id: CallId, needed: Revision, returned: Option<Returned>) {
        self.returning.insert(id, (needed, returned));
        self.needs.insert((needed, id));
    }
}
