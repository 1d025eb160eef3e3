//! Tests users, roles, and the permission check that runs when a write is applied.

use proptest::prelude::*;

use super::*;
use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb as pb;
use crate::store::{CommandEffect, ReaderKind, Store, StoreError};
use crate::types::{AuthChange, Command, LeaseCommand, StoreFormat};

fn change(store: &mut Store, change: AuthChange) -> Result<CommandEffect, StoreError> {
    store.apply(&Command::Auth(Box::new(change)).with_user(UserId::SERVER)).result
}

fn add_user(store: &mut Store, name: &str, role: &str) -> Result<UserId, StoreError> {
    change(store, AuthChange::AddUser(AuthUser { name: name.into(), ..AuthUser::default() }))?;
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

/// Returns a store with access control enabled, and a user whose only role, `app`, has no
/// permissions.
fn store_with_auth() -> (Store, UserId) {
    let mut store = Store::new(1, 8);
    store.apply(&Command::Upgrade(StoreFormat::LATEST));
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
    let (mut store, alice) = store_with_auth();
    let set = Command::Set { key: "a".into(), value: "1".into() };
    let write = |store: &mut Store| store.apply(&set.clone().with_user(alice)).result;
    assert_eq!(store.apply(&set).result, Err(AuthError::UserEmpty.into()));
    assert_eq!(write(&mut store), Err(AuthError::PermissionDenied.into()));
    change(&mut store, grant("app", Type::Write, b"a", b"")).unwrap();
    assert_eq!(write(&mut store), Ok(CommandEffect::Changed));
    let password = AuthUser { name: "alice".into(), password: "new".into(), ..AuthUser::default() };
    change(&mut store, AuthChange::SetPassword(password)).unwrap();
    assert_eq!(write(&mut store), Err(AuthError::InvalidAuthToken.into()));
    assert_eq!(store.revision().0, 2, "only the one write has a revision");
}

#[test]
fn using_a_lease_needs_write_permission_for_all_its_keys() {
    let (mut store, alice) = store_with_auth();
    change(&mut store, grant("app", Type::Write, b"a", b"b")).unwrap();
    change(&mut store, grant("app", Type::Write, b"c", b"d")).unwrap();
    let lease = Command::Lease(LeaseCommand::Grant { id: 7, ttl_s: 9 });
    for command in [lease, put("a1", 7), put("a2", 7), put("c", 7)] {
        store.apply(&command.with_user(alice)).result.unwrap();
    }
    store.apply(&put("b", 7).with_user(UserId::SERVER)).result.unwrap();
    let [renew, revoke] = [LeaseCommand::Renew(vec![1, 7]), LeaseCommand::Revoke(7)];
    for command in [put("a3", 7), Command::Lease(renew), Command::Lease(revoke.clone())] {
        assert_eq!(
            store.apply(&command.with_user(alice)).result,
            Err(AuthError::PermissionDenied.into())
        );
    }
    store.apply(&put("b", 0).with_user(UserId::SERVER)).result.unwrap();
    store.apply(&Command::Lease(revoke).with_user(alice)).result.unwrap();
    assert_eq!(store.len(), 1);
}

#[test]
fn users_and_roles_are_bounded_and_a_snapshot_has_them_all() {
    let (mut store, _) = store_with_auth();
    let long = |number: usize, len: usize| format!("{number:0len$}");
    let error = add_user(&mut store, &long(0, MAX_NAME_BYTES + 1), "app");
    assert_eq!(error, Err(AuthError::LongName.into()));
    let grant =
        |role: usize, key| grant(&long(role, 1), Type::Read, long(key, 4096).as_bytes(), b"");
    let fill = |store: &mut Store, role| {
        change(store, AuthChange::AddRole(long(role, 1)))?;
        (0..).try_for_each(|key| change(store, grant(role, key)).map(drop))
    };
    let ends: Vec<_> = (0..33).map(|role| fill(&mut store, role)).collect();
    assert_eq!(ends[0], Err(AuthError::TooManyPermissions.into()));
    assert_eq!(ends[32], Err(AuthError::TooManyUsers.into()));

    let mut view = store.open_snapshot(ReaderKind::Snapshot);
    let mut copy = Store::new(2, 8);
    while let Some(part) = store.next_page(&mut view, 1).unwrap().auth {
        copy.load_auth(*part);
    }
    assert!(copy.auth().snapshot_parts() == store.auth().snapshot_parts());
    assert_eq!(copy.auth().memory_bytes(), store.auth().memory_bytes());
    (0..33).for_each(|role| _ = change(&mut store, AuthChange::DeleteRole(long(role, 1))));
    assert_eq!(store.auth().memory_bytes(), store_with_auth().0.auth().memory_bytes());
}

#[test]
fn an_import_needs_root_if_access_control_is_on() {
    let user = |name: &'static str| authpb::User {
        name: name.into(),
        roles: vec!["z".into(), ROOT.into(), "a".into()],
        ..Default::default()
    };
    let error = AuthStore::import(true, 5, vec![user("alice")], Vec::new()).unwrap_err();
    assert_eq!(error, "auth is on, but etcdserver: root user does not exist");
    let auth = AuthStore::import(true, 5, vec![user("alice"), user(ROOT)], Vec::new()).unwrap();
    assert_eq!(
        (auth.is_enabled(), auth.revision(), auth.snapshot_parts()[0].users.len()),
        (true, 5, 2)
    );
    assert!(
        AuthStore::import(false, 1, Vec::new(), Vec::new()).unwrap().snapshot_parts().is_empty()
    );
}

