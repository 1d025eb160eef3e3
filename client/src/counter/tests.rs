//! Tests the retries of adds and renewals, against a fake server that fails as each test asks.

use std::assert_matches;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use tonic::{Code, Status};

use super::*;
use crate::proto::etcdserverpb::response_op::Response;
use crate::proto::etcdserverpb::{RangeResponse, ResponseOp};
use crate::proto::v1::RenewResponse;
use crate::{Options, PutRequest, fake};

const EXTENDED_TXN: &str = "/mokv.v1.KV/Txn";
const MINUTE: Duration = Duration::from_mins(1);

/// The paths of the calls for keys that a server has received.
type ReceivedPaths = Arc<Mutex<Vec<String>>>;

/// Returns a client of a server that responds to extended transactions with `replies`. The server
/// lacks all other methods, and that one too after the last reply.
async fn start(
    replies: impl IntoIterator<Item = Result<TxnResponse, Status>>,
) -> (Client, ReceivedPaths) {
    let replies = Arc::new(Mutex::new(VecDeque::from_iter(replies)));
    let received = ReceivedPaths::default();
    let paths = Arc::clone(&received);
    let addr = fake::serve(move |call| {
        let path = call.uri().path();
        if path == EXTENDED_TXN || path.starts_with("/etcdserverpb.KV/") {
            paths.lock().unwrap().push(path.to_owned());
        }
        let reply = if path == EXTENDED_TXN { replies.lock().unwrap().pop_front() } else { None };
        async move {
            match reply {
                Some(Ok(response)) => fake::unary(call, move |()| response.clone()).await,
                Some(Err(status)) => status.into_http(),
                None => fake::unimplemented(),
            }
        }
    });
    let options = Options { timeout: MINUTE, try_timeout: MINUTE, ..Options::default() };
    (Client::new([addr.await], options).unwrap(), received)
}

fn unknown(code: Code) -> Result<TxnResponse, Status> {
    Err(fake::status(code, Some("unknown")))
}

fn response_of(results: impl IntoIterator<Item = Response>) -> Result<TxnResponse, Status> {
    let responses = results.into_iter().map(|result| ResponseOp { response: Some(result) });
    Ok(TxnResponse { responses: responses.collect(), ..TxnResponse::default() })
}

/// Returns the response to a repeat that finds this receipt at revision 5, and this counter.
fn repeat(receipt: &str, counter: &str, revision: i64) -> Result<TxnResponse, Status> {
    response_of([(receipt, 5), (counter, revision)].map(|(value, mod_revision)| {
        let pair = KeyValue { value: value.to_owned().into(), mod_revision, ..<_>::default() };
        Response::ResponseRange(RangeResponse { kvs: vec![pair], ..<_>::default() })
    }))
}

fn once() -> AddOptions {
    AddOptions::default().idempotency_key("id")
}

#[tokio::test]
async fn an_add_with_an_unknown_outcome_is_not_repeated() {
    let (client, received) = start([Code::Unavailable; 2].map(unknown)).await;
    assert_matches!(client.add("k", 7).await, Err(Error::OutcomeUnknown { .. }));
    let bounded = client.add_with("k", 7, AddOptions::default().max(9)).await;
    assert_matches!(bounded, Err(Error::OutcomeUnknown { .. }));
    assert_eq!(*received.lock().unwrap(), [EXTENDED_TXN; 2]);
}

#[tokio::test]
async fn a_renewal_is_repeated_after_an_unknown_outcome() {
    let renewal = Response::ResponseRenew(RenewResponse { header: None, exists: true, ttl: 60 });
    let (client, _) = start([unknown(Code::Unavailable), response_of([renewal])]).await;
    assert_eq!(client.renew_key("k").await, Ok(Some(MINUTE)));
}

#[tokio::test]
async fn an_add_with_a_receipt_is_repeated_after_any_unknown_outcome() {
    let failures = [Code::Unavailable, Code::Internal].map(unknown);
    let (client, received) = start(failures.into_iter().chain([repeat("added 7 k", "9", 5)])).await;
    let applied = AddOutcome::AlreadyApplied { sum: Some(9), revision: 5 };
    assert_eq!(client.add_with("k", 7, once()).await, Ok(applied));
    assert_eq!(*received.lock().unwrap(), [EXTENDED_TXN; 3]);
}

