//! Tests the end of an upgrade, on the data of the previous release.

use std::fs;

use mokv::service::Method;
use mokv::storage::snapshot_format;
use mokv::types::{Format, Release};
use mokv_client::etcdserverpb::SnapshotResponse;
use mokv_test_support::auth;
use mokv_test_support::cli::{self, at};
use mokv_test_support::cluster::{Cluster, client_of};
use mokv_test_support::grpc::{self, Call};
use mokv_test_support::poll::ensure;
use prost::Message;

use super::PREVIOUS;
use super::contents::unpack;
use super::reports::wait_for_way_back;

#[tokio::test]
async fn the_way_back_is_open_until_all_members_answer_a_finish() {
    let mut cluster = upgraded("").await;
    for _ in 1..3 {
        let number = cluster.add_node();
        cluster.start_node(number);
    }
    cluster.wait_for_voters(&[0, 1, 2]).await;
    wait_for_way_back(&cluster, true).await;
    assert_eq!(backup_format(&cluster).await, Release::V0_3.format);
    let leader = cluster.leader().await;
    let (follower, silent) = (cluster.nodes[(leader + 1) % 3].rpc_addr.clone(), (leader + 2) % 3);
    cluster.kill(silent);
    at(&follower, "upgrade finish").await.says(1, &format!("do not answer: node-{silent}"));
    cluster.start_node(silent);
    cluster.wait_until_ready().await;
    wait_for_way_back(&cluster, true).await;
    for _ in 0..2 {
        assert_eq!(at(&follower, "upgrade finish").await.ok(), "OK\n");
        wait_for_way_back(&cluster, false).await;
    }
    assert_eq!(backup_format(&cluster).await, Format::LATEST);
}

#[tokio::test]
async fn the_leader_finishes_after_the_time_that_is_set() {
    for time in ["0", "300ms"] {
        let cluster = upgraded(&format!("finish-upgrade-after: {time}\n")).await;
        wait_for_way_back(&cluster, false).await;
    }
}

#[tokio::test]
async fn a_restored_cluster_has_the_format_of_its_backup_and_a_new_one_the_latest() {
    let (mut cluster, _) = unpack(PREVIOUS, "backup");
    let (file, config) = (cluster.directory().join("backup.mokv"), &cluster.nodes[0].config);
    let line = format!("snapshot restore {} --config-file {}", file.display(), config.display());
    cli::run(&mut cli::command(&line), b"").await.ok();
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    wait_for_way_back(&cluster, true).await;
    cluster.kill(0);
    fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("it was a member");
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    wait_for_way_back(&cluster, false).await;
}

#[tokio::test]
async fn a_client_gets_the_backup_format_that_it_states_or_that_of_etcd() {
    let cluster = Cluster::start(1).await;
    let (own, stated) = (("mokv-backup-format", "mokv"), |format| ("mokv-store-format", format));
    for (headers, expected) in [
        (&[][..], Ok(None)),
        (&[("user-agent", "tonic/0.14.2")], Ok(None)),
        (&[("mokv-backup-format", "etcd")], Ok(None)),
        (&[own], Ok(Some(Format(4)))),
        (&[own, stated("3")], Ok(Some(Format(3)))),
        (&[own, stated("255")], Ok(Some(Format::LATEST))),
        (&[own, stated("2")], Err(())),
        (&[own, stated("new")], Err(())),
    ] {
        let call = Call { path: Method::Snapshot.path(), headers, body: grpc::framed(&[]) };
        let answer = grpc::call(&cluster.nodes[0].rpc_addr, &call).await.expect("it answers");
        let sent = ensure(answer.status == Some(0), ()).map(|()| {
            let len_bytes = u32::from_be_bytes(*answer.body[1..].first_chunk().expect("a message"));
            let first = SnapshotResponse::decode(&answer.body[5..][..len_bytes as usize]);
            snapshot_format(&first.expect("it decodes").blob)
        });
        assert_eq!(sent, expected, "{headers:?}: {}", answer.message);
    }
}

/// Returns the only member of a cluster of the previous release, started with these further settings.
async fn upgraded(settings: &str) -> Cluster {
    let (mut cluster, _) = unpack(PREVIOUS, "log");
    let config = &cluster.nodes[0].config;
    let text = fs::read_to_string(config).expect("it was written") + settings;
    fs::write(config, text).expect("the directory is writable");
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    auth::disable(&cluster.nodes[0].rpc_addr).await;
    cluster
}

async fn backup_format(cluster: &Cluster) -> Format {
    let mut backup = client_of(cluster, 0).backup().await.expect("the member serves");
    let (header, _) = backup.next().await.expect("it goes on").expect("it has a header");
    snapshot_format(&header).expect("it is intact")
}
