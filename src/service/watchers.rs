//! Indexes the watchers of keys, and wakes their calls when those keys change.
//!
//! ```text
//!   parked in an index ── the scan finds its event ──> woken ── taken by its call, which reads the store ──> parked
//! ```
//!
//! A single scan follows the events of the store, and wakes the matching watchers. A watcher has no event queue, only the next revision that it needs, so it reads past and new events in the same way. A watcher whose client does not read stays out of the index, so it adds no cost to writes.
//!
//! The index stores each range under the longest common prefix of its keys. For an event, the scan looks up its key, and each prefix of that key whose length some range uses.

use std::cmp::Reverse;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};

use slab::Slab;
use smallvec::SmallVec;

use super::loans::Loans;
use crate::store::{Cursor, Filter, Store, Version, Watched};
use crate::types::Revision;

/// The placeholder for a watcher's next revision while its stream is offloaded to a worker.
const LENT: Revision = Revision(u64::MAX);
/// The maximum number of watchers that one search for the slowest watchers visits.
const SURVEY_VISITS: usize = 64 << 10;
/// The maximum number of watchers that a search for the slowest watchers returns.
const SURVEY_FINDS: usize = 40;

/// All watchers of an executor. `C` is the type that identifies a call.
pub(super) struct Watchers<C> {
    all: Slab<Watcher<C>>,
    /// The index of parked watchers, which have read all their events and wait for the next. Its key is the hash of a watcher's key or prefix.
    parked: BTreeMap<u32, SmallVec<Slot, 4>>,
    /// For each prefix length, the number of watched ranges whose prefix has that length.
    prefix_lengths: BTreeMap<usize, usize>,
    /// The number of watchers that are not parked, by their next revision.
    behind: BTreeMap<Revision, usize>,
    /// For each call, the watchers that were woken and that the call has not taken yet.
    woken: BTreeMap<C, Vec<Slot>>,
    /// The position of the next event that the scan will visit.
    scan: Cursor,
    /// The remaining work if the scan paused before it had woken all watchers of an event.
    waking: Option<Waking>,
    pub(super) sent_events: u64,
    pub(super) compacted: u64,
}

/// The parked watchers that the scan has yet to visit for an event.
struct Waking {
    cause: Cause,
    /// The index buckets that remain to be visited. The last one is visited next.
    hashes: SmallVec<u32, 4>,
    /// The number of watchers that remain to be visited in the current bucket. They are visited from last to first, so a concurrent `swap_remove`, which moves only the last watcher, cannot make the scan skip one.
    left: usize,
}

enum Cause {
    Event(Version),
    /// A snapshot has replaced the store, whose events now begin at this revision. Any watcher may have lost events, so all are woken.
    Loss(Revision),
}

/// The numbers for the metrics of watches.
#[derive(Clone, Copy, Debug)]
pub struct WatchCounts {
    /// The number of open watchers.
    pub open: usize,
    /// The number of watchers that have events to read.
    pub behind: usize,
    /// The number of events that were sent since the server started.
    pub events: u64,
    /// The number of watches that have ended as compacted since the server started.
    pub compacted: u64,
}

/// The state of the search for the watchers that are furthest behind.
#[derive(Default)]
pub(super) struct Survey {
    next: usize,
    found: Vec<Slot>,
}

/// The index of a watcher in its executor's table of watchers.
pub(super) type Slot = u32;

pub(super) struct Watcher<C> {
    pub(super) filter: Filter,
    pub(super) options: Options,
    pub(super) call: C,
    /// The first revision that this watcher needs. While it is parked, it also needs nothing before the position of the scan.
    next: Revision,
    prefix_hash: u32,
    /// The watcher's position in its bucket of the index, or `None` if it is not parked.
    parked_at: Option<u32>,
}

