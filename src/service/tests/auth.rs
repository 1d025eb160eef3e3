//! Tests access control. `tests/process/auth.rs` also tests every method on real servers.

use std::assert_matches;

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};

use super::*;
use crate::proto::authpb::permission::Type;
use crate::proto::authpb::{Permission, UserAddOptions};
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::v3electionpb::{CampaignRequest, LeaderRequest};
use crate::proto::v3lockpb::LockRequest;
use crate::service::methods::RequiredPermission;
use crate::store::AuthError::{
    self, AuthFailed, InvalidAuthToken, OldAuthRevision, PermissionDenied, UserEmpty,
};
use crate::types::UserNameHash;

const TTL_MS: u64 = 5_000;
pub(super) const ROOT: CallerCredential = CallerCredential::Server;

fn head(credential: CallerCredential) -> CallHead {
    CallHead { credential, ..HEAD }
}

pub(super) fn grant(kind: Type, key: &'static str, end: &'static str) -> Request {
    let perm = Some(Permission { perm_type: kind.into(), key: key.into(), range_end: end.into() });
    Request::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm })
}

pub(super) fn revoke(key: &'static str, end: &'static str) -> Request {
    let role = "app".into();
    let key = key.into();
    let range_end = end.into();
    Request::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest { role, key, range_end })
}

pub(super) fn login(name: &str, password: &str) -> Request {
    Request::Authenticate(pb::AuthenticateRequest { name: name.into(), password: password.into() })
}

pub(super) fn new_password(password: &str) -> Request {
    let name = "alice".into();
    let password = password.into();
    Request::UserChangePassword(pb::AuthUserChangePasswordRequest {
        name,
        password,
        ..Default::default()
    })
}

fn rejected(error: AuthError) -> Result<(), Error> {
    Err(error.into())
}

/// Returns a server with access control, and the token of alice, who may use all keys from k to l.
fn with_auth() -> (SoloCluster, CallerCredential) {
    with_auth_and_limits(ClientLimits::default())
}

pub(super) fn with_auth_and_limits(limits: ClientLimits) -> (SoloCluster, CallerCredential) {
    enable_auth(ready(ClientLimits { bcrypt_cost: 4, token_ttl_ms: TTL_MS, ..limits }))
}

pub(super) fn enable_auth(mut solo: SoloCluster) -> (SoloCluster, CallerCredential) {
    solo.root(Request::RoleAdd(pb::AuthRoleAddRequest { name: "app".into() }));
    solo.root(grant(Type::Readwrite, "k", "l"));
    for (name, role) in [("root", "root"), ("alice", "app")] {
        let user = name.to_owned();
        let role = role.into();
        let password = "secret".into();
        let add = pb::AuthUserAddRequest { name: name.into(), password, ..Default::default() };
        solo.root(Request::UserAdd(add));
        solo.root(Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user, role }));
    }
    solo.root(Request::AuthEnable(Default::default()));
    let alice = solo.login("alice", "secret").unwrap();
    (solo, alice)
}

impl SoloCluster {
    pub(super) fn call_as(
        &mut self,
        credential: CallerCredential,
        request: Request,
    ) -> Result<(), Error> {
        self.call_all(head(credential), vec![request]).remove(0).map(drop)
    }

    fn root(&mut self, request: Request) {
        self.call_as(ROOT, request).unwrap();
    }

    pub(super) fn login(&mut self, name: &str, password: &str) -> Result<CallerCredential, Error> {
        let response: pb::AuthenticateResponse = self.call(login(name, password))?;
        Ok(CallerCredential::from_header(response.token.as_bytes(), None))
    }

    fn range_as(&mut self, credential: CallerCredential) -> Result<(), Error> {
        self.call_as(credential, Request::Range(all_keys()))
    }
}

/// The kinds of token.
#[derive(Clone, Copy, Debug)]
enum TokenKind {
    Simple,
    Jwt,
}

fn keys(secret: &[u8]) -> JwtKeys {
    let signing = EncodingKey::from_secret(secret).expect("it is not empty");
    let verifying = DecodingKey::from_secret(secret).expect("it is not empty");
    JwtKeys::new(Algorithm::HS256, Some(signing), verifying, TTL_MS / 1000).unwrap()
}