#[test]
fn a_lease_check_visits_one_key_if_many_roles_grant_adjacent_ranges() {
    let (mut store, alice) = store_with_auth();
    let key = |number: usize| format!("k{number:04}");
    store.apply(&Command::Lease(LeaseCommand::Grant { id: 7, ttl_s: 9 }).with_user(UserId::SERVER));
    for number in 0..1000 {
        let role = format!("r{}", number % 50);
        if change(&mut store, AuthChange::AddRole(role.clone())).is_ok() {
            let grant = pb::AuthUserGrantRoleRequest { user: "alice".into(), role: role.clone() };
            change(&mut store, AuthChange::GrantRole(grant)).unwrap();
        }
        let start = key(number);
        let end = key(number + 1);
        change(&mut store, grant(&role, Type::Write, start.as_bytes(), end.as_bytes())).unwrap();
        store.apply(&put(start.leak(), 7).with_user(UserId::SERVER)).result.unwrap();
    }
    let renew = Command::Lease(LeaseCommand::Renew(vec![7; 20])).with_user(alice);
    let before = store.work();
    assert_eq!(store.apply(&renew).result, Ok(CommandEffect::Unchanged));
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
        let (mut store, alice) = store_with_auth();
        change(&mut store, AuthChange::AddRole("other".into())).unwrap();
        let second = pb::AuthUserGrantRoleRequest { user: "alice".into(), role: "other".into() };
        change(&mut store, AuthChange::GrantRole(second)).unwrap();
        for ((key, end), is_app) in &grants {
            // Fill the cache of merged ranges before the grant, which must then invalidate it.
            let _ = store.auth().permissions(alice).unwrap().check(KeyAccess::Read, key, end);
            change(&mut store, grant(if *is_app { "app" } else { "other" }, Type::Read, key, end)).unwrap();
        }
        let has = |(start, end): &(Vec<u8>, Vec<u8>), key: &Vec<u8>| match **end {
            [] => key == start,
            [0] => key >= start,
            _ => key >= start && key < end,
        };
        // These are all keys of up to three bytes from 0..4. Any gap between the generated ranges
        // contains one of them.
        let keys = (0..64u8).flat_map(|n| (1..4).map(move |len| [n / 16, n / 4 % 4, n % 4][..len].to_vec()));
        let expected = keys.filter(|key| has(&asked, key)).all(|key| grants.iter().any(|it| has(&it.0, &key)));
        let permissions = store.auth().permissions(alice).unwrap();
        prop_assert_eq!(permissions.check(KeyAccess::Read, &asked.0, &asked.1).is_ok(), expected);
        prop_assert!(permissions.check(KeyAccess::Write, &asked.0, &asked.1).is_err());
    }
}
