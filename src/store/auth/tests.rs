//! Tests users, roles, and the permission check that runs when a write is applied.

use proptest::prelude::*;

use super::*;
use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb as pb;
use crate::store::{Effect, Reader, Store, StoreError};
use crate::types::{AuthChange, Command, Format, LeaseCommand};

fn change(store: &mut Store, change: AuthChange) -> Result<Effect, StoreError> {
    store.apply(&Command::Auth(Box::new(change)).by(UserId::SERVER)).result
}

fn add_user(store: &mut Store, name: &str, role: &str) -> Result<UserId, StoreError> {
    change(store, AuthChange::AddUser(User { name: name.into(), ..User::default() }))?;
    let grant = pb::AuthUserGrantRoleRequest { user: name.into(), role: role.into() };
    change(store, AuthChange::GrantRole(grant))?;
    Ok(UserId(store.auth().user(name).unwrap().id))
}

fn grant(name: &str, kind: Type, key: &[u8], end: &[u8]) -> AuthChange {
    let key = key.to_vec().into();
    let range_end = end.to_vec().into();
    let perm = Some(Permission { perm_type: kind.into(), key, range_end });
    AuthChange::GrantPermission(pb::AuthRoleGrantPermissionRequest { name: name.into(), perm })
}

/// Returns a store with access control enabled, and a user whose only role, `app`, has no permissions.
fn guarded() -> (Store, UserId) {
    let mut store = Store::new(1, false, 8);
    store.apply(&Command::Upgrade(Format::LATEST));
    add_user(&mut store, ROOT, ROOT).unwrap();
    change(&mut store, AuthChange::AddRole("app".into())).unwrap();
    let user = add_user(&mut store, "alice", "app").unwrap();
    change(&mut store, AuthChange::Enable("key".into())).unwrap();
    (store, user)
}

fn put(key: &'static str, lease: i64) -> Command {
    let put = pb::PutRequest { key: key.into(), lease, ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
    Command::Txn(Box::new(pb::TxnRequest { success, ..Default::default() }))
}

#[test]
fn a_write_is_checked_against_the_state_at_its_position_in_the_log() {
    let (mut store, alice) = guarded();
    let set = Command::Set { key: "a".into(), value: "1".into() };
    let write = |store: &mut Store| store.apply(&set.clone().by(alice)).result;
    assert_eq!(store.apply(&set).result, Err(AuthError::UserEmpty.into()));
    assert_eq!(write(&mut store), Err(AuthError::PermissionDenied.into()));
    change(&mut store, grant("app", Type::Write, b"a", b"")).unwrap();
    assert_eq!(write(&mut store), Ok(Effect::Changed));
    let password = User { name: "alice".into(), password: "new".into(), ..User::default() };
    change(&mut store, AuthChange::SetPassword(password)).unwrap();
    assert_eq!(write(&mut store), Err(AuthError::InvalidAuthToken.into()));
    assert_eq!(store.revision().0, 2, "only the one write has a revision");
}

#[test]
fn a_lease_needs_the_right_to_write_all_its_keys() {
    let (mut store, alice) = guarded();
    change(&mut store, grant("app", Type::Write, b"a", b"b")).unwrap();
    change(&mut store, grant("app", Type::Write, b"c", b"d")).unwrap();
    let lease = Command::Lease(LeaseCommand::Grant { id: 7, ttl_s: 9 });
    for command in [lease, put("a1", 7), put("a2", 7), put("c", 7)] {
        store.apply(&command.by(alice)).result.unwrap();
    }
    store.apply(&put("b", 7).by(UserId::SERVER)).result.unwrap();
    let [renew, revoke] = [LeaseCommand::Renew(vec![1, 7]), LeaseCommand::Revoke(7)];
    for command in [put("a3", 7), Command::Lease(renew), Command::Lease(revoke.clone())] {
        assert_eq!(store.apply(&command.by(alice)).result, Err(AuthError::PermissionDenied.into()));
    }
    store.apply(&put("b", 0).by(UserId::SERVER)).result.unwrap();
    store.apply(&Command::Lease(revoke).by(alice)).result.unwrap();
    assert_eq!(store.len(), 1);
}

#[test]
fn users_and_roles_are_bounded_and_a_snapshot_has_them_all() {
    let (mut store, _) = guarded();
    let long = |number: usize, len: usize| format!("{number:0len$}");
    let refusal = add_user(&mut store, &long(0, MAX_NAME_BYTES + 1), "app");
    assert_eq!(refusal, Err(AuthError::LongName.into()));
    let grant =
        |role: usize, key| grant(&long(role, 1), Type::Read, long(key, 4096).as_bytes(), b"");
    let fill = |store: &mut Store, role| {
        change(store, AuthChange::AddRole(long(role, 1)))?;
        (0..).try_for_each(|key| change(store, grant(role, key)).map(drop))
    };
    let ends: Vec<_> = (0..33).map(|role| fill(&mut store, role)).collect();
    assert_eq!(ends[0], Err(AuthError::TooManyPermissions.into()));
    assert_eq!(ends[32], Err(AuthError::TooManyUsers.into()));

    let mut view = store.open_snapshot(Reader::Server);
    let mut copy = Store::new(2, false, 8);
    while let Some(part) = store.next_page(&mut view, 1).unwrap().auth {
        copy.load_auth(*part);
    }
    assert!(copy.auth().parts() == store.auth().parts());
    assert_eq!(copy.auth().memory_bytes(), store.auth().memory_bytes());
    (0..33).for_each(|role| _ = change(&mut store, AuthChange::DeleteRole(long(role, 1))));
    assert_eq!(store.auth().memory_bytes(), guarded().0.auth().memory_bytes());
}

#[test]
fn an_import_needs_root_if_access_control_is_on() {
    let user = |name: &'static str| authpb::User {
        name: name.into(),
        roles: vec!["z".into(), ROOT.into(), "a".into()],
        ..Default::default()
    };
    let refusal = Auth::import(true, 5, vec![user("alice")], Vec::new()).unwrap_err();
    assert_eq!(refusal, "auth is on, but etcdserver: root user does not exist");
    let auth = Auth::import(true, 5, vec![user("alice"), user(ROOT)], Vec::new()).unwrap();
    assert_eq!((auth.is_enabled(), auth.revision(), auth.parts()[0].users.len()), (true, 5, 2));
    assert!(Auth::import(false, 1, Vec::new(), Vec::new()).unwrap().parts().is_empty());
}

