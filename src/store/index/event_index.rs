//! Indexes each block of the event queue by key, so that a range watcher can skip the events of
//! other keys.
//!
//! The *event queue* holds all puts and deletes in revision order, in blocks of [`BLOCK_LEN`]. An
//! event's *slot* is its index in its block, which does not change when earlier events are freed.
//! Readers charge their effort to the *work meter*, a counter that tells them when to pause.
//!
//! After a failover, thousands of watchers resume from old revisions, and a burst of writes wakes
//! as many. Most events are irrelevant to any one of them. Once readers have scanned a block
//! several times, its events are therefore sorted by key, and later readers find theirs by binary
//! search.
//!
//! The newest block is still growing, so its index covers only its first events. Readers scan the
//! rest, until those scans have cost as much as indexing it. Only readers build an index, so it
//! costs writes nothing.

use std::cell::RefCell;
use std::ops::Range;

use super::block_deque::{BLOCK_LEN, BlockSlice};
use crate::store::read::range::upper_bound;
use crate::store::work_meter::WorkMeter;
use crate::store::{EventFilter, Version};

/// Sorting events takes about as long as scanning them this many times. Events are therefore
/// indexed only once readers have scanned them that often.
const SCANS_PER_SORT: usize = 4;
/// A reader that needs at most this many events of a block scans them, even if the block is
/// indexed.
const MAX_SCANNED_EVENTS: usize = 64;
/// Checking this many index entries takes about as long as visiting one event, which is one work
/// unit.
const SLOTS_PER_UNIT: usize = 64;

const _: () = assert!(BLOCK_LEN <= 1 << u16::BITS);

/// An index by key over one block of the event queue. Readers build it lazily.
#[derive(Debug, Default)]
pub(in crate::store) struct EventIndex(RefCell<SortedSlots>);

#[derive(Debug, Default)]
struct SortedSlots {
    /// The slots (positions in the block) of the events that are indexed.
    slots: Range<usize>,
    /// The slots of the puts, and the slots of the deletes. Each list is sorted by the events'
    /// keys.
    by_key: [Vec<u16>; 2],
    /// The number of times that watchers have examined an event of this block that is not indexed
    /// yet. Those events are sorted into the index once these scans have cost as much as the sort
    /// would.
    scan_count: usize,
}

type EventSlice<'a> = BlockSlice<'a, Version, EventIndex>;

/// Returns the queue positions of the events in `part` that may match `filter`, in ascending order.
/// The last position of `part` is always included. A reader can only pause at a returned position,
/// and could otherwise search many blocks without a pause.
pub(in crate::store) fn candidates<'a>(
    part: EventSlice<'a>,
    filter: &EventFilter,
    meter: &WorkMeter,
) -> impl Iterator<Item = usize> + use<'a> {
    let BlockSlice { position, slots: Range { start, end }, summary: EventIndex(index), .. } = part;
    let mut matching = Vec::new();
    let mut scanned = start..end;
    let mut first_unindexed = end;

    if scanned.len() > MAX_SCANNED_EVENTS {
        let mut sorted = index.borrow_mut();
        sorted.update(&part, meter);
        first_unindexed = sorted.slots.end;

        let searched = start..sorted.slots.end.min(end - 1);
        if let Some(slots) = sorted.search(&part, &searched, filter, meter) {
            matching = slots;
            scanned.start = searched.end;
        }
    }

    // Count the visits to unindexed events, which determine when indexing them pays off.
    let count = move |slot: &usize| {
        if *slot >= first_unindexed {
            index.borrow_mut().scan_count += 1;
        }
    };
    let slots = matching.into_iter().map(usize::from).chain(scanned.inspect(count));
    slots.map(move |slot| position + (slot - start))
}

fn event<'a>(part: &EventSlice<'a>, slot: u16) -> &'a Version {
    &part.block[usize::from(slot) - part.first_slot]
}