#[tokio::test]
async fn a_rejected_retry_leaves_the_outcome_of_the_first_attempt_unknown() {
    for code in [Code::InvalidArgument, Code::PermissionDenied, Code::Unimplemented] {
        let rejection = || Err(fake::status(code, Some("not_done")));
        let (client, _) = start([rejection(), unknown(Code::Unavailable), rejection()]).await;
        let at_once = client.add_with("k", 7, once()).await;
        assert_matches!(at_once, Err(Error::Invalid { .. } | Error::Other { .. }));
        assert_matches!(client.add_with("k", 7, once()).await, Err(Error::OutcomeUnknown { .. }));
    }
}

#[tokio::test]
async fn a_repeat_keeps_its_outcome_if_the_history_cannot_be_read() {
    let (client, _) = start([repeat("added 7 k", "20", 6), repeat("rejected 7 k", "20", 6)]).await;
    let applied = AddOutcome::AlreadyApplied { sum: None, revision: 5 };
    assert_eq!(client.add_with("k", 7, once()).await, Ok(applied));
    assert_eq!(client.add_with("k", 7, once()).await, Ok(AddOutcome::OutOfBounds { value: 20 }));
}

#[tokio::test]
async fn invalid_options_are_rejected_before_anything_is_sent() {
    let (client, received) = start([]).await;
    for (options, cause) in [
        (AddOptions::default().min(2).max(1), "minimum 2 is greater than the maximum 1"),
        (AddOptions::default().ttl(Duration::ZERO), "TTL is zero"),
        (AddOptions::default().idempotency_key(""), "idempotency key is empty"),
        (once().receipt_ttl(Duration::ZERO), "at least 120s"),
        (once().receipt_ttl(Duration::from_secs(119)), "at least 120s"),
    ] {
        let result = client.add_with("k", 1, options).await;
        assert_matches!(result, Err(Error::Invalid { message }) if message.contains(cause));
    }
    let endless = client.set_with_ttl("k", "v", Duration::ZERO).await;
    assert_matches!(endless, Err(Error::Invalid { .. }));
    assert!(received.lock().unwrap().is_empty());
}

#[test]
fn an_unlimited_timeout_ends_long_before_the_default_receipt() {
    let receipt =
        AddReceipt::new(b"id", AddRequest::new("k", 1), None, crate::options::MAX_TIMEOUT);
    assert_eq!(receipt.unwrap().max_retry_time(), Duration::from_hours(12));
}

#[tokio::test]
async fn no_extension_reaches_a_method_of_etcd() {
    let (client, received) = start([]).await;
    // Spawning the calls also checks that their futures are `Send`.
    let calls = tokio::spawn(async move {
        assert_eq!(client.get_many([""; 0]).await, Ok(Vec::new()));
        assert_eq!(client.lease_ttls(&[]).await, Ok(Vec::new()));
        [
            client.add("k", 1).await.err(),
            client.add_with("k", 1, once()).await.err(),
            client.set_with_ttl("k", "v", MINUTE).await.err(),
            client.send_put(PutRequest::new("k", "v").with_version(2)).await.err(),
            client.get_and_renew("k").await.err(),
            client.renew_key("k").await.err(),
        ]
    });

    for error in calls.await.unwrap().map(Option::unwrap) {
        assert!(error.is_unsupported() && error.to_string().contains("only mökv"), "{error}");
    }
    assert_eq!(*received.lock().unwrap(), [EXTENDED_TXN; 6]);
}

#[test]
fn only_decimal_integers_are_numbers() {
    let numbers = [&b" 41\r\n"[..], b"+007", b"-9223372036854775808"].map(parse_number);
    assert_eq!(numbers, [Some(41), Some(7), Some(i64::MIN)]);
    for bad in [&b""[..], b"1.0", b"1 2", b"0x1", b"1\0", b"\xff", b"9223372036854775808"] {
        assert_eq!(parse_number(bad), None, "{bad:?}");
    }
}
