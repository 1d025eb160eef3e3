//! Tests that responses in etcd's API have the same frames and trailers as etcd's own responses.

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use http::HeaderMap;
use prost::Message;

use super::super::grpc::framing::{PREFIX_BYTES, framed_bytes};
use super::backend::BROKEN;
use super::client::{Client, Messages, framed};
use super::{with_limits, with_server};
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    DeleteRangeRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, WatchCreateRequest,
    WatchRequest, WatchResponse,
};
use crate::service::ClientLimits;

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";
const FRAME_BYTES: usize = 16 << 10;
/// A window that no test uses up.
const LARGE_WINDOW_BYTES: u32 = 4 << 20;

/// A response whose DATA frames are read one by one.
struct FramedResponse {
    stream: RecvStream,
    _requests: SendStream<Bytes>,
}

impl FramedResponse {
    async fn open(client: &Client, path: &str, agent: &str, body: Vec<u8>) -> FramedResponse {
        let mut call = client.open(path, &[("user-agent", agent)]).await;
        call.body.send_data(body.into(), true).unwrap();
        FramedResponse { stream: call.response.await.unwrap().into_body(), _requests: call.body }
    }

    async fn next(&mut self) -> Bytes {
        let frame = self.stream.data().await.expect("a further frame").unwrap();
        self.stream.flow_control().release_capacity(frame.len()).unwrap();
        frame
    }

    /// Reads one message. Checks that it shares no frame with another message, and that it takes
    /// only one frame if it fits in one.
    async fn message(&mut self) -> Vec<u8> {
        let mut message = self.next().await.to_vec();
        let whole_bytes = framed_bytes(&message);
        while whole_bytes > FRAME_BYTES && message.len() < whole_bytes {
            message.extend(self.next().await);
        }
        assert_eq!(message.len(), whole_bytes);
        message.split_off(PREFIX_BYTES)
    }

    async fn watch_response(&mut self) -> WatchResponse {
        WatchResponse::decode(self.message().await.as_slice()).unwrap()
    }
}

/// Returns the requests that create `count` watches on the prefix `k`.
fn watches(count: usize) -> Vec<u8> {
    let create =
        WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    framed(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).repeat(count)
}

async fn put(client: &Client, key: &str, value_bytes: usize) -> HeaderMap {
    let value = vec![7; value_bytes].into();
    let request = PutRequest { key: key.to_owned().into(), value, ..Default::default() };
    client.call("/etcdserverpb.KV/Put", &request).await.trailers
}

fn names(trailers: &HeaderMap) -> Vec<&str> {
    trailers.keys().map(|name| name.as_str()).collect()
}

#[test]
fn each_message_of_a_stream_has_its_own_frame() {
    // With this many watches, the events of one put exceed both the buffer of `h2` and the socket's
    // send buffer.
    const WATCHES: usize = 40;
    with_server(|addr| async move {
        for agent in ["", "grpc-go/1.83.2"] {
            let client = Client::connect_with_window(addr, LARGE_WINDOW_BYTES).await;
            let mut watch = FramedResponse::open(&client, WATCH, agent, watches(WATCHES)).await;
            for _ in 0..WATCHES {
                assert!(watch.watch_response().await.created);
            }

            // Values of 4 KiB or more are shared with the store instead of copied. The last two
            // sizes need several frames.
            for value_bytes in [1, 1_500, 3_000, 8_192, 16_300, 16_384, 20_000] {
                put(&client, "k", value_bytes).await;
                for _ in 0..WATCHES {
                    let events = watch.watch_response().await.events;
                    assert!(events[0].kv.as_ref().unwrap().value == vec![7; value_bytes]);
                }
            }

            let renewals = framed(&LeaseKeepAliveRequest { id: 1 }).repeat(10);
            let mut renewed = FramedResponse::open(&client, KEEP_ALIVE, agent, renewals).await;
            for _ in 0..10 {
                renewed.message().await;
            }
        }
    });
}

