//! Tests of the quotas of prefixes, and of the store's. The simulator checks them on several members.

use super::auth::guard;
use super::plain_keys::plain;
use super::shards::with_workers;
use super::*;
use crate::proto::mokv::v1::{BrowseRequest, BrowseResponse};
use crate::proto::v3electionpb::CampaignRequest;
use crate::proto::v3lockpb::LockRequest;
use crate::replica::PrefixQuota;
use crate::types::Command;

fn limited(quotas: &[(&str, usize)], executors: usize) -> Solo {
    let quota = |&(prefix, bytes): &(&str, usize)| PrefixQuota { prefix: prefix.into(), bytes };
    let limits = Limits { bcrypt_cost: 4, ..Limits::default() };
    let solo = Solo::with_config(limits, Layout { executors }, |config| {
        config.settings.prefix_quotas = quotas.iter().map(quota).collect();
    });
    solo.ready()
}

/// Returns a put whose key and value have this size together.
fn sized(key: &'static str, bytes: usize) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: vec![7; bytes - key.len()].into(), ..<_>::default() }
}

fn branches(success: Vec<Operation>, failure: Vec<Operation>) -> pb::TxnRequest {
    let [success, failure] = [success, failure]
        .map(|all| all.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect());
    pb::TxnRequest { compare: Vec::new(), success, failure }
}

fn delete(key: &'static str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), ..Default::default() }
}