/// The state that `etcdserverpb.Watch` keeps for a watcher.
#[derive(Clone, Copy, Default)]
pub(super) struct Options {
    pub(super) id: i64,
    /// The start revision that the client requested, or 0.
    pub(super) start: Revision,
    /// The earliest revision at which the client may resume this watch. etcd's Go client resumes after its last event. If the last response had no event, it resumes at that response's revision and not after it.
    pub(super) resumes_at: Revision,
    pub(super) takes_fragments: bool,
    pub(super) takes_progress: bool,
    /// True if the watch got events since the last round of progress notifications.
    pub(super) was_active: bool,
    pub(super) owes_progress: bool,
    pub(super) is_cancelled: bool,
}

impl<C: Copy + Ord> Watchers<C> {
    pub(super) fn new() -> Watchers<C> {
        Watchers {
            all: Slab::new(),
            parked: BTreeMap::new(),
            prefix_lengths: BTreeMap::new(),
            behind: BTreeMap::new(),
            woken: BTreeMap::new(),
            scan: Cursor::default(),
            waking: None,
            sent_events: 0,
            compacted: 0,
        }
    }

    pub(super) fn counts(&self) -> WatchCounts {
        let open = self.all.len();
        let events = self.sent_events;
        let compacted = self.compacted;
        WatchCounts {
            open,
            behind: self.behind.range(..LENT).map(|(_, count)| count).sum(),
            events,
            compacted,
        }
    }

    /// Returns the last revision whose events have woken their watchers.
    pub(super) fn scanned(&self) -> Revision {
        self.scan.revision.prev()
    }

    /// Returns the first revision that a woken watcher must read.
    pub(super) fn next(&self, slot: Slot) -> Revision {
        self[slot].next
    }

    /// Adds a watcher for the events from revision `next` on. `last` is the store's current revision, after which the scan restarts if this is the only watcher.
    pub(super) fn add(&mut self, call: C, filter: Filter, next: Revision, last: Revision) -> Slot {
        if self.all.is_empty() {
            self.scan = Cursor::at(last.next());
            self.waking = None;
        }

        let prefix = range_prefix(&filter.key, &filter.range_end);
        prefix.inspect(|prefix| count_up(&mut self.prefix_lengths, prefix.len()));
        let prefix_hash = crc32fast::hash(prefix.unwrap_or(&filter.key));

        let options = Options::default();
        let slot =
            self.all.insert(Watcher { filter, options, call, next, prefix_hash, parked_at: None })
                as Slot;
        count_up(&mut self.behind, next);
        self.release(slot);
        slot
    }

    /// Records that a watcher has read all events before `next`. The watcher must not be parked.
    pub(super) fn advance(&mut self, slot: Slot, next: Revision) {
        let before = std::mem::replace(&mut self[slot].next, next);
        count_up(&mut self.behind, next);
        count_down(&mut self.behind, before);
    }

    /// Removes a parked watcher from the index, because its stream is offloaded to a worker. Returns the first revision that it needs.
    pub(super) fn lend(&mut self, slot: Slot) -> Revision {
        self.unpark(slot);
        let next = self[slot].next;
        self.advance(slot, LENT);
        next
    }

    /// Returns the parked watchers that want an event.
    pub(super) fn matching(&self, event: &Version) -> impl Iterator<Item = Slot> {
        let mut hashes = self.hashes_of(event.key());
        // Two prefixes of a key may have the same hash, and their bucket must be visited only once.
        hashes.sort_unstable();
        hashes.dedup();
        let parked = hashes.into_iter().flat_map(|hash| &self.parked[&hash]);
        parked.copied().filter(|slot| self[*slot].wants(event))
    }

    /// Parks a watcher that its call has finished reading with. Wakes it again instead if the scan is already past its next revision, because it may have missed an event.
    pub(super) fn release(&mut self, slot: Slot) {
        let Watcher { call, next, prefix_hash, .. } = self[slot];
        if (next, 0) < (self.scan.revision, self.scan.offset) {
            return self.woken.entry(call).or_default().push(slot);
        }
        count_down(&mut self.behind, next);
        let parked = self.parked.entry(prefix_hash).or_default();
        self.all[slot as usize].parked_at = Some(parked.len() as u32);
        parked.push(slot);
    }

