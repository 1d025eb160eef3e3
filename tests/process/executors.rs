//! Tests servers with several executors, whose workers serve reads, group writes and send watch
//! events themselves.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use bytes::Bytes;
use mokv::proto::authpb::Permission;
use mokv::proto::authpb::permission::Type;
use mokv::proto::etcdserverpb as pb;
use mokv::service::Method;
use mokv_client::etcdserverpb::WatchCreateRequest;
use mokv_client::{Client, Credentials, Error, Options, RangeRequest};
use mokv_test_support::auth::{self, PASSWORD};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::restarts::{
    BURST, KEYS, READERS, keys_below, restart_under_load, set_all, until_increased,
};
use mokv_test_support::scrape::{metric, pipelined};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The number of clients. Each has its own connection, so every executor serves some of them.
const CLIENTS: usize = 16;
/// The sizes of the values: small ones, one that needs a memory budget, and one whose watch event
/// is too large for an executor's queue.
const VALUE_BYTES: [usize; 7] = [1, 10, 100, 20_000, 1, 600_000, 10];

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

    /// Makes `count` concurrent gets, cycling through `keys`. Returns each key with its result.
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
    let clients = Vec::from_iter((0..CLIENTS).map(connect));
    let mut watches = Vec::new();
    for client in &clients {
        let key = "app/".into();
        let range_end = "app0".into();
        let request = WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
        watches.push(client.watch(request).await.expect("alice may watch"));
    }
    let mut values: [Option<Bytes>; KEYS] = Default::default();
    for (number, len) in VALUE_BYTES.into_iter().cycle().take(KEYS * VALUE_BYTES.len()).enumerate()
    {
        let key = format!("app/{}", number % KEYS);
        let value = Bytes::from(vec![number as u8; len]);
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
async fn a_rolling_restart_leaves_no_call_hanging() {
    restart_under_load(4).await;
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

    // Start with one client at a time, because its get then arrives soonest after its write.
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
    let (cluster, root) = start_with_auth().await;
    // The last two keys lie just outside the two ends of the permitted range.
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
async fn a_user_writes_only_its_prefix_in_bursts() {
    let (cluster, root) = start_with_auth().await;
    for client in readers(&cluster) {
        let alice = as_user(&client, "alice");
        for keys in [keys_below("app"), [keys_below("app"), keys_below("other")].concat()] {
            let mut puts = JoinSet::new();
            for key in keys {
                let alice = alice.clone();
                puts.spawn(async move { (alice.set(&key, key.clone()).await, key) });
            }

            for (result, key) in puts.join_all().await {
                let range =
                    root.range(RangeRequest::new(key.clone())).await.expect("root may read");
                let stored = range.kvs.first().map(|it| it.mod_revision.cast_unsigned());
                assert_eq!(stored.is_some(), key.starts_with("app/"), "{key}");
                assert_eq!(unless_denied(result), stored, "the revision of {key}");
            }
        }
    }
    assert!(metric(&cluster, 0, "mokv_raft_proposals_grouped_total").await > 0);
}

#[tokio::test]
async fn a_user_reads_no_value_that_is_written_while_its_permission_is_revoked() {
    const ROUNDS: usize = 10;
    let (cluster, root) = start_with_auth().await;
    let addr = &cluster.nodes[0].rpc_addr;
    let keys = keys_below("app");
    let token = auth::login(addr, "root").await;
    set_all(&root, &keys, "public").await;

    let [served, denied]: [Arc<AtomicUsize>; 2] = Default::default();
    let is_done = Arc::<AtomicBool>::default();
    let mut tasks = JoinSet::new();
    for (number, client) in readers(&cluster).enumerate() {
        let alice = as_user(&client, "alice");
        let keys = keys.clone();
        let served = Arc::clone(&served);
        let denied = Arc::clone(&denied);
        let is_done = Arc::clone(&is_done);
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

    let key = Bytes::from("app/");
    let range_end = Bytes::from("app0");
    let revoke = pb::AuthRoleRevokePermissionRequest {
        role: "app".into(),
        key: key.clone(),
        range_end: range_end.clone(),
    };
    let perm = Some(Permission { perm_type: Type::Read.into(), key, range_end });
    let grant = pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm };
    for _ in 0..ROUNDS {
        until_increased(&served, READERS * BURST).await;

        // The keys have secret values only while the permission is revoked, so no read may return
        // one.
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
async fn start_with_auth() -> (Cluster, Client) {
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

/// Returns the value, or `None` if permission was denied. Panics on any other error.
fn unless_denied<T>(result: Result<T, Error>) -> Option<T> {
    result.inspect_err(|error| assert!(error.is_permission_denied(), "{error}")).ok()
}
