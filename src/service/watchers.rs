//! Indexes the watchers of keys, and wakes their calls when those keys change.
//!
//! A *watcher* is the state of one watch, and belongs to a *call* (a client's stream). It is
//! *parked* while it has read all its events and waits for the next. A stream is *offloaded* while
//! a *worker* (another executor) sends its events (`offload.rs`).
//!
//! ```text
//!   parked in an index ── the scan finds its event ──> woken ── taken by its call, which reads the store ──> parked
//! ```
//!
//! A single *scan* follows the events of the store, and wakes the matching watchers. A watcher has
//! no event queue, only the next revision that it needs, so it reads past and new events in the
//! same way. A watcher whose client does not read stays out of the index, so it adds no cost to
//! writes.
//!
//! The *lag scan* is a separate search, which finds the watchers that are furthest behind for
//! `mokv top`. Both scans bound their work by a number of *visits*: looks at one event or one
//! watcher.
//!
//! The index stores each range under the longest common prefix of its keys. For an event, the scan
//! looks up its key, and each prefix of that key whose length some range uses.

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};

use slab::Slab;
use smallvec::SmallVec;

use super::offload::OffloadedStreams;
use crate::store::{EventCursor, EventFilter, Store, Version, WatchedHistory};
use crate::types::Revision;

/// The value of a watcher's `next` revision while its stream is handed to another thread, which
/// sends the events and tracks the real position. It is above all real revisions, so the watcher
/// does not count as behind.
const OFFLOADED: Revision = Revision(u64::MAX);
/// The maximum number of watchers that one search for the slowest watchers visits.
const LAG_SCAN_VISITS: usize = 64 << 10;
/// The maximum number of watchers that a search for the slowest watchers returns.
const LAG_SCAN_RESULTS: usize = 40;

/// All watchers of an executor. `C` is the type that identifies a call.
pub(super) struct WatcherRegistry<C> {
    all: Slab<KeyWatcher<C>>,
    /// The index of parked watchers, which have read all their events and wait for the next. Its
    /// key is the hash of a watcher's key or prefix.
    parked: BTreeMap<u32, SmallVec<WatcherSlot, 4>>,
    /// For each prefix length, the number of watched ranges whose prefix has that length.
    prefix_lengths: BTreeMap<usize, usize>,
    /// For each revision, the number of watchers whose unread events begin there. The lowest key
    /// shows how much history the store should keep. Watchers that have read everything and wait
    /// for a new event are not counted.
    behind: BTreeMap<Revision, usize>,
    /// For each call, its watchers that may have new events to read. The call fetches them with
    /// `take_woken` when it next runs.
    woken: BTreeMap<C, Vec<WatcherSlot>>,
    /// The position of the next event in the store that `scan` will match against the waiting
    /// watchers.
    scan: EventCursor,
    /// The watchers that are still to be matched against an event, if `scan` reached its work limit
    /// in the middle of that event. Its next call continues with them.
    waking: Option<PendingWakeups>,
    pub(super) sent_events: u64,
    pub(super) compacted_count: u64,
}

/// The waiting watchers that are still to be matched against one event. A key may have very many
/// watchers, so this work can span several calls of `scan`.
struct PendingWakeups {
    cause: WakeCause,
    /// The hashes of the watched keys and prefixes that may match the event. Each selects a list of
    /// waiting watchers in `parked` that is still to be visited. The last one is visited next.
    hashes: SmallVec<u32, 4>,
    /// The number of watchers still to be matched in the list that the last of `hashes` selects.
    /// They are visited from last to first. So a `swap_remove` between two steps, which moves only
    /// the last watcher, cannot cause one to be skipped.
    left: usize,
}

enum WakeCause {
    Event(Version),
    /// A snapshot has replaced the store, whose events now begin at this revision. Any watcher may
    /// have lost events, so all are woken.
    HistoryLost(Revision),
}

/// The numbers for the metrics of watches.
#[derive(Clone, Copy, Debug)]
pub struct WatchCounts {
    /// The number of open watchers.
    pub open: usize,
    /// The number of watchers that have not caught up with the store: they may have events that are
    /// not sent yet.
    pub behind: usize,
    /// The number of events that were sent since the server started.
    pub events: u64,
    /// The number of watches that have ended as compacted since the server started.
    pub compacted: u64,
}

