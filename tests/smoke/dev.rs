//! Tests `mokv dev` and the example commands that it prints.

use std::fs;
use std::path::Path;
use std::time::Duration;

use mokv_client::{Client, Options};
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{NOT_FOUND, exits_with};
use mokv_test_support::cluster::{Cluster, READY_LIMIT, STOP_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;
use rustix::process::{Pid, Signal, kill_process};
use tokio::net::TcpStream;

/// The number of consecutive ports, starting at the base port, that three nodes use.
const SPAN: usize = 30;
/// The time limit for the kernel to close the io_uring files of a process that has exited.
const STOPPED_LIMIT: Duration = Duration::from_secs(1);
/// The time limit for the nodes to stop after `mokv dev` was killed.
const ORPHAN_LIMIT: Duration = Duration::from_secs(15);

#[tokio::test]
async fn dev_survives_the_loss_of_any_node_and_keeps_its_data_between_runs() {
    let cluster_lock = Cluster::empty();
    let directory = cluster_lock.directory().join("dev");
    let clients = free_ports(SPAN)[0];
    let metrics = free_ports(SPAN)[0];
    let endpoints: Vec<String> =
        (0..3).map(|number| format!("127.0.0.1:{}", clients + 10 * number)).collect();
    let log = cluster_lock.directory().join("dev.log");
    let start = || start(&directory, clients, metrics, &log);

    let mut dev = start();
    wait_until_ready(&mut dev, &endpoints).await;
    for (endpoint, value) in endpoints.iter().zip(["hello", "good morning", "farewell"]) {
        exits_with(&["set", "greeting", value, "--endpoints", endpoint], 0).await;
        for other in &endpoints {
            let read = exits_with(&["get", "greeting", "--endpoints", other], 0).await;
            assert_eq!(String::from_utf8_lossy(&read.stdout).trim_end(), value);
        }
    }
    exits_with(&["get", "never-set", "--endpoints", &endpoints[0]], NOT_FOUND).await;

    for number in 1..=3 {
        let lost = process_of(&directory, number).expect("a running node has a lock");
        kill_process(lost, Signal::KILL).expect("it runs");
        poll::until("another process takes its place", READY_LIMIT, async || {
            let now = process_of(&directory, number);
            ensure(now.is_some_and(|now| now != lost), now)
        })
        .await;
        wait_until_ready(&mut dev, &endpoints).await;
    }

    dev.signal(Signal::INT);
    let status = poll::until_exit(&mut dev, STOP_LIMIT).await;
    assert_eq!(status.code(), Some(0), "{}", dev.output());
    wait_until_closed(&endpoints, STOPPED_LIMIT).await;

    let mut dev = start();
    wait_until_ready(&mut dev, &endpoints).await;
    let read = exits_with(&["get", "greeting", "--endpoints", &endpoints[2]], 0).await;
    assert_eq!(String::from_utf8_lossy(&read.stdout).trim_end(), "farewell");

    dev.kill();
    wait_until_closed(&endpoints, ORPHAN_LIMIT).await;
}

#[tokio::test]
async fn dev_with_tls_serves_those_who_trust_its_authority() {
    let cluster_lock = Cluster::empty();
    let directory = cluster_lock.directory().join("dev");
    let clients = free_ports(SPAN)[0];
    let metrics = free_ports(SPAN)[0];
    let mut command = std::process::Command::new(mokv());
    command.args(["dev", "--tls", "--nodes", "1", "--data-dir"]).arg(&directory);
    command.args(["--base-port", &clients.to_string()]);
    command.args(["--metrics-base-port", &metrics.to_string()]);
    let log = cluster_lock.directory().join("dev.log");
    let mut dev = Process::spawn(&mut command, &log).expect("mokv can be started");
    poll::until("it proposes commands", READY_LIMIT, async || {
        assert!(dev.exit_status().is_none(), "{}", dev.output());
        ensure(dev.output().contains("MOKV_CACERT"), "not yet")
    })
    .await;
    let endpoint = format!("127.0.0.1:{clients}");
    assert!(dev.output().contains(&format!("https://{endpoint}/ui")), "{}", dev.output());
    let cacert = directory.join("tls/ca.crt").display().to_string();
    exits_with(&["set", "greeting", "hello", "--endpoints", &endpoint, "--cacert", &cacert], 0)
        .await;
    exits_with(&["get", "greeting", "--endpoints", &endpoint, "--timeout", "1s"], 4).await;
}

#[tokio::test]
async fn a_client_without_a_cluster_gets_a_clear_error() {
    let addr = format!("127.0.0.1:{}", free_ports(1)[0]);
    let response = exits_with(&["get", "key", "--endpoints", &addr, "--timeout", "1s"], 4).await;
    let error = String::from_utf8_lossy(&response.stderr).into_owned();
    assert!(error.contains(&addr), "{error}");
}

fn start(directory: &Path, clients: u16, metrics: u16, log: &Path) -> Process {
    let mut command = std::process::Command::new(mokv());
    command.arg("dev").arg("--data-dir").arg(directory);
    command.args(["--base-port", &clients.to_string()]);
    command.args(["--metrics-base-port", &metrics.to_string()]);
    Process::spawn(&mut command, log).expect("mokv can be started")
}

async fn wait_until_ready(dev: &mut Process, endpoints: &[String]) {
    let client = Client::new(endpoints, Options::default()).expect("they are well formed");
    for endpoint in endpoints {
        poll::until(&format!("{endpoint} serves"), READY_LIMIT, async || {
            assert!(dev.exit_status().is_none(), "`mokv dev` ended:\n{}", dev.output());
            match client.health(endpoint, "").await {
                Ok(true) => Ok(()),
                other => Err(other),
            }
        })
        .await;
    }
}

/// Returns the process whose id is in the lock file of a node.
fn process_of(directory: &Path, number: usize) -> Option<Pid> {
    let lock = directory.join(format!("node-{number}")).join("LOCK");
    Pid::from_raw(fs::read_to_string(lock).ok()?.trim().parse().ok()?)
}

/// Waits until there is no listener at any of the addresses.
async fn wait_until_closed(endpoints: &[String], limit: Duration) {
    poll::until("no node outlives `mokv dev`", limit, async || {
        for endpoint in endpoints {
            let refused = TcpStream::connect(endpoint).await.is_err();
            ensure(refused, format!("{endpoint} is still served"))?;
        }
        Ok::<_, String>(())
    })
    .await;
}