/// Returns the changes that add alice as an administrator, so that only her credentials can fail.
fn add_alice() -> [Request; 2] {
    let name = "alice".to_owned();
    let password = "secret".into();
    let role = "root".into();
    let add = pb::AuthUserAddRequest { name: name.clone(), password, ..Default::default() };
    [
        Request::UserAdd(add),
        Request::UserGrantRole(pb::AuthUserGrantRoleRequest { user: name, role }),
    ]
}

fn delete_alice() -> Request {
    Request::UserDelete(pb::AuthUserDeleteRequest { name: "alice".into() })
}

fn add_role(name: &str) -> Request {
    Request::RoleAdd(pb::AuthRoleAddRequest { name: name.into() })
}

fn with_admin_user() -> SoloCluster {
    let (mut solo, _) = with_auth();
    [delete_alice()].into_iter().chain(add_alice()).for_each(|change| solo.root(change));
    solo
}

fn create_watch() -> Request {
    let create = pb::WatchCreateRequest { key: "k".into(), ..Default::default() };
    Request::Watch(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
}

impl SoloCluster {
    fn jwt(&self, signer: &JwtKeys) -> CallerCredential {
        let revision = self.service.replica.store().auth().revision();
        let token = signer.sign("alice", revision, self.now_ms).unwrap();
        CallerCredential::from_header(token.as_bytes(), Some(&keys(b"ours")))
    }

    fn token(&mut self, kind: TokenKind) -> CallerCredential {
        match kind {
            TokenKind::Simple => self.login("alice", "secret").unwrap(),
            TokenKind::Jwt => self.jwt(&keys(b"ours")),
        }
    }

    /// Runs the call in slot [`STREAM`] for a while. Returns the text of its error or cancelled
    /// watch.
    fn rejection(&mut self) -> Option<String> {
        for _ in 0..10 {
            for (_, output) in self.run(1).into_iter().filter(|it| it.0 == id(STREAM)) {
                match output {
                    CallOutput::End(result) => return result.err().map(|error| error.to_string()),
                    CallOutput::More(response @ Response::Watch(_)) => {
                        let mut bytes = BytesMut::new();
                        response.put(&mut bytes, |_, _| {});
                        let watch = pb::WatchResponse::decode(bytes).unwrap();
                        if let Some((_, text)) = watch.cancel_reason.split_once("desc = ") {
                            return Some(text.to_owned());
                        }
                    }
                    _ => {}
                }
                self.input(STREAM, CallInput::Credit);
            }
        }
        None
    }

    /// Opens a call in slot [`STREAM`], and returns the text of its error if it is rejected.
    fn open_as(&mut self, credential: &CallerCredential, request: Request) -> Option<String> {
        let is_watch = request.method() == Method::Watch;
        let head = CallHead { access: AccessLevel::Admin, ..head(credential.clone()) };
        self.input(STREAM, CallInput::open(head, request));
        let rejection = self.rejection();
        if !is_watch {
            return rejection;
        }
        self.input(STREAM, CallInput::Messages(vec![create_watch()]));
        self.rejection()
    }

    fn close(&mut self) {
        self.input(STREAM, CallInput::Close);
        (0..5).for_each(|_| drop(self.run(1)));
    }

    /// Asserts that every method that is not public rejects a credential with one of `errors`.
    fn assert_rejected_everywhere(&mut self, credential: &CallerCredential, errors: &[AuthError]) {
        for method in Method::VARIANTS {
            let request = method.decode(Bytes::new(), TxnLimits::DEFAULT).unwrap();
            let rejection = self.open_as(credential, request);
            let is_refused = errors.iter().any(|error| rejection == Some(error.to_string()));
            let is_public = method.properties().permission == RequiredPermission::Public;
            assert_eq!(is_refused, !is_public, "{method:?} with {credential:?}: {rejection:?}");
            self.close();
        }
    }
}

#[test]
fn every_method_that_is_not_public_rejects_missing_wrong_and_expired_credentials() {
    let mut solo = with_admin_user();
    let expired = [TokenKind::Simple, TokenKind::Jwt].map(|kind| solo.token(kind));
    solo.run(2 * TTL_MS);
    let wrong = [CallerCredential::from_header(&[b'A'; 54], None), solo.jwt(&keys(b"theirs"))];
    assert_matches!(wrong, [CallerCredential::Token(_), CallerCredential::Malformed]);
    for credential in expired.iter().chain(&wrong) {
        solo.assert_rejected_everywhere(credential, &[InvalidAuthToken]);
    }
    solo.assert_rejected_everywhere(&CallerCredential::None, &[UserEmpty]);
    let stranger = CallerCredential::CertificateName(UserNameHash::of("mallory").into());
    solo.assert_rejected_everywhere(&stranger, &[PermissionDenied]);
}

#[test]
fn every_method_that_is_not_public_rejects_a_token_from_before_its_password() {
    let restart =
        || [Request::AuthDisable(Default::default()), Request::AuthEnable(Default::default())];
    for (kind, errors) in [
        (TokenKind::Simple, &[InvalidAuthToken][..]),
        (TokenKind::Jwt, &[OldAuthRevision, PermissionDenied]),
    ] {
        for changes in [
            vec![new_password("secret")],
            vec![add_role("before"), new_password("new"), add_role("after")],
            [new_password("new")].into_iter().chain(restart()).collect(),
            restart().into(),
            vec![delete_alice()],
            [delete_alice()].into_iter().chain(add_alice()).collect(),
        ] {
            let mut solo = with_admin_user();
            let token = solo.token(kind);
            assert_eq!(solo.call_as(token.clone(), Request::UserList(Default::default())), Ok(()));
            changes.into_iter().for_each(|change| solo.root(change));
            solo.assert_rejected_everywhere(&token, errors);
        }
    }
}

#[test]
fn a_jwt_outlives_changes_of_others_except_for_keys() {
    let mut solo = with_admin_user();
    solo.root(new_password("secret"));
    let token = solo.token(TokenKind::Jwt);
    for request in [add_role("a"), add_role("b"), Request::LeaseGrant(Default::default())] {
        assert_eq!(solo.call_as(token.clone(), request), Ok(()));
    }
    assert_eq!(solo.range_as(token.clone()), rejected(OldAuthRevision));
    let revoke = Request::LeaseRevoke(Default::default());
    assert_eq!(solo.call_as(token, revoke), rejected(OldAuthRevision));
}

#[test]
fn an_open_stream_outlives_changes_of_others_but_not_its_password() {
    let queue = || Bytes::from("k");
    for kind in [TokenKind::Simple, TokenKind::Jwt] {
        for method in Method::VARIANTS.iter().filter(|it| it.is_endless()) {
            let request = match method {
                _ if method.properties().permission == RequiredPermission::Public => continue,
                Method::Lock => Request::Lock(LockRequest { name: queue(), lease: 0 }),
                Method::Campaign => {
                    Request::Campaign(CampaignRequest { name: queue(), ..Default::default() })
                }
                Method::WaitKeys => plain_keys::plain(KeyVerb::Get, "a?since=1"),
                Method::Observe => Request::Observe(LeaderRequest { name: queue() }),
                _ => method.decode(Bytes::new(), TxnLimits::DEFAULT).unwrap(),
            };
            let mut solo = with_admin_user();
            solo.root(Request::Lock(LockRequest { name: queue(), lease: 0 }));
            let token = solo.token(kind);
            assert_eq!(solo.open_as(&token, request), None, "{method:?}");
            solo.input(0, CallInput::open(head(ROOT), add_role("other")));
            assert_eq!(solo.rejection(), None, "{method:?}");
            solo.input(0, CallInput::open(head(ROOT), new_password("new")));
            assert_eq!(solo.rejection(), Some(InvalidAuthToken.to_string()), "{kind:?} {method:?}");
        }
    }
}

#[test]
fn a_write_behind_a_new_password_in_the_log_has_no_effect() {
    for kind in [TokenKind::Simple, TokenKind::Jwt] {
        let mut solo = with_admin_user();
        let token = solo.token(kind);
        solo.input(0, CallInput::open(head(ROOT), new_password("")));
        assert!(solo.open_as(&token, add_role("late")).is_some(), "{kind:?}");
        assert!(solo.service.replica.store().auth().role("late").is_none(), "{kind:?}");
    }
}

#[test]
fn a_token_ends_when_it_is_not_used_and_with_its_password_its_user_or_access_control() {
    let (mut solo, alice) = with_auth();
    let unused = solo.login("root", "secret").unwrap();
    for _ in 0..4 {
        solo.run(TTL_MS / 2);
        assert_eq!(solo.range_as(alice.clone()), Ok(()));
    }
    assert_eq!(solo.range_as(unused), rejected(InvalidAuthToken));
    solo.run(TTL_MS);
    assert_eq!(solo.range_as(alice.clone()), rejected(InvalidAuthToken));

    let restart =
        vec![Request::AuthDisable(Default::default()), Request::AuthEnable(Default::default())];
    for changes in [vec![new_password("secret")], restart, vec![delete_alice()]] {
        let alice = solo.login("alice", "secret").unwrap();
        assert_eq!(solo.range_as(alice.clone()), Ok(()));
        changes.into_iter().for_each(|change| solo.root(change));
        assert_eq!(solo.range_as(alice.clone()), rejected(InvalidAuthToken));
    }
}

#[test]
fn browsing_needs_permission_to_read_all_keys_that_it_could_count() {
    let (mut solo, alice) = with_auth();
    solo.root(grant(Type::Read, "motd", ""));
    solo.root(grant(Type::Write, "w", "x"));
    for (prefix, from, end, is_allowed) in [
        ("k", "", "", true),
        ("k", "a", "z", true),
        ("", "k", "l", true),
        ("m", "motd", "motd\0", true),
        ("", "", "", false),
        ("", "k", "", false),
        ("", "k", "\0", false),
        ("", "j", "l", false),
        ("", "k", "l\0", false),
        ("motd", "", "", false),
        ("w", "", "", false),
    ] {
        let [prefix, from, end] = [prefix, from, end].map(Bytes::from);
        let request =
            crate::proto::mokv::v1::BrowseRequest { prefix, from, end, ..Default::default() };
        let expected = if is_allowed { Ok(()) } else { rejected(PermissionDenied) };
        let result = solo.call_as(alice.clone(), Request::Browse(request.clone()));
        assert_eq!(result, expected, "{request:?}");
    }
}

#[test]
fn a_token_with_any_change_is_rejected() {
    let (mut solo, _) = with_auth();
    let token = solo.call::<pb::AuthenticateResponse>(login("alice", "secret")).unwrap().token;
    assert_eq!(
        solo.range_as(CallerCredential::from_header(format!("Bearer {token}").as_bytes(), None)),
        Ok(())
    );
    for at in 0..token.len() {
        let mut changed = token.clone().into_bytes();
        changed[at] = if changed[at] == b'A' { b'Q' } else { b'A' };
        assert_eq!(
            solo.range_as(CallerCredential::from_header(&changed, None)),
            rejected(InvalidAuthToken),
            "{at}"
        );
    }
}

#[test]
fn only_the_present_password_logs_in() {
    let (mut solo, _) = with_auth();
    let options = Some(UserAddOptions { no_password: true });
    solo.root(Request::UserAdd(pb::AuthUserAddRequest {
        name: "cert".into(),
        options,
        ..Default::default()
    }));
    // This hash comes from the Go bcrypt library that etcd uses, so a migrated user can still log
    // in.
    let name = "moved".into();
    let hashed_password =
        "JDJhJDA0JDNlWDZ3ZVBNeENNTk8vTmlZRS9qaU8uZjZ6b2l6LkdCSXNEV3FXcDBUcnZCNW42Z2JRZm15".into();
    solo.root(Request::UserAdd(pb::AuthUserAddRequest {
        name,
        hashed_password,
        ..Default::default()
    }));
    solo.root(new_password("new"));
    for (name, password) in
        [("alice", "secret"), ("alice", ""), ("nobody", "secret"), ("cert", "secret"), ("cert", "")]
    {
        assert_eq!(solo.login(name, password).map(drop), rejected(AuthFailed), "{name}:{password}");
    }
    assert!(solo.login("alice", "new").is_ok() && solo.login("moved", "pässword").is_ok());
    assert_eq!(
        solo.call_as(ROOT, new_password(&"x".repeat(73))),
        rejected(AuthError::LongPassword)
    );
    assert!(!format!("{:?} {:?}", login("a", "secret"), new_password("secret")).contains("secret"));
}

#[test]
fn each_wrong_password_is_hashed_once_for_known_and_unknown_names() {
    let (mut solo, _) = with_auth();
    for (name, password) in [
        ("alice", "old"),
        ("alice", "older"),
        ("root", "old"),
        ("bob", "old"),
        ("bo", "bold"),
        ("bob", "secret"),
    ] {
        let before = solo.jobs;
        for result in solo.call_all(HEAD, vec![login(name, password); 20]) {
            assert_eq!(result.map(drop), rejected(AuthFailed));
        }
        assert_eq!(solo.jobs - before, 1, "{name}:{password}");
    }
    assert!(solo.login("root", "secret").is_ok());
}

#[test]
fn a_rejected_password_logs_in_once_it_is_correct() {
    let (mut solo, _) = with_auth();
    assert!(solo.login("alice", "next").is_err());
    solo.root(new_password("next"));
    assert!(solo.login("alice", "next").is_ok());

    solo.root(delete_alice());
    assert!(solo.login("alice", "secret").is_err());
    let name = "alice".into();
    let password = "secret".into();
    solo.root(Request::UserAdd(pb::AuthUserAddRequest { name, password, ..Default::default() }));
    assert!(solo.login("alice", "secret").is_ok());
}

#[test]
fn passwords_are_hashed_one_at_a_time_while_other_calls_go_on() {
    let (mut solo, alice) = with_auth();
    for slot in 0..3 {
        solo.input(slot, CallInput::open(HEAD, login("alice", "guess")));
        solo.service.serve_reads(vec![id(slot)], solo.now_ms);
    }
    solo.input(0, CallInput::Close);
    let stale = RangeRequest { serializable: true, range_end: "".into(), ..all_keys() };
    solo.input(3, CallInput::open(head(alice), Request::Range(stale)));
    solo.service.run_next(solo.now_ms);
    let mut actions: Vec<_> = std::iter::from_fn(|| solo.service.poll()).collect();
    actions.retain(|action| !matches!(action, ServiceAction::Served(_)));
    let [ServiceAction::Run(..), ServiceAction::Output(_, CallOutput::End(Ok(_)))] = actions[..]
    else {
        panic!("{actions:?}")
    };
}

#[test]
fn every_part_of_a_transaction_needs_its_permission() {
    let (mut solo, alice) = with_auth();
    solo.root(grant(Type::Write, "w", "x"));
    solo.root(grant(Type::Read, "r", "s"));
    let put = |key: &'static str, prev_kv| {
        Operation::RequestPut(pb::PutRequest { key: key.into(), prev_kv, ..Default::default() })
    };
    let delete = |end: &'static str, prev_kv| {
        Operation::RequestDeleteRange(pb::DeleteRangeRequest {
            key: "w".into(),
            range_end: end.into(),
            prev_kv,
        })
    };
    let range = |key: &'static str| {
        Operation::RequestRange(RangeRequest { key: key.into(), ..Default::default() })
    };
    let compare = |key: &'static str| {
        let compare = vec![pb::Compare { key: key.into(), ..Default::default() }];
        Operation::RequestTxn(pb::TxnRequest { compare, ..Default::default() })
    };
    let never_run = |operation| {
        let failure = vec![pb::RequestOp { request: Some(operation) }];
        txn(Operation::RequestTxn(pb::TxnRequest { failure, ..Default::default() }))
    };
    for (allowed, forbidden) in [
        (put("w", false), put("r", false)),
        (put("k", true), put("w", true)),
        (delete("x", false), delete("x\0", false)),
        (delete("", false), delete("", true)),
        (range("r"), range("w")),
        (compare("r"), compare("w")),
    ] {
        assert_eq!(solo.call_as(alice.clone(), never_run(allowed)), Ok(()));
        assert_eq!(
            solo.call_as(alice.clone(), never_run(forbidden.clone())),
            rejected(PermissionDenied)
        );
        assert_eq!(solo.call_as(alice.clone(), txn(forbidden)), rejected(PermissionDenied));
    }
    assert_eq!(
        solo.range_as(CallerCredential::CertificateName(UserNameHash::of("alice").into())),
        Ok(())
    );
    assert_eq!(
        solo.range_as(CallerCredential::CertificateName(UserNameHash::of("mallory").into())),
        rejected(PermissionDenied)
    );
}