impl Solo {
    /// Makes a call, and returns the prefix that refuses it.
    fn refusing_prefix(&mut self, request: Request) -> Option<String> {
        match self.call::<()>(request) {
            Ok(()) => None,
            Err(Error::PrefixQuotaExceeded(quota)) => Some(quota.prefix),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn a_put_must_fit_each_prefix_of_its_key_and_the_longest_full_one_is_named() {
    let mut solo = limited(&[("a/", 100), ("a/b/", 60), ("c/", 10)], 1);
    for (key, bytes, refusal) in [
        ("a/b/1", 61, Some("a/b/")),
        ("a/b/1", 101, Some("a/b/")),
        ("a/b/1", 50, None),
        ("a/c", 50, None),
        ("a/b/2", 5, Some("a/")),
        ("a/c", 51, Some("a/")),
        ("a/c", 40, None),
        ("a/b/1", 60, None),
        ("a", 1_000, None),
        ("b/", 1_000, None),
        ("c/", 10, None),
    ] {
        let refused = solo.refusing_prefix(Request::Put(sized(key, bytes)));
        assert_eq!(refused.as_deref(), refusal, "{bytes} bytes for {key}");
    }
    assert!(!solo.service.replica().alarms().any());
}

#[test]
fn every_kind_of_put_is_refused_before_the_log() {
    let mut solo = limited(&[("a/", 100)], 1);
    solo.grant(1, 60);
    solo.call::<()>(Request::Put(sized("a/old", 100))).unwrap();
    let last_index = solo.service.replica().status().last_index;

    let new = || Operation::RequestPut(sized("a/new", 5));
    let nested = Operation::RequestTxn(branches(Vec::new(), vec![new()]));
    let large = Operation::RequestPut(sized("other", 1 << 20));
    for request in [
        Request::Set(api::SetRequest { key: "a/new".into(), value: Bytes::new() }),
        Request::Put(pb::PutRequest { lease: 1, prev_kv: true, ..sized("a/old", 101) }),
        txn(new()),
        txn(nested),
        Request::Txn(branches(vec![large, new()], Vec::new())),
        Request::Txn(branches(vec![Operation::RequestDeleteRange(delete("a/old")), new()], vec![])),
        plain(KeyVerb::Put, "a/new"),
        plain(KeyVerb::Put, "a/new?ttl=60"),
        Request::Lock(LockRequest { name: "a".into(), lease: 1 }),
        Request::Campaign(CampaignRequest { name: "a".into(), lease: 1, value: "v".into() }),
    ] {
        let method = request.method();
        assert_eq!(solo.refusing_prefix(request).as_deref(), Some("a/"), "{method:?}");
    }
    assert_eq!(solo.service.replica().status().last_index, last_index);
}

#[test]
fn the_puts_of_a_branch_add_up_but_those_of_two_branches_do_not() {
    let mut solo = limited(&[("a/", 100)], 1);
    let puts = || ["a/1", "a/2"].map(|key| Operation::RequestPut(sized(key, 60)));
    assert!(solo.refusing_prefix(Request::Txn(branches(puts().into(), Vec::new()))).is_some());

    let [one, other] = puts();
    assert_eq!(solo.refusing_prefix(Request::Txn(branches(vec![one], vec![other]))), None);
}

#[test]
fn a_prefix_above_its_quota_takes_all_that_adds_nothing_to_it() {
    let mut solo = limited(&[("a/", 100)], 1);
    solo.grant(1, 60);
    // As if other members had accepted them at the same time.
    for key in ["a/1", "a/2", "a/3"] {
        let set = Command::Set { key: key.into(), value: vec![7; 87].into() };
        solo.service.replica.request_write(id(1), set, solo.now_ms);
    }
    solo.run(1);

    for request in [
        Request::Put(sized("a/1", 90)),
        Request::Put(pb::PutRequest { lease: 1, ignore_value: true, ..sized("a/1", 3) }),
        txn(Operation::RequestPut(sized("a/2", 80))),
        Request::DeleteRange(delete("a/3")),
        Request::Lock(LockRequest { name: "b".into(), lease: 1 }),
    ] {
        assert_eq!(solo.refusing_prefix(request), None);
    }

    assert!(solo.refusing_prefix(Request::Put(sized("a/4", 10))).is_some());
    solo.call::<()>(Request::DeleteRange(delete("a/2"))).unwrap();
    assert_eq!(solo.refusing_prefix(Request::Put(sized("a/4", 10))), None);
}

#[test]
fn writes_that_waited_for_admission_are_checked_again() {
    let mut solo = Solo::with_config(Limits::default(), Layout { executors: 1 }, |config| {
        config.settings.prefix_quotas = vec![PrefixQuota { prefix: "k".into(), bytes: 1_100 }];
        config.tuning.max_share_bytes = 1;
    })
    .ready();
    let results = solo.call_all(HEAD, (0..50).map(|key| Request::Put(put(key, 100))).collect());
    assert_eq!(results.iter().flatten().count(), 10);
}

#[test]
fn a_burst_of_puts_stops_at_the_quota() {
    let mut solo = limited(&[("k", 1_100)], 1);
    let results = solo.call_all(HEAD, (0..50).map(|key| Request::Put(put(key, 100))).collect());
    let refusals = results.iter().filter(|it| matches!(it, Err(Error::PrefixQuotaExceeded(_))));
    assert_eq!((results.iter().flatten().count(), refusals.count()), (10, 40));
    assert!(solo.service.is_at_rest());

    let mut server = with_workers(limited(&[("k", 1_100)], 4), Limits::default());
    server.put(&HEAD, 0..50, 100);
    assert_eq!(server.answers_within(100).values().flatten().count(), 10);
    assert!(server.solo.service.is_at_rest());
}

#[test]
fn writes_in_flight_that_add_less_than_they_could_cause_no_refusal() {
    let mut solo = limited(&[("k", 250)], 1);
    let results = solo.call_all(HEAD, vec![Request::Put(put(0, 100)); 50]);
    assert_eq!(results.iter().flatten().count(), 50);
}

#[test]
fn a_refused_write_of_a_group_fails_alone() {
    let mut server = with_workers(limited(&[("k00002", 50), ("k00004", 50)], 4), Limits::default());
    server.put(&HEAD, 0..6, 100);
    server.run_workers();
    assert_eq!(server.solo.service.pending_writes(), 4, "the others do not wait");

    let answers = server.answers_within(2);
    let is_refused = |slot: &usize| matches!(answers[slot], Err(Error::PrefixQuotaExceeded(_)));
    assert_eq!(Vec::from_iter((0..6).filter(is_refused)), [2, 4]);
    assert_eq!(answers.values().flatten().count(), 4);

    let grouped = server.solo.grouped;
    server.put(&HEAD, 0..6, 10);
    assert_eq!(server.answers_within(2).values().flatten().count(), 6);
    assert_eq!(server.solo.grouped, grouped + 6);
}

#[test]
fn the_refusal_names_the_prefix_in_both_apis_and_asks_for_no_retry() {
    let quota = PrefixQuota { prefix: "a\"\n/".into(), bytes: 7 };
    let error = Error::PrefixQuotaExceeded(Box::new(quota));
    for status in [Api::Native, Api::Etcd].map(|api| error.status(api)) {
        assert!(status.message.contains(r#"the prefix "a\"\n/" may take 7 bytes"#), "{status:?}");
        assert_eq!((status.code, status.retry_after_ms), (Code::ResourceExhausted, None));
    }
}

#[test]
fn a_caller_sees_only_the_quotas_whose_keys_it_may_read() {
    let mut solo = limited(&[("a/", 10), ("k/", 100), ("k/a/", 20), ("k/b/", 30)], 1);
    solo.call::<()>(Request::Put(sized("k/a/1", 15))).unwrap();
    let seen = |solo: &mut Solo, head: Head, prefix: &'static str| {
        let request = BrowseRequest { prefix: prefix.into(), with_quotas: true, ..<_>::default() };
        let response = solo.call_all(head, vec![Request::Browse(request)]).remove(0).unwrap();
        let quotas = BrowseResponse::decode(response).unwrap().quotas;
        Vec::from_iter(quotas.iter().map(|it| (it.size_bytes, it.quota_bytes)))
    };
    assert_eq!(seen(&mut solo, HEAD, ""), [(0, 10), (15, 100), (15, 20), (0, 30)]);
    assert_eq!(seen(&mut solo, HEAD, "k/a/"), [(15, 100), (15, 20)]);

    let (mut solo, credential) = guard(solo);
    let narrow = super::auth::grant(crate::proto::authpb::permission::Type::Read, "k/a/", "k/a0");
    for change in [super::auth::revoke("k", "l"), narrow] {
        solo.call_as(super::auth::ROOT, change).unwrap();
    }
    assert_eq!(seen(&mut solo, Head { credential, ..HEAD }, "k/a/"), [(15, 20)]);
}

#[test]
fn above_the_quota_of_the_store_only_puts_that_add_nothing_pass() {
    let mut solo = Solo::with_config(Limits::default(), Layout { executors: 1 }, |config| {
        config.settings.quota_bytes = 1_000;
    })
    .ready();
    solo.call::<()>(plain(KeyVerb::Put, "alive?ttl=60")).unwrap();
    solo.call::<()>(Request::Put(sized("flag", 20))).unwrap();
    solo.call::<()>(Request::Put(sized("filler", 2_000))).unwrap();

    let flag = |bytes| Operation::RequestPut(sized("flag", bytes));
    for (request, passes) in [
        (Request::Put(sized("flag", 20)), true),
        (Request::Put(sized("flag", 21)), false),
        (txn(flag(10)), true),
        (Request::Txn(branches(vec![flag(10)], vec![flag(11)])), false),
        (plain(KeyVerb::Put, "alive?ttl=60"), true),
        (Request::Put(sized("new", 3)), false),
        (Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 0 }), false),
    ] {
        let expected = if passes { Ok(()) } else { Err(Error::MemoryFull) };
        assert_eq!(solo.call::<()>(request.clone()), expected, "{request:?}");
    }
    assert!(solo.service.replica().alarms().quota);
}

#[test]
fn full_memory_refuses_even_a_put_that_adds_nothing() {
    let mut solo = Solo::new(Limits::default(), 4 << 20).ready();
    let stored =
        (0..100).take_while(|key| solo.call::<()>(Request::Put(put(*key, 100_000))).is_ok());
    assert!(stored.count() < 100);
    assert_eq!(solo.call::<()>(Request::Put(put(0, 1))), Err(Error::MemoryFull));
}
