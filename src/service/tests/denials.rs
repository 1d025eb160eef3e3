//! Tests the details that a caller gets when a permission is denied.

use super::auth::{ROOT, grant, with_auth_and_limits};
use super::*;
use crate::proto::authpb::permission::Type;
use crate::proto::v3lockpb::LockRequest;
use crate::types::UserNameHash;

fn range(key: &'static str, end: &'static str) -> Request {
    Request::Range(RangeRequest { key: key.into(), range_end: end.into(), ..Default::default() })
}

fn put_of(key: impl Into<Bytes>, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), lease, ..Default::default() }
}

#[test]
fn a_denial_names_the_user_and_the_keys_of_its_request_but_no_others() {
    let (mut solo, alice) = with_auth_and_limits(ClientLimits::default());
    for request in [
        grant(Type::Read, "r", "s"),
        Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 1 }),
        Request::LeaseGrant(pb::LeaseGrantRequest { ttl: 60, id: 2 }),
        Request::Put(put_of("secret", 1)),
    ] {
        solo.call_as(ROOT, request).unwrap();
    }

    let mut second = pb::TxnRequest::default();
    for key in ["k", "x"] {
        second.failure.push(pb::RequestOp { request: Some(Operation::RequestPut(put_of(key, 0))) });
    }
    let long = format!("may not write the key \"{}\"...", "x".repeat(128));
    for (request, lack) in [
        (range("x", ""), r#"may not read the key "x""#),
        (range("x/", "x0"), r#"may not read all keys with the prefix "x/""#),
        (range("k", "m"), r#"may not read all keys from "k" to "m""#),
        (range("k", "\0"), r#"may not read all keys from "k" on"#),
        (Request::List(()), "may not read all keys"),
        (Request::Txn(second), r#"may not write the key "x""#),
        (Request::Put(put_of(&b"\"\x1b\xff"[..], 0)), r#"may not write the key "\"\x1b\xff""#),
        (Request::Put(put_of("x".repeat(4_000), 0)), &long),
        (Request::Put(put_of("k", 1)), "may not use every key of the lease"),
        (
            Request::Lock(LockRequest { name: "r".into(), lease: 2 }),
            r#"may not write all keys with the prefix "r/""#,
        ),
        (Request::UserList(Default::default()), "lacks the role root"),
    ] {
        assert!(solo.call_as(alice.clone(), request).is_err(), "{lack}");
        assert_eq!(solo.denials.pop(), Some(format!("user \"alice\" {lack}")));
    }

    let stranger = CallerCredential::CertificateName(UserNameHash::of("mallory").into());
    assert!(solo.call_as(stranger, range("k", "")).is_err());
    assert_eq!(solo.denials, ["the certificate or the token names no user"]);
}

#[test]
fn the_message_of_etcd_stays_exact_and_logs_get_no_detail() {
    const TEXT: &str = "etcdserver: permission denied";
    let error = Error::Denied("what".to_owned());
    let [native, etcd] = [ApiFamily::Native, ApiFamily::Etcd].map(|api| error.status(api));

    assert_eq!([&error.to_string(), &etcd.message], [TEXT; 2]);
    assert_eq!(native.message, format!("{TEXT}: what"));
    assert_eq!((etcd.code, etcd.reason), (GrpcCode::PermissionDenied, "PERMISSION_DENIED"));
    assert_eq!(etcd.metadata, Some(("detail", "what".to_owned())));
}
