//! Helpers for the data fixtures of releases: unpack a fixture, write test data, and list a
//! cluster's contents.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

use bytes::Bytes;
use mokv_client::Client;
use mokv_client::etcdserverpb::compare::{CompareTarget, TargetUnion};
use mokv_client::etcdserverpb::lease_client::LeaseClient;
use mokv_client::etcdserverpb::request_op::Request;
use mokv_client::etcdserverpb::{self as pb, Compare, PutRequest, RequestOp, TxnRequest};
use mokv_test_support::cluster::{Cluster, STOP_LIMIT, client_of};
use mokv_test_support::poll;
use serde::{Deserialize, Serialize};

use super::{fixtures, run};

pub(super) const EXPECTED: &str = "expected.json";
/// The number of times that a recording writes each kind of data.
pub(super) const ROUNDS: usize = 3;

/// Everything that a client can read from a cluster. A fixture stores it in `expected.json`.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct ClusterContents {
    /// The revision of the last write.
    pub(super) revision: u64,
    /// The response to `api.KV/List`.
    pub(super) listed: Vec<String>,
    /// All keys at each revision that is not compacted.
    pub(super) history: BTreeMap<u64, Vec<String>>,
    /// The leases, with their keys.
    #[serde(default)]
    pub(super) leases: Vec<String>,
    /// Set if access control is on, with the users of `auth::add_users`.
    #[serde(default)]
    pub(super) has_users: bool,
    /// The leases in the queue of each lock. The first lease holds the lock.
    #[serde(default)]
    pub(super) locks: BTreeMap<String, Vec<i64>>,
    /// The members that were added and have not started. Backups do not have them.
    #[serde(default)]
    pub(super) reserved: Vec<String>,
    /// The prefix quotas with their usage, and the owners of leases.
    #[serde(default)]
    pub(super) shares: Vec<String>,
    /// Set if the data has the operations and the key leases of store format 6.
    #[serde(default)]
    pub(super) has_extensions: bool,
}

impl ClusterContents {
    /// Writes `expected.json` in the cluster's directory.
    pub(super) fn save(&self, cluster: &Cluster) {
        let json = serde_json::to_vec_pretty(self).expect("it is text");
        fs::write(cluster.directory().join(EXPECTED), json).expect("the directory is writable");
    }
}

/// Returns a stopped single-member cluster with the files of a fixture's tarball, and the contents
/// that it must have.
pub(super) fn unpack(release: &str, name: &str) -> (Cluster, ClusterContents) {
    println!("{name} of {release}");
    let mut cluster = Cluster::empty();
    cluster.add_node();
    run(&mut tar(&cluster, "-xozf", release, name));
    let expected = fs::read(cluster.directory().join(EXPECTED)).expect("it was unpacked");
    (cluster, serde_json::from_slice(&expected).expect("it was recorded"))
}

pub(super) fn tar(cluster: &Cluster, mode: &str, release: &str, name: &str) -> Command {
    let mut command = Command::new("tar");
    command.arg(mode).arg(fixtures().join(format!("{release}/{name}.tar.gz")));
    command.current_dir(cluster.directory());
    command
}

/// Returns a sorted line for each key, with its value and revision.
pub(super) async fn list(client: &Client) -> Vec<String> {
    let mut items = client.list().await.expect("the server serves");
    let mut lines = Vec::new();
    while let Some(item) = items.next().await.expect("the list is whole") {
        lines.push(format!("{} = {} at {}", item.key, item.value.escape_ascii(), item.revision));
    }
    lines.sort_unstable();
    lines
}

/// Returns a line for each quota, and for each lease that has an owner. Releases before store
/// format 5 have neither.
pub(super) async fn quotas_and_owners(client: &Client) -> Vec<String> {
    let quotas = match client.quotas("").await {
        Err(error) if error.is_unimplemented() => return Vec::new(),
        quotas => quotas.expect("the server serves").into_iter(),
    };
    let quotas = quotas
        .map(|it| format!("{}: {} of {}", it.prefix.escape_ascii(), it.size_bytes, it.quota_bytes));
    let users = client.lease_users().await.expect("the server serves").into_iter();
    quotas.chain(users.map(|(id, user)| format!("{id} of {user}"))).collect()
}

