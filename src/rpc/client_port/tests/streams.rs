//! Tests of streamed responses.

use bytes::Bytes;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::{BROKEN, CHUNKS_SENT, CLOSED_CALLS, DRAIN, ENDLESS};
use super::client::{Client, Messages, framed};
use super::hostile::PREFACE;
use super::{eventually, with_limits, with_server};
use crate::proto::api;
use crate::proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use crate::proto::grpc::health::v1::{HealthCheckRequest, HealthCheckResponse};
use crate::proto::grpc::reflection::v1 as reflection;
use crate::service::ClientLimits;
use reflection::server_reflection_request::MessageRequest;
use reflection::server_reflection_response::MessageResponse;

const SERVING: i32 = 1;
const NOT_SERVING: i32 = 2;
const SERVICE_UNKNOWN: i32 = 3;

#[test]
fn a_list_holds_every_key_with_its_value_and_revision() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        for number in 0..300 {
            client.set(&format!("key-{number:03}"), vec![number as u8; number]).await;
        }
        let answer = client.call("/api.KV/List", &()).await;
        assert_eq!((answer.grpc_status(), answer.messages.len()), (0, 300));
        for (number, message) in answer.messages.into_iter().enumerate() {
            let item = api::GetResponse::decode(message).unwrap();
            assert_eq!(item.key, format!("key-{number:03}"));
            assert_eq!(item.value, vec![number as u8; number]);
            assert_eq!(item.revision, number as u64 + 2);
        }
    });
}

#[test]
fn an_empty_list_is_a_success_without_messages() {
    with_server(|addr| async move {
        let answer = Client::connect(addr).await.call("/api.KV/List", &()).await;
        assert_eq!((answer.grpc_status(), answer.messages.len()), (0, 0));
    });
}

#[test]
fn a_slow_client_makes_the_producer_wait_and_a_cancel_stops_it() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        client.set(ENDLESS, vec![0; 100 << 10]).await;
        let mut call = client.open("/api.KV/List", &[]).await;
        call.body.send_data(framed(&()), true).unwrap();
        let response = call.response.await.unwrap();
        // The client's window is 64 KiB, so no chunk of 100 KiB passes until the client reads.
        eventually(&client, CHUNKS_SENT, 1).await;
        for _ in 0..100 {
            assert_eq!(client.counter(CHUNKS_SENT).await, 1);
        }
        drop((call.body, response));
        eventually(&client, CLOSED_CALLS, 1).await;
    });
}

#[test]
fn a_list_that_fails_sends_its_status_after_the_first_items() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        client.set(ENDLESS, "value").await;
        client.set(BROKEN, "value").await;
        let answer = client.call("/api.KV/List", &()).await;
        assert_eq!((answer.grpc_status(), answer.messages.len()), (14, 1));
        assert!(!answer.headers.contains_key("grpc-status"), "the status came with the headers");
    });
}

#[test]
fn a_deadline_ends_a_list() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        client.set(ENDLESS, "value").await;
        let call = client.open("/api.KV/List", &[("grpc-timeout", "50m")]).await;
        assert_eq!(call.finish(framed(&())).await.grpc_status(), 4);
        eventually(&client, CLOSED_CALLS, 1).await;
    });
}

async fn check(client: &Client, service: &str) -> Result<i32, u16> {
    let request = HealthCheckRequest { service: service.to_owned() };
    let answer = client.call("/grpc.health.v1.Health/Check", &request).await;
    match answer.grpc_status() {
        0 => Ok(answer.only::<HealthCheckResponse>().status),
        code => Err(code),
    }
}

async fn watch(client: &Client, service: &str) -> Messages {
    let request = HealthCheckRequest { service: service.to_owned() };
    let mut call = client.open("/grpc.health.v1.Health/Watch", &[]).await;
    call.body.send_data(framed(&request), true).unwrap();
    call.messages().await.2
}

async fn next_health(watch: &mut Messages) -> i32 {
    HealthCheckResponse::decode(watch.next().await.unwrap()).unwrap().status
}

#[test]
fn a_health_check_reports_the_state_of_each_service() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        for service in ["", "liveness", "readiness", "startup"] {
            assert_eq!(check(&client, service).await, Ok(SERVING), "{service:?}");
        }
        client.set(DRAIN, "").await;
        assert_eq!(check(&client, "").await, Ok(NOT_SERVING));
        assert_eq!(check(&client, "liveness").await, Ok(SERVING));
        assert_eq!(check(&client, "api.KV").await, Ok(NOT_SERVING));
        assert_eq!(check(&client, "no.Service").await, Err(5));
    });
}

#[test]
fn a_health_watch_reports_the_current_state_and_each_change() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let mut readiness = watch(&client, "readiness").await;
        assert_eq!(next_health(&mut readiness).await, SERVING);
        client.set(DRAIN, "").await;
        assert_eq!(next_health(&mut readiness).await, NOT_SERVING);
        // A watch of an unknown service stays open instead of failing, because a later version may
        // have that service.
        assert_eq!(next_health(&mut watch(&client, "nothing").await).await, SERVICE_UNKNOWN);
    });
}