#[test]
fn a_write_behind_a_revocation_in_the_log_has_no_effect() {
    let (mut solo, alice) = with_auth();
    solo.input(0, CallInput::open(head(ROOT), revoke("k", "l")));
    solo.input(1, CallInput::open(head(alice), Request::Put(put(1, 1))));
    let outputs: Vec<_> = (0..5).flat_map(|_| solo.run(1)).collect();
    let [(_, CallOutput::End(Ok(_))), (_, CallOutput::End(Err(error)))] = &outputs[..] else {
        panic!("{outputs:?}")
    };
    assert_eq!((error, solo.service.replica.store().len()), (&PermissionDenied.into(), 0));
}

#[test]
fn the_go_client_must_resume_a_revoked_watch_and_then_gets_the_reason() {
    for (change, reason) in
        [(revoke("k", "l"), PermissionDenied), (delete_alice(), InvalidAuthToken)]
    {
        let (mut solo, alice) = with_auth();
        let source = ClientIdentity {
            agent: UserAgent::new("app grpc-go/1.71.0"),
            ..ClientIdentity::default()
        };
        let go = CallHead { identity: Some(source.into()), ..head(alice) };
        let open = |solo: &mut SoloCluster| {
            solo.input(STREAM, CallInput::open(go.clone(), Request::Watch(Default::default())));
            assert_eq!(solo.rejection(), None);
            solo.input(STREAM, CallInput::Messages(vec![create_watch()]));
            solo.rejection()
        };
        assert_eq!(open(&mut solo), None);
        solo.input(0, CallInput::open(head(ROOT), change));
        assert_eq!(solo.rejection(), Some(Error::WatchRevoked.to_string()));
        assert!(solo.service.holds_no_resources());
        assert_eq!(open(&mut solo), Some(reason.to_string()));
    }
}

