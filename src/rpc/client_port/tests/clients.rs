//! Tests of the traffic that etcd's client libraries send: bursts, cancellations, gzip and unusual
//! `:authority` values.

use std::io::Write;
use std::net::SocketAddr;

use bytes::Bytes;
use flate2::write::GzEncoder;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::backend::{CLOSED_CALLS, HELD, HELD_CALLS};
use super::client::{Client, framed, get_request};
use super::hostile::PREFACE;
use super::{eventually, with_limits, with_server};
use crate::proto::api;
use crate::service::ClientLimits;

const DATA: u8 = 0;
const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&[0, 0, payload.len() as u8, kind, flags], &stream.to_be_bytes()[..], payload].concat()
}

/// Returns the frames of a `GetServers` call. `authority` is the HPACK encoding of its `:authority`
/// field.
fn call(stream: u32, authority: &[u8]) -> Vec<u8> {
    let fields = b"\x83\x86\x04\x12/api.KV/GetServers\x0f\x10\x10application/grpc";
    [frame(1, 4, stream, &[authority, fields].concat()), frame(DATA, 1, stream, &[0; 5])].concat()
}

/// Sends `frames` at once, and returns the first DATA on `stream`.
async fn expect_response(addr: SocketAddr, frames: &[u8], stream: u32) -> Vec<u8> {
    let mut socket = TcpStream::connect(addr).await.unwrap();
    socket.write_all(&[PREFACE, frames].concat()).await.unwrap();
    loop {
        let len_and_kind = socket.read_u32().await.unwrap();
        let _flags = socket.read_u8().await;
        let kind = len_and_kind as u8;
        let is_ours = socket.read_u32().await.unwrap() == stream;
        let mut payload = vec![0; len_and_kind as usize >> 8];
        socket.read_exact(&mut payload).await.unwrap();
        assert!(kind != GOAWAY && !(is_ours && kind == RST_STREAM), "{}", payload.escape_ascii());
        if is_ours && kind == DATA {
            return payload;
        }
    }
}

#[test]
fn cancelled_calls_do_not_end_their_connection() {
    with_server(|addr| async move {
        let cancelled = |stream| [call(stream, b""), frame(RST_STREAM, 0, stream, &[0, 0, 0, 8])];
        let frames: Vec<u8> = (1..20_000).step_by(2).flat_map(cancelled).flatten().collect();
        expect_response(addr, &[frames, call(20_001, b"")].concat(), 20_001).await;
    });
}

#[test]
fn a_cancellation_reaches_the_service() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let mut call = client.open("/api.KV/Get", &[]).await;
        call.body.send_data(framed(&get_request(HELD)), true).unwrap();
        eventually(&client, HELD_CALLS, 1).await;
        call.body.send_reset(h2::Reason::CANCEL);
        eventually(&client, CLOSED_CALLS, 1).await;
    });
}

#[test]
fn any_authority_is_accepted_also_from_the_dynamic_table() {
    with_server(|addr| async move {
        for authority in ["#initially=[http://127.0.0.1:1]", "a:1,b:2", "/run/etcd.sock"] {
            let literal = [&[0x41, authority.len() as u8], authority.as_bytes()].concat();
            expect_response(addr, &[call(1, &literal), call(3, &[0xbe])].concat(), 3).await;
        }
    });
}

#[test]
fn an_empty_authority_is_accepted_in_each_encoding() {
    let names: [&[u8]; 3] =
        [b"\x01", b"\x00\x0a:authority", b"\x00\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f"];
    with_server(|addr| async move {
        expect_response(addr, &call(1, b"\x81"), 1).await;

        // HPACK's three kinds of literal: with indexing, without indexing, and never indexed. Each
        // is sent with a plain and a Huffman-coded value.
        for kind in [0x40, 0x00, 0x10] {
            for name in names {
                for value in [0x00, 0x80] {
                    let mut field = [name, &[value]].concat();
                    field[0] |= kind;
                    expect_response(addr, &call(1, &field), 1).await;

                    // Later calls refer to the dynamic table: to the whole entry, then to its name
                    // with another value, then to the first entry again at its new index.
                    let later = [call(3, b"\xbe"), call(5, b"\x7e\x01,"), call(7, b"\xbf")];
                    let frames = [call(1, &field), later.concat()].concat();
                    for stream in if kind == 0x40 { &[3, 5, 7][..] } else { &[] } {
                        expect_response(addr, &frames, *stream).await;
                    }
                }
            }
        }
    });
}

