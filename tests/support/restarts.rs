//! Restarts members with several executors while they serve bursts of calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use mokv::service::Method;
use mokv_client::{Client, Watch};
use prost::Message;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::cluster::{Cluster, READY_LIMIT, STOP_LIMIT, client_of};
use crate::grpc::{self, RawGrpcRequest};
use crate::poll::{self, ensure};

/// The number of keys below a prefix.
pub const KEYS: usize = 8;
/// The number of concurrent gets on a connection. The first executor may serve a smaller batch
/// itself, without the workers.
pub const BURST: usize = 64;
/// The number of connections that send bursts to one member.
pub const READERS: usize = 6;
/// The time limit for a burst at a stopping member. It is below the drain timeout of 10 s, for
/// which a forgotten call would hang.
const BURST_LIMIT: Duration = Duration::from_secs(8);

/// Restarts three members one after another. Each gets SIGTERM while it serves gets, puts and a
/// watch.
pub async fn restart_under_load(restarts: usize) {
    let mut cluster = Cluster::empty().with_long_timeouts();
    cluster.settings = "shards: 8\n".into();
    let mut cluster = cluster.grow(3).await;
    let keys = keys_below("app");
    set_all(&cluster.client(), &keys, "first").await;

    for number in (0..3).cycle().take(restarts) {
        let client = client_of(&cluster, number);
        let watch = client.watch_prefix("app/").await.expect("the member serves");
        let watcher = tokio::spawn(watch_until(watch, "app/last"));

        let served = Arc::<AtomicUsize>::default();
        let mut callers = JoinSet::new();
        for _ in 0..READERS {
            callers.spawn(call_until_closed(
                cluster.nodes[number].rpc_addr.clone(),
                Arc::clone(&served),
            ));
        }
        until_increased(&served, 3 * READERS * BURST).await;

        let mut process = cluster.take_process(number);
        process.signal(Signal::TERM);
        let status = poll::until_exit(&mut process, STOP_LIMIT).await;
        callers.join_all().await;
        assert!(!process.output().contains("drain timeout"), "node-{number} did not drain");
        assert_eq!(status.code(), Some(0));

        cluster.start_node(number);
        cluster.wait_until_ready().await;
        client.set("app/last", "").await.expect("the member serves");
        let watched = timeout(READY_LIMIT, watcher).await.expect("the watch resumes");
        watched.expect("the watch has each event");
    }
}

/// Sends bursts of gets with a put on one raw connection, and counts the successful calls. A
/// [`Client`] would hide a hanging call by retrying it.
async fn call_until_closed(addr: String, served: Arc<AtomicUsize>) {
    let socket = TcpStream::connect(&addr).await.expect("the member listens");
    socket.set_nodelay(true).expect("the socket is open");
    let (sender, connection) = h2::client::handshake(socket).await.expect("it speaks HTTP/2");
    tokio::spawn(connection);

    loop {
        let mut calls = JoinSet::new();
        for (number, key) in keys_below("app").into_iter().cycle().take(BURST).enumerate() {
            // All three requests have the key in their first field.
            let method =
                if number == 0 { Method::Put } else { [Method::Range, Method::Get][number % 2] };
            let body = grpc::framed(&key.encode_to_vec());
            let call = RawGrpcRequest { path: method.path(), headers: &[], body };
            let sender = sender.clone();
            let addr = addr.clone();
            calls.spawn(async move { grpc::exchange(sender, &addr, &call).await });
        }
        let responses = timeout(BURST_LIMIT, calls.join_all()).await.expect("no call is stranded");

        let successes = responses.iter().flatten().filter(|response| response.status == Some(0));
        served.fetch_add(successes.count(), Ordering::Relaxed);
        if responses.iter().any(Result::is_err) {
            return;
        }
    }
}

/// Checks that the events have consecutive revisions, up to that of `last_key`.
async fn watch_until(mut watch: Watch, last_key: &str) {
    let mut previous = None;
    loop {
        for event in watch.next().await.expect("the watch goes on") {
            let kv = event.kv.expect("an event has a key");
            if let Some(previous) = previous.replace(kv.mod_revision) {
                assert_eq!(kv.mod_revision, previous + 1);
            }
            if kv.key == last_key {
                return;
            }
        }
    }
}

pub fn keys_below(prefix: &str) -> Vec<String> {
    (0..KEYS).map(|number| format!("{prefix}/{number}")).collect()
}

/// Writes `keys` concurrently.
pub async fn set_all(client: &Client, keys: &[String], value: &str) {
    let mut sets = JoinSet::new();
    for key in keys {
        let client = client.clone();
        let key = key.clone();
        let value = value.to_owned();
        sets.spawn(async move { client.set(key, value).await.expect("the client may write") });
    }
    sets.join_all().await;
}

/// Waits until the counter `calls` has increased by `count`.
pub async fn until_increased(calls: &AtomicUsize, count: usize) {
    let before = calls.load(Ordering::Relaxed);
    poll::until("calls are answered", READY_LIMIT, async || {
        let answered = calls.load(Ordering::Relaxed) - before;
        ensure(answered >= count, answered)
    })
    .await;
}