#[test]
fn a_revoked_watch_ends_no_stream_whose_other_watches_could_not_resume() {
    let (mut solo, alice) = with_auth();
    solo.root(grant(Type::Readwrite, "m", "n"));
    let source =
        ClientIdentity { agent: UserAgent::new("grpc-go/1.71.0"), ..ClientIdentity::default() };
    let go = CallHead { identity: Some(source.into()), ..head(alice) };
    let create = pb::WatchCreateRequest { key: "m".into(), ..Default::default() };
    let other = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    solo.input(STREAM, CallInput::open(go, Request::Watch(Default::default())));
    assert_eq!(solo.rejection(), None);
    solo.input(STREAM, CallInput::Messages(vec![create_watch(), Request::Watch(other)]));
    assert_eq!(solo.rejection(), None);
    let put = Request::Put(pb::PutRequest { key: "x".into(), ..Default::default() });
    let compact = Request::Compact(pb::CompactionRequest { revision: 2, physical: false });
    for request in [put, compact] {
        solo.input(0, CallInput::open(head(ROOT), request));
        assert_eq!(solo.rejection(), None);
    }
    solo.input(0, CallInput::open(head(ROOT), revoke("k", "l")));
    assert_eq!(solo.rejection(), Some(PermissionDenied.to_string()));
}