#[test]
fn an_empty_authority_evicts_nothing_from_a_full_table() {
    // Shrink the dynamic table to 157 bytes and fill it exactly: 55 for the path, 42 for the
    // authority, and 60 for the content type.
    let fill = b"\x3f\x7e\x83\x86\x44\x12/api.KV/GetServers\x41\x00\x5f\x10application/grpc";
    let refer = b"\x83\x86\xc0\xbf\xbe";
    // Adding another authority evicts the path from the client's table. Adding the path again then
    // evicts the first authority.
    let evict = b"\x83\x86\x41\x00\x44\x12/api.KV/GetServers\xc0";
    let refer_again = b"\x83\x86\xbe\xbf\xc0";

    with_server(|addr| async move {
        let mut frames = Vec::new();
        for (stream, fields) in [(1, &fill[..]), (3, refer), (5, evict), (7, refer_again)] {
            frames.extend([frame(1, 4, stream, fields), frame(DATA, 1, stream, &[0; 5])].concat());
            let response = expect_response(addr, &frames, stream).await;
            assert_eq!(api::GetServersResponse::decode(&response[5..]).unwrap().servers.len(), 1);
        }
    });
}

#[test]
fn a_key_with_a_fragment_is_rejected_in_each_encoding() {
    with_server(|addr| async move {
        // The Huffman-coded paths are `/kv/c#`, `/kv/ö~!#a`, `/kv/c` and `/kv/~a`. The last one
        // contains the bit pattern of `#` without containing that character.
        for (path, message) in [
            (&b"\x44\x06/kv/c#"[..], "%23"),
            (b"\x40\x05:path\x06/kv/c#", "%23"),
            (b"\x40\x84\xb9\x58\xd3\x3f\x86\x63\xaf\x76\x09\xff\x5f", "%23"),
            (b"\x45\x8e\x63\xaf\x76\x3f\xff\x8f\xff\xfe\xef\xfe\xff\x1f\xf4\x3f", "%23"),
            (b"\x44\x84\x63\xaf\x76\x09", "no value"),
            (b"\x44\x86\x63\xaf\x76\x3f\xfa\x3f", "no value"),
        ] {
            // The second request refers to the path's entry in the dynamic table, and the third
            // only to that entry's name.
            let paths = [(1, path, message), (3, b"\xbe", message), (5, b"\x7e\x05/kv/#", "%23")];
            let mut frames = Vec::new();
            for (stream, path, message) in paths {
                frames.extend(frame(1, 5, stream, &[b"\x82\x86", path].concat()));
                let body = String::from_utf8(expect_response(addr, &frames, stream).await).unwrap();
                assert!(body.contains(message), "{}: {body}", path.escape_ascii());
            }
        }
    });
}

#[test]
fn a_compressed_request_is_limited_by_its_decompressed_size() {
    with_server(|addr| async move {
        let client = Client::connect(addr).await;
        let set = async |value_bytes, cut_bytes: usize, encoding| {
            let request = api::SetRequest { key: "key".into(), value: vec![7; value_bytes].into() };
            let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
            encoder.write_all(&request.encode_to_vec()).unwrap();
            let gzip = encoder.finish().unwrap();
            let len = gzip.len() - cut_bytes;
            let body = [&[1], &(len as u32).to_be_bytes()[..], &gzip[..len]].concat();
            let call = client.open("/api.KV/Set", &[("grpc-encoding", encoding)]).await;
            call.finish(body.into()).await.grpc_status()
        };
        assert_eq!(set(500_000, 0, "gzip").await, 0);
        assert_eq!(set(ClientLimits::MAX_MESSAGE_BYTES, 0, "gzip").await, 8);
        assert_eq!(set(10, 3, "gzip").await, 3);
        assert_eq!(set(10, 0, "identity").await, 13);
        assert!(client.get("key").await.only::<api::GetResponse>().value == vec![7; 500_000]);
    });
}

#[test]
fn bursts_beyond_the_budgets_of_a_small_server_wait_for_admission() {
    with_limits(ClientLimits::new(0, 1), |addr| async move {
        let client = Client::connect(addr).await;
        for (count, value_bytes) in [(60, 1 << 20), (1000, 5000)] {
            let value = Bytes::from(vec![7; value_bytes]);
            let mut calls = JoinSet::new();
            for _ in 0..count {
                let client = client.clone();
                let value = value.clone();
                calls.spawn(async move {
                    client.set("key", value.clone()).await.only::<api::SetResponse>();
                    assert!(client.get("key").await.only::<api::GetResponse>().value == value);
                });
            }
            calls.join_all().await;
        }
    });
}
