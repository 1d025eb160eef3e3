//! Tests servers with several executors, which answer reads and send events by themselves.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mokv::proto::authpb::Permission;
use mokv::proto::authpb::permission::Type;
use mokv::proto::etcdserverpb as pb;
use mokv::service::Method;
use mokv_client::etcdserverpb::WatchCreateRequest;
use mokv_client::{Client, Credentials, Error, Options, RangeRequest, Watch};
use mokv_test_support::auth::{self, PASSWORD};
use mokv_test_support::cluster::{Cluster, READY_LIMIT, STOP_LIMIT, client_of};
use mokv_test_support::grpc::{self, Call};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::pipelined;
use prost::Message;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Each has its own connection, so all executors get some.
const CLIENTS: usize = 16;
const KEYS: usize = 8;
/// Small values, one that needs a budget, and one whose event no executor's queue takes.
const VALUE_BYTES: [usize; 7] = [1, 10, 100, 20_000, 1, 600_000, 10];
/// The concurrent gets of a connection. The first executor may answer a smaller batch itself.
const BURST: usize = 64;
/// The connections that send bursts to one member.
const READERS: usize = 6;
/// The time limit for a burst at a stopping member. A stranded call waits for the drain timeout of 10 s.
const BURST_LIMIT: Duration = Duration::from_secs(8);

/// A way to read one key.
#[derive(Clone, Copy, Debug)]
enum Get {
    Native,
    NativeStale,
    Etcd,
    EtcdStale,
}

impl Get {
    const ALL: [Get; 4] = [Get::Native, Get::NativeStale, Get::Etcd, Get::EtcdStale];
    const STALE: [Get; 2] = [Get::NativeStale, Get::EtcdStale];

    /// Returns the value of a key that exists.
    async fn read(self, client: &Client, key: &str) -> Result<Bytes, Error> {
        let serializable = match self {
            Get::Native => return Ok(client.get(key).await?.value),
            Get::NativeStale => return Ok(client.get_stale(key).await?.value),
            Get::Etcd => false,
            Get::EtcdStale => true,
        };
        let request = RangeRequest { serializable, ..RangeRequest::new(key) };
        Ok(client.range(request).await?.kvs.pop().expect("the key exists").value)
    }

    /// Makes `count` concurrent gets, of each of `keys` in turn. Returns each key with its result.
    async fn burst(
        self,
        client: &Client,
        keys: &[String],
        count: usize,
    ) -> Vec<(String, Result<Bytes, Error>)> {
        let mut gets = JoinSet::new();
        for key in keys.iter().cycle().take(count).cloned() {
            let client = client.clone();
            gets.spawn(async move {
                let result = self.read(&client, &key).await;
                (key, result)
            });
        }
        gets.join_all().await
    }
}

#[tokio::test]
async fn every_client_gets_each_event_and_each_value_under_access_control() {
    let (_cluster, addr) = auth::start(1, "shards: 4\n").await;
    auth::enable(&addr).await;
    let connect = |_| {
        let client =
            Client::new([addr.clone()], Options::default()).expect("the address is well formed");
        client.with_credentials(Credentials::new("alice", PASSWORD))
    };
    let (clients, mut watches) = (Vec::from_iter((0..CLIENTS).map(connect)), Vec::new());
    for client in &clients {
        let (key, range_end) = ("app/".into(), "app0".into());
        let request = WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
        watches.push(client.watch(request).await.expect("alice may watch"));
    }
    let mut values: [Option<Bytes>; KEYS] = Default::default();
    for (number, len) in VALUE_BYTES.into_iter().cycle().take(KEYS * VALUE_BYTES.len()).enumerate()
    {
        let (key, value) = (format!("app/{}", number % KEYS), Bytes::from(vec![number as u8; len]));
        let previous = values[number % KEYS].replace(value.clone());
        let revision =
            clients[number % CLIENTS].set(&key, value.clone()).await.expect("alice may write");
        for (client, watch) in clients.iter().zip(&mut watches) {
            let events = timeout(READY_LIMIT, watch.next()).await.expect("an event comes");
            let [event] = &events.expect("the watch goes on")[..] else {
                panic!("one write, one event")
            };
            let kv = event.kv.as_ref().expect("an event has a key");
            assert!(
                kv.mod_revision.cast_unsigned() == revision && kv.value == value,
                "write {number}"
            );
            assert!(
                event.prev_kv.as_ref().map(|it| &it.value) == previous.as_ref(),
                "write {number}"
            );
            assert!(
                client.get(&key).await.expect("alice may read").value == value,
                "write {number}"
            );
        }
    }
}

