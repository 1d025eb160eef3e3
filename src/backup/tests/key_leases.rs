//! Tests which key leases a restore keeps, with histories that a real store has written.

use super::*;
use crate::backup::plan::plan;
use crate::backup::scan::BackupScan;
use crate::proto::etcdserverpb::request_op::Request;
use crate::proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest};
use crate::store::LEASE_BYTES;
use crate::types::{LeaseCommand, LeaseKind};

/// Applies the commands of `script`, each of which takes one revision.
///
/// | command | meaning |
/// |---|---|
/// | `a=60` | puts `a` with a TTL of 60 s |
/// | `a@2` | puts `a` with the lease that revision 2 has created |
/// | `a#5` | puts `a` with version 5 |
/// | `a` | puts `a` |
/// | `a-` | deletes `a` |
/// | `a!2` | revokes the lease that revision 2 has created for `a` |
fn run(store: &mut Store, script: &'static str) {
    for word in script.split(' ') {
        let (key, rest) = word.split_at(1);
        let number = || rest[1..].parse::<i64>().expect("a number");
        let lease = || Lease::first_id_at(Revision(number().cast_unsigned()));
        let put = PutRequest { key: key.into(), ..PutRequest::default() };
        let command = match rest.chars().next() {
            Some('=') => txn_of(PutRequest { ttl: Some(number()), ..put }),
            Some('@') => txn_of(PutRequest { lease: lease(), ..put }),
            Some('#') => txn_of(PutRequest { version: Some(number()), ..put }),
            Some('-') => Command::Delete { key: key.into() },
            Some('!') => Command::Lease(LeaseCommand::Revoke(lease())),
            _ => txn_of(put),
        };
        store.apply(&command).result.expect(word);
    }
}

fn txn_of(put: PutRequest) -> Command {
    let success = vec![RequestOp { request: Some(Request::RequestPut(put)) }];
    Command::Txn(Box::new(TxnRequest { success, ..TxnRequest::default() }))
}

fn store_after(format: StoreFormat, script: &'static str) -> Store {
    let mut store = Store::new(0, usize::MAX);
    store.replay(Command::Upgrade(format));
    run(&mut store, script);
    store
}

fn backup_of(store: &mut Store, kind: BackupFormat) -> VerifiedBackup {
    let mut file = Vec::new();
    save(store, ClusterId(1), SnapshotMeta::default(), kind, &mut file).expect("it is written");
    open(Cursor::new(file))
}

/// Returns the archive of a store that has a base backup now, is finalized, and then runs `script`.
fn archive_of(mut store: Store, kind: BackupFormat, script: &'static str) -> VerifiedBackup {
    let base = backup_of(&mut store, kind);
    store.replay(Command::Upgrade(StoreFormat::LATEST));
    run(&mut store, script);

    let mut last = backup_of(&mut store, BackupFormat::Mokv);
    let versions = last.versions(quiet).expect("it is intact").map(Result::unwrap);
    let is_logged = |item: &KeyValue| item.mod_revision.cast_unsigned() > base.summary.revision;
    let log = Vec::from_iter(versions.filter(is_logged));
    let ttls = Vec::from_iter(store.leases().map(|lease| (lease.id, lease.ttl_s)));
    replay(base, &log, &ttls)
}

/// Describes each lease after a restore, by the revision that created it, its kind and its TTL.
fn restored_leases(backup: VerifiedBackup, bump: RevisionBump) -> String {
    let target = RestoreTarget { bump, ..member(usize::MAX) };
    let store = load(backup.restore(&target, quiet).expect("it fits").1).expect("it is intact");
    let describe = |lease: Lease| {
        let kind = match lease.kind {
            LeaseKind::Ordinary => "ordinary",
            LeaseKind::Key => "key",
            LeaseKind::Orphaned { .. } => "orphaned",
        };
        let has_keys = store.leased_keys(lease.id).next().is_some();
        assert_eq!(has_keys, kind != "orphaned", "{lease:?}");
        format!("{} {kind} {}", Lease::created_at(lease.id).expect("a put made it"), lease.ttl_s)
    };
    Vec::from_iter(store.leases().map(describe)).join(", ")
}