/// The state of the search for the watchers that are furthest behind.
#[derive(Default)]
pub(super) struct LagScan {
    /// The index in the table of watchers at which the next search for lagging watchers begins.
    /// Each search visits only a part of the table, to bound its work.
    next: usize,
    /// The watchers that lagged most in the previous search. The next search covers another part of
    /// the table, and measures these again so that they stay in the result.
    slowest: Vec<WatcherSlot>,
}

/// The index of a watcher in its executor's table of watchers.
pub(super) type WatcherSlot = u32;

pub(super) struct KeyWatcher<C> {
    pub(super) filter: EventFilter,
    pub(super) state: WatchState,
    pub(super) call: C,
    /// The first revision whose events this watcher has not read. It is not updated while the
    /// watcher waits for a matching event, so that unrelated writes cost nothing. It skips those
    /// unrelated revisions when the watcher is woken.
    next: Revision,
    prefix_hash: u32,
    /// The watcher's index in its list in `WatcherRegistry::parked`, which allows removing it in
    /// constant time. It is `None` unless the watcher has read all its events and waits for the
    /// next.
    parked_at: Option<u32>,
}

/// The state that `etcdserverpb.Watch` keeps for a watcher.
#[derive(Clone, Copy, Default)]
pub(super) struct WatchState {
    pub(super) id: i64,
    /// The start revision that the client requested, or 0.
    pub(super) start: Revision,
    /// The earliest revision at which the client may resume this watch. etcd's Go client resumes
    /// after its last event. If the last response had no event, it resumes at that response's
    /// revision and not after it.
    pub(super) resumes_at: Revision,
    pub(super) accepts_fragments: bool,
    pub(super) wants_progress: bool,
    /// True if the watch got events since the last round of progress notifications.
    pub(super) was_active: bool,
    pub(super) needs_progress: bool,
    pub(super) is_cancelled: bool,
}

impl<C: Copy + Ord> WatcherRegistry<C> {
    pub(super) fn new() -> WatcherRegistry<C> {
        WatcherRegistry {
            all: Slab::new(),
            parked: BTreeMap::new(),
            prefix_lengths: BTreeMap::new(),
            behind: BTreeMap::new(),
            woken: BTreeMap::new(),
            scan: EventCursor::default(),
            waking: None,
            sent_events: 0,
            compacted_count: 0,
        }
    }

    pub(super) fn counts(&self) -> WatchCounts {
        let open = self.all.len();
        let events = self.sent_events;
        let compacted = self.compacted_count;
        WatchCounts {
            open,
            behind: self.behind.range(..OFFLOADED).map(|(_, count)| count).sum(),
            events,
            compacted,
        }
    }

    /// Returns the last revision whose events have been matched against all waiting watchers. A
    /// watcher that was not woken has no unread event up to this revision.
    pub(super) fn scanned(&self) -> Revision {
        self.scan.revision.prev()
    }

    /// Returns the first revision whose events a watcher has not read. While the watcher waits for
    /// a matching event, this may be outdated.
    pub(super) fn next_revision(&self, slot: WatcherSlot) -> Revision {
        self[slot].next
    }

    /// Adds a watcher for the events from revision `next` on. `last` is the store's current
    /// revision. Events are not matched while there are no watchers, so for the first watcher,
    /// matching restarts after `last`.
    pub(super) fn add(
        &mut self,
        call: C,
        filter: EventFilter,
        next: Revision,
        last: Revision,
    ) -> WatcherSlot {
        if self.all.is_empty() {
            self.scan = EventCursor::at(last.next());
            self.waking = None;
        }

        let prefix = range_prefix(&filter.key, &filter.range_end);
        if let Some(prefix) = prefix {
            count_up(&mut self.prefix_lengths, prefix.len());
        }
        let prefix_hash = crc32fast::hash(prefix.unwrap_or(&filter.key));

        let state = WatchState::default();
        let slot =
            self.all.insert(KeyWatcher { filter, state, call, next, prefix_hash, parked_at: None })
                as WatcherSlot;
        count_up(&mut self.behind, next);
        self.park_or_wake(slot);
        slot
    }

