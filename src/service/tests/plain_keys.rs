//! Tests the long polls, renewals and logins of `/kv/`. `rpc/client_port/tests/gateway` tests their
//! HTTP side.

use std::assert_matches;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::auth::{ROOT, grant, new_password, revoke, with_auth_and_limits};
use super::*;
use crate::proto::authpb::permission::Type;
use crate::store::AuthError::{AuthFailed, InvalidAuthToken, PermissionDenied};

pub(super) fn conditional(verb: KeyVerb, target: &str, if_match: Option<&[u8]>) -> Request {
    request_of(&key_call(verb, target, if_match))
}

fn key_call(verb: KeyVerb, target: &str, if_match: Option<&[u8]>) -> KeyCall {
    let (key, query) = target.split_once('?').map_or((target, None), |it| (it.0, Some(it.1)));
    KeyCall::parse(verb, key.as_bytes(), query, if_match, None).unwrap()
}

fn request_of(call: &KeyCall) -> Request {
    call.method().decode(call.request("value".into()), TxnLimits::DEFAULT).unwrap()
}

pub(super) fn plain(verb: KeyVerb, target: &str) -> Request {
    conditional(verb, target, None)
}

fn basic(text: &str) -> CallerCredential {
    CallerCredential::Password(BasicLogin::parse(STANDARD.encode(text).as_bytes()).unwrap().into())
}

fn compact(revision: u64) -> Request {
    Request::Compact(pb::CompactionRequest { revision: revision as i64, physical: false })
}

impl SoloCluster {
    /// Makes a call of `/kv/` with a small response, and returns the reply for its HTTP client.
    pub(super) fn http(&mut self, verb: KeyVerb, target: &str) -> Result<KeyReply, Error> {
        let call = key_call(verb, target, None);
        self.begin_as(0, &ROOT, request_of(&call));
        match (0..100).find_map(|_| self.run(1).pop()) {
            Some((_, CallOutput::End(result))) => Ok(call.reply(&result?.unwrap())),
            other => panic!("{other:?}"),
        }
    }

    pub(super) fn begin_as(
        &mut self,
        slot: usize,
        credential: &CallerCredential,
        request: Request,
    ) {
        self.input(
            slot,
            CallInput::open(CallHead { credential: credential.clone(), ..HEAD }, request),
        );
    }

    fn begin_wait(
        &mut self,
        credential: &CallerCredential,
        target: &str,
    ) -> Option<Result<usize, Error>> {
        self.begin_as(STREAM, credential, plain(KeyVerb::Get, target));
        self.waited(0)
    }

    /// Returns the number of keys in the response to the long poll, or `None` if it is still
    /// waiting. All other calls must succeed.
    pub(super) fn waited(&mut self, elapsed_ms: u64) -> Option<Result<usize, Error>> {
        let mut answer = None;
        for _ in 0..elapsed_ms / 10 + 3 {
            for (call, output) in self.run(10) {
                match output {
                    CallOutput::Last(Response::WaitKeys(page)) => {
                        answer = Some(Ok(KeyItems(page.items).count()));
                        self.input(STREAM, CallInput::Close);
                    }
                    CallOutput::End(Err(error)) if call == id(STREAM) => answer = Some(Err(error)),
                    output => assert_matches!(output, CallOutput::End(Ok(_))),
                }
            }
        }
        answer
    }

    pub(super) fn waited_after(&mut self, request: Request) -> Option<Result<usize, Error>> {
        self.begin_as(0, &ROOT, request);
        self.waited(0)
    }
}

