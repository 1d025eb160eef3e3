//! Tests servers that cannot start. Each must report the reason and disturb no other server.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use mokv_test_support::binary::mokv;
use mokv_test_support::cli;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::process::Process;
use tokio::process::Command;
use tokio::time::timeout;

/// The time limit for a server that cannot start to exit.
const EXIT_LIMIT: Duration = Duration::from_secs(10);
/// The exit code for an invalid command line or config file.
const USAGE: i32 = 2;
/// The exit code of a server whose node id is in use by another running server.
const DUPLICATE: i32 = 78;

#[tokio::test]
async fn an_unknown_flag_is_named() {
    let error =
        run_expecting_failure(Command::new(mokv()).args(["serve", "--no-such-flag"]), Some(USAGE))
            .await;
    assert!(error.contains("--no-such-flag"), "{error}");
}

#[tokio::test]
async fn a_former_member_with_the_flags_of_etcd_names_them_and_starts_afresh_once_emptied() {
    let dir = tempfile::tempdir().expect("a directory");
    let data = dir.path().join("data");
    let log = dir.path().join("log");
    // When a member left, release 0.2.0 kept only this quarantine directory.
    fs::create_dir_all(data.join("left-00000000000000a7")).expect("a quarantine");
    let [client, peer] = free_ports(2)[..] else { panic!("two ports") };
    let flags = format!(
        "etcd --name a --listen-client-urls http://127.0.0.1:{client} \
         --listen-peer-urls http://127.0.0.1:{peer} --initial-cluster a=http://127.0.0.1:{peer}"
    );
    let run_until = async |text: &str| {
        let mut command = std::process::Command::new(mokv());
        command.args(flags.split(' ')).arg("--data-dir").arg(&data);
        let server = Process::spawn(&mut command, &log).expect("mokv can be started");
        poll::until(text, READY_LIMIT, async || {
            let output = server.output();
            if output.contains(text) { Ok(output) } else { Err(output) }
        })
        .await
    };
    let output = run_until("To start afresh, give it an empty --data-dir").await;
    assert!(output.contains("--initial-cluster-state=existing"), "{output}");
    assert!(!output.contains("--start-join-addrs"), "{output}");
    fs::remove_dir_all(&data).expect("it can be emptied");
    run_until("ready to serve client requests").await;
}

#[tokio::test]
async fn an_unknown_key_of_the_config_file_is_named_with_the_file() {
    let mut cluster = Cluster::empty();
    let node = cluster.add_node();
    let path = &cluster.nodes[node].config;
    let config = fs::read_to_string(path).expect("it was written");
    fs::write(path, config.replace("rpc-port", "rcp-port")).expect("it can be written");
    let error = start_expecting_failure(&cluster, node, Some(USAGE)).await;
    assert!(error.contains("rcp-port"), "{error}");
    assert!(error.contains("rpc-port"), "the key that was meant is proposed: {error}");
    assert!(error.contains(&*path.to_string_lossy()), "{error}");
}

#[tokio::test]
async fn a_missing_config_file_is_named() {
    let mut command = Command::new(mokv());
    command.arg("--config-file=no/such/file.yaml");
    let error = run_expecting_failure(&mut command, Some(USAGE)).await;
    assert!(error.contains("no/such/file.yaml"), "{error}");
}

#[tokio::test]
async fn a_port_in_use_is_named() {
    let mut cluster = Cluster::empty();
    let node = cluster.add_node();
    let addrs = {
        let node = &cluster.nodes[node];
        [node.rpc_addr.clone(), node.gossip_addr.clone(), node.metrics_addr.clone()]
    };
    for addr in &addrs {
        let held = TcpListener::bind(addr).expect("the port was free");
        let error = start_expecting_failure(&cluster, node, None).await;
        let port = addr.rsplit_once(':').expect("it has a port").1;
        assert!(error.contains(port) && error.contains("in use"), "{addr}: {error}");
        drop(held);
    }
    let held = UdpSocket::bind(&addrs[1]).expect("the port was free");
    let error = start_expecting_failure(&cluster, node, None).await;
    assert!(error.contains("in use"), "{error}");
    drop(held);
    cluster.start_node(node);
    cluster.wait_until_ready().await;
}

#[tokio::test]
async fn a_second_server_on_the_same_data_directory_is_rejected_and_the_first_serves_on() {
    let mut cluster = Cluster::start(1).await;
    let second = cluster.add_node();
    let path = &cluster.nodes[second].config;
    let config = fs::read_to_string(path).expect("it was written");
    let own = &cluster.nodes[second].data_dir;
    let other = &cluster.nodes[0].data_dir;
    let config = config.replace(&*own.to_string_lossy(), &other.to_string_lossy());
    fs::write(path, config).expect("it can be written");
    let error = start_expecting_failure(&cluster, second, None).await;
    assert!(error.contains(&*other.to_string_lossy()), "{error}");
    cluster.client().set("still", "here").await.expect("the first one serves on");
}