impl SortedSlots {
    /// Removes the events that were freed after a compaction from this index by key. Adds the
    /// block's newer events once watchers have spent as much time scanning them as sorting them
    /// takes.
    fn update(&mut self, part: &EventSlice<'_>, meter: &WorkMeter) {
        if self.slots.start < part.first_slot {
            meter.charge(self.slots.len() / SLOTS_PER_UNIT);
            self.slots = part.first_slot..self.slots.end.max(part.first_slot);
            for slots in &mut self.by_key {
                slots.retain(|slot| usize::from(*slot) >= part.first_slot);
            }
        }

        let unsorted = self.slots.end..part.first_slot + part.block.len();
        if unsorted.is_empty() || self.scan_count < SCANS_PER_SORT * unsorted.len() {
            return;
        }
        meter.charge(unsorted.len());
        self.slots.end = unsorted.end;
        self.scan_count = 0;

        let mut events = Vec::from_iter(unsorted.map(|slot| {
            let event = event(part, slot as u16);
            (usize::from(event.is_deleted()), event.key(), slot as u16)
        }));
        events.sort_unstable_by_key(|(_, key, _)| *key);

        // The new events are in key order, so each search starts after the previous insertion into
        // the same list. The first sort of a block therefore only appends. `kind` is 0 for a put
        // and 1 for a delete.
        let mut next = [0; 2];
        for (kind, key, slot) in events {
            let slots = &mut self.by_key[kind];
            let later = &slots[next[kind]..];
            let at = next[kind] + later.partition_point(|old| event(part, *old).key() < key);
            slots.insert(at, slot);
            next[kind] = at + 1;
        }
    }

    /// Uses the index by key to find the events that match `filter` among the block positions
    /// (slots) in `wanted`, and returns their slots in ascending order. Returns `None` if `wanted`
    /// is empty, or if so many events match that scanning them all is cheaper.
    fn search(
        &self,
        part: &EventSlice<'_>,
        wanted: &Range<usize>,
        filter: &EventFilter,
        meter: &WorkMeter,
    ) -> Option<Vec<u16>> {
        debug_assert!(
            wanted.is_empty() || wanted.end <= self.slots.end,
            "the slots must be indexed"
        );
        if wanted.is_empty() {
            return None;
        }

        let key = |slot: &u16| event(part, *slot).key();
        let end = upper_bound(&filter.range_end);
        let [puts, deletes] = &self.by_key;
        let matching = [(puts, filter.omits_puts), (deletes, filter.omits_deletes)].map(
            |(all, is_omitted)| {
                let all = if is_omitted { &[] } else { &all[..] };
                let later = &all[all.partition_point(|at| *key(at) < *filter.key)..];
                let is_inside = |at: &u16| end.is_none_or(|end| key(at) < end);
                // Most blocks have no event in the range, so test the first candidate before a
                // second binary search.
                let is_empty = !later.first().is_some_and(is_inside);
                &later[..if is_empty { 0 } else { later.partition_point(is_inside) }]
            },
        );

        meter.charge(BLOCK_LEN.ilog2() as usize);
        let match_count = matching[0].len() + matching[1].len();
        if match_count > wanted.len().min(BLOCK_LEN / 4) {
            return None;
        }

        let mut matching = matching.concat();
        matching.retain(|at| wanted.contains(&usize::from(*at)));
        matching.sort_unstable();
        Some(matching)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::proto::etcdserverpb::request_op::Request;
    use crate::proto::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest};
    use crate::store::{EventCursor, Store, WorkBudget};
    use crate::types::{Command, Revision, StoreFormat};

    const KEYS: u16 = 3_000;

    fn key(number: u16) -> Bytes {
        format!("{number:04}").into()
    }

    fn latest_format_store() -> Store {
        let mut store = Store::new(1, 128);
        store.apply(&Command::Upgrade(StoreFormat::LATEST));
        store
    }

