//! Tests key leases at sizes and in orders that the simulator's seeds do not reach.

use super::*;
use crate::proto::mokv::v1::RenewRequest;
use crate::types::Index;

fn ttl_op(key: &str, ttl_s: i64, remaining_ttl: Option<i64>) -> Request {
    put_op(key, PutRequest { ttl: Some(ttl_s), remaining_ttl, ..PutRequest::default() })
}

fn put_ttl(key: &str, ttl_s: i64) -> Command {
    txn_of([ttl_op(key, ttl_s, None)])
}

fn attach(key: &str, lease: i64) -> Command {
    txn_of([put_op(key, PutRequest { lease, ..PutRequest::default() })])
}

fn grant(id: i64, ttl_s: u64) -> Command {
    Command::Lease(LeaseCommand::Grant { id, ttl_s })
}

fn tick(elapsed_ms: u64) -> Command {
    Command::Lease(LeaseCommand::Tick(elapsed_ms))
}

/// Returns a store with `count` keys that begin with `k`, and each have a TTL of one second.
fn with_ttl_keys(count: usize) -> Store {
    let mut store = latest_format_store();
    (0..count).for_each(|key| drop(store.apply(&put_ttl(&format!("k{key:05}"), 1))));
    store
}

/// Applies a command with a pause after every `work` units. Also returns the number of pauses.
fn apply_in_steps(store: &mut Store, command: Command, work: u64) -> (ApplyOutcome, usize) {
    let mut applied = store.begin(command, TxnResponseMode::Build, store.work() + work);
    let mut pauses = 0;
    loop {
        if let Some(outcome) = applied {
            return (outcome, pauses);
        }
        store.trim();
        applied = store.resume(store.work() + work);
        pauses += 1;
    }
}

fn all_leases(store: &Store) -> Vec<Lease> {
    store.leases().collect()
}

/// Compacts all history, and asserts that no lease and none of their memory is left.
fn assert_compaction_frees_all_leases(store: &mut Store) {
    store.apply(&set("last", ""));
    store.replay(Command::Compact(store.revision()));
    assert_eq!((store.lease_count(), store.ordinary_lease_count(), store.lease_bytes()), (0, 0, 0));
    // One event remains: that of the compacted revision, at which a watch may still start.
    assert_eq!(store.history_bytes(), size_of::<Version>());
}

#[test]
fn key_leases_that_start_at_one_tick_expire_in_groups() {
    for work in [100, 1 << 20] {
        let mut store = with_ttl_keys(2 * 4_096 + 1);
        store.apply(&grant(i64::MAX, 1));
        apply_in_steps(&mut store, tick(0), work);
        assert_eq!(store.lease(i64::MAX).unwrap().left_ms, Some(1_000), "it is ordinary");

        let left = [999, 1, 24, 1, 25].map(|elapsed_ms| {
            store.apply(&tick(elapsed_ms));
            store.len()
        });
        assert_eq!(left, [2 * 4_096 + 1, 4_097, 4_097, 1, 0], "steps of {work}");
    }
}

#[test]
fn a_tick_is_shortened_only_if_it_would_expire_too_many_leases() {
    let mut store = latest_format_store();
    (1..=5).for_each(|ttl_s| drop(store.apply(&put_ttl(&ttl_s.to_string(), ttl_s))));
    store.apply(&tick(0));
    store.apply(&tick(500));
    store.apply(&put_ttl("not started", 1));

    assert_eq!(store.limit_tick(10_000, 2), 2_500);
    assert_eq!(store.limit_tick(2_000, 2), 2_000);
    assert_eq!(store.limit_tick(10_000, 5), 10_000);
}

#[test]
fn a_compaction_pauses_while_it_drops_orphans_even_if_the_history_is_dropped_already() {
    for (is_early, expected) in
        [(false, Ok(CommandEffect::Unchanged)), (true, Err(StoreError::Compacted))]
    {
        let mut store = with_ttl_keys(1_000);
        let deleted_at = store.apply(&delete_range(b'k', b'l')).revision;
        store.apply(&put_ttl("later", 1));
        if is_early {
            store.drop_history(0, &HistoricalReads::default(), Index(0));
            assert_eq!(store.compacted(), deleted_at);
        }
        store.apply(&delete("later"));

        store.apply(&Command::Compact(deleted_at.prev()));
        store.apply(&Command::Compact(store.revision().next()));
        assert_eq!(store.lease_count(), 1_001);

        let (outcome, pauses) = apply_in_steps(&mut store, Command::Compact(deleted_at), 100);
        assert_eq!((outcome.result, store.lease_count()), (expected, 1));
        assert!(pauses >= 10, "{pauses}");
        assert_compaction_frees_all_leases(&mut store);
    }
}