    /// Records that a watcher has read all events before `next`. The watcher must not be waiting in
    /// `parked`, because those watchers are not counted in `behind`, which this updates.
    pub(super) fn advance(&mut self, slot: WatcherSlot, next: Revision) {
        let before = std::mem::replace(&mut self[slot].next, next);
        count_up(&mut self.behind, next);
        count_down(&mut self.behind, before);
    }

    /// Stops waking an up-to-date watcher for new events, because another thread takes over sending
    /// the events of its stream. Returns the revision at which that thread must begin.
    pub(super) fn offload(&mut self, slot: WatcherSlot) -> Revision {
        self.unpark(slot);
        let next = self[slot].next;
        self.advance(slot, OFFLOADED);
        next
    }

    /// Returns the watchers that wait for new events and whose filters match `event`, without
    /// waking them.
    pub(super) fn matching(&self, event: &Version) -> impl Iterator<Item = WatcherSlot> {
        let mut hashes = self.hashes_of(event.key());
        // Two prefixes of a key may have the same hash, and their bucket must be visited only once.
        hashes.sort_unstable();
        hashes.dedup();
        let parked = hashes.into_iter().flat_map(|hash| &self.parked[&hash]);
        parked.copied().filter(|slot| self[*slot].wants(event))
    }

    /// Puts a watcher that has finished reading into `parked`, the index by which new events find
    /// their watchers. If events from its next revision on were already matched against that index,
    /// the watcher would miss them, so it is marked to read again instead.
    pub(super) fn park_or_wake(&mut self, slot: WatcherSlot) {
        let KeyWatcher { call, next, prefix_hash, .. } = self[slot];
        if (next, 0) < (self.scan.revision, self.scan.offset) {
            return self.woken.entry(call).or_default().push(slot);
        }
        count_down(&mut self.behind, next);
        let parked = self.parked.entry(prefix_hash).or_default();
        self.all[slot as usize].parked_at = Some(parked.len() as u32);
        parked.push(slot);
    }

    /// Marks a watcher as having events to read, if it was waiting for one. Returns true if it is
    /// the first such watcher of its call, in which case the caller must schedule that call.
    pub(super) fn wake(&mut self, slot: WatcherSlot) -> bool {
        if !self.unpark(slot) {
            return false;
        }
        let woken = self.woken.entry(self[slot].call).or_default();
        woken.push(slot);
        woken.len() == 1
    }

    /// Takes the watchers of `call` that may have new events to read. No event wakes them again
    /// until the call passes them to `park_or_wake`, so it must do that for each, or `remove` it.
    pub(super) fn take_woken(&mut self, call: C) -> Vec<WatcherSlot> {
        self.woken.remove(&call).unwrap_or_default()
    }

    pub(super) fn has_woken(&self, call: C) -> bool {
        self.woken.contains_key(&call)
    }

    /// Removes a watcher and returns its filter. The watcher must not be in `woken`, the lists of
    /// watchers with new events, which would keep a dangling slot. Call `take_woken` first.
    pub(super) fn remove(&mut self, slot: WatcherSlot) -> EventFilter {
        self.unpark(slot);
        let KeyWatcher { filter, next, .. } = self.all.remove(slot as usize);
        count_down(&mut self.behind, next);
        if let Some(prefix) = range_prefix(&filter.key, &filter.range_end) {
            count_down(&mut self.prefix_lengths, prefix.len());
        }
        // Free the slab's memory.
        if self.all.is_empty() {
            self.all = Slab::new();
        }
        filter
    }

    /// Removes the watchers in `others`, and those of `call` that are marked as having new events.
    /// The registry has no list of a call's remaining watchers, so the caller must pass them all.
    pub(super) fn remove_all(&mut self, call: C, others: impl Iterator<Item = WatcherSlot>) {
        for slot in BTreeSet::from_iter(others.chain(self.take_woken(call))) {
            self.remove(slot);
        }
    }

    /// Returns whether the store has events that may wake a watcher.
    pub(super) fn must_scan(&self, store: &Store) -> bool {
        !self.all.is_empty() && self.scanned() < store.revision()
    }