    /// Wakes a watcher if it is parked. Returns true if its call had no woken watcher before, and so must be scheduled.
    pub(super) fn wake(&mut self, slot: Slot) -> bool {
        if !self.unpark(slot) {
            return false;
        }
        let woken = self.woken.entry(self[slot].call).or_default();
        woken.push(slot);
        woken.len() == 1
    }

    /// Takes the woken watchers of a call. The call must pass each of them to `release` or `remove`.
    pub(super) fn take_woken(&mut self, call: C) -> Vec<Slot> {
        self.woken.remove(&call).unwrap_or_default()
    }

    pub(super) fn has_woken(&self, call: C) -> bool {
        self.woken.contains_key(&call)
    }

    /// Removes a watcher and returns its filter. The watcher must be parked or taken by its call, and not in the list of woken watchers.
    pub(super) fn remove(&mut self, slot: Slot) -> Filter {
        self.unpark(slot);
        let Watcher { filter, next, .. } = self.all.remove(slot as usize);
        count_down(&mut self.behind, next);
        range_prefix(&filter.key, &filter.range_end)
            .inspect(|prefix| count_down(&mut self.prefix_lengths, prefix.len()));
        if self.all.is_empty() {
            self.all = Slab::new();
        }
        filter
    }

    /// Removes all watchers of a call: the woken ones, and `others`.
    pub(super) fn remove_all(&mut self, call: C, others: impl Iterator<Item = Slot>) {
        for slot in BTreeSet::from_iter(others.chain(self.take_woken(call))) {
            self.remove(slot);
        }
    }

    /// Returns whether the store has events that may wake a watcher.
    pub(super) fn must_scan(&self, store: &Store) -> bool {
        !self.all.is_empty() && self.scanned() < store.revision()
    }

    /// Continues the scan for about `max_visits` events and watchers. Returns the calls that have
    /// woken watchers now, and had none before.
    pub(super) fn scan(&mut self, store: &Store, max_visits: usize) -> Vec<C> {
        let mut calls = Vec::new();
        let mut visits = max_visits;

        if self.scan.revision < store.first_kept_event() && self.waking.is_none() {
            let cause = Cause::Loss(store.first_kept_event());
            let hashes = self.parked.keys();
            self.waking =
                Some(Waking { cause, hashes: hashes.copied().collect(), left: usize::MAX });
        }

        if let Some(waking) = self.waking.take() {
            self.continue_waking(waking, &mut visits, &mut calls);
            return calls;
        }

        for event in store.events_from(self.scan) {
            if event.revision() > store.revision() || self.parked.is_empty() {
                break;
            }
            self.scan.reach(event.revision());
            if visits == 0 {
                return calls;
            }
            visits = visits.saturating_sub(1 + self.prefix_lengths.len() / 4);
            self.scan.offset += 1;
            let hashes = self.hashes_of(event.key());
            if !hashes.is_empty() {
                let waking =
                    Waking { cause: Cause::Event(event.clone()), hashes, left: usize::MAX };
                self.continue_waking(waking, &mut visits, &mut calls);
            }
            if self.waking.is_some() {
                return calls;
            }
        }

        self.scan.reach(store.revision().next());
        calls
    }

    /// Returns the history that the store should keep for the watchers. Watchers whose events are already freed are ignored, because more history would not help them.
    pub(super) fn watched(
        &self,
        store: &Store,
        loans: &Loans,
        max_bytes: usize,
    ) -> Option<Watched> {
        let needed = loans.next().unwrap_or(self.scan.revision);
        let wanted =
            self.behind.range(store.first_kept_event()..).next().map_or(needed, |(next, _)| *next);
        let wanted = wanted.min(loans.first_needed().unwrap_or(wanted)).min(needed);
        (!self.all.is_empty()).then_some(Watched { needed, wanted, max_bytes })
    }