#[tokio::test]
async fn a_rolling_restart_strands_no_call() {
    restart_under_load(4).await;
}

#[tokio::test]
async fn fifty_restarts_strand_no_call() {
    restart_under_load(50).await;
}

/// Restarts three members in turn. Each gets SIGTERM while it serves gets, puts and a watch.
async fn restart_under_load(restarts: usize) {
    let mut cluster = Cluster::empty().patient();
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

/// Sends bursts of gets with a put on one connection, and counts the successful calls. A [`Client`]
/// would hide a stranded call by retrying it.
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
            let call = Call { path: method.path(), headers: &[], body };
            let (sender, addr) = (sender.clone(), addr.clone());
            calls.spawn(async move { grpc::exchange(sender, &addr, &call).await });
        }
        let answers = timeout(BURST_LIMIT, calls.join_all()).await.expect("no call is stranded");

        let successes = answers.iter().flatten().filter(|answer| answer.status == Some(0));
        served.fetch_add(successes.count(), Ordering::Relaxed);
        if answers.iter().any(Result::is_err) {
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

#[tokio::test]
async fn a_stale_get_sees_the_acknowledged_write_of_its_connection() {
    let (cluster, _) = auth::start(1, "shards: 4\n").await;

    let write_and_read = async |client: Client, keys: Vec<String>, count: usize, rounds: usize| {
        for (round, get) in Get::STALE.into_iter().cycle().take(rounds).enumerate() {
            let value = format!("{count}/{round}");
            for key in keys.chunks(1) {
                set_all(&client, key, &value).await;
                for (key, result) in get.burst(&client, key, count).await {
                    assert_eq!(result.expect("the key exists"), value, "{get:?} of {key}");
                }
            }
        }
    };

    // A lone client's get follows its write most closely.
    for client in readers(&cluster) {
        write_and_read(client, keys_below("lone"), 1, 30).await;
    }
    for (count, rounds) in [(2, 10), (BURST, 2)] {
        let mut tasks = JoinSet::new();
        for (number, client) in readers(&cluster).enumerate() {
            tasks.spawn(write_and_read(client, keys_below(&number.to_string()), count, rounds));
        }
        tasks.join_all().await;
    }
    assert!(pipelined(&cluster, 0).await > 0, "no get was pipelined");
}

#[tokio::test]
async fn a_user_reads_only_its_prefix_in_bursts() {
    let (cluster, root) = start_guarded().await;
    // The last two are next to the ends of the permitted range.
    let keys = [keys_below("app"), keys_below("other"), vec!["app".into(), "app0".into()]].concat();
    for key in &keys {
        root.set(key, key.clone()).await.expect("root may write");
    }

    for client in readers(&cluster) {
        // The users share a connection, so one executor receives their gets together.
        let [alice, root, nobody] = ["alice", "root", "nobody"].map(|user| as_user(&client, user));
        for get in Get::ALL.repeat(2) {
            let check = async |client: &Client, may_read: fn(&str) -> bool| {
                for (key, result) in get.burst(client, &keys, BURST).await {
                    let expected = may_read(&key).then(|| Bytes::from(key.clone()));
                    assert_eq!(unless_denied(result), expected, "{get:?} of {key}");
                }
            };
            tokio::join!(
                check(&alice, |key| key.starts_with("app/")),
                check(&root, |_| true),
                check(&nobody, |_| false)
            );
        }
    }
    assert!(pipelined(&cluster, 0).await > 0, "no get was pipelined");
}

#[tokio::test]
async fn a_user_reads_no_value_that_is_written_while_its_permission_is_revoked() {
    const ROUNDS: usize = 10;
    let (cluster, root) = start_guarded().await;
    let (addr, keys) = (&cluster.nodes[0].rpc_addr, keys_below("app"));
    let token = auth::login(addr, "root").await;
    set_all(&root, &keys, "public").await;

    let [served, denied]: [Arc<AtomicUsize>; 2] = Default::default();
    let is_done = Arc::<AtomicBool>::default();
    let mut tasks = JoinSet::new();
    for (number, client) in readers(&cluster).enumerate() {
        let (alice, keys) = (as_user(&client, "alice"), keys.clone());
        let (served, denied, is_done) =
            (Arc::clone(&served), Arc::clone(&denied), Arc::clone(&is_done));
        tasks.spawn(async move {
            let gets = Get::ALL.into_iter().cycle().skip(number);
            for get in gets.take_while(|_| !is_done.load(Ordering::Relaxed)) {
                for (key, result) in get.burst(&alice, &keys, BURST).await {
                    if let Some(value) = unless_denied(result) {
                        assert_eq!(value, "public", "{get:?} of {key}");
                        served.fetch_add(1, Ordering::Relaxed);
                    } else {
                        denied.fetch_add(1, Ordering::Relaxed);
                    }
                }
            }
        });
    }

    let (key, range_end) = (Bytes::from("app/"), Bytes::from("app0"));
    let revoke = pb::AuthRoleRevokePermissionRequest {
        role: "app".into(),
        key: key.clone(),
        range_end: range_end.clone(),
    };
    let perm = Some(Permission { perm_type: Type::Read.into(), key, range_end });
    let grant = pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm };
    for _ in 0..ROUNDS {
        until_increased(&served, READERS * BURST).await;

        // No state of the store has both the permission and a secret.
        auth::send(addr, Method::RoleRevokePermission, &token, revoke.clone()).await;
        set_all(&root, &keys, "secret").await;
        until_increased(&denied, READERS * BURST).await;
        set_all(&root, &keys, "public").await;
        auth::send(addr, Method::RoleGrantPermission, &token, grant.clone()).await;
    }

    is_done.store(true, Ordering::Relaxed);
    tasks.join_all().await;
    assert!(pipelined(&cluster, 0).await > 0, "no get was pipelined");
}

