//! Tests stores that were imported from etcd, where a key may change several times within one
//! revision.

use std::collections::BTreeMap;

use super::*;
use crate::proto::mvccpb::KeyValue;

const IMPORTED: Revision = Revision(10);

/// Returns a put or a delete of one of the keys that [`any_command`] uses.
fn change(key: u8, is_put: bool, revision: Revision) -> Version {
    let key = [b'a' + key];
    let delete = VersionFields::tombstone(&key, revision);
    let put = VersionFields { value: Some(b"imported"), created: revision, writes: 1, ..delete };
    Version::new(if is_put { &put } else { &delete })
}

fn import(versions: &[Version]) -> Store {
    let mut store = Store::new(1, 1);
    store.begin_load(
        IMPORTED,
        Some(HistoryStart { format: StoreFormat::LATEST, revision: IMPORTED }),
    );
    store.load(&messages(versions, KeyValueContent::Full));
    store.finish_load();
    store
}

/// Returns the keys that exist at `revision`, computed by replaying `history`.
fn replayed(history: &[Version], revision: u64) -> Vec<KeyValue> {
    let past = history.iter().filter(|version| version.revision().0 <= revision);
    let last: BTreeMap<_, _> = past.map(|version| (version.key(), version)).collect();
    messages(
        &Vec::from_iter(last.into_values().filter(|it| !it.is_deleted()).cloned()),
        KeyValueContent::Full,
    )
}

/// Reads all events that are available to a new watcher, with the smallest possible budget per
/// read.
fn watched(store: &Store, filter: &EventFilter) -> Vec<Version> {
    let mut cursor = EventCursor::at(store.first_event());
    let mut found = Vec::new();
    while cursor.revision <= store.revision() {
        let budget = &mut WorkBudget { visits: 1, bytes: 1 };
        let events = store.read_events(filter, &mut cursor, store.revision(), budget);
        found.extend(events.expect("they are kept").into_iter().map(|event| event.version));
    }
    found
}

fn check(store: &mut Store, history: &[Version]) {
    for revision in store.compacted().0..=store.revision().0 {
        let found = all_at(store, revision).expect("it is kept");
        let expected = replayed(history, revision);
        assert_eq!((found.count as usize, found.kvs), (expected.len(), expected), "at {revision}");
    }
    assert_eq!(store.len(), replayed(history, u64::MAX).len());
    for (key, range_end) in [("a", ""), ("b", ""), ("a", "c"), ("a", "z")] {
        let key = key.as_bytes().into();
        let range_end = range_end.as_bytes().into();
        let filter = EventFilter { key, range_end, ..EventFilter::default() };
        let is_wanted = |it: &&Version| it.revision() >= store.compacted() && filter.matches(it);
        let expected: Vec<_> = history.iter().filter(is_wanted).cloned().collect();
        assert_eq!(watched(store, &filter), expected, "{filter:?}");
    }
}

proptest! {
    #[test]
    fn several_changes_of_a_key_in_one_revision_are_read_watched_copied_and_freed(
        changes in proptest::collection::vec((0u8..4, any::<bool>()), 1..10),
        steps in proptest::collection::vec((any_command(), 0u8..8), 0..25),
    ) {
        let mut history = vec![change(4, true, Revision(2))];
        history.extend(changes.into_iter().map(|(key, is_put)| change(key, is_put, IMPORTED)));
        let mut store = import(&history);
        check(&mut store, &history);
        for (command, maintenance) in steps {
            let before = store.revision();
            store.apply(&command);
            history.extend(store.events_after(before).cloned());
            match maintenance {
                0 => store = restored(&mut store),
                1 => drop(store.defragment(&[])),
                2 => store.replay(Command::Compact(store.compacted().next())),
                _ => drop(store.trim()),
            }
            check(&mut store, &history);
        }
        store.apply(&set("last", ""));
        history.extend(store.get(b"last").cloned());
        store.replay(Command::Compact(store.revision()));
        check(&mut store, &history);
        prop_assert_eq!(store.history_bytes(), size_of::<Version>());
        prop_assert_eq!(store.sorted_index().range(&[], None).count(), store.len());
        prop_assert_eq!(store.present_bytes(), restored(&mut store).present_bytes());
    }
}