#[test]
fn a_watch_outlives_the_time_of_its_token_but_not_its_permission() {
    let (mut solo, alice) = with_auth();
    solo.root(grant(Type::Read, "r", ""));
    solo.input(STREAM, CallInput::open(head(alice), Request::Watch(Default::default())));
    solo.run(0);
    let create = |key: &'static str| {
        let create = pb::WatchCreateRequest { key: key.into(), ..Default::default() };
        Request::Watch(pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        })
    };
    solo.input(STREAM, CallInput::Messages(vec![create("k00001"), create("r"), create("x")]));
    let seen = |solo: &mut SoloCluster, elapsed_ms| -> Vec<String> {
        let line = |it: pb::WatchResponse| {
            format!("{} {} {}", it.watch_id, it.events.len(), it.cancel_reason)
        };
        solo.read(elapsed_ms).into_iter().map(line).collect()
    };
    let denied = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
    assert_eq!(seen(&mut solo, 0), ["0 0 ", "1 0 ", &format!("-1 0 {denied}")]);
    assert!(seen(&mut solo, 2 * TTL_MS).is_empty());

    solo.input(0, CallInput::open(head(ROOT), revoke("k", "l")));
    solo.input(1, CallInput::open(head(ROOT), Request::Put(put(1, 1))));
    assert_eq!(seen(&mut solo, 1), [format!("0 0 {denied}")]);
    solo.input(
        0,
        CallInput::open(head(ROOT), Request::Put(pb::PutRequest { key: "r".into(), ..put(0, 0) })),
    );
    assert_eq!(seen(&mut solo, 1), ["1 1 "]);
    solo.input(0, CallInput::open(head(ROOT), new_password("")));
    let ended = "1 0 rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
    assert_eq!(seen(&mut solo, 1), [ended]);
}