    /// Writes puts, and range deletes that produce several events at one revision.
    fn write(store: &mut Store, numbers: Range<usize>) {
        for number in numbers {
            let first = (number * 7919 % usize::from(KEYS)) as u16;
            let (key, range_end) = (key(first), key(first + 40));
            let delete = DeleteRangeRequest { key: key.clone(), range_end, prev_kv: false };
            let success = vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }];
            store.apply(&match number % 50 {
                0 => Command::Txn(Box::new(TxnRequest { success, ..TxnRequest::default() })),
                _ => Command::Set { key, value: Bytes::new() },
            });
        }
    }

    fn filter(first: u16, len: u16) -> EventFilter {
        let (key, range_end) = (key(first)[..].into(), key(first + len)[..].into());
        EventFilter { key, range_end, ..EventFilter::default() }
    }

    /// Reads events in time slices of `visits` each, and checks that all events matching the filter
    /// are returned.
    fn check_read(
        store: &Store,
        filter: &EventFilter,
        start: Revision,
        last: Revision,
        visits: usize,
    ) {
        let mut cursor = EventCursor::at(start);
        let all = store.events_from(cursor).take_while(|event| event.revision() <= last);
        let expected: Vec<_> = all.filter(|event| filter.matches(event)).cloned().collect();
        let mut read = Vec::new();
        while cursor.revision <= last {
            let budget = &mut WorkBudget { visits, bytes: usize::MAX };
            let events = store.read_events(filter, &mut cursor, last, budget).unwrap();
            read.extend(events.into_iter().map(|event| event.version));
        }
        assert!(read == expected, "{filter:?} from {start:?}");
    }

    fn sorted_events(store: &Store) -> usize {
        let parts = store.events.slices(0..store.events.len());
        parts.map(|part| part.summary.0.borrow().slots.len()).sum()
    }

    #[test]
    fn readers_of_a_block_that_grows_and_is_trimmed_share_the_work() {
        const READERS: u16 = 50;
        const ROUNDS: usize = 20;
        let mut store = latest_format_store();
        write(&mut store, 0..1_000);
        let mut work = 0;
        for round in 0..ROUNDS {
            write(&mut store, 1_000 + 20 * round..1_020 + 20 * round);
            let start = Revision(10 + 20 * round as u64);
            store.replay(Command::Compact(start));

            let before = store.work();
            for reader in 0..READERS {
                check_read(&store, &filter(reader * 50, 1), start, store.revision(), usize::MAX);
            }
            work += store.work() - before;
        }
        assert!(store.events.len() < BLOCK_LEN && store.first_kept_event() > Revision(300));
        let each = work as usize / ROUNDS / usize::from(READERS);
        assert!(each < 40, "{each} units of work for a read");
    }

    #[test]
    fn a_few_readers_that_keep_up_sort_nothing() {
        let mut store = latest_format_store();
        for first in (0..BLOCK_LEN).step_by(128) {
            let start = store.revision().next();
            write(&mut store, first..first + 128);
            for _ in 1..SCANS_PER_SORT {
                check_read(&store, &filter(0, KEYS), start, store.revision(), usize::MAX);
            }
        }
        assert_eq!(sorted_events(&store), 0);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4))]

        #[test]
        fn a_reader_gets_the_same_events_before_and_after_the_blocks_are_sorted(
            readers in proptest::collection::vec(
                (0..KEYS, prop_oneof![0u16..50, 0..KEYS], 0u8..6, prop_oneof![0u64..100, 0u64..6_000], 1usize..5_000),
                60,
            ),
        ) {
            let mut store = latest_format_store();
            write(&mut store, 0..2 * BLOCK_LEN);
            for (round, (first, len, kind, skipped, visits)) in readers.into_iter().enumerate() {
                // In each round, the last block of the event queue grows, and trimming shrinks the
                // first one.
                write(&mut store, 2 * BLOCK_LEN + 60 * round..2 * BLOCK_LEN + 60 * (round + 1));
                let compacted = 10 + 20 * round as u64;
                store.replay(Command::Compact(Revision(compacted)));

                let mut filter = filter(first, len);
                filter.omits_puts = kind == 1;
                filter.omits_deletes = kind == 2;
                if kind == 0 {
                    filter.range_end = [0].into();
                }
                let start = Revision(compacted + skipped);
                let last = store.revision().min(Revision(start.0 + 8_000));
                check_read(&store, &filter, start, last, visits);
            }
            prop_assert!(sorted_events(&store) >= 2 * BLOCK_LEN);
        }
    }
}