#[test]
fn a_new_key_lease_skips_the_ids_of_granted_leases() {
    let mut store = latest_format_store();
    let first = Lease::first_id_at(Revision(2));
    store.apply(&grant(first, 60));
    store.apply(&grant(first + 2, 60));
    store.apply(&txn_of([ttl_op("a", 5, None), ttl_op("b", 5, None)]));

    let expected = |id| Some(Lease { kind: LeaseKind::Key, ..Lease::new(id, 5) });
    assert_eq!(["a", "b"].map(|key| lease_of(&store, key)), [first + 1, first + 3].map(expected));
}

#[test]
fn a_loaded_key_lease_ignores_the_keys_that_had_its_id_before() {
    for (earlier_key, is_deleted) in [("k", false), ("k", true), ("j", false), ("j", true)] {
        let mut store = latest_format_store();
        let id = Lease::first_id_at(Revision(4));
        let revoke = Command::Lease(LeaseCommand::Revoke(id));
        for command in [grant(id, 60), attach(earlier_key, id), revoke, put_ttl("k", 5)] {
            store.apply(&command);
        }
        assert_eq!(lease_of(&store, "k").map(|it| (it.id, it.kind)), Some((id, LeaseKind::Key)));
        if is_deleted {
            store.apply(&delete("k"));
        }

        let mut copy = restored(&mut store);
        assert_eq!(all_leases(&copy), all_leases(&store));
        assert_eq!(copy.history_hash(), store.history_hash());
        assert_eq!(copy.present_bytes(), store.present_bytes());
        copy.apply(&delete("k"));
        assert_compaction_frees_all_leases(&mut copy);
    }
}

#[test]
fn keys_get_ordinary_leases_once_a_revision_has_used_up_its_ids() {
    const IDS: usize = 1 << 14;
    let mut store = latest_format_store();
    let puts = (0..IDS + 2).map(|key| ttl_op(&format!("k{key:05}"), 60, Some(10)));
    assert!(store.apply(&txn_of(puts)).result.is_ok());
    store.apply(&put_ttl("next", 60));

    let next = Lease::first_id_at(Revision(3));
    let own = |id, spent_s| Some(Lease { spent_s, kind: LeaseKind::Key, ..Lease::new(id, 60) });
    assert_eq!(lease_of(&store, "k16383"), own(next - 1, 50));
    assert_eq!(lease_of(&store, "k16384"), Some(Lease::new(next, 60)));
    assert_eq!(lease_of(&store, "next"), own(next + 2, 0));
    assert_eq!((store.lease_count(), store.ordinary_lease_count()), (IDS + 3, 2));
    assert_eq!(restored(&mut store).history_hash(), store.history_hash());
}

#[test]
fn a_key_lease_that_gets_a_second_key_before_its_first_tick_has_its_whole_ttl() {
    for (is_started, left_ms) in [(false, 60_000), (true, 10_000)] {
        let mut store = latest_format_store();
        store.apply(&txn_of([ttl_op("a", 60, Some(10))]));
        if is_started {
            store.apply(&tick(0));
        }
        let id = Lease::first_id_at(Revision(2));
        store.apply(&attach("b", id));
        store.apply(&tick(0));

        assert_eq!(store.lease(id), Some(Lease { left_ms: Some(left_ms), ..Lease::new(id, 60) }));
        assert_eq!(store.leased_keys(id).count(), 2);
    }
}

#[test]
fn a_snapshot_has_the_leases_of_its_start_while_they_change() {
    let mut store = with_ttl_keys(10_000);
    let expected = all_leases(&store);
    let mut view = store.open_snapshot(ReaderKind::Snapshot);
    let mut found = store.next_page(&mut view, 1).unwrap().leases;
    assert!(found.len() < expected.len(), "the leases take several pages");

    let shared = attach("other", expected[9_000].id);
    for command in [delete("k09999"), shared, put_ttl("new", 1), tick(0), tick(1_025)] {
        store.apply(&command);
    }
    store.replay(Command::Compact(store.revision()));

    let pages = std::iter::from_fn(|| store.next_page(&mut view, 1).map(|page| page.leases));
    found.extend(pages.take_while(|leases| !leases.is_empty()).flatten());
    assert_eq!(found, expected);
}

#[test]
fn the_memory_of_a_key_lease_moves_to_the_history_with_its_key() {
    let mut plain = latest_format_store();
    plain.apply(&set("k", ""));
    let mut store = latest_format_store();
    store.apply(&put_ttl("k", 60));
    assert_eq!((store.lease_bytes(), store.empty_lease_bytes()), (LEASE_BYTES, 0));

    plain.apply(&delete("k"));
    store.apply(&delete("k"));
    assert_eq!((store.lease_count(), store.present_bytes()), (1, plain.present_bytes()));
    assert!(store.history_bytes() >= plain.history_bytes() + LEASE_BYTES);
    assert_compaction_frees_all_leases(&mut store);
}

