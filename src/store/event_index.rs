//! Finds the events of a range of keys in a block of events.
//!
//! After a failover, thousands of watchers resume from old revisions, and most of the events since
//! concern other keys. So a block that several readers have scanned is sorted once. Every further
//! reader finds its events there by binary search, whenever it comes and however many keys it watches.

use std::cell::{Cell, OnceCell};
use std::collections::VecDeque;
use std::ops::Range;

use super::meter::Meter;
use super::queue::{BLOCK, Part};
use super::range::upper_bound;
use super::{Filter, Version};

/// Sorting a block takes about as long as this many scans of it.
const SCANS: usize = 4;
/// A reader scans up to this many events of a block, even if that is sorted.
const FEW_EVENTS: usize = 64;

const _: () = assert!(BLOCK <= 1 << u16::BITS);

/// The index of a full block of events.
#[derive(Debug, Default)]
pub(super) struct EventIndex {
    /// The number of events that readers have scanned.
    scanned: Cell<usize>,
    /// The positions of the puts and of the deletes, each in the order of their keys.
    sorted: OnceCell<[Box<[u16]>; 2]>,
}

/// Returns the positions of all events of a part that a filter may want, in ascending order. The last
/// position of the part is always there, so that the reader can pause.
pub(super) fn candidates<'a>(
    Part { positions, full_block }: Part<'a, Version, EventIndex>,
    filter: &Filter,
    meter: &Meter,
) -> impl Iterator<Item = usize> + use<'a> {
    let full_block = full_block.filter(|_| positions.len() > FEW_EVENTS);
    let found = full_block.and_then(|(first, block, index)| {
        let wanted = positions.start - first..positions.end - first - 1;
        let found = index.search(block, filter, wanted, meter)?;
        Some(found.into_iter().map(move |at| first + usize::from(at)))
    });
    let scanned = if found.is_some() { positions.end - 1..positions.end } else { positions };
    let counter = full_block.map(|(_, _, index)| &index.scanned);
    let count = move |_: &usize| counter.iter().for_each(|it| it.set(it.get() + 1));
    found.into_iter().flatten().chain(scanned.inspect(count))
}

impl EventIndex {
    /// Returns the wanted positions that have an event of the filter, or `None` if a scan is cheaper.
    fn search(
        &self,
        block: &VecDeque<Version>,
        filter: &Filter,
        wanted: Range<usize>,
        meter: &Meter,
    ) -> Option<Vec<u16>> {
        if self.scanned.get() < SCANS * BLOCK {
            return None;
        }
        let key = |at: &u16| block[usize::from(*at)].key();
        let [puts, deletes] = self.sorted.get_or_init(|| {
            meter.charge(BLOCK);
            let mut events: Vec<_> =
                (0..).zip(block).map(|(at, event)| (event.is_deleted(), event.key(), at)).collect();
            events.sort_unstable_by_key(|(is_deleted, key, _)| (*is_deleted, *key));
            let (puts, deletes) = events.split_at(events.partition_point(|event| !event.0));
            [puts, deletes].map(|events| events.iter().map(|event| event.2).collect())
        });
        let end = upper_bound(&filter.range_end);
        let found = [(puts, filter.omits_puts), (deletes, filter.omits_deletes)].map(
            |(all, is_omitted)| {
                let all = if is_omitted { &[] } else { &all[..] };
                let later = &all[all.partition_point(|at| *key(at) < *filter.key)..];
                let is_inside = |at: &u16| end.is_none_or(|end| key(at) < end);
                // Most blocks have no event of the range.
                let is_empty = !later.first().is_some_and(is_inside);
                &later[..if is_empty { 0 } else { later.partition_point(is_inside) }]
            },
        );
        meter.charge(BLOCK.ilog2() as usize);
        if found[0].len() + found[1].len() > BLOCK / 4 {
            return None;
        }
        let mut found = found.concat();
        found.retain(|at| wanted.contains(&usize::from(*at)));
        found.sort_unstable();
        Some(found)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;

    use super::*;
    use crate::proto::etcdserverpb::request_op::Request;
    use crate::proto::etcdserverpb::{DeleteRangeRequest, RequestOp, TxnRequest};
    use crate::store::{Allowance, Cursor, Store};
    use crate::types::{Command, Format, Revision};

    const KEYS: u16 = 3_000;

    fn key(number: u16) -> Bytes {
        format!("{number:04}").into()
    }

    /// Returns a store with several blocks of puts and of deletes that share revisions. The first
    /// block is trimmed in part.
    fn store() -> Store {
        let mut store = Store::new(1, false, 128);
        store.apply(&Command::Upgrade(Format::LATEST));
        for number in 0..3 * BLOCK {
            let first = (number * 7919 % usize::from(KEYS)) as u16;
            let (key, range_end) = (key(first), key(first + 40));
            let delete = DeleteRangeRequest { key: key.clone(), range_end, prev_kv: false };
            let success = vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }];
            store.apply(&match number % 50 {
                0 => Command::Txn(Box::new(TxnRequest { success, ..TxnRequest::default() })),
                _ => Command::Set { key, value: Bytes::new() },
            });
        }
        store.replay(Command::Compact(Revision(100)));
        store
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(4))]

        #[test]
        fn a_reader_gets_the_same_events_before_and_after_the_blocks_are_sorted(
            readers in proptest::collection::vec(
                (0..KEYS, prop_oneof![0u16..50, 0..KEYS], 0u8..6, 100u64..6_000, 1usize..5_000),
                60,
            ),
        ) {
            let store = store();
            for (first, len, kind, start, visits) in readers {
                let filter = Filter {
                    key: key(first)[..].into(),
                    range_end: if kind == 0 { [0].into() } else { key(first + len)[..].into() },
                    omits_puts: kind == 1,
                    omits_deletes: kind == 2,
                    previous_after: None,
                };
                let (mut cursor, last) = (Cursor::at(Revision(start)), Revision(start + 6_000));
                let all = store.events_from(cursor).take_while(|event| event.revision() <= last);
                let expected: Vec<_> = all.filter(|event| filter.matches(event)).cloned().collect();
                let mut read = Vec::new();
                while cursor.revision <= last {
                    let allowance = &mut Allowance { visits, bytes: usize::MAX };
                    let events = store.read_events(&filter, &mut cursor, last, allowance).unwrap();
                    read.extend(events.into_iter().map(|event| event.version));
                }
                prop_assert!(read == expected, "{filter:?} from {start}");
            }
            let parts = store.events.parts(0..store.events.len());
            let sorted = parts.filter(|part| part.full_block.is_some_and(|it| it.2.sorted.get().is_some()));
            prop_assert!(sorted.count() >= 2);
        }
    }
}