    /// Returns the watchers that are furthest behind revision `last`, each with its lag in revisions.
    ///
    /// One call visits only the next part of all watchers, and the results of the previous call. `needed_by` returns the next revision of a stream that was offloaded.
    pub(super) fn survey(
        &self,
        survey: &mut Survey,
        last: Revision,
        needed_by: impl Fn(C) -> Option<Revision>,
    ) -> Vec<(&Watcher<C>, u64)> {
        let part = survey.next..self.all.capacity().min(survey.next + SURVEY_VISITS);
        survey.next = if part.end < self.all.capacity() { part.end } else { 0 };

        let earlier =
            survey.found.iter().map(|slot| *slot as usize).filter(|it| !part.contains(it));
        let measure = |slot: usize| {
            let watcher = self.all.get(slot).filter(|it| !it.options.is_cancelled)?;
            let next = match watcher.next {
                _ if watcher.parked_at.is_some() => None,
                LENT => needed_by(watcher.call),
                next => Some(next),
            };
            Some((
                Reverse(next.map_or(0, |next| last.next().0.saturating_sub(next.0))),
                slot as Slot,
            ))
        };

        let mut found = Vec::from_iter(earlier.chain(part.clone()).filter_map(measure));
        if found.len() > SURVEY_FINDS {
            found.select_nth_unstable(SURVEY_FINDS);
            found.truncate(SURVEY_FINDS);
        }
        survey.found = found.iter().map(|(_, slot)| *slot).collect();
        found.into_iter().map(|(Reverse(behind), slot)| (&self[slot], behind)).collect()
    }

    /// Returns the hashes of the index buckets whose watchers may match an event for `key`.
    fn hashes_of(&self, key: &[u8]) -> SmallVec<u32, 4> {
        let prefixes = self.prefix_lengths.range(..key.len()).map(|(len, _)| &key[..*len]);
        let hashes = prefixes.chain([key]).map(crc32fast::hash);
        hashes.filter(|hash| self.parked.contains_key(hash)).collect()
    }

    /// Wakes the parked watchers that match the cause of `waking`. If `visits` runs out first, saves the remaining work for the next scan.
    fn continue_waking(&mut self, mut waking: Waking, visits: &mut usize, calls: &mut Vec<C>) {
        while let Some(hash) = waking.hashes.last() {
            if *visits == 0 {
                self.waking = Some(waking);
                return;
            }

            let parked = self.parked.get(hash).map_or(&[][..], |parked| parked);
            let parked = &parked[..parked.len().min(waking.left)];
            waking.left = parked.len().saturating_sub(*visits);
            *visits = visits.saturating_sub(parked.len().max(1));

            let wants = |slot: &Slot| match &waking.cause {
                Cause::Event(it) => self[*slot].wants(it),
                Cause::Loss(_) => true,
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
        if let Cause::Loss(first_kept) = waking.cause {
            self.scan = Cursor::at(first_kept);
        }
    }

    /// Removes a watcher from the index. Returns false if it was not parked.
    fn unpark(&mut self, slot: Slot) -> bool {
        #[cfg(test)]
        crate::store::steps::load(slot as usize);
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

impl Options {
    /// Records that events were sent to the client, the last of them with revision `last`.
    pub(super) fn sent_events(&mut self, last: Revision) {
        self.was_active = true;
        self.resumes_at = last.next();
    }
}

impl<C> Watcher<C> {
    fn wants(&self, event: &Version) -> bool {
        self.next <= event.revision() && self.filter.matches(event)
    }
}

impl<C> Index<Slot> for Watchers<C> {
    type Output = Watcher<C>;

    fn index(&self, slot: Slot) -> &Watcher<C> {
        #[cfg(test)]
        crate::store::steps::load(slot as usize);
        &self.all[slot as usize]
    }
}

impl<C> IndexMut<Slot> for Watchers<C> {
    fn index_mut(&mut self, slot: Slot) -> &mut Watcher<C> {
        &mut self.all[slot as usize]
    }
}

/// Returns a prefix of all keys of a range, or `None` for a single key.
pub(super) fn range_prefix<'a>(key: &'a [u8], range_end: &[u8]) -> Option<&'a [u8]> {
    let (last, front) = range_end.split_last()?;
    // Compare with the range end minus one. For example, all keys from "ab" up to but excluding "ac" begin with "ab".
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
