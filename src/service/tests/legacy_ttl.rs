//! Tests a store in format 5, whose upgrade is not finalized. It rejects the extensions of
//! transactions, and serves `PUT ?ttl` with ordinary leases.

use std::assert_matches;

use super::auth::{ROOT, enable_auth, revoke};
use super::counters::extended_requests;
use super::plain_keys::{conditional, plain};
use super::shards::with_workers;
use super::*;
use crate::store::AuthError::PermissionDenied;
use crate::types::{Command, StoreFormat};

fn unfinalized(executors: usize) -> SoloCluster {
    let limits = ClientLimits { bcrypt_cost: 4, ..ClientLimits::default() };
    let solo = SoloCluster::with_config(limits, ExecutorLayout { executors }, |config| {
        config.tuning.latest_format = StoreFormat(5);
    });
    solo.ready()
}

impl SoloCluster {
    /// Makes a put of the key `k`, and returns the lease that the key then has.
    fn lease_after(&mut self, request: Request) -> i64 {
        self.call_as(ROOT, request).unwrap();
        self.service.replica.get(b"k").unwrap().fields().lease
    }
}

#[test]
fn each_extension_fails_with_the_advice_to_finalize() {
    let mut solo = unfinalized(1);
    let mut requests = Vec::from_iter(extended_requests().into_iter().map(Request::ExtendedTxn));
    requests.extend([plain(KeyVerb::Post, "k?add=1"), plain(KeyVerb::Get, "k?renew")]);
    for request in requests {
        assert_eq!(solo.call::<()>(request.clone()), Err(Error::UnfinishedUpgrade), "{request:?}");
    }

    assert_eq!(solo.service.replica.store().revision().0, 1);
    assert_eq!(solo.call::<()>(extended_txn([Operation::RequestPut(put(0, 1))])), Ok(()));
}

#[test]
fn no_extension_reaches_the_log_in_a_group() {
    let mut server = with_workers(unfinalized(4), ClientLimits::default());
    let requests = [
        Request::Put(put(0, 1)),
        Request::Put(put(1, 1)),
        extended_txn([add_op("n", 1)]),
        plain(KeyVerb::Put, "k?ttl=60"),
    ];
    for (slot, request) in requests.into_iter().enumerate() {
        server.input(slot, CallInput::open(HEAD, request));
    }

    let errors = Vec::from_iter(server.answers_within(20).into_values().map(Result::err));
    assert_eq!(errors, [None, None, Some(Error::UnfinishedUpgrade), None]);
    assert_eq!(server.solo.grouped, 2);
    assert_eq!(server.solo.service.replica.store().ordinary_lease_count(), 1);
}

#[test]
fn the_reply_reports_a_time_to_live_that_was_raised() {
    let mut solo = unfinalized(1);
    for (target, ttl_s) in [("k?ttl=1s", Some(2)), ("k?ttl=1s", Some(2)), ("k?ttl=2s", None)] {
        let reply = solo.http(KeyVerb::Put, target).unwrap();
        assert_matches!(reply.result, KeyResult::Written(_));
        assert_eq!(reply.ttl_s, ttl_s, "{target}");
    }
}

#[test]
fn a_key_from_before_the_upgrade_is_read_renewed_and_put_again() {
    let mut solo = unfinalized(1);
    let put = || plain(KeyVerb::Put, "k?ttl=60");
    let granted = solo.lease_after(put());
    assert_eq!(solo.http(KeyVerb::Get, "k?ttl").unwrap().ttl_s, Some(60));
    assert_eq!(solo.http(KeyVerb::Post, "k?renew").unwrap().ttl_s, Some(60));

    solo.service.replica.tamper_with_store().apply(&Command::Upgrade(StoreFormat::KEY_LEASES));
    for verb in [KeyVerb::Get, KeyVerb::Post] {
        assert_eq!(solo.http(verb, "k?renew").unwrap().ttl_s, Some(60));
    }

    let own = solo.lease_after(put());
    let belongs_to_key = |id| solo.service.replica.store().lease(id).unwrap().belongs_to_key();
    assert_eq!([granted, own].map(belongs_to_key), [false, true]);
}