#[test]
fn a_file_keeps_the_kinds_of_leases_and_an_orphan_only_with_its_history() {
    let mut store = store_after(StoreFormat::LATEST, "a=60 b=1 c=60 c- d=60 e@6 e-");
    let all = "2 key 60, 3 key 1, 4 orphaned 60, 6 ordinary 60";
    let in_use = "2 key 60, 3 key 1, 6 ordinary 60";
    for (kind, bump, expected) in [
        (BackupFormat::Mokv, RevisionBump::NONE, all),
        (BackupFormat::Mokv, bump(1), in_use),
        (BackupFormat::Etcd, RevisionBump::NONE, in_use),
        (BackupFormat::Etcd, bump(1), in_use),
    ] {
        assert_eq!(restored_leases(backup_of(&mut store, kind), bump), expected, "{kind:?}");
    }
}

#[test]
fn a_replay_keeps_the_key_leases_of_live_keys_and_notices_a_second_key() {
    for bump in [RevisionBump::NONE, bump(1)] {
        let store = store_after(StoreFormat::LATEST, "a=60 b=60 c=60 c- h=60 h-");
        let log = "a=60 b- d=1 e=60 f@11 f- g=60 g=30 h@6";
        assert_eq!(
            restored_leases(archive_of(store, BackupFormat::Mokv, log), bump),
            "2 key 60, 6 key 60, 10 key 1, 11 ordinary 60, 15 key 30"
        );
    }
}

#[test]
fn an_earlier_revision_has_the_key_leases_of_that_time() {
    let mut store = store_after(StoreFormat::LATEST, "a=60 b=60 a- b!3 c=60");
    for bump in [RevisionBump::NONE, bump(1)] {
        let base = backup_of(&mut store, BackupFormat::Mokv);
        let earlier = base.replay(Cursor::new(Vec::new()), 3, &BTreeMap::new(), &quiet);
        assert_eq!(restored_leases(earlier.expect("it is kept"), bump), "2 key 60, 3 key 1");
    }
}

#[test]
fn only_an_extended_put_in_the_log_finalizes_the_format_of_an_older_base() {
    for (log, format) in [
        ("a b b-", StoreFormat::AUTOMATIC),
        ("b=60", StoreFormat::KEY_LEASES),
        ("b=60 b-", StoreFormat::KEY_LEASES),
        ("b#5", StoreFormat::EXTENDED_TXNS),
        ("a#1", StoreFormat::EXTENDED_TXNS),
    ] {
        let archive = archive_of(store_after(StoreFormat::AUTOMATIC, "a"), BackupFormat::Mokv, log);
        assert_eq!(store_of(archive).format(), format, "{log}");
    }
}

#[test]
fn the_id_of_a_lease_means_nothing_in_an_archive_of_etcd() {
    let archive = archive_of(store_after(StoreFormat::LATEST, "a"), BackupFormat::Etcd, "b=60");
    assert_eq!(restored_leases(archive, RevisionBump::NONE), "3 ordinary 60");
}

#[test]
fn key_leases_count_toward_the_memory_but_not_toward_the_limit_on_leases() {
    let count = Lease::MAX_COUNT + 1;
    for (kind, is_accepted) in [(LeaseKind::Key, true), (LeaseKind::Ordinary, false)] {
        let mut scan = BackupScan::default();
        (0..count).for_each(|_| scan.stats.add_leases(&[Lease { kind, ..LEASE }]));
        assert_eq!(scan.stats.live_bytes, count * LEASE_BYTES);
        assert_eq!(plan(&scan, &member(usize::MAX)).is_ok(), is_accepted);
    }
}

#[test]
fn a_listed_key_lease_has_both_times_and_a_replay_restarts_it() {
    let lease = Lease {
        spent_s: 50,
        kind: LeaseKind::Key,
        ..Lease::new(Lease::first_id_at(Revision(2)), 60)
    };
    let mut items = history(&[("p/session", 1)]);
    items[0].lease = lease.id;
    let leases = SnapshotPart::Leases(vec![lease]);
    let file = file(BackupFormat::Mokv, StoreFormat::KEY_LEASES.0, leases, &items);

    for (mut backup, seconds) in [(open(file.clone()), 10), (replay(open(file), &[], &[]), 60)] {
        let expiry = LeaseExpiry { lease: lease.id, seconds, key_ttl_s: Some(60) };
        assert_eq!(listed(&mut backup, 2, usize::MAX).0, [(items[0].clone(), Some(expiry))]);
    }
}
