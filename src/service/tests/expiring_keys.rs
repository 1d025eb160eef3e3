//! Tests keys with a TTL, their renewal, and the calls that look up their leases.

use std::assert_matches;

use super::auth::{ROOT, with_auth_and_limits};
use super::plain_keys::{conditional, plain};
use super::*;
use crate::proto::mokv::v1::{LeaseTtl, LeaseTtlsRequest, LeaseTtlsResponse};
use crate::replica::RequestFailure;
use crate::store::AuthError::PermissionDenied;

impl SoloCluster {
    fn pass_seconds(&mut self, seconds: usize) {
        (0..10 * seconds).for_each(|_| drop(self.run(100)));
    }

    fn lease_of(&self, key: &str) -> i64 {
        self.service.replica.get(key.as_bytes()).unwrap().fields().lease
    }

    fn ttl_of(&mut self, target: &str) -> Option<i64> {
        self.http(KeyVerb::Get, target).unwrap().ttl_s
    }
}

#[test]
fn a_put_with_one_second_gets_a_key_lease_and_lasts_one_second() {
    let mut solo = ready(ClientLimits::default());
    // A new leader expires nothing at first.
    solo.pass_seconds(3);

    let reply = solo.http(KeyVerb::Put, "k?ttl=1s").unwrap();
    assert_matches!(reply, KeyReply { result: KeyResult::Written(2), ttl_s: None, .. });
    let store = solo.service.replica.store();
    assert_eq!((store.lease_count(), store.ordinary_lease_count()), (1, 0));

    let took_ms = solo.expire_all();
    assert!((1_000..1_400).contains(&took_ms), "{took_ms}");
    assert_eq!(solo.service.replica.get(b"k"), None);
}

#[test]
fn a_read_reports_the_remaining_time_and_renews_only_on_request() {
    let mut solo = ready(ClientLimits::default());
    solo.call::<()>(plain(KeyVerb::Put, "k?ttl=60")).unwrap();
    solo.call::<()>(plain(KeyVerb::Put, "forever")).unwrap();
    solo.pass_seconds(10);

    solo.call::<()>(conditional(KeyVerb::Get, "k?renew", Some(b"\"3\""))).unwrap();
    solo.call::<()>(conditional(KeyVerb::Put, "k?ttl=60", Some(b"\"3\""))).unwrap();
    for target in ["k?ttl", "k?ttl&stale"] {
        assert_matches!(solo.ttl_of(target), Some(50..=51), "a failed precondition renews nothing");
    }

    let reply = solo.http(KeyVerb::Get, "k?renew").unwrap();
    assert_matches!(&reply.result, KeyResult::Value(2, value) if value == "value");
    assert_eq!((reply.revision, reply.ttl_s, solo.ttl_of("k?ttl")), (Some(3), Some(60), Some(60)));
    for target in ["forever?ttl", "forever?renew", "missing?ttl", "missing?renew"] {
        assert_eq!(solo.ttl_of(target), None, "{target}");
    }
}

#[test]
fn a_renewal_needs_permission_to_write_all_keys_of_the_lease() {
    let (mut solo, alice) = with_auth_and_limits(ClientLimits::default());
    let renew = || extended_txn([renew_op("k")]);
    solo.call_as(alice.clone(), plain(KeyVerb::Put, "k?ttl=60")).unwrap();
    assert_eq!(solo.call_as(alice.clone(), renew()), Ok(()));

    let shared = pb::PutRequest { key: "other".into(), lease: solo.lease_of("k"), ..put(0, 1) };
    solo.call_as(ROOT, Request::Put(shared)).unwrap();
    for request in [renew(), plain(KeyVerb::Post, "k?renew"), plain(KeyVerb::Get, "other?ttl")] {
        assert_eq!(solo.call_as(alice.clone(), request), Err(PermissionDenied.into()));
    }
    assert_eq!(solo.denials[0], r#"user "alice" may not use every key of the lease"#);
}

#[test]
fn an_unknown_outcome_repeats_a_renewal_but_never_an_add() {
    for (operations, expected) in [
        (vec![renew_op("k")], None),
        (vec![renew_op("k"), add_op("n", 1)], Some(Error::OutcomeUnknown)),
    ] {
        let mut solo = ready(ClientLimits::default());
        solo.input(0, CallInput::open(HEAD, extended_txn(operations)));
        let calls = solo.service.replica.drop_queued_writes();
        solo.service.on_failed(calls, RequestFailure::OutcomeUnknown, solo.now_ms);

        let Some((_, CallOutput::End(result))) = (0..10).find_map(|_| solo.run(10).pop()) else {
            panic!("the call does not end");
        };
        assert_eq!(result.err(), expected);
    }
}

#[test]
fn many_leases_are_looked_up_in_the_order_of_the_request() {
    let mut solo = ready(ClientLimits { keys_per_slice: 2, ..ClientLimits::default() });
    solo.grant(7, 30);
    solo.call::<()>(plain(KeyVerb::Put, "k?ttl=60")).unwrap();

    let ids = vec![solo.lease_of("k"), 8, 7, 0, 7];
    let response: LeaseTtlsResponse =
        solo.call(Request::LeaseTtls(LeaseTtlsRequest { ids })).unwrap();
    let describe = |lease: &LeaseTtl| {
        (lease.granted_ttl, lease.remaining_ms.div_ceil(1000), lease.belongs_to_key)
    };
    assert_eq!(
        Vec::from_iter(response.leases.iter().map(describe)),
        [(60, 60, true), (0, 0, false), (30, 30, false), (0, 0, false), (30, 30, false)]
    );
}

#[test]
fn the_list_of_all_leases_fails_beyond_its_limit() {
    let mut solo = ready(ClientLimits { max_listed_leases: 2, ..ClientLimits::default() });
    for (key, expected) in [("a", Ok(1)), ("b", Ok(2)), ("c", Err(Error::TooManyListedLeases(2)))] {
        solo.call::<()>(plain(KeyVerb::Put, &format!("{key}?ttl=60"))).unwrap();
        let list = solo.call::<pb::LeaseLeasesResponse>(Request::LeaseLeases(Default::default()));
        assert_eq!(list.map(|list| list.leases.len()), expected);
    }
}
