//! Tests of clients that send invalid data, and of the limits on connections and calls.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::backend::{CLOSED_CALLS, ENDLESS};
use super::client::{Client, framed, get_request};
use super::{eventually, with_limits, with_server};
use crate::prng::Prng;
use crate::service::ClientLimits;

/// The first bytes of an HTTP/2 client: the connection preface and an empty SETTINGS frame.
pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

async fn connect_and_send(addr: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(addr).await.unwrap();
    // This may fail if the server has closed the connection already; the caller checks that next.
    let _ = socket.write_all(bytes).await;
    socket
}

/// Connects, and waits until the server has responded to the client's SETTINGS, so that the
/// handshake is finished.
async fn establish(addr: SocketAddr) -> TcpStream {
    let mut socket = connect_and_send(addr, PREFACE).await;
    let mut received = Vec::new();
    while !received.ends_with(b"\0\0\0\x04\x01\0\0\0\0") {
        received.push(socket.read_u8().await.unwrap());
    }
    socket
}

/// Waits until the server closes the connection.
async fn wait_for_close(mut socket: TcpStream) {
    let mut answer = Vec::new();
    // A reset also counts as closed.
    let _ = socket.read_to_end(&mut answer).await;
}

#[test]
fn garbage_ends_its_connection_and_no_other() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        client.set("key", "value").await;
        let tls_client_hello = [0x16, 0x03, 0x01, 0x00, 0xf4, 0x01, 0x00, 0x00, 0xf0, 0x03, 0x03];
        let after_the_preface =
            [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".as_slice(), &[0xff; 64]].concat();
        for bytes in [
            tls_client_hello.as_slice(),
            b"GET / HTTP/1.1\r\nno header\r\n\r\n",
            &[0x01; 100],
            &[0; 100],
            &after_the_preface,
        ] {
            wait_for_close(connect_and_send(addr, &bytes.repeat(3)).await).await;
            assert_eq!(client.get("key").await.grpc_status(), 0);
        }
    });
}

/// Returns frames with valid lengths and random contents, on the first few streams.
fn random_frames(prng: &mut Prng) -> Vec<u8> {
    let mut bytes = PREFACE.to_vec();
    for _ in 0..prng.below(20) {
        let length = prng.below(40) as u8;
        let kind = prng.below(11) as u8;
        let flags = prng.below(64) as u8;
        let stream = prng.below(6) as u8;
        bytes.extend([0, 0, length, kind, flags, 0, 0, 0, stream]);
        bytes.extend((0..length).map(|_| prng.below(256) as u8));
    }
    bytes
}

#[test]
fn random_frames_do_not_affect_other_clients() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let mut prng = Prng::new(1);
        for _ in 0..300 {
            let mut socket = connect_and_send(addr, &random_frames(&mut prng)).await;
            // Frames that happen to be valid leave the connection open until the client closes it.
            let _ = socket.shutdown().await;
            wait_for_close(socket).await;
        }
        assert_eq!(client.set("key", "value").await.grpc_status(), 0);
    });
}

#[test]
fn a_silent_client_neither_blocks_others_nor_delays_a_shutdown() {
    with_server(|addr| async move {
        let silent = TcpStream::connect(addr).await.unwrap();
        let client = Client::connect(addr).await;
        assert_eq!(client.set("key", "value").await.grpc_status(), 0);
        // Keep the socket open until the server has stopped.
        std::mem::forget(silent.into_std().unwrap());
    });
}

#[test]
fn the_longest_idle_connection_is_evicted_for_a_new_one_of_its_client() {
    let limits = ClientLimits { max_connections: 2, min_idle_ms: 0, ..ClientLimits::default() };
    with_limits(limits, |addr| async move {
        let oldest = connect_and_send(addr, PREFACE).await;
        let second = Client::connect(addr).await;
        second.set("key", "value").await;
        let third = Client::connect(addr).await;
        wait_for_close(oldest).await;
        for client in [second, third] {
            assert_eq!(client.get("key").await.grpc_status(), 0);
        }
    });
}

