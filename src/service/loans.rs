//! Keeps track of the streams of watches that other executors serve for a time (`shards/relay.rs`).
//!
//! ```text
//!   busy, and up to date ── Lend ──> lent ── a request, a timer, a change of rights ── Recall ──+
//!            ^                         +──── its client is behind, or all streams are quiet ────+
//!            +────────────────────────────── Return ────────────────────────────────────────────+
//! ```
//!
//! A relay has only the common case, so the rules of watches stand once, in `handlers/watch.rs`. Each event
//! crosses to an executor once, however many watchers it has there.

use std::collections::{BTreeMap, BTreeSet};

use super::admission::limits::Limits;
use super::call_id::CallId;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::store::{Allowance, Cursor, Events, Filter, Store};
use crate::types::Revision;

/// The watchers of a stream: the id, the filter and the first needed revision of each.
#[derive(Debug)]
pub struct Loan(pub(super) Vec<(i64, Filter, Revision)>);

/// All events of consecutive revisions, with the values that they replaced.
#[derive(Debug)]
pub struct Batch {
    /// It has the last of these revisions.
    pub(super) header: ResponseHeader,
    pub(super) events: Events,
}

/// The state of a stream at the end of its loan.
#[derive(Debug)]
pub struct Returned {
    /// In the order of the loan: the first revision that a watcher needs, and that of its last event, if it got any.
    pub(super) watchers: Vec<(Revision, Option<Revision>)>,
    /// The client has not taken the last response.
    pub(super) awaits_credit: bool,
    /// The size of the responses during the loan.
    pub(super) sent_bytes: usize,
}

/// A progress report from an executor that relays watch events.
#[derive(Clone, Copy, Debug)]
pub struct Relayed {
    pub(super) executor: u16,
    /// None of its streams needs an event before this revision.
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

/// The streams that are away.
#[derive(Default)]
pub(super) struct Loans {
    /// The executors that have streams.
    borrowers: BTreeMap<u16, Borrower>,
    /// The first revision that was not passed to them.
    next: Revision,
    /// The streams that are recalled or returned, and have not had their turn.
    returning: BTreeMap<CallId, (Revision, Option<Returned>)>,
    /// The same, by the first revision that they may need.
    needs: BTreeSet<(Revision, CallId)>,
}

struct Borrower {
    streams: BTreeSet<CallId>,
    needed: Revision,
}

impl Loans {
    /// Lends a stream that needs no event up to `scanned`.
    pub(super) fn lend(&mut self, id: CallId, scanned: Revision) {
        if self.borrowers.is_empty() {
            self.next = scanned.next();
        }
        let new = || Borrower { streams: BTreeSet::new(), needed: scanned.next() };
        self.borrowers.entry(id.executor).or_insert_with(new).streams.insert(id);
    }

    /// Notes that a lent stream gets no further events.
    pub(super) fn recall(&mut self, id: CallId) {
        let borrower = self.borrowers.get_mut(&id.executor).expect("the stream is lent");
        borrower.streams.remove(&id);
        let needed = borrower.needed;
        self.borrowers.retain(|_, borrower| !borrower.streams.is_empty());
        self.expect(id, needed, None);
    }

    /// Keeps the state of a recalled stream until its turn.
    pub(super) fn returned(&mut self, id: CallId, returned: Returned) {
        self.take(id);
        let needed = returned.watchers.iter().map(|(next, _)| *next).min();
        self.expect(id, needed.expect("a lent stream has watchers"), Some(returned));
    }

    /// Forgets a recalled stream, and returns its state if that has come.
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

    /// Returns the first revision that the executors have yet to get, if any has streams.
    pub(super) fn next(&self) -> Option<Revision> {
        (!self.borrowers.is_empty()).then_some(self.next)
    }

    /// Returns the first revision that a stream needs, if it has returned and its client does not read.
    pub(super) fn needed_by(&self, id: CallId) -> Option<Revision> {
        let (needed, returned) = self.returning.get(&id)?;
        returned.as_ref().is_some_and(|it| it.awaits_credit).then_some(*needed)
    }

    /// Returns the first revision that a stream may need once it is back.
    pub(super) fn first_needed(&self) -> Option<Revision> {
        let lent = self.borrowers.values().map(|borrower| borrower.needed);
        lent.chain(self.needs.first().map(|(needed, _)| *needed)).min()
    }

    /// Reads the next whole revisions up to `scanned`. Returns their events and the last of them, or
    /// `None` if the next revision is too large or lost.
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