#[test]
fn a_put_that_is_rejected_or_cancelled_leaves_no_lease() {
    let (mut solo, alice) = enable_auth(unfinalized(1));
    let leases = |solo: &SoloCluster| solo.service.replica.store().lease_count();
    solo.call_as(alice.clone(), conditional(KeyVerb::Put, "k?ttl=1h", Some(b"*"))).unwrap();
    assert_eq!(leases(&solo), 0);

    for is_cancelled in [true, false] {
        solo.begin_as(STREAM, &alice, plain(KeyVerb::Put, "k?ttl=1h"));
        assert_eq!(solo.service.pending_writes(), 1, "the grant is in flight");
        if is_cancelled {
            solo.input(STREAM, CallInput::Cancel);
            assert_eq!(solo.waited(0), None);
        } else {
            assert_eq!(solo.waited_after(revoke("k", "l")), Some(Err(PermissionDenied.into())));
        }
        assert_eq!((leases(&solo), solo.service.replica.get(b"k")), (0, None));
    }
}

#[test]
fn a_rewritten_key_keeps_one_lease_which_only_accepted_puts_renew() {
    let mut solo = unfinalized(1);
    let put = |tag: Option<&str>| conditional(KeyVerb::Put, "k?ttl=1", tag.map(str::as_bytes));
    let lease = solo.lease_after(put(None));

    for tag in [None, Some("\"3\""), Some("*"), Some("\"1\", \"5\""), None] {
        solo.waited(1_000);
        assert_eq!(solo.lease_after(put(tag)), lease, "{tag:?}");
        assert_eq!(solo.service.replica.store().lease_count(), 1);
    }
    assert_eq!(solo.service.replica.get(b"k").unwrap().fields().writes, 6);

    for _ in 0..4 {
        solo.waited(1_000);
        solo.call_as(ROOT, put(Some("\"2\""))).unwrap();
    }
    assert_eq!(solo.service.replica.get(b"k"), None);
}

#[test]
fn a_put_keeps_no_lease_of_a_client_of_another_key_or_with_another_time() {
    let mut solo = unfinalized(1);
    let put = || plain(KeyVerb::Put, "k?ttl=60");
    let attach = |key: &'static str, lease| {
        Request::Put(pb::PutRequest { key: key.into(), lease, ..Default::default() })
    };

    solo.call::<()>(Request::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 60 })).unwrap();
    assert_ne!(solo.lease_after(attach("k", 7)), solo.lease_after(put()));
    assert_ne!(solo.lease_after(plain(KeyVerb::Put, "k?ttl=61")), solo.lease_after(put()));

    let shared = solo.lease_after(put());
    assert_ne!(solo.lease_after(attach("other", shared)), solo.lease_after(put()));

    solo.call::<()>(plain(KeyVerb::Put, "other?ttl=60")).unwrap();
    assert_ne!(solo.service.replica.get(b"other").unwrap().fields().lease, shared);
}

#[test]
fn a_put_replaces_a_lease_that_ends_meanwhile_and_never_revokes_a_kept_one() {
    let mut solo = unfinalized(1);
    let put = || plain(KeyVerb::Put, "k?ttl=60");
    let lease = solo.lease_after(put());
    let present = |solo: &mut SoloCluster| {
        assert_eq!(solo.waited(50), None);
        solo.service.replica.get(b"k").unwrap().fields().lease
    };

    // Both puts find the revision that their precondition names, so one of them fails only at
    // apply.
    for slot in [0, 1] {
        solo.begin_as(slot, &ROOT, conditional(KeyVerb::Put, "k?ttl=60", Some(b"\"2\"")));
    }
    assert_eq!(present(&mut solo), lease);

    solo.begin_as(0, &ROOT, put());
    solo.input(0, CallInput::Cancel);
    assert_eq!(present(&mut solo), lease);

    solo.begin_as(0, &ROOT, put());
    solo.begin_as(1, &ROOT, Request::LeaseRevoke(pb::LeaseRevokeRequest { id: lease }));
    assert_ne!(present(&mut solo), lease);
    assert_eq!(solo.service.replica.store().lease_count(), 1);
}