#[test]
fn a_small_message_that_is_made_in_parts_has_one_frame() {
    const KEYS: usize = 40;
    with_limits(
        ClientLimits { keys_per_slice: 2, chunk_bytes: 1 << 10, ..ClientLimits::default() },
        |addr| async move {
            let client = Client::connect(addr).await;
            for key in 0..KEYS {
                put(&client, &format!("k{key}"), 200).await;
            }
            let mut watch = FramedResponse::open(&client, WATCH, "", watches(1)).await;
            assert!(watch.watch_response().await.created);

            let range =
                RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
            let delete =
                DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv: true };
            for (method, request) in [("Range", framed(&range)), ("DeleteRange", framed(&delete))] {
                let path = format!("/etcdserverpb.KV/{method}");
                let mut response = FramedResponse::open(&client, &path, "", request.into()).await;
                assert!(response.message().await.len() > KEYS * 200);
            }
            assert_eq!(watch.watch_response().await.events.len(), KEYS);
        },
    );
}

#[test]
fn messages_pass_a_window_that_is_smaller_than_they_are() {
    const WATCHES: usize = 5;
    with_server(|addr| async move {
        for window_bytes in [3, 100, 5_000] {
            let client = Client::connect_with_window(addr, window_bytes).await;
            // Make one call first, so that the server has applied the client's window setting.
            put(&client, "other", 0).await;
            let watch = FramedResponse::open(&client, WATCH, "", watches(WATCHES)).await;
            let mut messages = Messages::new(watch.stream);
            for _ in 0..WATCHES {
                messages.next().await.unwrap();
            }

            put(&client, "k", 4_500).await;
            for _ in 0..WATCHES {
                let response = WatchResponse::decode(messages.next().await.unwrap()).unwrap();
                assert!(response.events[0].kv.as_ref().unwrap().value == vec![7; 4_500]);
            }
        }
    });
}

#[test]
fn tonic_gets_small_messages_in_few_frames() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let mut watch = FramedResponse::open(&client, WATCH, "tonic/0.14.2", watches(100)).await;
        let frame = watch.next().await;
        assert!(frame.len() > 10 * framed_bytes(&frame));
    });
}

#[test]
fn a_success_ends_with_a_status_and_an_empty_message() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let small = put(&client, "k", 200_000).await;
        let range = RangeRequest { key: "k".into(), ..Default::default() };
        let large = client.call("/etcdserverpb.KV/Range", &range).await.trailers;
        let stream = client.call(KEEP_ALIVE, &LeaseKeepAliveRequest { id: 1 }).await.trailers;

        for trailers in [small, large, stream] {
            assert_eq!(names(&trailers), ["grpc-status", "grpc-message"]);
            assert_eq!(trailers["grpc-status"], "0");
            assert_eq!(trailers["grpc-message"], "");
        }
    });
}

#[test]
fn details_follow_a_head_only_for_libraries_of_grpc() {
    let long_agent = format!("{} grpc-go/1.83.2", "a".repeat(200));
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        for (agent, has_details) in [
            ("", false),
            ("curl/8.14.1", false),
            ("tonic/0.14.2", true),
            ("app/1 grpc-go/1.83.2", true),
            ("grpc-python/1.76.0 grpc-c/51.0.0 (linux; chttp2)", true),
            ("connect-go/1.19.0", true),
            (&long_agent, true),
        ] {
            let malformed = [0, 0, 0, 0, 1, 0xff];
            let body = [&framed(&LeaseKeepAliveRequest { id: 1 })[..], &malformed].concat();
            let call = client.open(KEEP_ALIVE, &[("user-agent", agent)]).await;
            let answer = call.finish(body.into()).await;

            let all = ["grpc-status", "grpc-message", "grpc-status-details-bin"];
            assert_eq!((answer.grpc_status(), answer.messages.len()), (3, 1));
            assert_eq!(names(&answer.trailers), all[..if has_details { 3 } else { 2 }], "{agent}");
        }
    });
}

#[test]
fn a_rejected_stream_is_one_headers_frame_with_details() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        client.set(BROKEN, "yes").await;

        let answer = client.open(WATCH, &[]).await.finish(watches(1).into()).await;
        assert_eq!(answer.headers["grpc-status"], "14");
        assert!(answer.headers.contains_key("grpc-status-details-bin"));
    });
}