#[test]
fn the_client_with_the_most_connections_is_evicted_for_others() {
    let limits = ClientLimits { max_connections: 2, ..ClientLimits::default() };
    with_limits(limits, |addr| async move {
        let first = Client::connect(addr).await;
        let second = establish(addr).await;
        // Neither of this client's two connections has been idle for long, so its third one is
        // rejected.
        wait_for_close(connect_and_send(addr, b"").await).await;
        first.set("key", "value").await;
        let other = Client::connect_from([127, 0, 0, 2].into(), addr).await;
        assert_eq!(other.get("key").await.grpc_status(), 0);
        wait_for_close(second).await;
        assert_eq!(first.get("key").await.grpc_status(), 0);
        drop(other);
        // Retry, because the server notices a closed connection only after a delay.
        while !Client::is_admitted(addr).await {}
    });
}

#[test]
fn connections_without_a_handshake_are_evicted_first() {
    let limits = ClientLimits { max_connections: 3, ..ClientLimits::default() };
    with_limits(limits, |addr| async move {
        let established = [establish(addr).await, establish(addr).await];
        let silent = connect_and_send(addr, b"PRI").await;
        let other = Client::connect_from([127, 0, 0, 2].into(), addr).await;
        wait_for_close(silent).await;
        assert_eq!(other.set("key", "value").await.grpc_status(), 0);
        for mut client in established {
            client.write_all(b"\0\0\x08\x06\0\0\0\0\0mokvmokv").await.unwrap();
            while client.read_u8().await.unwrap() != b'm' {}
        }
    });
}

#[test]
fn an_idle_connection_is_evicted_if_each_client_has_one() {
    let limits = ClientLimits { max_connections: 2, min_idle_ms: 0, ..ClientLimits::default() };
    with_limits(limits, |addr| async move {
        let oldest = establish(addr).await;
        let [second, third] =
            [2, 3].map(|last| Client::connect_from([127, 0, 0, last].into(), addr));
        let second = second.await;
        assert_eq!(second.set("key", "value").await.grpc_status(), 0);
        let third = third.await;
        wait_for_close(oldest).await;
        for client in [second, third] {
            assert_eq!(client.get("key").await.grpc_status(), 0);
        }
    });
}

#[test]
fn a_client_gets_half_of_the_health_watches() {
    with_limits(
        ClientLimits { health_watches: 16, ..ClientLimits::default() },
        |addr| async move {
            let client = Client::connect(addr).await;
            let mut refused = 0;
            let mut open = Vec::new();
            for _ in 0..10 {
                let mut call = client.open("/grpc.health.v1.Health/Watch", &[]).await;
                call.body.send_data(framed(&()), true).unwrap();
                let (_, headers, mut messages) = call.messages().await;
                match messages.next().await {
                    Some(_) => open.push(messages),
                    None => {
                        assert_eq!(headers["grpc-status"], "8");
                        refused += 1;
                    }
                }
            }
            assert_eq!((open.len(), refused), (8, 2));
        },
    );
}

#[test]
fn a_flood_of_pings_ends_with_enhance_your_calm() {
    const GOAWAY: [u8; 9] = [0, 0, 8, 7, 0, 0, 0, 0, 0];
    with_server(|addr| async move {
        let code = loop {
            let socket = connect_and_send(addr, PREFACE).await;
            let (mut answers, mut pings) = socket.into_split();
            let flood = tokio::spawn(async move {
                while pings.write_all(&b"\0\0\x08\x06\0\0\0\0\0mokvmokv".repeat(1000)).await.is_ok()
                {
                }
            });
            let mut received = Vec::new();
            // The read may fail with a TCP reset, because the server closes the socket without
            // reading the rest of the flood.
            let _ = answers.read_to_end(&mut received).await;
            flood.await.unwrap();
            // The GOAWAY frame is missing if the client read so slowly that the server could not
            // send it.
            if let Some(goaway) = received.windows(9).rposition(|head| head == GOAWAY) {
                break received[goaway + 16];
            }
        };
        assert_eq!(code, 0xb, "the code is ENHANCE_YOUR_CALM");
        assert_eq!(Client::connect(addr).await.set("key", "value").await.grpc_status(), 0);
    });
}

