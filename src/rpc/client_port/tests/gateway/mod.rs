//! Tests of the gateway over a real socket, with a real service of one member.

mod access;
mod calls;
mod client;
mod console;
mod http2;
mod limits;
mod queries;
mod raw;

use std::time::Instant;

use serde_json::{Value, json};

use crate::rpc::client_port::CallEnd;
use crate::rpc::client_port::tests::{Server, TEST_TIMEOUT};
use crate::service::{ClientLimits, GrpcCode, Method};
use client::{Client, connect};

const KEY: &str = r#"{"key":"YQ=="}"#;
const ALL_KEYS: &str = r#"{"key":"AA==","range_end":"AA=="}"#;
const WATCH_ALL: &str = r#"{"create_request":{"key":"AA==","range_end":"AA==","prev_kv":true}}"#;

/// Returns a put whose value has `len` characters of base64.
fn put(key: usize, len: usize) -> String {
    format!(r#"{{"key":"{key:04}","value":"{}"}}"#, "A".repeat(len))
}

/// Opens a watch of all keys.
fn watch(server: &Server) -> Client {
    let mut watch = connect(server);
    assert_eq!(watch.post("watch", WATCH_ALL).head(), (200, None));
    assert_eq!(watch.message()["result"]["created"], true);
    watch
}

fn eventually(mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < TEST_TIMEOUT, "the condition is still false");
    }
}
