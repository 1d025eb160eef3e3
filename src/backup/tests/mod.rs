//! Tests the outcome of a restore for each kind of source, from the bytes of a file to a loaded
//! store.

mod key_leases;

use std::collections::BTreeMap;
use std::io::Cursor;

use super::*;
use crate::proto::mvccpb::KeyValue;
use crate::storage::SnapshotPart;
use crate::store::Store;
use crate::types::{
    AuthRole, AuthSnapshotPart, ClusterId, Command, HistoryStart, Lease, MAX_KEY_BYTES,
    MAX_TXN_BYTES, Revision, SnapshotMeta, StoreFormat,
};

const LEASE: Lease = Lease { left_ms: Some(20_000), ..Lease::new(7, 600) };

/// The number of trailing versions that come from an archive's log, or `None` if the source is a
/// plain file.
type Logged = Option<usize>;
const FILE_BASE_LOG: [Logged; 3] = [None, Some(0), Some(2)];

fn quiet(_: &'static str, _: u64, _: u64) {}

/// Returns a history that starts at revision 2, given the key and the value size of each write.
/// Size 0 is a delete.
fn history(writes: &[(&str, usize)]) -> Vec<KeyValue> {
    let version = |(mod_revision, (key, bytes)): (i64, &(&str, usize))| KeyValue {
        key: key.to_string().into(),
        value: vec![1; *bytes].into(),
        mod_revision,
        create_revision: if *bytes > 0 { mod_revision } else { 0 },
        version: (*bytes > 0).into(),
        lease: 0,
    };
    (2..).zip(writes).map(version).collect()
}

fn file(
    kind: BackupFormat,
    format: u8,
    other: SnapshotPart,
    items: &[KeyValue],
) -> Cursor<Vec<u8>> {
    let meta = SnapshotMeta { revision: Revision(items.len() as u64 + 1), ..Default::default() };
    let start = HistoryStart { format: StoreFormat(format), revision: Revision(0) };
    let compacted = (format > 0).then_some(start);
    let header = SnapshotPart::Header { cluster: ClusterId(1), meta, compacted, keys: 0 };
    let parts = [header, other, SnapshotPart::Items(items.to_vec()), SnapshotPart::Footer];
    bytes_of(Box::new(parts.into_iter().map(Ok)), kind)
}

fn bytes_of(parts: SnapshotParts, kind: BackupFormat) -> Cursor<Vec<u8>> {
    let mut bytes = Vec::new();
    write(parts, kind, &mut bytes).expect("it is written");
    Cursor::new(bytes)
}

fn open(file: Cursor<Vec<u8>>) -> VerifiedBackup {
    VerifiedBackup::open(file, EtcdHashCheck::Require, usize::MAX, &quiet).expect("it is intact")
}

fn replay(base: VerifiedBackup, log: &[KeyValue], ttls: &[(i64, u64)]) -> VerifiedBackup {
    let revision = base.summary.revision + log.len() as u64;
    let ttls = BTreeMap::from_iter(ttls.iter().copied());
    base.replay(Cursor::new(log.to_vec()), revision, &ttls, &quiet).expect("it is intact")
}

/// Returns a source that contains [`LEASE`], and was saved during an upgrade from store format 3.
fn source(kind: BackupFormat, logged: Logged, items: &[KeyValue]) -> VerifiedBackup {
    let (base, log) = items.split_at(items.len() - logged.unwrap_or(0));
    let base = open(file(kind, 3, SnapshotPart::Leases(vec![LEASE]), base));
    if logged.is_some() { replay(base, log, &[]) } else { base }
}

fn member(memory_bytes: usize) -> RestoreTarget {
    RestoreTarget { memory_bytes, ..RestoreTarget::unlimited(BackupFormat::Mokv) }
}

fn store_of(backup: VerifiedBackup) -> Store {
    load(backup.restore(&member(usize::MAX), quiet).expect("it fits").1).expect("it is intact")
}

fn for_etcd(backup: VerifiedBackup) -> Cursor<Vec<u8>> {
    let (plan, parts) =
        backup.restore(&RestoreTarget::unlimited(BackupFormat::Etcd), quiet).expect("no limit");
    assert!(plan.warnings.is_empty(), "{plan:?}");
    bytes_of(parts, BackupFormat::Etcd)
}

/// Returns a bump whose clock gives revision 500.
fn bump(least: u64) -> RevisionBump {
    RevisionBump { min_increase: least, unix_ms: 1_767_225_600_005 }
}

/// Describes the restored store: its keys and its readable revisions.
fn outcome(backup: VerifiedBackup, target: &RestoreTarget) -> String {
    let (plan, parts) = match backup.restore(target, quiet) {
        Err(BackupError::Limit(_) | BackupError::Bump(_)) => return "refused".to_owned(),
        restored => restored.expect("it is intact"),
    };
    let store = load(parts).expect("it is intact");
    let warned = ", warned".repeat(plan.warnings.len());
    format!("{} keys, {}-{}{warned}", store.len(), store.compacted(), store.revision())
}

#[test]
fn files_bases_and_logs_follow_one_plan() {
    let items = history(&["a", "b", "a", "b", "a", "b"].map(|key| (key, 60_000)));
    let bumped = |least, memory_bytes| RestoreTarget { bump: bump(least), ..member(memory_bytes) };
    for (target, from_mokv, from_etcd) in [
        (member(usize::MAX), "2 keys, 0-7", "2 keys, 0-7"),
        (member(550_000), "2 keys, 0-7", "2 keys, 0-7"),
        (member(370_000), "2 keys, 5-7", "2 keys, 5-7"),
        (member(160_000), "2 keys, 7-7", "2 keys, 7-7"),
        (member(130_000), "2 keys, 7-7, warned", "refused"),
        (bumped(100, 160_000), "2 keys, 499-500", "2 keys, 499-500"),
        (bumped(100, 130_000), "2 keys, 499-500, warned", "refused"),
        (bumped(MAX_BUMPED_REVISION, usize::MAX), "refused", "refused"),
    ] {
        for logged in FILE_BASE_LOG {
            let found = [BackupFormat::Mokv, BackupFormat::Etcd]
                .map(|it| outcome(source(it, logged, &items), &target));
            assert_eq!(found, [from_mokv, from_etcd], "{target:?} {logged:?}");
        }
    }
}

#[test]
fn the_source_decides_the_format_and_the_time_of_leases() {
    let items = history(&[("a", 1), ("b", 1), ("a", 2), ("b", 0)]);
    let expected = store_of(source(BackupFormat::Mokv, None, &items)).state_hash();
    for (kind, logged, format, left_ms) in [
        (BackupFormat::Mokv, None, StoreFormat(3), LEASE.left_ms),
        (BackupFormat::Mokv, Some(0), StoreFormat::AUTOMATIC, None),
        (BackupFormat::Mokv, Some(2), StoreFormat::AUTOMATIC, None),
        (BackupFormat::Etcd, None, StoreFormat::LATEST, None),
        (BackupFormat::Etcd, Some(0), StoreFormat::LATEST, None),
        (BackupFormat::Etcd, Some(2), StoreFormat::LATEST, None),
    ] {
        let store = store_of(source(kind, logged, &items));
        let found = (store.format(), Vec::from_iter(store.leases()), store.state_hash());
        assert_eq!(
            found,
            (format, vec![Lease { left_ms, ..LEASE }], expected),
            "{kind:?} {logged:?}"
        );
    }
}

#[test]
fn a_log_keeps_leases_and_large_values_after_a_base_of_any_format() {
    for base in 0..=StoreFormat::AUTOMATIC.0 {
        let mut items = history(&[("a", 1), ("b", 2 << 20)]);
        items[1].lease = 9;
        let file = file(BackupFormat::Mokv, base, SnapshotPart::Leases(Vec::new()), &items[..1]);
        assert_eq!(store_of(open(file.clone())).format(), StoreFormat(base));

        let store = store_of(replay(open(file), &items[1..], &[]));
        assert_eq!((store.format(), store.leased_keys(9).count()), (StoreFormat::AUTOMATIC, 1));
    }
}

#[test]
fn a_replayed_key_has_a_lease_with_the_last_known_ttl() {
    for (lease, ttls, expected) in [
        (7, &[(7, 0)][..], &[(7, 600)][..]),
        (7, &[(7, 30), (8, 30)], &[(7, 30)]),
        (8, &[(8, 30)], &[(7, 600), (8, 30)]),
        (8, &[], &[(7, 600), (8, 2)]),
    ] {
        let mut log = history(&[("a", 1), ("b", 1)]);
        log.iter_mut().for_each(|item| item.lease = lease);
        let backup = replay(source(BackupFormat::Etcd, None, &[]), &log, ttls);
        assert_eq!(backup.summary.etcd.as_ref().map(|it| it.leases), Some(expected.len() as u64));
        assert_eq!(Vec::from_iter(store_of(backup).leases().map(|it| (it.id, it.ttl_s))), expected);
    }
}

#[test]
fn a_revision_in_the_history_of_a_base_has_its_keys_and_leases_for_them() {
    let mut items = history(&[("a", 1), ("b", 1), ("a", 0), ("c", 1)]);
    items[0].lease = 8;
    let at_3 =
        |base: VerifiedBackup| base.replay(Cursor::new(Vec::new()), 3, &BTreeMap::new(), &quiet);
    let expected = store_of(source(BackupFormat::Mokv, None, &items[..2])).state_hash();
    for kind in [BackupFormat::Mokv, BackupFormat::Etcd] {
        let store = store_of(at_3(source(kind, None, &items)).expect("it is kept"));
        assert_eq!((store.revision().0, store.state_hash(), store.lease_count()), (3, expected, 2));
        let target = RestoreTarget { bump: bump(1), ..RestoreTarget::unlimited(kind) };
        let mut bumped =
            bytes_of(source(kind, None, &items).restore(&target, quiet).unwrap().1, kind);
        assert_eq!(inspect(&mut bumped).expect("it is intact").compacted, 499);
        assert!(matches!(at_3(open(bumped)), Err(BackupError::Compacted(3))));
    }
}

#[test]
fn a_watch_may_start_at_a_bumped_revision_also_after_a_backup_in_either_format() {
    let items = history(&[("a", 1), ("b", 1), ("a", 0)]);
    let target = RestoreTarget { bump: bump(1), ..member(usize::MAX) };
    let mut bumped =
        load(source(BackupFormat::Mokv, None, &items).restore(&target, quiet).unwrap().1).unwrap();
    for kind in [BackupFormat::Mokv, BackupFormat::Etcd] {
        let mut file = Vec::new();
        save(&mut bumped, ClusterId(1), SnapshotMeta::default(), kind, &mut file).unwrap();
        let backup = open(Cursor::new(file));
        assert_eq!(
            backup.bump_after_etcdutl(u64::MAX),
            RevisionBump::NONE,
            "etcdutl has not bumped it"
        );

        let mut store = store_of(backup);
        assert_eq!((store.len(), store.first_event().0, store.revision().0), (1, 500, 500));

        // The bumped revision has no deletes, so a watch can still start there after a compaction
        // to it.
        store.replay(Command::Compact(store.revision()));
        store.discard_trailing_deletes();
        assert_eq!((store.compacted().0, store.first_event().0), (500, 500));
    }
}

#[test]
fn oversized_keys_matter_only_to_mokv() {
    let long = &*"k".repeat(MAX_KEY_BYTES + 1);
    let large = MAX_TXN_BYTES + 1;
    let skipping = RestoreTarget { skips_oversized: true, ..member(usize::MAX) };
    for (writes, strict, skipped) in [
        ([("a", 1), (&long[1..], 1), ("b", 1)], "3 keys, 0-4", "3 keys, 0-4"),
        ([("a", 1), (long, 1), ("b", 1)], "refused", "2 keys, 3-4, warned"),
        ([("a", 1), ("a", large), ("b", 1)], "refused", "1 keys, 3-4, warned"),
        ([(long, 1), (long, 0), ("b", 1)], "1 keys, 3-4", "1 keys, 3-4"),
        ([("a", large), ("a", 1), ("b", 1)], "2 keys, 3-4", "2 keys, 3-4"),
    ] {
        let items = history(&writes);
        for logged in FILE_BASE_LOG {
            let source = || source(BackupFormat::Etcd, logged, &items);
            assert_eq!(outcome(source(), &member(usize::MAX)), strict);
            assert_eq!(outcome(source(), &skipping), skipped);
            let mut copy = for_etcd(source());
            let found = inspect(&mut copy).expect("it is intact");
            assert_eq!((found.revision, found.oversized.is_some()), (4, strict == "refused"));
            assert!(open(copy).versions(quiet).unwrap().map(Result::unwrap).eq(items.clone()));
        }
    }
}

#[test]
fn the_limits_of_roles_matter_only_to_mokv() {
    let roles = vec![AuthRole { name: "r".repeat(1000), permissions: Vec::new() }];
    let auth =
        SnapshotPart::Auth(AuthSnapshotPart { roles, revision: 2, ..AuthSnapshotPart::default() });
    let file = file(BackupFormat::Etcd, 3, auth, &history(&[("a", 1)]));
    assert_eq!(outcome(open(file.clone()), &member(usize::MAX)), "refused");
    assert!(for_etcd(open(file.clone())) == file);
}

#[test]
fn frozen_databases_share_an_origin_however_far_their_compaction_has_come() {
    let items = history(&[("a", 1), ("b", 1), ("c", 1), ("a", 2), ("b", 0), ("d", 1)]);
    let origin = |kept: &[usize], is_enabled, lease, member| {
        let meta = SnapshotMeta { revision: Revision(7), ..Default::default() };
        let compacted = Some(HistoryStart { format: StoreFormat::LATEST, revision: Revision(6) });
        let parts = [
            SnapshotPart::Header { cluster: ClusterId(1), meta, compacted, keys: 0 },
            SnapshotPart::Auth(AuthSnapshotPart {
                is_enabled,
                revision: 1,
                ..AuthSnapshotPart::default()
            }),
            SnapshotPart::Leases(vec![Lease { id: lease, ..LEASE }]),
            SnapshotPart::Items(kept.iter().map(|at| items[*at].clone()).collect()),
            SnapshotPart::Footer,
        ];
        let backup = open(bytes_of(Box::new(parts.into_iter().map(Ok)), BackupFormat::Etcd));
        assert_eq!(backup.summary.versions, kept.len() as u64);
        let members = vec![StoredMember { id: member, ..StoredMember::default() }];
        backup.frozen_origin(&StoredCluster { members, ..StoredCluster::default() })
    };
    let compacted = origin(&[2, 3, 5], false, 7, 1);
    assert_eq!(origin(&[0, 1, 2, 3, 4, 5], false, 7, 1), compacted);
    assert_eq!(origin(&[2, 3, 4, 5], false, 7, 1), compacted);
    assert_ne!(origin(&[3, 5], false, 7, 1), compacted);
    assert_ne!(origin(&[2, 3, 5], true, 7, 1), compacted);
    assert_ne!(origin(&[2, 3, 5], false, 8, 1), compacted);
    assert_ne!(origin(&[2, 3, 5], false, 7, 2), compacted);
}

/// Lists a backup at a revision. Returns each key with the expiry of its lease, and the
/// number of pages.
fn listed(
    backup: &mut VerifiedBackup,
    revision: u64,
    max_page_bytes: usize,
) -> (Vec<(KeyValue, Option<LeaseExpiry>)>, usize) {
    let mut pages = BackupKeyPager::new(b"p/", revision, max_page_bytes);
    let mut keys = vec![];
    let mut count = 0;
    while let Some(page) = pages.next(backup, quiet).expect("it is intact") {
        keys.extend(page.into_keys());
        count += 1;
    }
    (keys, count)
}

#[test]
fn pages_of_any_size_have_the_keys_of_each_revision_in_order() {
    let mut prng = crate::prng::Prng::new(1);
    let names = ["o", "p", "p/", "p/a", "p/b", "p/c", "p/d", "p/e", "q"];
    let mut draw = |count: usize| (prng.next_u64() % count as u64) as usize;
    let writes = Vec::from_iter((0..60).map(|_| (names[draw(names.len())], 200 * draw(4))));
    let items = history(&writes);

    for (kind, logged) in
        [(BackupFormat::Mokv, None), (BackupFormat::Etcd, None), (BackupFormat::Mokv, Some(20))]
    {
        let mut backup = source(kind, logged, &items);
        let mut model = BTreeMap::new();
        for item in &items {
            model.insert(item.key.clone(), (item.clone(), None));
            model.retain(|key, (pair, _)| key.starts_with(b"p/") && pair.version > 0);
            let expected = Vec::from_iter(model.values().cloned());
            let revision = item.mod_revision.cast_unsigned();

            assert_eq!(listed(&mut backup, revision, usize::MAX), (expected.clone(), 1));
            assert_eq!(listed(&mut backup, revision, 1500).0, expected);
            let (keys, pages) = listed(&mut backup, revision, 0);
            assert!(keys == expected && pages >= keys.len(), "{pages} pages at {revision}");
        }
    }
}

#[test]
fn a_listed_lease_has_the_time_that_a_restore_gives_it() {
    let mut items = history(&[("p/living", 1), ("p/was-ended", 1), ("other", 1), ("other", 1)]);
    items[0].lease = LEASE.id;
    items[1].lease = LEASE.id + 1;
    for (logged, seconds) in [(None, 20), (Some(2), LEASE.ttl_s)] {
        let keys = listed(&mut source(BackupFormat::Mokv, logged, &items), 3, usize::MAX).0;
        let found = Vec::from_iter(keys.iter().map(|key| key.1.map(|expiry| expiry.seconds)));
        assert_eq!(found, [Some(seconds), Some(0)]);
    }
}

#[test]
fn the_count_of_unleased_keys_follows_the_last_version_of_each() {
    let writes = [("a", 1), ("a", 2), ("deleted", 1), ("deleted", 0), ("leased", 1), ("leased", 1)];
    let mut items = history(&[&writes[..], &[("released", 1), ("released", 1)]].concat());
    items[5].lease = LEASE.id;
    items[6].lease = LEASE.id;

    for kind in [BackupFormat::Mokv, BackupFormat::Etcd] {
        let file = file(kind, 3, SnapshotPart::Leases(vec![LEASE]), &items);
        assert_eq!(count_unleased_keys(file, usize::MAX, &quiet).expect("it is intact"), 2);
    }
}
