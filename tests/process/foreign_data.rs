//! Tests servers whose data directories contain files of the earlier Go implementation, or of
//! Bitnami's etcd image.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use mokv_test_support::binary::mokv;
use mokv_test_support::cli;
use mokv_test_support::cluster::{Cluster, Node, READY_LIMIT};
use mokv_test_support::poll;
use mokv_test_support::process::Process;
use mokv_test_support::skip;

const ETCD_FILE: &str = "data/member/snap/db";
const WAITING: &str = "so this server creates no empty cluster";
const EMPTY: &str = "the data directory is empty";

fn create(node: &Node, file: &str) {
    let path = node.data_dir.join(file);
    fs::create_dir_all(path.parent().expect("it is in a folder")).expect("a folder");
    fs::write(path, "of another program").expect("a file");
}

async fn doctor(node: &Node) -> String {
    let mut command = cli::command("doctor --config-file");
    cli::run(command.arg(&node.config), b"").await.ok()
}

/// Waits until the server logs that it will not bootstrap a cluster, and returns that line.
async fn until_waiting(node: &Node) -> String {
    poll::until(WAITING, READY_LIMIT, async || {
        let output = node.output();
        let line = output.lines().find(|line| line.contains(WAITING)).map(str::to_owned);
        line.ok_or(output)
    })
    .await
}

#[tokio::test]
async fn no_cluster_begins_beside_the_files_of_the_go_program_until_they_are_moved() {
    let mut cluster = Cluster::empty();
    let number = cluster.add_node();
    create(&cluster.nodes[number], "raft/stable");

    let report = doctor(&cluster.nodes[number]).await;
    cluster.start_node(number);
    let line = until_waiting(&cluster.nodes[number]).await;

    let files = cluster.nodes[number].data_dir.join("raft");
    let finding = format!("{} has the files of the Go program", files.display());
    assert!(report.contains(&finding) && report.contains("founds none"), "{report}");
    assert!(line.contains(&finding), "{line}");
    assert!(files.join("stable").exists());

    cluster.kill(number);
    fs::rename(&files, files.with_extension("old")).expect("it can be renamed");
    cluster.start_node(number);
    cluster.wait_until_ready().await;
}

#[tokio::test]
async fn no_cluster_begins_above_the_subdirectory_of_a_member() {
    let mut cluster = Cluster::empty();
    let number = cluster.add_node();
    create(&cluster.nodes[number], "data/identity");
    cluster.start_node(number);
    assert!(until_waiting(&cluster.nodes[number]).await.contains("dataSubdirectory=data"));
}

#[tokio::test]
async fn other_files_hinder_no_bootstrap() {
    for files in [["lost+found/1", "data/notes"], ["data", "raft/notes"]] {
        let mut cluster = Cluster::empty();
        let number = cluster.add_node();
        for file in files {
            create(&cluster.nodes[number], file);
        }

        cluster.start_node(number);
        cluster.wait_until_ready().await;

        let output = cluster.nodes[number].output();
        assert!(output.contains(EMPTY) && !output.contains("other data"), "{output}");
    }
}

#[tokio::test]
async fn no_cluster_begins_on_a_volume_of_bitnami_until_its_data_is_moved() {
    let mut cluster = Cluster::empty();
    let number = cluster.add_node();
    create(&cluster.nodes[number], ETCD_FILE);
    let nested = cluster.nodes[number].data_dir.join("data");
    let finding = format!("{} is a data directory of etcd", nested.display());

    // Start twice: the files that the first start creates must not change the decision.
    for _ in 0..2 {
        let report = doctor(&cluster.nodes[number]).await;
        assert!(report.contains(&finding) && report.contains("founds none"), "{report}");

        cluster.start_node(number);
        let line = until_waiting(&cluster.nodes[number]).await;
        assert!(line.contains(&finding), "{line}");
        cluster.kill(number);
        fs::remove_file(&cluster.nodes[number].log).expect("it has logged");
    }

    fs::rename(&nested, nested.with_extension("old")).expect("it can be renamed");
    cluster.start_node(number);
    cluster.wait_until_ready().await;
}

#[tokio::test]
async fn no_cluster_is_bootstrapped_if_the_foreign_data_is_unreadable() {
    skip::unless!(skip::mounts());
    let mut cluster = Cluster::empty();
    let number = cluster.add_node();
    let node = &cluster.nodes[number];
    create(node, ETCD_FILE);
    let nested = node.data_dir.join("data");
    fs::set_permissions(&nested, Permissions::from_mode(0o000)).expect("it is ours");

    // In a user namespace without a uid mapping, file modes apply even to root.
    let mut command = Command::new("unshare");
    command.arg("--user").arg(mokv()).arg("--config-file").arg(&node.config);
    let _server = Process::spawn(&mut command, &node.log).expect("mokv can be started");
    let line = until_waiting(node).await;

    fs::set_permissions(&nested, Permissions::from_mode(0o700)).expect("it is ours");
    assert!(line.contains(&format!("{} is closed to this user", nested.display())), "{line}");
}

#[tokio::test]
async fn a_cluster_on_such_volumes_restarts_grows_and_gets_an_emptied_member_back() {
    let mut cluster = Cluster::start(1).await;
    cli::at(&cluster.nodes[0].rpc_addr, "set route shop").await.ok();
    cluster.kill(0);
    for number in [0, cluster.add_node(), cluster.add_node()] {
        create(&cluster.nodes[number], if number < 2 { "raft/log" } else { ETCD_FILE });
        cluster.start_node(number);
    }
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;

    cluster.kill(2);
    fs::remove_dir_all(&cluster.nodes[2].data_dir).expect("it can be emptied");
    create(&cluster.nodes[2], ETCD_FILE);
    cluster.start_node(2);
    cluster.wait_until_ready().await;
    cluster.wait_for_voters(&[0, 1, 2]).await;

    assert_eq!(cli::at(&cluster.nodes[2].rpc_addr, "get route").await.ok().trim(), "shop");
}
