//! Tests adds, and the ways in which the extensions of `mokv.v1.KV/Txn` reach the store.

use super::auth::{ROOT, grant, with_auth_and_limits};
use super::plain_keys::plain;
use super::shards::filled;
use super::*;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb::compare::TargetUnion;
use crate::proto::etcdserverpb::response_op::Response as Answer;
use crate::store::AuthError::PermissionDenied;
use crate::store::StoreError;

fn extended_puts() -> [pb::PutRequest; 3] {
    [
        pb::PutRequest { ttl: Some(60), ..put(0, 1) },
        pb::PutRequest { ttl: Some(60), remaining_ttl: Some(1), ..put(0, 1) },
        pb::PutRequest { version: Some(7), ..put(0, 1) },
    ]
}

/// Returns a valid transaction for each extension. The first only reads, and the last is too large
/// for its connection to encode it.
pub(super) fn extended_requests() -> Vec<pb::TxnRequest> {
    let of = |operation| pb::TxnRequest {
        failure: vec![pb::RequestOp { request: Some(operation) }],
        ..Default::default()
    };
    let target_union = Some(TargetUnion::Number(0));
    let compare = vec![pb::Compare { key: "n".into(), target_union, ..Default::default() }];
    let large = pb::PutRequest { ttl: Some(60), ..put(0, 100_000) };

    let mut requests = vec![pb::TxnRequest { compare, ..Default::default() }];
    requests
        .extend([add_op("n", 1), renew_op("k"), Operation::RequestTxn(of(add_op("n", 1)))].map(of));
    requests.extend(extended_puts().into_iter().chain([large]).map(Operation::RequestPut).map(of));
    requests
}

fn sum_in(response: &pb::TxnResponse) -> i64 {
    let Some(Answer::ResponseAdd(add)) = &response.responses[0].response else {
        panic!("{response:?}")
    };
    add.sum
}

impl SoloCluster {
    fn set(&mut self, key: &str, value: &str) {
        let set = api::SetRequest { key: key.into(), value: value.to_owned().into() };
        self.call_as(ROOT, Request::Set(set)).unwrap();
    }
}

#[test]
fn concurrent_adds_each_get_their_own_sum() {
    let mut solo = ready(ClientLimits::default());
    let responses = solo.call_all(HEAD, vec![extended_txn([add_op("n", 7)]); 50]);

    let sum = |bytes: BytesMut| sum_in(&pb::TxnResponse::decode(bytes).unwrap());
    let sums = Vec::from_iter(responses.into_iter().flatten().map(sum));
    assert_eq!(sums, Vec::from_iter((1..=50).map(|count: i64| 7 * count)));
    assert_eq!(solo.service.replica.get(b"n").unwrap().value(), b"350");
}

#[test]
fn bad_input_gets_its_status_and_changes_nothing() {
    use GrpcCode::{FailedPrecondition, InvalidArgument, OutOfRange};
    let mut solo = ready(ClientLimits::default());
    solo.set("text", "seven");
    solo.set("highest", &i64::MAX.to_string());

    let put_op = |ttl, lease, version| {
        Operation::RequestPut(pb::PutRequest { ttl, lease, version, ..put(1, 1) })
    };
    for (operation, code, reason) in [
        (add_op("text", 1), FailedPrecondition, "NOT_A_NUMBER"),
        (add_op("highest", 1), OutOfRange, "NUMBER_OVERFLOW"),
        (put_op(Some(0), 0, None), InvalidArgument, "INVALID_TTL"),
        (put_op(Some(5), 7, None), InvalidArgument, "TTL_WITH_LEASE"),
        (put_op(None, 0, Some(0)), InvalidArgument, "INVALID_VERSION"),
    ] {
        let error = solo.call::<()>(extended_txn([add_op("n", 1), operation])).unwrap_err();
        assert_eq!(
            (error.code(), error.reason(), error.outcome()),
            (code, reason, WriteOutcome::NotDone)
        );
    }
    assert_eq!(solo.service.replica.store().revision().0, 3);
}

