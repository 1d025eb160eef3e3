//! Tests prefix quotas, and the quota of the whole store. The simulator tests them on several
//! members.

use super::auth::enable_auth;
use super::plain_keys::plain;
use super::shards::with_workers;
use super::*;
use crate::proto::mokv::v1::{
    BrowseRequest, BrowseResponse, DeleteQuotaRequest, QuotasRequest, QuotasResponse,
    SetQuotaRequest, SetQuotaResponse,
};
use crate::proto::v3electionpb::CampaignRequest;
use crate::proto::v3lockpb::LockRequest;
use crate::service::PrefixQuotaError;
use crate::store::{AuthError, QuotaUse};
use crate::types::KEY_CHARGE_BYTES;

fn set_quota(prefix: &'static str, quota_bytes: u64) -> Request {
    Request::SetQuota(SetQuotaRequest { prefix: prefix.into(), quota_bytes })
}

fn limited(quotas: &[(&'static str, u64)], executors: usize) -> SoloCluster {
    let limits = ClientLimits { bcrypt_cost: 4, ..ClientLimits::default() };
    let mut solo = SoloCluster::with_config(limits, ExecutorLayout { executors }, |_| {}).ready();
    for (prefix, bytes) in quotas {
        solo.call::<()>(set_quota(prefix, *bytes)).unwrap();
    }
    solo
}

/// Returns a put that counts as exactly `bytes` against a quota.
fn sized(key: &'static str, bytes: usize) -> pb::PutRequest {
    let value = vec![7; bytes - key.len() - KEY_CHARGE_BYTES].into();
    pb::PutRequest { key: key.into(), value, ..<_>::default() }
}

fn branches(success: Vec<Operation>, failure: Vec<Operation>) -> pb::TxnRequest {
    let [success, failure] = [success, failure]
        .map(|all| all.into_iter().map(|it| pb::RequestOp { request: Some(it) }).collect());
    pb::TxnRequest { compare: Vec::new(), success, failure }
}

fn delete(key: &'static str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), ..Default::default() }
}

impl SoloCluster {
    /// Makes a call, and returns the prefix whose quota rejects it, if any.
    fn rejecting_prefix(&mut self, request: Request) -> Option<String> {
        match self.call::<()>(request) {
            Ok(()) => None,
            Err(Error::PrefixQuotaExceeded(rejection)) => match *rejection {
                PrefixQuotaError::WithUsage(quota) => Some(quota.prefix.escape_ascii().to_string()),
                PrefixQuotaError::PrefixOnly(_) => {
                    panic!("without access control, nothing is hidden")
                }
            },
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn a_put_must_fit_each_prefix_of_its_key_and_the_longest_full_one_is_named() {
    let mut solo = limited(&[("a/", 1_000), ("a/b/", 600), ("c/", 200)], 1);
    for (key, bytes, rejection) in [
        ("a/b/1", 601, Some("a/b/")),
        ("a/b/1", 1_001, Some("a/b/")),
        ("a/b/1", 400, None),
        ("a/c", 600, None),
        ("a/b/2", 150, Some("a/")),
        ("a/c", 601, Some("a/")),
        ("a/c", 400, None),
        ("a/b/1", 600, None),
        ("a", 10_000, None),
        ("b/", 10_000, None),
        ("c/", 200, None),
    ] {
        let refused = solo.rejecting_prefix(Request::Put(sized(key, bytes)));
        assert_eq!(refused.as_deref(), rejection, "{bytes} bytes for {key}");
    }
    assert!(!solo.service.replica().alarms().any());
}

#[test]
fn every_kind_of_put_is_rejected_and_leaves_neither_a_revision_nor_a_lease() {
    let mut solo = limited(&[("a/", 200)], 1);
    solo.grant(1, 60);
    solo.call::<()>(Request::Put(sized("a/old", 200))).unwrap();
    let revision = solo.service.replica().store().revision();

    let new = || Operation::RequestPut(sized("a/new", 150));
    let nested = Operation::RequestTxn(branches(vec![new()], Vec::new()));
    let large = Operation::RequestPut(sized("other", 1 << 20));
    let range = pb::DeleteRangeRequest { range_end: "a/p".into(), ..delete("a/o") };
    for request in [
        Request::Set(api::SetRequest { key: "a/new".into(), value: Bytes::new() }),
        Request::Put(pb::PutRequest { lease: 1, prev_kv: true, ..sized("a/old", 201) }),
        txn(new()),
        txn(nested),
        Request::Txn(branches(vec![large, new()], Vec::new())),
        Request::Txn(branches(vec![Operation::RequestDeleteRange(range), new()], vec![])),
        plain(KeyVerb::Put, "a/new"),
        plain(KeyVerb::Put, "a/new?ttl=60"),
        plain(KeyVerb::Post, "a/new?add=1&ttl=60"),
        Request::Lock(LockRequest { name: "a".into(), lease: 1 }),
        Request::Lock(LockRequest { name: "a".into(), lease: 0 }),
        Request::Campaign(CampaignRequest { name: "a".into(), lease: 1, value: "v".into() }),
    ] {
        let method = request.method();
        assert_eq!(solo.rejecting_prefix(request).as_deref(), Some("a/"), "{method:?}");
    }
    let store = solo.service.replica().store();
    assert_eq!((store.revision(), store.lease_count()), (revision, 1));
}

#[test]
fn a_transaction_counts_the_branch_that_runs_and_each_deleted_key_once() {
    let mut solo = limited(&[("a/", 1_000)], 1);
    let put = |key, bytes| Operation::RequestPut(sized(key, bytes));
    let delete = |key| Operation::RequestDeleteRange(delete(key));
    let inner = |operation| Operation::RequestTxn(branches(vec![operation], Vec::new()));
    for (success, failure, passes) in [
        (vec![put("a/1", 600), put("a/2", 600)], vec![], false),
        (vec![put("a/1", 600)], vec![put("a/2", 5_000)], true),
        (vec![put("a/2", 700), put("a/1", 300)], vec![], true),
        (vec![put("a/3", 301), delete("a/1")], vec![], false),
        (vec![put("a/3", 600), delete("a/1"), delete("a/1")], vec![], false),
        (vec![put("a/3", 300), inner(delete("a/1"))], vec![], true),
        (vec![inner(put("a/4", 5_000)), inner(delete("a/4"))], vec![], true),
    ] {
        let request = branches(success, failure);
        let refused = solo.rejecting_prefix(Request::Txn(request.clone()));
        assert_eq!(refused.is_none(), passes, "{request:?}");
    }
    assert_eq!(solo.service.replica().store().quotas()[0].used_bytes, 1_000);
}

#[test]
fn a_prefix_above_its_quota_takes_all_that_adds_nothing_to_it() {
    let mut solo = limited(&[], 1);
    solo.grant(1, 60);
    for key in ["a/1", "a/2", "a/3"] {
        solo.call::<()>(Request::Put(sized(key, 900))).unwrap();
    }
    let set = solo.call::<SetQuotaResponse>(set_quota("a/", 1_100)).unwrap();
    assert_eq!(set.size_bytes, 2_700);

    for request in [
        Request::Put(sized("a/1", 900)),
        Request::Put(pb::PutRequest { lease: 1, ignore_value: true, ..sized("a/1", 131) }),
        txn(Operation::RequestPut(sized("a/2", 800))),
        Request::DeleteRange(delete("a/3")),
        Request::Lock(LockRequest { name: "b".into(), lease: 1 }),
    ] {
        assert_eq!(solo.rejecting_prefix(request), None);
    }

    assert!(solo.rejecting_prefix(Request::Put(sized("a/4", 200))).is_some());
    solo.call::<()>(Request::DeleteRange(delete("a/2"))).unwrap();
    assert_eq!(solo.rejecting_prefix(Request::Put(sized("a/4", 200))), None);

    solo.call::<()>(Request::DeleteQuota(DeleteQuotaRequest { prefix: "a/".into() })).unwrap();
    assert_eq!(solo.rejecting_prefix(Request::Put(sized("a/5", 9_000))), None);
}

#[test]
fn a_burst_of_puts_stops_at_the_quota() {
    let mut solo = limited(&[("k", 2_400)], 1);
    let results = solo.call_all(HEAD, (0..50).map(|key| Request::Put(put(key, 100))).collect());
    let rejections = results.iter().filter(|it| matches!(it, Err(Error::PrefixQuotaExceeded(_))));
    assert_eq!((results.iter().flatten().count(), rejections.count()), (10, 40));
    assert!(solo.service.holds_no_resources());

    let mut server = with_workers(limited(&[("k", 2_400)], 4), ClientLimits::default());
    server.put(&HEAD, 0..50, 100);
    assert_eq!(server.answers_within(100).values().flatten().count(), 10);
    assert!(server.solo.service.holds_no_resources());
}

#[test]
fn a_rejected_write_of_a_group_fails_alone() {
    let quotas = [("k00002", 200), ("k00004", 200)];
    let mut server = with_workers(limited(&quotas, 4), ClientLimits::default());
    server.put(&HEAD, 0..6, 100);

    let answers = server.answers_within(2);
    let is_refused = |slot: &usize| matches!(answers[slot], Err(Error::PrefixQuotaExceeded(_)));
    assert_eq!(Vec::from_iter((0..6).filter(is_refused)), [2, 4]);
    assert_eq!(answers.values().flatten().count(), 4);
}

#[test]
fn the_error_names_the_prefix_in_both_apis_and_asks_for_no_retry() {
    let quota = QuotaUse { prefix: "a\"\n/".into(), limit_bytes: 7, used_bytes: 0 };
    let error = Error::PrefixQuotaExceeded(Box::new(PrefixQuotaError::WithUsage(quota)));
    for status in [ApiFamily::Native, ApiFamily::Etcd].map(|api| error.status(api)) {
        assert!(status.message.contains(r#"the prefix "a\"\n/" take 0 of 7 bytes"#), "{status:?}");
        assert_eq!((status.code, status.retry_after_ms), (GrpcCode::ResourceExhausted, None));
    }
}

#[test]
fn the_error_has_the_usage_only_if_the_caller_may_read_the_whole_prefix() {
    use crate::proto::authpb::permission::Type;

    let (mut solo, alice) = enable_auth(limited(&[("k/", 100)], 1));
    let root = solo.login("root", "secret").unwrap();
    let rejection = |quota| Err(Error::PrefixQuotaExceeded(Box::new(quota)));
    let usage = QuotaUse { prefix: "k/".into(), limit_bytes: 100, used_bytes: 0 };
    let with_usage = rejection(PrefixQuotaError::WithUsage(usage));
    let hidden = rejection(PrefixQuotaError::PrefixOnly("k/".into()));
    let writes = [
        Request::Set(api::SetRequest { key: "k/a/1".into(), value: Bytes::new() }),
        Request::Put(sized("k/a/1", 150)),
        txn(Operation::RequestPut(sized("k/a/1", 150))),
        plain(KeyVerb::Put, "k/a/1"),
        plain(KeyVerb::Put, "k/a/1?ttl=60"),
        Request::Lock(LockRequest { name: "k/a/lock".into(), lease: 0 }),
    ];

    solo.call_as(super::auth::ROOT, super::auth::revoke("k", "l")).unwrap();
    for (grant, expected) in [
        (super::auth::grant(Type::Readwrite, "k/a/", "k/a0"), &hidden),
        (super::auth::grant(Type::Write, "k", "l"), &hidden),
        (super::auth::grant(Type::Read, "k/", "k0"), &with_usage),
    ] {
        solo.call_as(super::auth::ROOT, grant).unwrap();
        for write in &writes {
            assert_eq!(&solo.call_as(alice.clone(), write.clone()), expected, "{write:?}");
            assert_eq!(solo.call_as(root.clone(), write.clone()), with_usage, "{write:?}");
        }
    }

    for status in
        [ApiFamily::Native, ApiFamily::Etcd].map(|api| hidden.as_ref().unwrap_err().status(api))
    {
        let (_, detail) = status.metadata.unwrap();
        assert_eq!(status.message, format!("prefix quota exceeded: {detail}"));
        assert!(detail.contains(r#""k/""#) && !detail.contains(char::is_numeric), "{detail}");
    }
}

#[test]
fn only_root_changes_quotas_and_a_caller_sees_those_whose_keys_it_may_read() {
    let mut solo = limited(&[("a/", 100), ("k/", 1_000), ("k/a/", 200), ("k/b/", 300)], 1);
    solo.call::<()>(Request::Put(sized("k/a/1", 150))).unwrap();
    let seen = |solo: &mut SoloCluster, head: CallHead, prefix: &'static str| {
        let browse = BrowseRequest { prefix: prefix.into(), with_quotas: true, ..<_>::default() };
        let list = QuotasRequest { prefix: prefix.into() };
        let mut responses =
            solo.call_all(head, vec![Request::Browse(browse), Request::Quotas(list)]);
        let quotas = BrowseResponse::decode(responses.remove(0).unwrap()).unwrap().quotas;
        assert_eq!(QuotasResponse::decode(responses.remove(0).unwrap()).unwrap().quotas, quotas);
        Vec::from_iter(quotas.iter().map(|it| (it.size_bytes, it.quota_bytes)))
    };
    assert_eq!(seen(&mut solo, HEAD, ""), [(0, 100), (150, 1_000), (150, 200), (0, 300)]);
    assert_eq!(seen(&mut solo, HEAD, "k/a/"), [(150, 1_000), (150, 200)]);

    let (mut solo, credential) = enable_auth(solo);
    let narrow =
        super::auth::grant(crate::proto::authpb::permission::Type::Readwrite, "k/a/", "k/a0");
    for change in [super::auth::revoke("k", "l"), narrow] {
        solo.call_as(super::auth::ROOT, change).unwrap();
    }
    assert_eq!(
        seen(&mut solo, CallHead { credential: credential.clone(), ..HEAD }, "k/a/"),
        [(150, 200)]
    );

    let delete = Request::DeleteQuota(DeleteQuotaRequest { prefix: "k/a/".into() });
    let results =
        solo.call_all(CallHead { credential, ..HEAD }, vec![set_quota("k/a/", 9_000), delete]);
    let denied = Err(Error::Store(AuthError::PermissionDenied.into()));
    assert_eq!(results, [denied.clone(), denied]);
}

#[test]
fn above_the_quota_of_the_store_only_puts_that_add_nothing_pass() {
    let mut solo = SoloCluster::with_config(
        ClientLimits::default(),
        ExecutorLayout { executors: 1 },
        |config| {
            config.settings.quota_bytes = 1_000;
        },
    )
    .ready();
    solo.call::<()>(plain(KeyVerb::Put, "alive?ttl=60")).unwrap();
    solo.call::<()>(extended_txn([add_op("n", 8)])).unwrap();
    solo.call::<()>(Request::Put(sized("flag", 200))).unwrap();
    solo.call::<()>(Request::Put(sized("filler", 2_000))).unwrap();

    let flag = |bytes| Operation::RequestPut(sized("flag", bytes));
    for (request, passes) in [
        (Request::Put(sized("flag", 200)), true),
        (Request::Put(sized("flag", 201)), false),
        (txn(flag(150)), true),
        (Request::Txn(branches(vec![flag(150)], vec![flag(151)])), false),
        (plain(KeyVerb::Put, "alive?ttl=60"), true),
        (plain(KeyVerb::Get, "alive?renew"), true),
        (extended_txn([add_op("n", 1)]), true),
        (extended_txn([add_op("n", 1)]), false),
        (Request::Put(sized("new", 131)), false),
        (Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 0 }), false),
    ] {
        let expected = if passes { Ok(()) } else { Err(Error::MemoryFull) };
        assert_eq!(solo.call::<()>(request.clone()), expected, "{request:?}");
    }
    assert!(solo.service.replica().alarms().quota);
}

#[test]
fn full_memory_rejects_even_a_put_that_adds_nothing() {
    let mut solo = SoloCluster::new(ClientLimits::default(), 4 << 20).ready();
    let stored =
        (0..100).take_while(|key| solo.call::<()>(Request::Put(put(*key, 100_000))).is_ok());
    assert!(stored.count() < 100);
    assert_eq!(solo.call::<()>(Request::Put(put(0, 1))), Err(Error::MemoryFull));
}
