//! Tests the records of ended calls. `tests/process/call_logs.rs` tests that they reach the log
//! files and `mokv top`.

use super::auth::{ROOT, login, with_auth_and_limits};
use super::plain_keys::plain;
use super::*;
use crate::proto::mokv::v1;
use crate::types::Revision;

fn audited() -> ClientLimits {
    ClientLimits { audit_enabled: true, ..ClientLimits::default() }
}

fn from(agent: &str) -> CallHead {
    let source = ClientIdentity {
        addr: Some(([10, 0, 0, 1], 7).into()),
        agent: UserAgent::new(agent),
        certificate: None,
    };
    CallHead { identity: Some(source.into()), ..HEAD }
}

fn delete(key: &'static str, range_end: &'static str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false }
}

impl SoloCluster {
    /// Takes the records that were logged since the last call, and returns those with this log
    /// reason as text.
    fn lines(&mut self, log_reason: LogReason) -> Vec<String> {
        let line = |(_, record): (LogReason, CallRecord)| {
            let CallRecord { method, user, subject, outcome, .. } = record;
            let span = |it: &KeySpan<'_>| format!(" {:?} {}", it.operation, it.key.escape_ascii());
            let facts = subject.facts.iter().map(|(name, value)| format!(" {name}={value}"));
            let named = String::from_iter(subject.spans.iter().map(span).chain(facts));
            let revision = subject
                .revision
                .map(|Revision(at)| format!(" at {at}, {} deleted", subject.deleted));
            format!(
                "{} {method:?}{named}: {outcome:?}{}",
                user.unwrap_or("-".into()),
                revision.unwrap_or_default()
            )
        };
        self.logged.drain(..).filter(|it| it.0 == log_reason).map(line).collect()
    }