/// Writes the commands that store format 5 introduced, if the release supports it: quotas, a put
/// that exceeds a quota, and a transaction that deletes a key that it has put.
pub(super) async fn write_format_5_commands(client: &Client, round: usize) {
    match client.set_quota("key/", 1 << (20 + round)).await {
        Err(error) if error.is_unimplemented() => return,
        set => set.expect("the server serves"),
    };
    for prefix in [format!("key/{round}/"), format!("full/{round}")] {
        client
            .set_quota(&prefix, if prefix.starts_with("key") { 1_000 } else { 1 })
            .await
            .expect("the server serves");
    }
    client.set(format!("full/{round}"), "").await.expect_err("it does not fit");
    client.delete_quota("full/0").await.expect("the server serves");

    let delete = pb::DeleteRangeRequest { key: "brief".into(), ..Default::default() };
    let both = [put("brief", "v".into()), Request::RequestDeleteRange(delete)];
    let both = both.map(|it| Request::RequestTxn(if_missing("missing", vec![it], vec![])));
    client.txn(if_missing("missing", both.into(), vec![])).await.expect("the format allows it");
}

/// Makes three leases with a key each: one is renewed, one revoked, and one expires.
pub(super) async fn write_leases(cluster: &Cluster, round: i64) {
    let client = client_of(cluster, 0);
    let mut leases = LeaseClient::connect(url(cluster)).await.expect("the server serves");
    let [renewed, revoked, expiring] = [1, 2, 3].map(|number| 3 * round + number);
    for (id, ttl) in [(renewed, 3600), (revoked, 3600), (expiring, 2)] {
        leases.lease_grant(pb::LeaseGrantRequest { id, ttl }).await.expect("the id is new");
        let put =
            PutRequest { key: format!("leased/{id}").into(), lease: id, ..PutRequest::default() };
        client
            .txn(if_missing("missing", vec![Request::RequestPut(put)], vec![]))
            .await
            .expect("the lease exists");
    }
    let renewal = futures_lite::stream::once(pb::LeaseKeepAliveRequest { id: renewed });
    let mut responses =
        leases.lease_keep_alive(renewal).await.expect("the server serves").into_inner();
    assert_eq!(responses.message().await.expect("it is renewed").map(|it| it.ttl), Some(3600));
    leases.lease_revoke(pb::LeaseRevokeRequest { id: revoked }).await.expect("the lease exists");
    poll::until("the lease expires", STOP_LIMIT, async || {
        poll::ensure(!list(&client).await.concat().contains(&format!("leased/{expiring}")), ())
    })
    .await;
}

/// Adds 1 MiB to the log, and nothing to the keys or their history.
pub(super) async fn fill_log(client: &Client, has_history: bool) {
    let value = Bytes::from(vec![0; 1 << 20]);
    if has_history {
        let request = if_missing("missing", vec![], vec![put("filler", value)]);
        client.txn(request).await.expect("the server takes transactions");
    } else {
        client.set("filler", value).await.expect("the server takes writes");
        client.delete("filler").await.expect("the server takes writes");
    }
}

pub(super) fn url(cluster: &Cluster) -> String {
    format!("http://{}", cluster.nodes[0].rpc_addr)
}

pub(super) fn put(key: &str, value: Bytes) -> Request {
    Request::RequestPut(PutRequest { key: key.to_owned().into(), value, ..PutRequest::default() })
}

pub(super) fn if_missing(
    key: &'static str,
    success: Vec<Request>,
    failure: Vec<Request>,
) -> TxnRequest {
    let is_missing = Compare {
        target: CompareTarget::Mod.into(),
        key: key.into(),
        target_union: Some(TargetUnion::ModRevision(0)),
        ..Compare::default()
    };
    let [success, failure] = [success, failure]
        .map(|requests| requests.into_iter().map(|it| RequestOp { request: Some(it) }).collect());
    TxnRequest { compare: vec![is_missing], success, failure }
}