#[tokio::test]
async fn doctor_examines_the_restart_of_a_running_server() {
    let cluster = Cluster::start(1).await;
    let doctor = async |command: &str| {
        cli::within(cluster.directory(), &format!("{command} --config-file node-0.yaml")).await
    };
    doctor("doctor").await.says(cli::FAILED, "checks failed");

    let report = doctor("doctor --restart").await.ok();
    assert!(report.contains("is writable\n") && !report.contains(":0/"), "{report}");

    // No machine has an address of 192.0.2.0/24 (RFC 5737).
    doctor("doctor --restart --listen-ip 192.0.2.1").await.says(cli::FAILED, "checks failed");
}

#[tokio::test]
async fn a_copy_of_a_data_directory_is_rejected_while_the_original_runs() {
    let mut cluster = Cluster::start(3).await;
    cluster.client().set("key", "value").await.expect("a healthy cluster takes a write");
    cluster.kill(2);
    let copy = cluster.add_node();
    let copied = Command::new("cp")
        .arg("-r")
        .args([&cluster.nodes[2].data_dir, &cluster.nodes[copy].data_dir])
        .status();
    assert!(copied.await.expect("cp can be started").success());
    cluster.start_node(2);
    cluster.wait_until_ready().await;

    let error = start_expecting_failure(&cluster, copy, Some(DUPLICATE)).await;
    let original = &cluster.nodes[2].gossip_addr;
    assert!(error.contains("copy of this data directory") && error.contains(original), "{error}");
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;
}

#[tokio::test]
async fn too_little_locked_memory_is_named() {
    let mut cluster = Cluster::empty();
    let node = cluster.add_node();
    let config = cluster.nodes[node].config.display().to_string();
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -l 64 && exec \"$0\" --io=uring \"--config-file=$1\""]);
    command.args([mokv(), config.into()]);
    let error = run_expecting_failure(&mut command, None).await;
    assert!(error.contains("memlock") && error.contains("64 KiB"), "{error}");
}

#[tokio::test]
async fn a_server_ends_when_one_of_its_executors_cannot_start() {
    let mut cluster = Cluster::empty();
    let node = cluster.add_node();
    let config = cluster.nodes[node].config.display().to_string();
    // With some of these limits on open files, the first executor starts and the second one fails.
    for files in 15..=22 {
        let mut command = Command::new("sh");
        let script =
            format!("ulimit -n {files} && exec \"$0\" --io=uring --shards=2 \"--config-file=$1\"");
        command.args(["-c", &script]).args([mokv(), config.clone().into()]);
        let output = timeout(EXIT_LIMIT, command.kill_on_drop(true).output()).await;
        let output = output.unwrap_or_else(|_| panic!("it hangs with {files} open files"));
        assert!(!output.expect("mokv can be started").status.success());
    }
}

#[tokio::test]
async fn data_of_another_cluster_is_rejected_and_both_clusters_serve_on() {
    let mut cluster = Cluster::start(1).await;
    // A second cluster in the same directory, whose member bootstraps and has no seeds.
    let foreign_member = cluster.add_node();
    let path = cluster.nodes[foreign_member].config.clone();
    let joining = fs::read_to_string(&path).expect("it was written");
    let seeds = joining.find("start-join-addrs").expect("it has seeds");
    fs::write(&path, format!("{}bootstrap: true\n", &joining[..seeds])).expect("it can be written");
    cluster.start_node(foreign_member);
    cluster.wait_until_ready().await;
    let ids = [cluster.status(0).await, cluster.status(foreign_member).await];
    let ids = ids.map(|status| status.expect("a ready member answers").cluster_id);
    assert_ne!(ids[0], ids[1]);

    // Restart that server with the first cluster as its seeds, while its directory has the second
    // cluster's data.
    cluster.kill(foreign_member);
    fs::write(&path, joining).expect("it can be written");
    cluster.start_node(foreign_member);
    poll::until("the log names both clusters", EXIT_LIMIT, async || {
        let output = cluster.nodes[foreign_member].output();
        ensure(ids.iter().all(|id| output.contains(id)), output)
    })
    .await;
    let servers = cluster.servers_of(&cluster.nodes[0].rpc_addr).await.expect("it serves on");
    assert_eq!(servers.len(), 1, "the stranger became a member: {servers:?}");
    cluster.client().set("still", "here").await.expect("the first one serves on");
}

/// Starts a member that must refuse to start, and returns its output.
async fn start_expecting_failure(cluster: &Cluster, number: usize, code: Option<i32>) -> String {
    let mut command = Command::new(mokv());
    command.arg(format!("--config-file={}", cluster.nodes[number].config.display()));
    run_expecting_failure(&mut command, code).await
}

/// Runs a command that must fail in time, with `code` if given, and returns its stderr.
async fn run_expecting_failure(command: &mut Command, code: Option<i32>) -> String {
    let output = timeout(EXIT_LIMIT, command.kill_on_drop(true).output()).await;
    let output = output.expect("a server that cannot start ends").expect("mokv can be started");
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "it started, or ended well: {error}");
    assert!(!error.contains("panicked"), "{error}");
    if code.is_some() {
        assert_eq!(output.status.code(), code, "{error}");
    }
    error
}