    /// Goes through the store's next events, and wakes the watchers that want them. Stops after
    /// looking at about `max_visits` events and watchers. Returns the calls that have woken
    /// watchers now, and had none before.
    pub(super) fn scan(&mut self, store: &Store, max_visits: usize) -> Vec<C> {
        let mut calls = Vec::new();
        let mut visits = max_visits;

        if self.scan.revision < store.first_kept_event() && self.waking.is_none() {
            let cause = WakeCause::HistoryLost(store.first_kept_event());
            let hashes = self.parked.keys();
            self.waking =
                Some(PendingWakeups { cause, hashes: hashes.copied().collect(), left: usize::MAX });
        }

        if let Some(waking) = self.waking.take() {
            self.continue_waking(waking, &mut visits, &mut calls);
            return calls;
        }

        for event in store.events_from(self.scan) {
            if event.revision() > store.revision() || self.parked.is_empty() {
                break;
            }
            self.scan.advance_to(event.revision());
            if visits == 0 {
                return calls;
            }
            visits = visits.saturating_sub(1 + self.prefix_lengths.len() / 4);
            self.scan.offset += 1;
            let hashes = self.hashes_of(event.key());
            if !hashes.is_empty() {
                let waking = PendingWakeups {
                    cause: WakeCause::Event(event.clone()),
                    hashes,
                    left: usize::MAX,
                };
                self.continue_waking(waking, &mut visits, &mut calls);
            }
            if self.waking.is_some() {
                return calls;
            }
        }

        self.scan.advance_to(store.revision().next());
        calls
    }

    /// Returns the history that the store should keep for the watchers. Watchers whose events are
    /// already freed are ignored, because more history would not help them.
    pub(super) fn needed_history(
        &self,
        store: &Store,
        offloaded: &OffloadedStreams,
        max_bytes: usize,
    ) -> Option<WatchedHistory> {
        let needed = offloaded.next_revision().unwrap_or(self.scan.revision);
        let wanted =
            self.behind.range(store.first_kept_event()..).next().map_or(needed, |(next, _)| *next);
        let wanted = wanted.min(offloaded.first_needed().unwrap_or(wanted)).min(needed);
        (!self.all.is_empty()).then_some(WatchedHistory { needed, wanted, max_bytes })
    }

    /// Returns the watchers that are furthest behind revision `last`, each with its lag in
    /// revisions, for `mokv top`.
    ///
    /// To bound the work, each call examines only the next `LAG_SCAN_VISITS` slots, and the
    /// watchers that the previous call returned. The registry has no position for a stream that was
    /// handed to another thread, so `needed_by` supplies its first unsent revision.
    pub(super) fn lag_scan(
        &self,
        lag_scan: &mut LagScan,
        last: Revision,
        needed_by: impl Fn(C) -> Option<Revision>,
    ) -> Vec<(&KeyWatcher<C>, u64)> {
        let part = lag_scan.next..self.all.capacity().min(lag_scan.next + LAG_SCAN_VISITS);
        lag_scan.next = if part.end < self.all.capacity() { part.end } else { 0 };

        let earlier =
            lag_scan.slowest.iter().map(|slot| *slot as usize).filter(|slot| !part.contains(slot));
        let measure = |slot: usize| {
            let watcher = self.all.get(slot).filter(|entry| !entry.state.is_cancelled)?;
            let next = match watcher.next {
                _ if watcher.parked_at.is_some() => None,
                OFFLOADED => needed_by(watcher.call),
                next => Some(next),
            };
            Some((
                Reverse(next.map_or(0, |next| last.next().0.saturating_sub(next.0))),
                slot as WatcherSlot,
            ))
        };

        let mut slowest = Vec::from_iter(earlier.chain(part.clone()).filter_map(measure));
        if slowest.len() > LAG_SCAN_RESULTS {
            slowest.select_nth_unstable(LAG_SCAN_RESULTS);
            slowest.truncate(LAG_SCAN_RESULTS);
        }
        lag_scan.slowest = slowest.iter().map(|(_, slot)| *slot).collect();
        slowest.into_iter().map(|(Reverse(behind), slot)| (&self[slot], behind)).collect()
    }

    /// Returns the hashes of the index buckets whose watchers may match an event for `key`.
    fn hashes_of(&self, key: &[u8]) -> SmallVec<u32, 4> {
        let prefixes = self.prefix_lengths.range(..key.len()).map(|(len, _)| &key[..*len]);
        let hashes = prefixes.chain([key]).map(crc32fast::hash);
        hashes.filter(|hash| self.parked.contains_key(hash)).collect()
    }

