//! Tests membership changes under load.

use std::assert_matches;
use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mokv::proto::etcdserverpb as pb;
use mokv_client::{Client, Error, Options};
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::exits_with;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::process::Process;
use mokv_test_support::scrape::http_get;
use mokv_test_support::wire;
use mokv_test_support::workload::{WriteLedger, Writers, value_of, verify};
use rustix::process::Signal;

const WRITERS: usize = 16;
const READERS: usize = 8;
/// The writes that must succeed between two changes.
const ACKS: usize = 300;
/// The gRPC status code UNAVAILABLE.
const UNAVAILABLE: u32 = 14;

#[tokio::test]
async fn three_members_become_five_and_three_again_under_load() {
    let mut cluster = Cluster::start(3).await;
    let ledger = Arc::new(Mutex::new(WriteLedger::default()));
    let client = cluster.client();
    let writers = Writers::start(&ledger, &client, "change", WRITERS);
    writers.wait_for_acks(1).await;
    let readers = Readers::start(&client, ledger.lock().expect("not poisoned").any_acked());

    for _ in 0..2 {
        let number = cluster.add_node();
        cluster.start_node(number);
        cluster.wait_for_voters(&cluster.running()).await;
        writers.wait_for_acks(ACKS).await;
    }
    // The leader and a follower leave.
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    for number in [leader, follower] {
        let addr = cluster.nodes[number].rpc_addr.clone();
        client.leave(&addr, false).await.expect("a member can leave");
        let mut process = cluster.take_process(number);
        // A kubelet sends SIGTERM after the preStop hook. It is the first signal that the process
        // gets, so the exit must still be graceful.
        process.signal(Signal::TERM);
        let status = poll::until_exit(&mut process, STOP_LIMIT).await;
        assert!(status.success(), "node-{number} left with {status}:\n{}", process.output());
        cluster.wait_for_voters(&cluster.running()).await;
        writers.wait_for_acks(ACKS).await;
    }
    assert_eq!(cluster.running().len(), 3);

    writers.stop().await;
    readers.stop().await;
    verify(&ledger, &cluster).await;
}

#[tokio::test]
async fn leaving_needs_a_confirmation_and_enough_voters_that_stay() {
    let mut cluster = Cluster::start(3).await;
    let addr = cluster.nodes[1].rpc_addr.clone();
    let asked = exits_with(&["leave", "--endpoints", &addr], 2).await;
    let error = String::from_utf8_lossy(&asked.stderr).into_owned();
    assert!(error.contains(&format!("mokv leave --yes --endpoints={addr}")), "{error}");
    let rejected = exits_with(&["leave", "--yes", "--endpoints", &addr], 1).await;
    let error = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(error.contains("min-voters is 3") && error.contains("--force"), "{error}");
    cluster.wait_for_voters(&[0, 1, 2]).await;

    exits_with(&["leave", "--yes", "--force", "--endpoints", &addr], 0).await;
    let status = poll::until_exit(&mut cluster.take_process(1), STOP_LIMIT).await;
    assert!(status.success(), "{status}");
    cluster.wait_for_voters(&[0, 2]).await;
}

#[tokio::test]
async fn a_first_member_that_left_creates_no_second_cluster_and_can_join_again() {
    const ADVICE: &str = "To join again, name a member with --start-join-addrs";
    let mut cluster = Cluster::start(3).await;
    cluster.client().set("key", "value").await.expect("a write");
    let old = cluster.status(0).await.expect("it answers");
    let addr = cluster.nodes[0].rpc_addr.clone();
    cluster.client().leave(&addr, true).await.expect("a member can leave");
    assert!(poll::until_exit(&mut cluster.take_process(0), STOP_LIMIT).await.success());
    // Kill the other members. They have the first one as their seed, and would contact it and make
    // it join.
    cluster.kill_all();

    for start in 1..=3 {
        if start == 3 {
            let quarantine = cluster.nodes[0].data_dir.join(format!("left-{}", old.node_id));
            fs::remove_dir_all(quarantine).expect("its data was set aside");
        }
        cluster.start_node(0);
        poll::until("it says what to do", READY_LIMIT, async || {
            let output = cluster.nodes[0].output();
            ensure(output.matches(ADVICE).count() == start, output)
        })
        .await;
        let status = poll::until("it answers", READY_LIMIT, async || cluster.status(0).await).await;
        assert_eq!((&*status.role, &*status.cluster_id), ("joining", ""));
        assert!(http_get(&addr, "/readyz").await.starts_with("HTTP/1.1 503"));
        let set = wire::SetRequest { key: "key".into(), value: "lost".into() };
        let response = wire::call(&addr, "/api.KV/Set", &set).await.expect("it answers");
        assert_eq!(response.status, Some(UNAVAILABLE), "{}", response.message);
        cluster.kill(0);
    }

    let config = fs::read_to_string(&cluster.nodes[0].config).expect("it was written");
    let seeds = format!("start-join-addrs: [{}]\n", cluster.nodes[1].gossip_addr);
    fs::write(&cluster.nodes[0].config, config + &seeds).expect("it can be written");
    (0..3).for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    let new = cluster.status(0).await.expect("it answers");
    assert_eq!((new.cluster_id, new.keys), (old.cluster_id, 1));
}