#[test]
fn a_bound_stops_exactly_the_adds_whose_sum_lies_outside_it() {
    const NUMBERS: [i64; 7] = [i64::MIN, i64::MIN + 1, -1, 0, 1, i64::MAX - 1, i64::MAX];
    let mut solo = ready(ClientLimits::default());
    let cases = NUMBERS.into_iter().flat_map(|value| NUMBERS.map(|amount| (value, amount)));

    for ((value, amount), bound) in cases.flat_map(|case| NUMBERS.map(|bound| (case, bound))) {
        let sum = i128::from(value) + i128::from(amount);
        for (name, is_outside) in
            [("min", sum < i128::from(bound)), ("max", sum > i128::from(bound))]
        {
            solo.set("n", &format!(" {value}\n"));
            let target = format!("n?add={amount}&{name}={bound}");
            let found = match solo.http(KeyVerb::Post, &target).map(|reply| reply.result) {
                Ok(KeyResult::Value(_, body)) => body.escape_ascii().to_string(),
                Ok(KeyResult::OutOfBounds { value }) => format!("stays {value}"),
                Err(Error::Store(StoreError::NumberOverflow(_))) => "overflows".to_owned(),
                other => panic!("{other:?}"),
            };
            let expected = match value.checked_add(amount) {
                _ if is_outside => format!("stays {value}"),
                Some(sum) => sum.to_string(),
                None => "overflows".to_owned(),
            };
            assert_eq!(found, expected, "{target} on {value}");
        }
    }
}

#[test]
fn only_the_extended_method_decodes_an_extension() {
    let error_of =
        |method: Method, encoded: Vec<u8>| method.decode(encoded.into(), TxnLimits::DEFAULT).err();
    for request in extended_puts() {
        assert_eq!(error_of(Method::Put, request.encode_to_vec()), Some(Error::MisplacedExtension));
    }
    for request in extended_requests() {
        assert_eq!(error_of(Method::Txn, request.encode_to_vec()), Some(Error::MisplacedExtension));
        assert_eq!(error_of(Method::ExtendedTxn, request.encode_to_vec()), None);
    }
}

#[test]
fn an_add_needs_permission_to_read_and_to_write() {
    let (mut solo, alice) = with_auth_and_limits(ClientLimits::default());
    solo.call_as(ROOT, grant(Type::Read, "r", "")).unwrap();
    solo.call_as(ROOT, grant(Type::Write, "w", "")).unwrap();

    assert_eq!(solo.call_as(alice.clone(), extended_txn([add_op("k", 1)])), Ok(()));
    for key in ["r", "w"] {
        let result = solo.call_as(alice.clone(), extended_txn([add_op(key, 1)]));
        assert_eq!(result, Err(PermissionDenied.into()));
    }
    assert_eq!(
        solo.denials,
        [r#"user "alice" may not write the key "r""#, r#"user "alice" may not read the key "w""#]
    );
}

#[test]
fn extended_writes_form_groups_and_get_the_responses_of_single_ones() {
    let mut server = filled(ClientLimits::default(), 1, 5);
    let mut single = filled(ClientLimits::default(), 1, 5).solo;
    let values = vec![
        extended_txn([add_op("n", 7)]),
        extended_txn([add_op("k00000", 1)]),
        plain(KeyVerb::Post, "n?add=7&max=10"),
        plain(KeyVerb::Put, "session?ttl=60"),
        extended_txn([Operation::RequestPut(pb::PutRequest { version: Some(7), ..put(1, 1) })]),
    ];
    let renewals = vec![plain(KeyVerb::Get, "session?renew"), extended_txn([renew_op("missing")])];

    for (requests, errors) in [(values, 1), (renewals, 0)] {
        for (slot, request) in requests.iter().enumerate() {
            server.input(slot, CallInput::open(HEAD, request.clone()));
        }
        let answers = Vec::from_iter(server.answers_within(2).into_values());
        assert_eq!(answers.iter().filter(|answer| answer.is_err()).count(), errors);
        assert_eq!(answers, single.call_all(HEAD, requests));
    }
    assert_eq!(server.solo.grouped, 6);
    assert!(server.solo.service.holds_no_resources());
}
