//! Tests of failed calls and their statuses.

use bytes::Bytes;
use http::Request;

use super::backend::{HELD, HELD_CALLS, RELEASE};
use super::client::{Client, framed, get_request};
use super::{eventually, with_limits, with_server};
use crate::proto::api;
use crate::service::ClientLimits;

const INVALID_ARGUMENT: u16 = 3;
const DEADLINE_EXCEEDED: u16 = 4;
const NOT_FOUND: u16 = 5;
const RESOURCE_EXHAUSTED: u16 = 8;
const UNIMPLEMENTED: u16 = 12;
const INTERNAL: u16 = 13;

#[test]
fn a_failure_is_one_headers_frame_with_message_and_details() {
    with_server(|addr| async move {
        let answer = Client::connect(addr).await.get("missing").await;
        assert_eq!((answer.http_status, answer.grpc_status()), (200, NOT_FOUND));
        assert_eq!(answer.grpc_message(), "the key has no value");
        assert!(answer.messages.is_empty());
        assert!(answer.headers.contains_key("grpc-status-details-bin"));
    });
}

#[test]
fn a_method_that_does_not_exist_is_unimplemented_and_named() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        for path in ["/api.KV/Watch", "/no.Such/Method", "/"] {
            let answer = client.call(path, &()).await;
            assert_eq!(answer.grpc_status(), UNIMPLEMENTED);
            assert!(answer.grpc_message().ends_with(path));
        }
    });
}

#[test]
fn the_rejection_of_a_compressed_request_lists_the_supported_encodings() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let call = client.open("/api.KV/Get", &[("grpc-encoding", "zstd")]).await;
        let answer = call.finish(framed(&get_request("key"))).await;
        assert_eq!(answer.grpc_status(), UNIMPLEMENTED);
        assert!(answer.grpc_message().contains("zstd"));
        assert_eq!(answer.headers["grpc-accept-encoding"], "identity,gzip");
    });
}

#[test]
fn a_request_that_is_not_grpc_gets_an_http_status() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let get = Request::get("http://server/api.KV/Get").body(()).unwrap();
        let answer = client.send(get).await.finish(Bytes::new()).await;
        assert_eq!((answer.http_status, answer.headers["allow"].to_str().unwrap()), (405, "POST"));
        let json = Request::post("http://server/api.KV/Get")
            .header("content-type", "application/json")
            .body(())
            .unwrap();
        assert_eq!(client.send(json).await.finish(Bytes::new()).await.http_status, 415);
    });
}

#[test]
fn a_message_over_the_limit_is_rejected_after_its_prefix() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let mut call = client.open("/api.KV/Set", &[]).await;
        let mut prefix = vec![0];
        prefix.extend((ClientLimits::MAX_MESSAGE_BYTES as u32 + 1).to_be_bytes());
        call.body.send_data(prefix.into(), false).unwrap();
        assert_eq!(call.read_response().await.grpc_status(), RESOURCE_EXHAUSTED);
    });
}

#[test]
fn a_unary_call_takes_exactly_one_whole_message() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let one = framed(&get_request("key"));
        let bodies = [Bytes::new(), [one.clone(), one.clone()].concat().into(), one.slice(..7)];
        for body in bodies {
            let answer = client.open("/api.KV/Get", &[]).await.finish(body).await;
            assert_eq!(answer.grpc_status(), INTERNAL, "{}", answer.grpc_message());
        }
        let malformed = Bytes::from_static(&[0, 0, 0, 0, 2, 0xff, 0xff]);
        let answer = client.open("/api.KV/Get", &[]).await.finish(malformed).await;
        assert_eq!(answer.grpc_status(), INVALID_ARGUMENT);
    });
}

#[test]
fn a_deadline_ends_a_call_and_its_late_reply_is_dropped() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let late_get = client.open("/api.KV/Get", &[("grpc-timeout", "20m")]).await;
        let answer = late_get.finish(framed(&get_request(HELD))).await;
        assert_eq!(answer.grpc_status(), DEADLINE_EXCEEDED);
        assert!(answer.grpc_message().contains("nothing was changed"));

        let late_set = client.open("/api.KV/Set", &[("grpc-timeout", "20000u")]).await;
        let request = api::SetRequest { key: HELD.to_owned(), value: Bytes::new() };
        let answer = late_set.finish(framed(&request)).await;
        assert_eq!(answer.grpc_status(), DEADLINE_EXCEEDED);
        assert!(answer.grpc_message().contains("may or may not"));

        let unfinished = client.open("/api.KV/Set", &[("grpc-timeout", "20m")]).await;
        let answer = unfinished.read_response().await;
        assert_eq!(answer.grpc_status(), DEADLINE_EXCEEDED);
        assert!(answer.grpc_message().contains("nothing was changed"));

        assert_eq!(client.set(RELEASE, "").await.grpc_status(), 0);
        assert_eq!(client.counter(HELD_CALLS).await, 0);
    });
}

#[test]
fn a_call_with_a_timeout_of_zero_fails_at_once() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let call = client.open("/api.KV/Get", &[("grpc-timeout", "0n")]).await;
        assert_eq!(call.finish(framed(&get_request(HELD))).await.grpc_status(), DEADLINE_EXCEEDED);
    });
}

#[test]
fn cancelled_calls_count_until_the_service_ends_them() {
    with_limits(
        ClientLimits { buffer_bytes: 8195 << 10, ..ClientLimits::default() },
        |addr| async move {
            let client = Client::connect(addr).await;
            let round = 512;
            // The first client will reach its limit of open calls, so the counters are read from
            // another address.
            let other = Client::connect_from([127, 0, 0, 2].into(), addr).await;
            for rounds in 1..=4 {
                let mut calls = Vec::new();
                for _ in 0..round {
                    let mut call = client.open("/api.KV/Get", &[]).await;
                    call.body.send_data(framed(&get_request(HELD)), true).unwrap();
                    calls.push(call);
                }
                eventually(&other, HELD_CALLS, rounds * round).await;
                for call in &mut calls {
                    call.body.send_reset(h2::Reason::CANCEL);
                }
            }
            let rejected = client.get("key").await;
            assert_eq!(rejected.grpc_status(), RESOURCE_EXHAUSTED, "{}", rejected.grpc_message());
            other.set(RELEASE, "").await;
            assert_eq!(client.get("key").await.grpc_status(), NOT_FOUND);
        },
    );
}

#[test]
fn unfinished_messages_are_kept_within_a_budget() {
    let limits = ClientLimits {
        request_bytes: 190 << 10,
        buffer_bytes: 50 << 10,
        ..ClientLimits::default()
    };
    with_limits(limits, |addr| async move {
        let client = Client::connect(addr).await;
        let message = framed(&api::SetRequest { key: "k".into(), value: vec![0; 60 << 10].into() });
        let mut first = client.open("/api.KV/Set", &[]).await;
        first.body.send_data(message.slice(..message.len() - 1), false).unwrap();
        let mut second = client.open("/api.KV/Set", &[]).await;
        second.body.send_data(message.slice(..message.len() - 1), false).unwrap();
        // The second call must wait for the first one, and is rejected because no buffer budget is
        // left for the bytes that it has already sent.
        let rejected = second.read_response().await;
        assert_eq!(rejected.grpc_status(), RESOURCE_EXHAUSTED);
        // The first call still succeeds and then releases its part of the budget.
        let first = first.finish(message.slice(message.len() - 1..)).await;
        assert_eq!(first.grpc_status(), 0);
        let again = client.set("k", vec![0; 60 << 10]).await;
        assert_eq!(again.grpc_status(), 0);
    });
}