#[test]
fn defragmentation_moves_the_key_that_a_lease_holds() {
    let mut store = latest_format_store();
    store.apply(&put_ttl("k", 60));
    let old = store.get(b"k").unwrap().clone();
    let before = (all_leases(&store), store.memory_bytes());

    assert_eq!(store.defragment(b""), None);
    let held = store.leased_keys(old.lease().unwrap()).next().unwrap();
    assert!(held.ptr_eq(store.get(b"k").unwrap()) && !held.ptr_eq(&old));
    assert_eq!((all_leases(&store), store.memory_bytes()), before);
}

/// Returns a command of the given `kind` for one of three keys. `number` selects its lease, TTL or
/// revision.
fn lease_command(store: &Store, kind: u8, key: u8, number: u8) -> Command {
    let key = ["a", "b", "c"][usize::from(key)];
    let leases = all_leases(store);
    let id = leases.get(usize::from(number) % leases.len().max(1)).map_or(1, |lease| lease.id);
    let ttl_s = i64::from(1 + number % 2);
    let recent = Revision(store.revision().0.saturating_sub(u64::from(number % 4)));

    match kind {
        0..3 => put_ttl(key, ttl_s),
        3 => txn_of([ttl_op(key, 2, Some(1))]),
        4 => txn_of([add_op(key, 1, Some(ttl_s))]),
        5 => txn_of([Request::RequestRenew(RenewRequest { key: key.into() })]),
        6 | 7 => attach(key, id),
        8 => set(key, "1"),
        9 => delete(key),
        10 => delete_range(b'a', b'c'),
        11 => grant(Lease::first_id_at(Revision(recent.0 + 3)), 2),
        12 => Command::Lease(LeaseCommand::Revoke(id)),
        13 => Command::Compact(recent),
        _ => tick(u64::from(number) * 4),
    }
}

proptest! {
    #[test]
    fn a_member_that_pauses_and_loads_snapshots_has_the_same_leases(
        steps in proptest::collection::vec((0u8..16, 0u8..3, any::<u8>(), 0u8..6), 0..80),
    ) {
        let mut store = latest_format_store();
        let mut other = latest_format_store();
        for (kind, key, number, maintenance) in steps {
            let command = lease_command(&store, kind, key, number);
            prop_assert_eq!(store.apply(&command), apply_in_steps(&mut other, command, 1).0);
            match maintenance {
                0 => other = restored(&mut other),
                1 => drop(other.defragment(b"")),
                _ => {}
            }

            prop_assert_eq!(all_leases(&other), all_leases(&store));
            prop_assert_eq!(other.history_hash(), store.history_hash());
            prop_assert_eq!(other.lease_bytes(), store.lease_bytes());
        }

        for mut member in [store, other] {
            member.apply(&tick(0));
            member.apply(&tick(2_000));
            assert_compaction_frees_all_leases(&mut member);
        }
    }
}

#[test]
fn a_key_lease_is_not_shared_while_many_leases_are_unused() {
    let mut store = latest_format_store();
    store.apply(&put_ttl("a", 60));
    let id = store.get(b"a").unwrap().fields().lease;
    (1..=65_536).for_each(|id| drop(store.apply(&grant(id, 60))));
    assert_eq!(store.apply(&attach("b", id)).result, Err(StoreError::LeaseOfOtherKey));

    store.apply(&delete("a"));
    for (key, lease) in [("a", id), ("c", 1), ("b", id)] {
        assert!(store.apply(&attach(key, lease)).result.is_ok(), "{key}");
    }
    assert_eq!(store.ordinary_lease_count(), 65_537);
}

#[test]
fn a_limited_compaction_drops_few_leases_and_always_advances() {
    let mut store = with_ttl_keys(10);
    (0..10).for_each(|key| drop(store.apply(&delete(&format!("k{key:05}")))));
    let left = [(); 4].map(|()| {
        store.apply(&Command::Compact(store.limit_compaction(store.revision(), 2)));
        store.lease_count()
    });
    assert_eq!((left, store.compacted()), ([7, 4, 1, 0], store.revision()));
}

#[test]
fn the_leases_of_a_view_that_ends_early_are_freed_in_steps() {
    let mut store = with_ttl_keys(30_000);
    let view = store.open_snapshot(ReaderKind::Backup);
    assert!(!store.trim(), "an open view keeps its leases");
    store.close(&view);
    assert!(std::iter::from_fn(|| store.trim().then_some(())).count() > 1);
    assert!(store.retention.unread_leases.is_empty());
}