    pub(super) fn top(&mut self) -> v1::TopResponse {
        self.input(STREAM - 1, CallInput::open(HEAD, Request::Top(v1::TopRequest {})));
        let mut outputs = self.run(0).into_iter();
        match outputs.rfind(|(call, _)| *call == id(STREAM - 1)) {
            Some((_, CallOutput::End(Ok(Some(Response::Top(top)))))) => *top,
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn a_write_has_a_revision_only_if_it_changed_a_key() {
    let mut solo = ready(audited());
    let step = |operation| vec![pb::RequestOp { request: Some(operation) }];
    let failing = pb::TxnRequest {
        compare: vec![pb::Compare { key: "k00001".into(), ..Default::default() }],
        success: step(Operation::RequestPut(put(8, 1))),
        failure: [
            step(Operation::RequestRange(all_keys())),
            step(Operation::RequestPut(put(9, 1))),
        ]
        .concat(),
    };
    let grant = |id| Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 });
    let revoke = |id| Request::LeaseRevoke(pb::LeaseRevokeRequest { id });
    for request in [
        Request::Put(put(1, 1)),
        Request::Range(all_keys()),
        txn(Operation::RequestRange(all_keys())),
        Request::Txn(failing),
        Request::DeleteRange(delete("missing", "")),
        Request::DeleteRange(delete("k", "l")),
        Request::Put(pb::PutRequest { lease: 10, ..put(2, 1) }),
        grant(10),
        grant(11),
        Request::Put(pb::PutRequest { lease: 10, ..put(2, 1) }),
        revoke(10),
        revoke(11),
    ] {
        let _ = solo.call::<()>(request);
    }
    assert_eq!(
        solo.lines(LogReason::Audit),
        [
            "- Put Put k00001: Ok at 2, 0 deleted",
            "- Txn Put k00009: Ok at 3, 0 deleted",
            "- DeleteRange Delete missing: Ok",
            "- DeleteRange Delete k: Ok at 4, 2 deleted",
            "- Put Put k00002 lease=a: Failed(\"LEASE_NOT_FOUND\")",
            "- LeaseGrant ttl=60 lease=a: Ok",
            "- LeaseGrant ttl=60 lease=b: Ok",
            "- Put Put k00002 lease=a: Ok at 5, 0 deleted",
            "- LeaseRevoke Delete k00002 lease=a: Ok at 6, 1 deleted",
            "- LeaseRevoke lease=b: Ok",
        ]
    );
}

#[test]
fn adds_and_puts_with_a_time_to_live_are_audited_as_puts_and_renewals_not_at_all() {
    let mut solo = ready(audited());
    for request in [
        plain(KeyVerb::Put, "k?ttl=1h"),
        plain(KeyVerb::Get, "k?renew"),
        extended_txn([renew_op("k"), add_op("n", 7)]),
        plain(KeyVerb::Post, "n?add=1&max=7"),
        extended_txn([add_op("k", 1)]),
    ] {
        let _ = solo.call::<()>(request);
    }
    assert_eq!(
        solo.lines(LogReason::Audit),
        [
            "- PutTtl Put k ttl=3600: Ok at 2, 0 deleted",
            "- ExtendedTxn Put n: Ok at 3, 0 deleted",
            "- ExtendedTxn: Ok",
            "- ExtendedTxn Put k: Failed(\"NOT_A_NUMBER\")",
        ]
    );
}

#[test]
fn a_write_is_logged_although_its_client_has_gone() {
    let mut solo = ready(audited());
    solo.input(0, CallInput::open(HEAD, Request::Put(put(1, 1))));
    solo.input(0, CallInput::Cancel);
    solo.input(1, CallInput::Rejected(Box::new((HEAD, Method::Put, Error::MessageTooLarge(9, 8)))));
    solo.run(1);
    let expected =
        ["- Put: Refused(\"MESSAGE_TOO_LARGE\")", "- Put Put k00001: Ok at 2, 0 deleted"];
    assert_eq!(solo.lines(LogReason::Audit), expected);
    assert!(solo.service.holds_no_resources());
}

#[test]
fn rejections_and_changes_name_their_user() {
    let (mut solo, alice) = with_auth_and_limits(audited());
    let root = solo.login("root", "secret").unwrap();
    solo.logged.clear();
    let _ =
        solo.call_as(alice.clone(), Request::Range(RangeRequest { key: "x".into(), ..all_keys() }));
    let _ = solo.call_as(alice.clone(), Request::Range(all_keys()));
    let _ = solo.call_as(CallerCredential::None, Request::Put(put(1, 1)));
    let create = pb::WatchCreateRequest { key: "x".into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    solo.input(
        STREAM,
        CallInput::open(CallHead { credential: alice, ..HEAD }, Request::Watch(Default::default())),
    );
    solo.run(0);
    solo.input(
        STREAM,
        CallInput::Messages(vec![Request::Watch(pb::WatchRequest { request_union })]),
    );
    solo.run(0);
    solo.input(STREAM, CallInput::Cancel);
    solo.run(0);
    assert_eq!(
        solo.lines(LogReason::Audit),
        [
            "alice Range Read x: Refused(\"PERMISSION_DENIED\")",
            "- Put Put k00001: Refused(\"USER_EMPTY\")",
            "alice Watch Read x: Refused(\"PERMISSION_DENIED\")",
        ]
    );
    // Changing root's password also changes its user id, but the record must still name root.
    let name = "root".to_owned();
    let password = "new".to_owned();
    let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
    solo.call_as(root, Request::UserChangePassword(change)).unwrap();
    let _ = solo.call_as(ROOT, Request::RoleAdd(pb::AuthRoleAddRequest { name: "app".into() }));
    assert_eq!(solo.lines(LogReason::Change), ["root UserChangePassword user=root: Ok"]);
    let _ = solo.call::<()>(login("alice", "guess"));
    assert_eq!(
        solo.lines(LogReason::FailedLogin),
        ["- Authenticate user=alice: Refused(\"AUTH_FAILED\")"]
    );
}

#[test]
fn a_name_that_is_no_user_is_logged_up_to_its_first_colon() {
    let (mut solo, _) = with_auth_and_limits(audited());
    let root = solo.login("root", "secret").unwrap();
    solo.logged.clear();

    let name = || "system:node".to_owned();
    let add = pb::AuthUserAddRequest { name: name(), password: "p".into(), ..Default::default() };
    solo.call_as(root.clone(), Request::UserAdd(add)).unwrap();
    for name in ["system:node", "alice:secret:1"] {
        let _ = solo.call::<()>(login(name, "guess"));
    }
    for name in [name(), "alice:secret".to_owned()] {
        let _ = solo.call_as(root.clone(), Request::UserDelete(pb::AuthUserDeleteRequest { name }));
    }

    assert!(!format!("{:?}", solo.logged).contains("secret"));
    assert_eq!(
        solo.lines(LogReason::Audit),
        [
            "root UserAdd user=system:node: Ok",
            "- Authenticate user=system:node: Refused(\"AUTH_FAILED\")",
            "- Authenticate user=alice: Refused(\"AUTH_FAILED\")",
            "root UserDelete user=system:node: Ok",
            "root UserDelete user=alice: Failed(\"USER_NOT_FOUND\")",
        ]
    );
}

#[test]
fn slow_calls_are_logged_at_a_bounded_rate_with_the_cause_of_their_wait() {
    let mut solo = ready(ClientLimits {
        response_bytes: 30_000,
        chunk_bytes: 9000,
        ..ClientLimits::default()
    });
    solo.fill(600, 100);
    solo.input(0, CallInput::open(HEAD, Request::List(())));
    solo.run(0);
    solo.input(
        1,
        CallInput::open(CallHead { timeout_ms: Some(1000), ..HEAD }, Request::Range(all_keys())),
    );
    solo.run(0);
    solo.run(800);
    (2..100).for_each(|slot| solo.input(slot, CallInput::open(HEAD, Request::Put(put(1, 1)))));
    solo.run(400);
    solo.input(0, CallInput::Cancel);
    solo.run(0);
    solo.run(1_000);
    let lines = Vec::from_iter(
        solo.logged.iter().map(|(log_reason, it)| (*log_reason, it.method, it.times)),
    );
    let none = CallTimes::default();
    assert_eq!(
        lines,
        [
            (LogReason::Slow(0), Method::Range, CallTimes { budget_ms: 800, ..none }),
            (LogReason::Slow(97), Method::List, CallTimes { client_ms: 1_200, ..none }),
            (LogReason::Slow(0), Method::Put, CallTimes { quorum_ms: 400, ..none }),
        ]
    );
}

#[test]
fn calls_are_counted_while_top_is_requested() {
    let mut solo = ready(ClientLimits::default());
    solo.fill(100, 1_000);
    assert_eq!(solo.top(), v1::TopResponse { total: Some(<_>::default()), ..<_>::default() });
    let hot = pb::PutRequest { key: "app:users/7".into(), ..put(0, 1) };
    for _ in 0..3 {
        solo.call_all(from("writer"), vec![Request::Put(hot.clone()); 50]);
        solo.call_all(from("lister"), vec![Request::Range(all_keys())]);
        solo.run(1_000);
    }
    let top = solo.top();
    let rows = |rows: &[v1::TopRow]| {
        let row = |it: &v1::TopRow| {
            let example = it.example.as_ref().unwrap();
            let rates = it.rates.unwrap();
            format!(
                "{} {} {:.0} {:.0} kB",
                it.name.escape_ascii(),
                example.agent,
                rates.calls,
                rates.bytes / 1e3
            )
        };
        Vec::from_iter(rows.iter().map(row))
    };
    assert_eq!(rows(&top.clients), ["10.0.0.1 lister 1 102 kB", "10.0.0.1 writer 50 1 kB"]);
    assert_eq!(rows(&top.prefixes), ["app:users/ writer 50 1 kB", "k lister 1 102 kB"]);
    assert_eq!(rows(&top.keys), ["app:users/7 writer 50 1 kB"]);
    solo.run(15_000);
    assert!(solo.top().clients.is_empty());
}

#[test]
fn a_watch_whose_client_does_not_read_is_found_among_many() {
    let mut solo = ready(ClientLimits::default());
    for (slot, key, count) in [(200, "idle", 100_000), (201, "k00001", 1)] {
        let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        solo.input(slot, CallInput::open(from(key), Request::Watch(Default::default())));
        solo.run(0);
        solo.input(
            slot,
            CallInput::Messages(vec![Request::Watch(pb::WatchRequest { request_union }); count]),
        );
        while !solo.run(0).is_empty() {
            solo.input(slot, CallInput::Credit);
        }
    }
    solo.top();
    for _ in 0..4 {
        solo.input(0, CallInput::open(HEAD, Request::Put(put(1, 1))));
        solo.run(0);
        solo.run(1_000);
    }
    let top = solo.top();
    let watches =
        top.watches.iter().map(|it| (&it.call.as_ref().unwrap().agent[..], it.behind_revisions));
    assert_eq!(
        (top.watch_count, Vec::from_iter(watches.take(2))),
        (100_001, vec![("k00001", 3), ("idle", 0)])
    );
}

#[test]
fn each_expired_lease_has_a_record_with_its_keys() {
    let mut solo = ready(audited());
    (1..=4).for_each(|id| solo.grant(id, 5));
    for (key, lease) in [(1, 1), (2, 1), (3, 3), (4, 4)] {
        solo.call::<()>(Request::Put(pb::PutRequest { lease, ..put(key, 1) })).unwrap();
    }
    solo.call::<()>(Request::LeaseRevoke(pb::LeaseRevokeRequest { id: 4 })).unwrap();
    solo.expire_all();
    assert_eq!(
        solo.lines(LogReason::Expiry),
        [
            "- LeaseRevoke Delete k00001 Delete k00002 lease=1: Ok at 7, 2 deleted",
            "- LeaseRevoke lease=2: Ok",
            "- LeaseRevoke Delete k00003 lease=3: Ok at 8, 1 deleted",
        ]
    );
}

#[test]
fn each_request_on_a_stream_counts_as_one_call() {
    let create = pb::WatchCreateRequest { key: "watched".into(), ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    for (request, key) in [
        (Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 1 }), None),
        (Request::Watch(pb::WatchRequest { request_union }), Some("watched".into())),
    ] {
        let mut solo = ready(ClientLimits::default());
        solo.top();
        solo.run(0);
        let empty = request.method().decode(Bytes::new(), ClientLimits::default().txn).unwrap();
        for input in [
            CallInput::open(from("client"), empty),
            CallInput::Messages(vec![request; 30]),
            CallInput::Cancel,
        ] {
            solo.input(STREAM, input);
            solo.run(0);
        }
        solo.run(1_000);
        let top = solo.top();
        assert_eq!(top.clients[0].rates.unwrap().calls, 30.0);
        assert_eq!(top.keys.first().map(|row| row.name.clone()), key);
    }
}