#[tokio::test]
async fn a_restarted_member_reports_its_data_only_once_it_has_caught_up() {
    const STATUS: &str = "/etcdserverpb.Maintenance/Status";
    let mut cluster = Cluster::start(3).await;
    let addr = cluster.nodes[0].rpc_addr.clone();
    let metrics = cluster.nodes[0].metrics_addr.clone();
    let call = async |path| wire::call(&addr, path, &()).await;
    let revision =
        |response| wire::decode::<pb::StatusResponse>(&response).header.map(|it| it.revision);
    let set = wire::SetRequest { key: "key".into(), value: "value".into() };
    wire::decode::<()>(&wire::call(&addr, "/api.KV/Set", &set).await.expect("it answers"));
    assert_eq!(revision(call(STATUS).await.expect("it answers")), Some(2));

    cluster.kill_all();
    cluster.start_node(0);
    let status =
        poll::until("it answers", READY_LIMIT, async || cluster.client().status(&addr).await).await;
    assert!(status.recovering && status.last_index > 0, "{status:?}");
    let printed = exits_with(&["status", "--output", "json", "--endpoints", &addr], 1).await.stdout;
    let printed = String::from_utf8_lossy(&printed);
    assert!(printed.contains(r#""revision":null,"keys":null"#), "{printed}");
    let members = call("/etcdserverpb.Cluster/MemberList").await.expect("it answers");
    let members: pb::MemberListResponse = wire::decode(&members);
    assert_eq!((members.header.map(|it| it.revision), members.members.len()), (Some(0), 3));
    for (addr, path) in
        [(&addr, "/livez"), (&addr, "/health?serializable=true"), (&metrics, "/health/liveness")]
    {
        assert!(http_get(addr, path).await.starts_with("HTTP/1.1 200"), "{path}");
    }
    let scraped = http_get(&metrics, "/metrics").await;
    assert!(scraped.contains("mokv_raft_term") && !scraped.contains("mokv_store_revision"));
    for path in ["/etcdserverpb.Maintenance/Alarm", STATUS] {
        assert_eq!(call(path).await.expect("it answers").status, Some(UNAVAILABLE), "{path}");
    }

    cluster.start_node(1);
    let first = poll::until("it has a status", READY_LIMIT, async || {
        call(STATUS).await.ok().filter(|response| response.status == Some(0)).ok_or("none")
    });
    assert_eq!(revision(first.await), Some(2));

    // Once the member has caught up, it keeps reporting its data even without a leader.
    cluster.kill(1);
    poll::until("it knows no leader", READY_LIMIT, async || {
        let status = cluster.status(0).await.expect("it answers");
        ensure(status.leader.is_empty() && status.keys == 1, status)
    })
    .await;
    assert_eq!(revision(call(STATUS).await.expect("it answers")), Some(2));
}

#[tokio::test]
async fn a_dead_member_is_removed_by_its_name() {
    let mut cluster = Cluster::start(3).await;
    let endpoints = &cluster.nodes[0].rpc_addr.clone();
    let rejected = exits_with(&["remove", "node-2", "--force", "--endpoints", endpoints], 1).await;
    let error = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(error.contains("the member is alive") && error.contains("mokv leave"), "{error}");
    cluster.kill(2);
    poll::until("it is found dead, and removed", READY_LIMIT, async || {
        let removed = cluster.client().remove("node-2", true).await;
        removed.map_err(|error| error.to_string())
    })
    .await;
    cluster.wait_for_voters(&[0, 1]).await;

    // The member learns that it was removed, and joins as a new member after its next start.
    cluster.start_node(2);
    let status = poll::until_exit(&mut cluster.take_process(2), STOP_LIMIT).await;
    assert!(status.success(), "{status}");
    cluster.start_node(2);
    cluster.wait_for_voters(&[0, 1, 2]).await;
}

#[tokio::test]
async fn a_member_that_was_replaced_while_its_volume_was_missing_fails_once_and_joins() {
    let mut cluster = Cluster::start(3).await;
    cluster.client().set("key", "value").await.expect("a write");
    let old = cluster.status(2).await.expect("it answers").node_id;
    let dir = cluster.nodes[2].data_dir.clone();
    let volume = cluster.directory().join("volume");

    cluster.stop(2, Signal::TERM).await;
    fs::rename(&dir, &volume).expect("the volume can be moved");
    cluster.start_node(2);
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;

    cluster.stop(2, Signal::TERM).await;
    fs::remove_dir_all(&dir).expect("the server has made a directory");
    fs::rename(&volume, &dir).expect("the volume can be moved");
    cluster.start_node(2);
    let mut process = cluster.take_process(2);
    assert_eq!(poll::until_exit(&mut process, READY_LIMIT).await.code(), Some(1));
    assert!(process.output().contains("a start without the data volume"), "{}", process.output());

    cluster.start_node(2);
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
    assert_eq!(cluster.status(2).await.expect("it answers").keys, 1);
    assert!(dir.join(format!("left-{old}")).exists(), "the old data stays");
}

#[tokio::test]
async fn a_member_stays_when_the_client_that_asked_it_to_leave_is_gone() {
    const GIVEN_UP: &str = "removal not finished in time";
    let mut cluster = Cluster::start(3).await;
    let [paused, by_time, by_end] = [0, 1, 2];
    cluster.signal(paused, Signal::STOP);

    // Neither member can be removed, because no majority of the remaining voters answers.
    let options = Options { timeout: Duration::from_secs(2), ..Options::default() };
    let addr = cluster.nodes[by_time].rpc_addr.clone();
    let client = Client::new([&addr], options).expect("the address is well formed");
    let error = client.leave(&addr, true).await.expect_err("a majority is missing");
    assert_matches!(&error, Error::OutcomeUnknown { message } if message.contains("not removed"));
    let mut leave = Command::new(mokv());
    leave.args(["leave", "--yes", "--force", "--timeout", "5m", "--endpoints"]);
    leave.arg(&cluster.nodes[by_end].rpc_addr);
    let log = cluster.directory().join("leave.log");
    let mut leave = Process::spawn(&mut leave, &log).expect("mokv can be started");
    wait_for_line(&cluster, by_end, "asking for the removal").await;
    leave.kill();
    for number in [by_time, by_end] {
        wait_for_line(&cluster, number, GIVEN_UP).await;
    }

    cluster.signal(paused, Signal::CONT);
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
}

async fn wait_for_line(cluster: &Cluster, number: usize, text: &str) {
    poll::until(text, READY_LIMIT, async || {
        let output = cluster.nodes[number].output();
        ensure(output.contains(text), output)
    })
    .await;
}

/// Background readers that must never fail, because the client tries another member.
struct Readers {
    stopping: Arc<AtomicBool>,
    reads: Arc<AtomicUsize>,
    tasks: Vec<tokio::task::JoinHandle<Result<(), Error>>>,
}

impl Readers {
    /// Starts readers of `key`, which must have a value.
    fn start(client: &Client, key: String) -> Readers {
        let stopping = Arc::new(AtomicBool::new(false));
        let reads = Arc::new(AtomicUsize::new(0));
        let tasks = (0..READERS).map(|_| {
            let client = client.clone();
            let stopping = stopping.clone();
            let reads = reads.clone();
            let key = key.clone();
            tokio::spawn(async move {
                while !stopping.load(Ordering::Relaxed) {
                    assert_eq!(client.get(key.clone()).await?.value, value_of(&key));
                    reads.fetch_add(1, Ordering::Relaxed);
                }
                Ok(())
            })
        });
        let tasks = tasks.collect();
        Readers { stopping, reads, tasks }
    }

    async fn stop(self) {
        self.stopping.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.expect("no reader panics").expect("no read fails");
        }
        println!("{} reads, none failed", self.reads.load(Ordering::Relaxed));
    }
}