#[test]
fn a_check_visits_one_key_of_a_lease_for_permissions_that_adjoin_in_many_roles() {
    let (mut store, alice) = guarded();
    let key = |number: usize| format!("k{number:04}");
    store.apply(&Command::Lease(LeaseCommand::Grant { id: 7, ttl_s: 9 }).by(UserId::SERVER));
    for number in 0..1000 {
        let role = format!("r{}", number % 50);
        if change(&mut store, AuthChange::AddRole(role.clone())).is_ok() {
            let grant = pb::AuthUserGrantRoleRequest { user: "alice".into(), role: role.clone() };
            change(&mut store, AuthChange::GrantRole(grant)).unwrap();
        }
        let start = key(number);
        let end = key(number + 1);
        change(&mut store, grant(&role, Type::Write, start.as_bytes(), end.as_bytes())).unwrap();
        store.apply(&put(start.leak(), 7).by(UserId::SERVER)).result.unwrap();
    }
    let renew = Command::Lease(LeaseCommand::Renew(vec![7; 20])).by(alice);
    let before = store.work();
    assert_eq!(store.apply(&renew).result, Ok(Effect::Unchanged));
    assert!(store.work() - before < 10, "{}", store.work() - before);
    change(&mut store, AuthChange::DeleteRole("r49".into())).unwrap();
    assert_eq!(store.apply(&renew).result, Err(AuthError::PermissionDenied.into()));
}

fn any_range() -> impl Strategy<Value = (Vec<u8>, Vec<u8>)> {
    let key = |len| proptest::collection::vec(0u8..3, len);
    (key(1..3), key(0..3))
        .prop_filter("it has keys", |(key, end)| matches!(**end, [] | [0]) || key < end)
}

proptest! {
    #[test]
    fn a_range_is_permitted_if_some_role_permits_each_of_its_keys(
        grants in proptest::collection::vec((any_range(), any::<bool>()), 0..8),
        asked in any_range(),
    ) {
        let (mut store, alice) = guarded();
        change(&mut store, AuthChange::AddRole("other".into())).unwrap();
        let second = pb::AuthUserGrantRoleRequest { user: "alice".into(), role: "other".into() };
        change(&mut store, AuthChange::GrantRole(second)).unwrap();
        for ((key, end), is_app) in &grants {
            // Fill the cache of merged ranges before the grant, which must then invalidate it.
            let _ = store.auth().rights(alice).unwrap().check(Use::Read, key, end);
            change(&mut store, grant(if *is_app { "app" } else { "other" }, Type::Read, key, end)).unwrap();
        }
        let has = |(start, end): &(Vec<u8>, Vec<u8>), key: &Vec<u8>| match **end {
            [] => key == start,
            [0] => key >= start,
            _ => key >= start && key < end,
        };
        // These are all keys of up to three bytes from 0..4. Any gap between the generated ranges contains one of them.
        let keys = (0..64u8).flat_map(|n| (1..4).map(move |len| [n / 16, n / 4 % 4, n % 4][..len].to_vec()));
        let expected = keys.filter(|key| has(&asked, key)).all(|key| grants.iter().any(|it| has(&it.0, &key)));
        let rights = store.auth().rights(alice).unwrap();
        prop_assert_eq!(rights.check(Use::Read, &asked.0, &asked.1).is_ok(), expected);
        prop_assert!(rights.check(Use::Write, &asked.0, &asked.1).is_err());
    }
}