#[test]
fn only_a_change_of_its_keys_or_its_time_ends_a_wait() {
    for target in ["k/a?", "k/?prefix&"] {
        let (mut solo, alice) = with_auth_and_limits(ClientLimits::default());
        solo.call_as(ROOT, plain(KeyVerb::Put, "k/a?ttl=2")).unwrap();
        assert_eq!(solo.begin_wait(&alice, &format!("{target}since=2")), None);
        for request in [
            plain(KeyVerb::Put, "k"),
            plain(KeyVerb::Put, "k0"),
            plain(KeyVerb::Delete, "k/missing"),
            compact(4),
            grant(Type::Read, "x", "y"),
        ] {
            assert_eq!(solo.waited_after(request), None);
            assert_eq!(solo.waited_after(plain(KeyVerb::Post, "k/a?renew")), None);
            assert_eq!(solo.waited(1_000), None);
        }
        assert_eq!(solo.waited(3_000), Some(Ok(0)), "the key expires");

        assert_eq!(solo.begin_wait(&ROOT, &format!("{target}since=5&wait=1s")), None);
        assert_eq!(solo.waited(900), None);
        assert_eq!(solo.waited(100), Some(Ok(0)));

        for (since, verb, keys) in [(5, KeyVerb::Put, 1), (6, KeyVerb::Delete, 0)] {
            assert_eq!(solo.begin_wait(&ROOT, &format!("{target}since={since}")), None);
            assert_eq!(solo.waited_after(plain(verb, "k/a")), Some(Ok(keys)));
        }
        assert!(solo.service.holds_no_resources());
    }
}

#[test]
fn a_wait_begins_only_if_the_history_shows_no_change() {
    let mut solo = ready(ClientLimits { keys_per_slice: 4, ..ClientLimits::default() });
    solo.fill(100, 1);
    let delete =
        pb::DeleteRangeRequest { key: "k00020".into(), range_end: "l".into(), prev_kv: false };
    solo.call::<()>(Request::DeleteRange(delete)).unwrap();
    solo.call::<()>(compact(50)).unwrap();

    for (target, keys) in [
        ("k0000?prefix&since=0", Some(10)),
        ("k0000?prefix&since=49", Some(10)),
        ("k0000?prefix&since=50", None),
        ("k0000?prefix&since=103", Some(10)),
        ("k0000?prefix&since=18446744073709551615", Some(10)),
        ("k0009?prefix&since=101", Some(0)),
        ("k00003?since=4", Some(1)),
        ("k00003?since=5", None),
        ("k00003?since=6", Some(1)),
        ("k00003?prefix&since=5", Some(1)),
        ("k00099?since=101", Some(0)),
        ("k00099?since=102", None),
        ("?prefix&since=101", Some(20)),
        ("?prefix&since=102", None),
    ] {
        assert_eq!(solo.begin_wait(&ROOT, target), keys.map(Ok), "{target}");
        solo.input(STREAM, CallInput::Cancel);
        assert_eq!(solo.waited(0), None);
        assert!(solo.service.holds_no_resources(), "{target}");
    }
}

#[test]
fn a_wait_ends_with_its_permission_or_password_and_shows_no_later_write() {
    for (change, error) in
        [(revoke("k", "l"), PermissionDenied), (new_password(""), InvalidAuthToken)]
    {
        let (mut solo, _) = with_auth_and_limits(ClientLimits::default());
        let alice = basic("alice:secret");
        for (verb, target) in [
            (KeyVerb::Get, "?prefix"),
            (KeyVerb::Get, "l?since=1"),
            (KeyVerb::Put, "l?ttl=5"),
            (KeyVerb::Post, "l?renew"),
        ] {
            assert_eq!(
                solo.call_as(alice.clone(), plain(verb, target)),
                Err(PermissionDenied.into())
            );
        }

        assert_eq!(solo.begin_wait(&alice, "k?prefix&since=1"), None);
        solo.begin_as(1, &ROOT, change);
        assert_eq!(solo.waited_after(plain(KeyVerb::Put, "k")), Some(Err(error.into())));
        assert!(solo.call_as(alice, plain(KeyVerb::Get, "k")).is_err());
    }
}