    /// Wakes the waiting watchers that want the event in `waking`, or all of them if a snapshot has
    /// replaced the history. Each examined watcher uses one of `visits`. If those run out, saves
    /// the rest for the next call of `scan`.
    fn continue_waking(
        &mut self,
        mut waking: PendingWakeups,
        visits: &mut usize,
        calls: &mut Vec<C>,
    ) {
        while let Some(hash) = waking.hashes.last() {
            if *visits == 0 {
                self.waking = Some(waking);
                return;
            }

            let parked = self.parked.get(hash).map_or(&[][..], |parked| parked);
            let parked = &parked[..parked.len().min(waking.left)];
            waking.left = parked.len().saturating_sub(*visits);
            *visits = visits.saturating_sub(parked.len().max(1));

            let wants = |slot: &WatcherSlot| match &waking.cause {
                WakeCause::Event(event) => self[*slot].wants(event),
                WakeCause::HistoryLost(_) => true,
            };
            let slots: Vec<_> = parked[waking.left..].iter().copied().filter(wants).collect();
            for slot in slots {
                let is_first = self.wake(slot);
                calls.extend(is_first.then(|| self[slot].call));
            }

            if waking.left == 0 {
                waking.hashes.pop();
                waking.left = usize::MAX;
            }
        }
        if let WakeCause::HistoryLost(first_kept) = waking.cause {
            self.scan = EventCursor::at(first_kept);
        }
    }

    /// Removes a watcher from `parked`, the index of the watchers that wait for a new event, and
    /// counts it as having events to read. Returns false if it was not in that index.
    fn unpark(&mut self, slot: WatcherSlot) -> bool {
        #[cfg(test)]
        crate::store::test_counters::load(slot as usize);
        let watcher = &mut self.all[slot as usize];
        let Some(at) = watcher.parked_at.take() else { return false };
        watcher.next = watcher.next.max(self.scan.revision);
        count_up(&mut self.behind, watcher.next);
        let Entry::Occupied(mut parked) = self.parked.entry(watcher.prefix_hash) else {
            unreachable!("a parked watcher is in the index")
        };
        parked.get_mut().swap_remove(at as usize);
        if let Some(moved) = parked.get().get(at as usize) {
            self.all[*moved as usize].parked_at = Some(at);
        } else if parked.get().is_empty() {
            parked.remove();
        }
        true
    }
}

impl WatchState {
    /// Records that events were sent to the client, the last of them with revision `last`.
    pub(super) fn record_events(&mut self, last: Revision) {
        self.was_active = true;
        self.resumes_at = last.next();
    }
}

impl<C> KeyWatcher<C> {
    fn wants(&self, event: &Version) -> bool {
        self.next <= event.revision() && self.filter.matches(event)
    }
}

impl<C> Index<WatcherSlot> for WatcherRegistry<C> {
    type Output = KeyWatcher<C>;

    fn index(&self, slot: WatcherSlot) -> &KeyWatcher<C> {
        #[cfg(test)]
        crate::store::test_counters::load(slot as usize);
        &self.all[slot as usize]
    }
}

impl<C> IndexMut<WatcherSlot> for WatcherRegistry<C> {
    fn index_mut(&mut self, slot: WatcherSlot) -> &mut KeyWatcher<C> {
        &mut self.all[slot as usize]
    }
}

/// Returns a prefix of all keys of a range, or `None` for a single key.
pub(super) fn range_prefix<'a>(key: &'a [u8], range_end: &[u8]) -> Option<&'a [u8]> {
    let (last, front) = range_end.split_last()?;
    // Compare with the range end minus one. For example, all keys from "ab" up to but excluding
    // "ac" begin with "ab".
    let below_end = front.iter().copied().chain(last.checked_sub(1));
    Some(&key[..key.iter().zip(below_end).take_while(|(start, end)| *start == end).count()])
}

fn count_up<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) {
    *counts.entry(key).or_default() += 1;
}

fn count_down<K: Ord>(counts: &mut BTreeMap<K, usize>, key: K) {
    let count = counts.get_mut(&key).expect("it was counted");
    *count -= 1;
    if *count == 0 {
        counts.remove(&key);
    }
}