#[test]
fn responses_that_a_client_does_not_take_are_limited() {
    let limits = ClientLimits { response_bytes: 200_000, ..ClientLimits::default() };
    with_limits(limits, |addr| async move {
        let client = Client::connect(addr).await;
        // This value is larger than a stream's flow-control window, so a response with it cannot be
        // sent completely.
        client.set("key", vec![0; 70_000]).await;
        let mut unread = client.open("/api.KV/Get", &[]).await;
        unread.body.send_data(framed(&get_request("key")), true).unwrap();
        let late = client.open("/api.KV/Get", &[("grpc-timeout", "100m")]).await;
        assert!(late.finish(framed(&get_request("key"))).await.messages.is_empty());
        assert_eq!(unread.read_response().await.grpc_status(), 0);
        assert_eq!(client.get("key").await.grpc_status(), 0);
    });
}

#[test]
fn a_client_that_reads_nothing_holds_its_lists_for_a_limited_time() {
    let limits = ClientLimits {
        max_unread_ms: 0,
        max_unread_stream_ms: 0,
        tick_ms: 500,
        ..ClientLimits::default()
    };
    with_limits(limits, |addr| async move {
        let client = Client::connect(addr).await;
        client.set(ENDLESS, vec![0; 100 << 10]).await;
        // The client never reads this stream, so the list stalls on the stream's flow-control
        // window.
        let mut unread = client.open("/api.KV/List", &[]).await;
        unread.body.send_data(framed(&()), true).unwrap();
        // This second client has the largest possible windows, so its list stalls only when the
        // socket is full.
        let mut frames = PREFACE[..24].to_vec();
        frames.extend(b"\0\0\x06\x04\0\0\0\0\0\0\x04\x7f\xff\xff\xff");
        frames.extend(b"\0\0\x04\x08\0\0\0\0\0\x7f\0\0\0");
        let fields = b"\x83\x86\x04\x0c/api.KV/List\x0f\x10\x10application/grpc";
        frames.extend([0, 0, fields.len() as u8, 1, 4, 0, 0, 0, 1]);
        frames.extend(fields);
        frames.extend(b"\0\0\x05\0\x01\0\0\0\x01\0\0\0\0\0");
        let socket = connect_and_send(addr, &frames).await;
        eventually(&client, CLOSED_CALLS, 2).await;
        drop((unread, socket));
    });
}

#[test]
fn a_connection_may_cancel_all_streams_that_it_may_open_and_no_others() {
    let limits = ClientLimits::new(4 << 30, 1);
    let to_all = move |kind: u8, flags: u8, payload: &[u8]| {
        let head = [0, 0, payload.len() as u8, kind, flags];
        let frame = |number: u32| [&head[..], &(2 * number + 1).to_be_bytes(), payload].concat();
        Vec::from_iter((0..limits.max_streams).flat_map(frame))
    };
    // The header block has POST, the scheme `http`, the path and the content type, in HPACK.
    let opens = to_all(1, 4, b"\x83\x86\x04\x0b/api.KV/Get\x0f\x10\x10application/grpc");
    let cancels = to_all(3, 0, &[0, 0, 0, 8]);
    with_limits(limits, |addr| async move {
        let mut socket = establish(addr).await;
        for frames in [&opens, &cancels] {
            socket.write_all(frames).await.unwrap();
            socket.write_all(b"\0\0\x08\x06\0\0\0\0\0mokvmokv").await.unwrap();
            let mut received = Vec::new();
            while !received.windows(8).any(|it| it == b"mokvmokv") {
                assert!(socket.read_buf(&mut received).await.unwrap() > 0, "it was closed");
            }
        }
        let _ = socket.write_all(&cancels.repeat(2)).await;
        wait_for_close(socket).await;
    });
}