fn reflection_request(request: MessageRequest) -> Bytes {
    framed(&reflection::ServerReflectionRequest {
        host: String::new(),
        message_request: Some(request),
    })
}

#[test]
fn reflection_answers_each_request_of_a_stream_in_both_versions() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        for version in ["v1", "v1alpha"] {
            let path = format!("/grpc.reflection.{version}.ServerReflection/ServerReflectionInfo");
            let mut call = client.open(&path, &[]).await;
            let list = reflection_request(MessageRequest::ListServices("*".to_owned()));
            call.body.send_data(list, false).unwrap();
            let mut body = call.body;
            let (parts, stream) = call.response.await.unwrap().into_parts();
            assert_eq!(parts.status, 200);
            let mut messages = Messages::new(stream);
            let answer = messages.next().await.unwrap();
            let answer = reflection::ServerReflectionResponse::decode(answer).unwrap();
            let Some(MessageResponse::ListServicesResponse(list)) = answer.message_response else {
                panic!("{answer:?}")
            };
            assert_eq!(list.service.len(), 15);
            for service in list.service {
                assert_eq!(check(&client, &service.name).await, Ok(SERVING), "{}", service.name);
            }

            let symbol = MessageRequest::FileContainingSymbol("api.KV".to_owned());
            body.send_data(reflection_request(symbol), true).unwrap();
            let answer = messages.next().await.unwrap();
            let answer = reflection::ServerReflectionResponse::decode(answer).unwrap();
            let Some(MessageResponse::FileDescriptorResponse(files)) = answer.message_response
            else {
                panic!("{answer:?}")
            };
            assert_eq!(files.file_descriptor_proto.len(), 2);
            assert_eq!((messages.next().await, messages.grpc_status().await), (None, 0));
        }
    });
}

#[test]
fn a_bidirectional_stream_takes_many_windows_of_small_and_large_messages() {
    with_limits(ClientLimits::new(0, 1), |addr| async move {
        let mut call = Client::connect(addr).await.open("/etcdserverpb.Watch/Watch", &[]).await;
        for number in 0..3000 {
            let key = vec![b'k'; if number % 500 == 1 { 20_000 } else { 1 }].into();
            let create =
                RequestUnion::CreateRequest(pb::WatchCreateRequest { key, ..Default::default() });
            call.body
                .send_data(
                    framed(&pb::WatchRequest { request_union: Some(create) }),
                    number == 2999,
                )
                .unwrap();
        }
        let mut messages = call.messages().await.2;
        for id in 0..3000 {
            let response = pb::WatchResponse::decode(messages.next().await.unwrap()).unwrap();
            assert_eq!((response.watch_id, response.created), (id, true));
        }
    });
}

#[test]
fn a_call_that_begins_before_the_settings_gets_more_window() {
    const WINDOW_UPDATE: u8 = 8;
    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let [.., high, low] = payload.len().to_be_bytes();
        [&[0, high, low, kind, flags, 0, 0, 0, stream], payload].concat()
    }
    async fn await_frame(socket: &mut TcpStream, kind: u8) {
        let mut head = [0; 9];
        while (head[3], head[8]) != (kind, 1) {
            socket.read_exact(&mut head).await.unwrap();
            let len = u16::from_be_bytes([head[1], head[2]]);
            socket.read_exact(&mut vec![0; len.into()]).await.unwrap();
        }
    }
    with_limits(ClientLimits::new(0, 1), |addr| async move {
        let headers = b"\x83\x86\x04\x19/etcdserverpb.Watch/Watch\x0f\x10\x10application/grpc";
        // The request exceeds the stream window from the server's SETTINGS, but is too small to
        // trigger a WINDOW_UPDATE for HTTP/2's default window.
        let create = pb::WatchCreateRequest { key: vec![b'k'; 9_000].into(), ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let call = [PREFACE, &frame(1, 4, 1, headers), &frame(0, 0, 1, &framed(&request))].concat();
        let mut socket = TcpStream::connect(addr).await.unwrap();
        socket.write_all(&call).await.unwrap();
        await_frame(&mut socket, 0).await;
        socket.write_all(&frame(4, 1, 0, &[])).await.unwrap();
        await_frame(&mut socket, WINDOW_UPDATE).await;
    });
}

#[test]
fn a_burst_of_large_requests_waits_in_its_client_when_memory_is_small() {
    with_limits(ClientLimits::new(0, 1), |addr| async move {
        let client = Client::connect(addr).await;
        let value = Bytes::from(vec![0; 100_000]);
        let mut calls = tokio::task::JoinSet::new();
        for (client, value) in std::iter::repeat_n((client, value), 400) {
            calls.spawn(async move { client.set("k", value).await.grpc_status() });
        }
        assert_eq!(calls.join_all().await, [0; 400]);
    });
}
