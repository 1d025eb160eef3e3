//! Tests `await-auth`, which blocks key access to a new store until access control is on.
//! `tests/process/auth.rs` tests it on real servers, also over HTTP.

use super::auth::{ROOT, enable_auth};
use super::shards::filled;
use super::*;
use crate::store::AuthError::UserEmpty;

fn awaiting() -> ClientLimits {
    ClientLimits { await_auth: true, bcrypt_cost: 4, ..ClientLimits::default() }
}

#[test]
fn a_new_store_rejects_all_key_access_but_is_ready() {
    let mut solo = ready(awaiting());
    let has_keys = |method: &&Method| {
        method.properties().permission == RequiredPermission::Keys
            || [Method::Watch, Method::Snapshot].contains(method)
    };
    let empty = |method: &Method| method.decode(Bytes::new(), TxnLimits::DEFAULT).unwrap();
    let mut requests = Vec::from_iter(Method::VARIANTS.iter().filter(has_keys).map(empty));
    requests.push(Request::Range(RangeRequest { serializable: true, ..all_keys() }));

    for head in [HEAD, CallHead { is_pipelined: true, ..HEAD }] {
        for (request, answer) in requests.iter().zip(solo.call_all(head.clone(), requests.clone()))
        {
            assert_eq!(answer, Err(Error::AwaitingAuth), "{request:?}");
        }
    }
    assert!(solo.service.is_ready());
    assert_eq!(solo.call::<()>(Request::MemberList(Default::default())), Ok(()));
}

#[test]
fn batched_gets_and_grouped_writes_are_rejected_too() {
    let mut server = filled(awaiting(), 0, 0);
    let errors = vec![Err(Error::AwaitingAuth); 50];

    server.put(&HEAD, 0..50, 1);
    assert_eq!(Vec::from_iter(server.answers_within(5).into_values()), errors);
    for is_stale in [false, true] {
        server.get(&HEAD, 50, is_stale);
        assert_eq!(Vec::from_iter(server.answers_within(5).into_values()), errors);
    }
    assert!(server.solo.service.replica().store().is_empty());
}

#[test]
fn access_control_opens_the_store_and_the_first_key_keeps_it_open() {
    let write = || Request::Put(put(0, 1));
    let disable = || Request::AuthDisable(Default::default());
    let (mut solo, _) = enable_auth(ready(awaiting()));
    assert_eq!(solo.call::<()>(write()), Err(UserEmpty.into()));

    solo.call_as(ROOT, disable()).unwrap();
    assert_eq!(solo.call::<()>(write()), Err(Error::AwaitingAuth));

    solo.call_as(ROOT, Request::AuthEnable(Default::default())).unwrap();
    let alice = solo.login("alice", "secret").unwrap();
    let delete = pb::DeleteRangeRequest { key: put(0, 1).key, ..Default::default() };
    solo.call_as(alice.clone(), write()).unwrap();
    solo.call_as(alice, Request::DeleteRange(delete)).unwrap();
    solo.call_as(ROOT, disable()).unwrap();
    assert_eq!(solo.call::<()>(write()), Ok(()));
}