#[test]
fn a_wait_for_a_lock_ends_with_its_permission_and_leaves_the_queue() {
    let (mut solo, alice) = with_auth();
    let lock = || Request::Lock(LockRequest { name: "k".into(), lease: 0 });
    assert_eq!(solo.call_as(alice.clone(), lock()), Ok(()));
    solo.input(STREAM, CallInput::open(head(alice), lock()));
    assert!((0..5).all(|_| solo.run(1).is_empty()) && solo.service.replica.store().len() == 2);
    solo.input(0, CallInput::open(head(ROOT), revoke("k", "l")));
    let outputs: Vec<_> = (0..5).flat_map(|_| solo.run(1)).collect();
    let [_, (_, CallOutput::End(Err(error)))] = &outputs[..] else { panic!("{outputs:?}") };
    assert_eq!((error, solo.service.replica.store().len()), (&PermissionDenied.into(), 1));
}

#[test]
fn a_forbidden_lease_ends_a_stream_of_renewals_after_those_before_it() {
    for is_concurrent in [false, true] {
        let (mut solo, alice) = with_auth();
        (1..=3)
            .for_each(|id| solo.root(Request::LeaseGrant(pb::LeaseGrantRequest { id, ttl: 60 })));
        solo.input(
            STREAM,
            CallInput::open(head(alice), Request::LeaseKeepAlive(Default::default())),
        );
        solo.run(300);
        let forbid = pb::PutRequest { key: "other".into(), lease: 2, ..Default::default() };
        solo.input(0, CallInput::open(head(ROOT), Request::Put(forbid)));
        if is_concurrent {
            solo.service.replica.advance(solo.now_ms);
        } else {
            solo.run(0);
        }
        let renewal = |id| Request::LeaseKeepAlive(pb::LeaseKeepAliveRequest { id });
        solo.input(STREAM, CallInput::Messages([1, 2, 3].map(renewal).into()));
        let Some((_, CallOutput::More(Response::LeaseKeepAlive(answers)))) = solo.run(0).pop()
        else {
            panic!("the first renewal is answered")
        };
        assert!(answers.0.iter().map(|it| (it.id, it.ttl)).eq([(1, 60)]));
        solo.input(STREAM, CallInput::Credit);
        let Some((_, CallOutput::End(end))) = solo.run(0).pop() else { panic!("the stream ends") };
        assert_eq!(end.map(drop), rejected(PermissionDenied));
        let renewed = solo.service.replica.store().leases().filter(|it| it.left_ms.is_none());
        assert!(renewed.map(|it| it.id).eq([1]));
    }
}