#[test]
fn no_step_of_a_renewal_or_of_a_put_with_a_time_to_live_waits_for_a_time_slice() {
    let mut solo = ready(ClientLimits::default());
    solo.call::<()>(Request::LeaseGrant(pb::LeaseGrantRequest { id: 7, ttl: 60 })).unwrap();
    let renewal = || Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id: 7 });

    let put = || plain(KeyVerb::Put, "k?ttl=1h");
    for request in [put(), put(), plain(KeyVerb::Post, "k?renew"), renewal()] {
        solo.input(0, CallInput::open(HEAD, request));
        let is_answered = (0..10).any(|_| {
            let mut observe =
                |it: &ClientService| assert!(!it.has_work(), "a call waits for a turn");
            solo.run_observed(1, &mut observe).into_iter().any(|(_, output)| match output {
                CallOutput::Receive => {
                    solo.input(0, CallInput::Messages(vec![renewal()]));
                    false
                }
                CallOutput::More(_) | CallOutput::End(Ok(Some(_))) => true,
                other => panic!("{other:?}"),
            })
        });
        assert!(is_answered);
    }
}

#[test]
fn a_full_store_renews_a_key_and_keeps_no_lease_of_a_rejected_put() {
    let mut solo = SoloCluster::new(ClientLimits::default(), 16 << 20).ready();
    solo.call::<()>(plain(KeyVerb::Put, "a?ttl=1h")).unwrap();
    let error = (0..1000).find_map(|key| solo.call::<()>(Request::Put(put(key, 100_000))).err());
    assert_eq!(error, Some(Error::MemoryFull));

    assert_eq!(solo.call::<()>(plain(KeyVerb::Put, "b?ttl=1h")), Err(Error::MemoryFull));
    assert_eq!(solo.call(plain(KeyVerb::Post, "a?renew")), Ok(3_600_i64));
    assert_eq!(solo.http(KeyVerb::Get, "a?renew").unwrap().ttl_s, Some(3_600));
    assert_eq!(solo.service.replica.store().lease_count(), 1);
}

#[test]
fn only_the_first_call_of_a_login_queues_behind_wrong_passwords() {
    let (mut solo, _) = with_auth_and_limits(ClientLimits::default());
    let alice = basic("alice:secret");
    let get = plain(KeyVerb::Get, "k");
    solo.call_as(alice.clone(), get.clone()).unwrap();

    let logins = ["alice:wrong", "mallory:secret", "alice:secret"].map(basic);
    for (slot, credential) in logins.iter().chain([&alice]).enumerate() {
        solo.begin_as(slot, credential, get.clone());
    }
    let ends = (0..10).flat_map(|_| solo.run(1)).map(|(call, output)| match output {
        CallOutput::End(result) => (call.slot, result.err()),
        output => panic!("{output:?}"),
    });
    let failed = || Some(AuthFailed.into());
    assert_eq!(Vec::from_iter(ends), [(3, None), (0, failed()), (1, failed()), (2, None)]);

    let (log_reason, record) = solo.logged.pop().unwrap();
    assert_eq!(
        (log_reason, record.subject.facts),
        (LogReason::FailedLogin, vec![("user", "mallory".into())])
    );
}

#[test]
fn large_requests_do_not_queue_among_wrong_passwords() {
    let (mut solo, _) = with_auth_and_limits(ClientLimits::default());
    for (login, expected) in [("alice:guess-N", 4), ("alice:old", 0), ("alice:secret", 0)] {
        for slot in 0..8 {
            let credential = basic(&login.replace('N', &slot.to_string()));
            let head = CallHead { credential, request_bytes: 1 << 20, ..HEAD };
            solo.input(slot, CallInput::open(head, plain(KeyVerb::Put, "k")));
        }

        let outputs = (0..50).flat_map(|_| solo.run(1));
        let refused = outputs
            .filter(|(_, output)| matches!(output, CallOutput::End(Err(Error::Overloaded(_)))));
        assert_eq!(refused.count(), expected, "{login}");
    }
}

#[test]
fn a_call_that_logs_in_by_password_and_sets_one_does_not_confuse_the_two() {
    let (mut solo, _) = with_auth_and_limits(ClientLimits::default());
    let name = "bob".to_owned();
    let password = "his".to_owned();
    let add = Request::UserAdd(pb::AuthUserAddRequest { name, password, ..Default::default() });
    let jobs = solo.jobs;
    solo.call_as(basic("root:secret"), add).unwrap();
    assert_eq!(solo.jobs, jobs + 2);

    assert_eq!(solo.login("bob", "secret").err(), Some(AuthFailed.into()));
    assert!(solo.login("bob", "his").is_ok());
}
