//! Tests when an upgraded cluster moves to a new store format, and which format its backups have.

use std::fs;

use mokv::proto::mokv::v1::SetQuotaRequest;
use mokv::service::Method;
use mokv::storage::snapshot_format;
use mokv::types::StoreFormat;
use mokv_client::Error;
use mokv_client::etcdserverpb::SnapshotResponse;
use mokv_test_support::auth;
use mokv_test_support::binary::mokv;
use mokv_test_support::cli::at;
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::grpc::{self, RawGrpcRequest};
use mokv_test_support::poll::{self, ensure};
use prost::Message;

use super::contents::unpack;
use super::locks::call;
use super::{PREVIOUS, V0_3, V0_11, executable};

const NEVER: &str = "finish-upgrade-after: never\n";

#[tokio::test]
async fn the_first_leader_raises_an_old_format_whatever_the_setting() {
    for release in [V0_3, V0_11] {
        let cluster = upgraded(release, NEVER).await;
        assert_eq!(at(&cluster.nodes[0].rpc_addr, "quota set a/ 1Mi").await.ok(), "OK\n");
        assert_eq!(backup_format(&cluster).await, StoreFormat::AUTOMATIC);
    }
}

#[tokio::test]
async fn the_latest_format_waits_until_a_command_or_a_timeout_finalizes_the_upgrade() {
    let cluster = upgraded(PREVIOUS, NEVER).await;
    assert_eq!(backup_format(&cluster).await, StoreFormat::AUTOMATIC);
    let added = cluster.client().add("counter", 7).await;
    assert!(added.as_ref().is_err_and(Error::is_unsupported), "{added:?}");

    assert_eq!(at(&cluster.nodes[0].rpc_addr, "upgrade finish").await.ok(), "OK\n");
    assert_eq!(backup_format(&cluster).await, StoreFormat::LATEST);
    assert_eq!(cluster.client().add("counter", 7).await, Ok(7));
    drop(cluster);

    let cluster = upgraded(PREVIOUS, "finish-upgrade-after: 1s\n").await;
    let is_finished = async || ensure(backup_format(&cluster).await == StoreFormat::LATEST, ());
    poll::until("the leader finishes", READY_LIMIT, is_finished).await;
}

/// A cluster of the previous release may still be in store format 4, because that release keeps
/// older data in that format until its own upgrade is finalized.
#[tokio::test]
#[ignore = "needs a released executable; run `make upgrade`"]
async fn an_unfinalized_cluster_gets_quotas_with_its_first_new_leader_and_can_be_downgraded() {
    let (mut cluster, _) = unpack(V0_11, "log");
    cluster.binary = executable(PREVIOUS);
    let mut cluster = started(cluster, NEVER).await;
    cluster.binary = mokv();
    let new = cluster.add_node();
    cluster.start_node(new);
    cluster.wait_for_voters(&[0, new]).await;

    let client = cluster.client();
    let addr = cluster.nodes[new].rpc_addr.clone();
    // Call the new member directly. `mokv` would follow it to the leader, and print the previous
    // release's response.
    let quota = SetQuotaRequest { prefix: "a/".into(), quota_bytes: 1 << 20 };
    let set_quota = async || call::<()>(&addr, "", Method::SetQuota, quota.clone()).await;
    assert_eq!(backup_format(&cluster).await, StoreFormat(4));
    let error = set_quota().await.expect_err("format 4 has no quotas");
    assert!(error.contains("until a leader upgrades it"), "{error}");

    let transfer = async || client.transfer_leadership(&cluster.nodes[new].name).await;
    poll::until("the new release leads", READY_LIMIT, transfer).await;
    assert_eq!(set_quota().await, Ok(()));
    at(&addr, "upgrade finish").await.says(1, "release");

    cluster.kill_all();
    cluster.binary = executable(PREVIOUS);
    [0, new].into_iter().for_each(|number| cluster.start_node(number));
    cluster.wait_until_ready().await;
    assert_eq!(backup_format(&cluster).await, StoreFormat::AUTOMATIC);
    assert_eq!(client.quotas("a/").await.map(|quotas| quotas.len()), Ok(1));
}

#[tokio::test]
async fn a_client_gets_the_backup_format_that_it_states_or_that_of_etcd() {
    let cluster = Cluster::start(1).await;
    let own = ("mokv-backup-format", "mokv");
    let stated = |format| ("mokv-store-format", format);
    for (headers, expected) in [
        (&[][..], Ok(None)),
        (&[("user-agent", "tonic/0.14.2")], Ok(None)),
        (&[("mokv-backup-format", "etcd")], Ok(None)),
        (&[own], Ok(Some(StoreFormat(4)))),
        (&[own, stated("3")], Ok(Some(StoreFormat(3)))),
        (&[own, stated("5")], Ok(Some(StoreFormat(5)))),
        (&[own, stated("255")], Ok(Some(StoreFormat::LATEST))),
        (&[own, stated("2")], Err(())),
        (&[own, stated("new")], Err(())),
    ] {
        let call =
            RawGrpcRequest { path: Method::Snapshot.path(), headers, body: grpc::framed(&[]) };
        let response = grpc::call(&cluster.nodes[0].rpc_addr, &call).await.expect("it answers");
        let sent = ensure(response.status == Some(0), ()).map(|()| {
            let len_bytes =
                u32::from_be_bytes(*response.body[1..].first_chunk().expect("a message"));
            let first = SnapshotResponse::decode(&response.body[5..][..len_bytes as usize]);
            snapshot_format(&first.expect("it decodes").blob)
        });
        assert_eq!(sent, expected, "{headers:?}: {}", response.message);
    }
}

/// Starts this build on the single-member fixture of `release`, with the extra `settings`.
async fn upgraded(release: &str, settings: &str) -> Cluster {
    started(unpack(release, "log").0, settings).await
}

/// Starts an unpacked member with the extra `settings`, and disables access control.
async fn started(mut cluster: Cluster, settings: &str) -> Cluster {
    let config = &cluster.nodes[0].config;
    let text = fs::read_to_string(config).expect("it was written") + settings;
    fs::write(config, text).expect("the directory is writable");
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    auth::disable(&cluster.nodes[0].rpc_addr).await;
    cluster
}

async fn backup_format(cluster: &Cluster) -> StoreFormat {
    let mut backup = client_of(cluster, 0).backup().await.expect("the member serves");
    let (header, _) = backup.next().await.expect("it goes on").expect("it has a header");
    snapshot_format(&header).expect("it is intact")
}