#[test]
fn only_listed_methods_are_answered_while_it_is_unknown_whether_access_control_is_on() {
    let mut solo = SoloCluster::new(ClientLimits::default(), 1 << 30);
    while solo.service.replica.status().cluster.is_none() {
        solo.run(1);
    }
    solo.is_disk_hung = true;
    let methods = Method::VARIANTS
        .iter()
        .filter(|it| it.properties().permission != RequiredPermission::Public);
    let empty = methods.map(|it| it.decode(Bytes::new(), ClientLimits::default().txn).unwrap());
    let stale = RangeRequest { serializable: true, ..all_keys() };
    let valid = [
        Request::Range(stale.clone()),
        txn(Operation::RequestRange(stale)),
        Request::Put(pb::PutRequest { prev_kv: true, ..put(0, 1) }),
        Request::Delete(api::DeleteRequest { key: "k".into() }),
    ];
    let requests = Vec::from_iter(empty.chain(valid));
    let results = solo.call_all(CallHead { access: AccessLevel::Admin, ..HEAD }, requests.clone());
    assert!(!solo.service.replica.has_caught_up());
    let answered = requests.iter().zip(results).filter(|(_, result)| result.is_ok());
    let answered = Vec::from_iter(answered.map(|(request, _)| request.method()));
    assert_eq!(answered, [Method::MemberList, Method::Overview]);
}