/// Starts a server with four executors and access control. Returns a client of root, too.
async fn start_guarded() -> (Cluster, Client) {
    let (cluster, addr) = auth::start(1, "shards: 4\n").await;
    auth::enable(&addr).await;
    let root = as_user(&cluster.client(), "root");
    (cluster, root)
}

/// Returns clients with a connection each. Half of them use pipelines.
fn readers(cluster: &Cluster) -> impl Iterator<Item = Client> {
    (0..READERS / 2).flat_map(|_| [cluster.client(), cluster.client().without_pipelining()])
}

fn as_user(client: &Client, user: &str) -> Client {
    client.with_credentials(Credentials::new(user, PASSWORD))
}

fn keys_below(prefix: &str) -> Vec<String> {
    (0..KEYS).map(|number| format!("{prefix}/{number}")).collect()
}

/// Writes `keys` concurrently.
async fn set_all(client: &Client, keys: &[String], value: &str) {
    let mut sets = JoinSet::new();
    for key in keys {
        let (client, key, value) = (client.clone(), key.clone(), value.to_owned());
        sets.spawn(async move { client.set(key, value).await.expect("the client may write") });
    }
    sets.join_all().await;
}

/// Returns the value, or `None` if permission was denied. Panics on any other error.
fn unless_denied(result: Result<Bytes, Error>) -> Option<Bytes> {
    result.inspect_err(|error| assert!(error.is_permission_denied(), "{error}")).ok()
}

/// Waits until `calls` has counted `count` more.
async fn until_increased(calls: &AtomicUsize, count: usize) {
    let before = calls.load(Ordering::Relaxed);
    poll::until("calls are answered", READY_LIMIT, async || {
        let answered = calls.load(Ordering::Relaxed) - before;
        ensure(answered >= count, answered)
    })
    .await;
}
