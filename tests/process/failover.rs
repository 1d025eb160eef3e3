//! Tests that clients which never retry see no failure when the leader is lost, when members pause,
//! or when the machine is busy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::environment::setting;
use mokv_test_support::grpc::{self, RawGrpcRequest, RawGrpcResponse};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::wire;
use prost::Message;
use rustix::process::Signal;
use tokio::task::JoinSet;

const CLIENTS_PER_MEMBER: usize = 4;
/// The number of successful puts to wait for as proof that the cluster serves.
const PUTS: u64 = 50;
const PAUSE: Duration = Duration::from_secs(2);

/// Clients that repeatedly put a new key and read it back. They panic if a call fails or a put is
/// applied twice.
struct Clients {
    tasks: JoinSet<()>,
    puts: Arc<AtomicU64>,
    is_stopping: Arc<AtomicBool>,
}

impl Clients {
    fn start(cluster: &Cluster, members: &[usize], prefix: &str) -> Clients {
        let (tasks, puts, is_stopping) = Default::default();
        let mut clients = Clients { tasks, puts, is_stopping };
        for (client, member) in members.repeat(CLIENTS_PER_MEMBER).into_iter().enumerate() {
            let addr = cluster.nodes[member].rpc_addr.clone();
            let prefix = format!("{prefix}/{client}");
            let puts = clients.puts.clone();
            let is_stopping = clients.is_stopping.clone();
            clients.tasks.spawn(async move {
                for number in (0..).take_while(|_| !is_stopping.load(Ordering::Relaxed)) {
                    put_and_read(&addr, format!("{prefix}/{number}")).await;
                    puts.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        clients
    }

    async fn make_progress(&mut self) {
        let wanted = self.puts.load(Ordering::Relaxed) + PUTS;
        poll::until("the clients go on", READY_LIMIT, async || {
            assert!(self.tasks.try_join_next().is_none(), "a client has failed");
            ensure(self.puts.load(Ordering::Relaxed) >= wanted, "too few puts")
        })
        .await;
    }

    async fn stop(self) -> u64 {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.tasks.join_all().await;
        self.puts.load(Ordering::Relaxed)
    }
}

async fn put_and_read(addr: &str, key: String) {
    let put = PutRequest { key: key.clone().into(), ..Default::default() };
    wire::decode::<()>(&call(addr, "/etcdserverpb.KV/Put", &put).await);
    let range = RangeRequest { key: key.into(), ..Default::default() };
    let found: RangeResponse = wire::decode(&call(addr, "/etcdserverpb.KV/Range", &range).await);
    assert!(found.kvs.iter().map(|it| it.version).eq([1]), "{found:?}");
}

/// Makes a call that requires a leader.
async fn call(addr: &str, path: &str, message: &impl Message) -> RawGrpcResponse {
    let body = grpc::framed(&message.encode_to_vec());
    let call = RawGrpcRequest { path, headers: &[("hasleader", "true")], body };
    grpc::call(addr, &call).await.expect("the member runs")
}

async fn pause(cluster: &mut Cluster, members: &[usize]) {
    members.iter().for_each(|member| cluster.signal(*member, Signal::STOP));
    tokio::time::sleep(PAUSE).await;
    members.iter().for_each(|member| cluster.signal(*member, Signal::CONT));
}

#[tokio::test]
async fn no_call_through_a_follower_fails_when_the_leader_is_killed_stopped_or_frozen() {
    let mut cluster = Cluster::start(3).await;
    for (round, signal) in [Signal::KILL, Signal::TERM, Signal::STOP].into_iter().enumerate() {
        let leader = cluster.leader().await;
        let followers = [(leader + 1) % 3, (leader + 2) % 3];
        let mut clients = Clients::start(&cluster, &followers, &round.to_string());
        clients.make_progress().await;
        cluster.signal(leader, signal);
        clients.make_progress().await;
        clients.stop().await;
        cluster.kill(leader);
        cluster.start_node(leader);
        cluster.wait_until_ready().await;
    }
}

#[tokio::test]
async fn a_long_election_timeout_keeps_a_frozen_leader_but_not_a_dead_one() {
    let mut cluster = Cluster::empty();
    cluster.settings = "election-timeout: 50s\nheartbeat-interval: 100\n".to_owned();
    let mut cluster = cluster.grow(3).await;
    let leader = cluster.leader().await;
    let followers = [(leader + 1) % 3, (leader + 2) % 3];
    let term = cluster.status(leader).await.expect("it answers").term;
    let mut clients = Clients::start(&cluster, &followers, "key");
    pause(&mut cluster, &[leader]).await;
    clients.make_progress().await;
    assert_eq!(cluster.status(followers[0]).await.expect("it answers").term, term);
    // The clients give up before the election timeout ends, so the followers must detect the dead
    // leader sooner.
    cluster.kill(leader);
    clients.make_progress().await;
    clients.stop().await;
}

#[tokio::test]
async fn no_call_fails_when_all_members_are_paused() {
    let mut cluster = Cluster::start(3).await;
    let mut clients = Clients::start(&cluster, &[0, 1, 2], "key");
    clients.make_progress().await;
    pause(&mut cluster, &[0, 1, 2]).await;
    clients.make_progress().await;
    clients.stop().await;
}

#[tokio::test]
#[ignore = "takes ten minutes and all cores: make idle"]
async fn no_call_fails_while_other_processes_load_the_machine() {
    let mut cluster = Cluster::start(3).await;
    let end = Instant::now() + Duration::from_secs(60 * setting("MOKV_BUSY_MINUTES", 10));
    let cores = thread::available_parallelism().map_or(1, usize::from);
    for _ in 0..4 * cores {
        thread::spawn(move || while Instant::now() < end {});
    }
    let term = cluster.status(0).await.expect("it answers").term;
    let mut clients = Clients::start(&cluster, &[0, 1, 2], "key");
    while Instant::now() < end {
        tokio::time::sleep(5 * PAUSE).await;
        pause(&mut cluster, &[0, 1, 2]).await;
        clients.make_progress().await;
    }
    let elections = cluster.status(0).await.expect("it answers").term - term;
    println!("{} puts and as many reads, {elections} elections", clients.stop().await);
}
