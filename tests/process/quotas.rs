//! Tests prefix quotas and lease owners, from the view of an operator and of a team that uses the
//! cluster.

use std::fs;

use mokv_test_support::auth;
use mokv_test_support::backup::start_from;
use mokv_test_support::cli::{self, CommandResult};
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::http_get;
use tokio::task::JoinSet;

const TEAM: &str = "\
enabled: true
roles:
  shop: [{access: readwrite, prefix: shop/}]
users:
  root: {password-file: password}
  shop: {password-file: password, roles: [shop]}
quotas:
  shop/: 1000
  ads/: 1Mi
";

async fn mokv(cluster: &Cluster, line: &str) -> CommandResult {
    let line = format!("{line} --timeout 30s --endpoints {}", cluster.nodes[0].rpc_addr);
    cli::within(cluster.directory(), &line).await
}

fn write(cluster: &Cluster, name: &str, text: &str) {
    fs::write(cluster.directory().join(name), text).expect("the directory is writable");
}

#[tokio::test]
async fn one_file_adds_a_team_that_sees_its_quota_and_cannot_change_it() {
    let mut cluster = Cluster::empty();
    cluster.settings = auth::SETTINGS.into();
    let cluster = &cluster.with_long_timeouts().grow(1).await;
    write(cluster, "password", "secret");
    write(cluster, "team.yaml", TEAM);
    let applied = mokv(cluster, "auth apply team.yaml").await.ok();
    assert!(applied.contains("quota shop/: set to 1000 bytes\n"), "{applied}");
    assert_eq!(mokv(cluster, "auth apply team.yaml").await.ok(), "nothing to change\n");

    let by =
        async |user: &str, line: &str| mokv(cluster, &format!("{line} --user {user}:secret")).await;
    by("shop", "set shop/key 12345678901234").await.ok();
    assert_eq!(by("shop", "quota list -o plain").await.ok(), "150\t1000\t15%\tshop/\n");
    by("shop", "quota set shop/ 1Gi").await.says(6, "permission denied");

    by("root", "quota set shop/ 100").await.says(0, "take 150 bytes, which is over the quota");
    by("shop", "lock shop/job").await.says(1, "take 150 of 100 bytes");
    by("shop", "set shop/other value --ttl 1h").await.says(1, "prefix quota exceeded");
    assert_eq!(by("root", "lease list").await.ok(), "");

    let id = by("shop", "lease grant 1h").await.ok();
    let listed = by("root", "lease list -o json").await.ok();
    let expected = serde_json::json!([{"id": id.trim(), "user": "shop"}]);
    assert_eq!(listed.parse::<serde_json::Value>().ok(), Some(expected));
    assert!(!by("shop", "lease list -o table").await.ok().contains("shop"));

    by("root", "quota delete shop/").await.ok();
    by("root", "quota delete shop/").await.says(3, "shop/");
    by("shop", "set shop/other value").await.ok();
}

#[tokio::test]
async fn a_quota_is_exact_through_all_members_at_once_and_outlasts_a_restore() {
    let mut cluster = Cluster::start(3).await.with_long_timeouts();
    write(&cluster, "quotas.yaml", "quotas: {ads/: 20000}\n");
    mokv(&cluster, "auth apply quotas.yaml").await.ok();

    let mut puts = JoinSet::new();
    for number in 0..3 {
        let client = client_of(&cluster, number);
        for key in 0..100 {
            let client = client.clone();
            puts.spawn(
                async move { client.set(format!("ads/{number}/{key:02}"), vec![0; 64]).await },
            );
        }
    }
    let results = puts.join_all().await;
    let is_rejected = |it: &&Result<_, mokv_client::Error>| {
        it.as_ref().is_err_and(mokv_client::Error::is_prefix_quota_exceeded)
    };
    assert_eq!(
        (results.iter().flatten().count(), results.iter().filter(is_rejected).count()),
        (100, 200)
    );

    mokv(&cluster, "snapshot save all.mokv").await.ok();
    let converted = cli::within(cluster.directory(), "snapshot convert all.mokv etcd.db").await;
    converted.says(0, "quota");
    cluster.kill_all();
    let file = cluster.directory().join("all.mokv").display().to_string();
    start_from(&mut cluster, &file, &[]).await;
    assert_eq!(mokv(&cluster, "quota list -o plain").await.ok(), "20000\t20000\t100%\tads/\n");
}

#[tokio::test]
async fn an_import_that_a_quota_stops_says_how_many_keys_it_has_stored() {
    let cluster = Cluster::empty().grow(1).await;
    let file = cluster.directory().join("keys.jsonl");
    let line = |number| format!("{{\"key\":\"ads/{number}\",\"value\":\"v\"}}\n");
    fs::write(&file, String::from_iter((0..1_000).map(line))).expect("it is writable");

    let addr = &cluster.nodes[0].rpc_addr;
    cli::at(addr, "quota set ads/ 40kB").await.ok();
    let ran = cli::at(addr, &format!("import {}", file.display())).await;
    let stored = cluster.status(0).await.expect("it runs").keys;
    ran.says(1, &format!("the import stopped after {stored} keys"));
}

#[tokio::test]
async fn a_full_prefix_rejects_only_its_own_puts_and_shows_in_du_and_the_metrics() {
    let (cluster, addr) = &auth::start(1, "shards: 2\n").await;
    cli::at(addr, "quota set ads/ 1kB").await.ok();
    cli::at(addr, "quota set shop/ 1MB").await.ok();
    let client = cluster.client();
    client.set("ads/1", vec![0; 767]).await.expect("it fits");

    // Concurrent calls share a pipeline and a write group, in which only the put over the quota may
    // fail.
    let set = |key| client.set(key, vec![0; 200]);
    let (first, rejected, last) = tokio::join!(set("shop/1"), set("ads/2"), set("other"));
    assert!(first.is_ok() && last.is_ok(), "{first:?}, {last:?}");
    let rejected = rejected.expect_err("it does not fit");
    assert!(
        rejected.is_prefix_quota_exceeded() && rejected.to_string().contains("\"ads/\""),
        "{rejected}"
    );

    let du = cli::at(addr, "du -o table").await;
    assert!(du.stdout.contains("(quota of ads/: 90% of 1000 B)"), "{du:?}");
    cli::at(addr, "status").await.says(0, "");
    poll::until("the metrics have the sum", READY_LIMIT, async || {
        let page = http_get(&cluster.nodes[0].metrics_addr, "/metrics").await;
        let lines = ["size_bytes{prefix=\"ads/\"} 900\n", "quota_bytes{prefix=\"ads/\"} 1000\n"];
        ensure(lines.iter().all(|line| page.contains(&format!("mokv_prefix_{line}"))), ())
    })
    .await;
}
