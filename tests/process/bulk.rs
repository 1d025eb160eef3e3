//! Tests the commands that keep many batches of writes in flight (import, undo and push), also in a
//! prefix whose quota is used up.

use std::collections::BTreeSet;
use std::fs;
use std::ops::Range;
use std::time::Duration;

use mokv_client::{Client, Keys, RangeRequest};
use mokv_test_support::cli::{self, CommandResult, FAILED, command};
use mokv_test_support::cluster::Cluster;
use serde_json::{Value, json};

/// Starts a member whose keys below `app/` have a quota of 400 kB.
pub(crate) async fn start_with_quota() -> Cluster {
    let cluster = Cluster::start(1).await;
    run(&cluster, "quota set app/ 400kB", "").await.ok();
    cluster
}

async fn run(cluster: &Cluster, line: &str, input: &str) -> CommandResult {
    let mut command = command(&format!("{line} --timeout=60s"));
    command.current_dir(cluster.directory()).env("MOKV_ENDPOINTS", &cluster.nodes[0].rpc_addr);
    cli::run(&mut command, input.as_bytes()).await
}

/// Returns input lines for `mokv import`, one key for each number, with values of `bytes` bytes.
fn lines(prefix: &str, numbers: Range<usize>, bytes: usize) -> String {
    let line = |number| {
        format!("{}\n", json!({"key": format!("{prefix}{number}"), "value": "v".repeat(bytes)}))
    };
    numbers.map(line).collect()
}

async fn count(client: &Client, prefix: &str) -> (i64, u64) {
    let counted = client.range(RangeRequest::new(Keys::prefix(prefix)).count_only()).await.unwrap();
    (counted.count, counted.revision())
}

#[tokio::test]
async fn the_last_line_of_a_key_wins_and_each_exported_lease_is_granted_once() {
    let cluster = Cluster::start(1).await;
    let line = |number: usize| match number % 50 {
        0 => json!({"key": "repeated", "value": number.to_string()}),
        _ => {
            json!({"key": format!("k{number}"), "value": "", "lease": format!("{}", 1 + number % 3), "ttl": 600})
        }
    };
    let leased = (0..1000).filter(|it| it % 50 != 0);
    let input = String::from_iter(
        leased.chain((0..1000).map(|it| 50 * it)).map(|it| format!("{}\n", line(it))),
    );

    assert_eq!(run(&cluster, "import", &input).await.ok(), "1980\n");
    let client = cluster.client();
    assert_eq!(client.get("repeated").await.unwrap().value, "49950");
    assert_eq!(client.leases().await.unwrap().len(), 3);
}

#[tokio::test]
async fn an_undo_leads_a_full_prefix_back_to_a_state_that_fits() {
    let cluster = start_with_quota().await;
    let client = cluster.client();

    // The first undo fits into one transaction, and the second needs batches.
    for (junk_keys, junk_bytes) in [(40, 5000), (1200, 50)] {
        run(&cluster, "import", &lines("app/a/", 0..20, 15_000)).await.ok();
        let (_, good) = count(&client, "app/").await;
        run(&cluster, "delete --prefix app/a/", "").await.ok();
        run(&cluster, "import", &lines("app/junk/", 0..junk_keys, junk_bytes)).await.ok();
        client.set("app/large", vec![0; 150_000]).await.unwrap();

        run(&cluster, &format!("undo --prefix app/ --to {good} --overwrite --yes"), "").await.ok();
        assert_eq!((count(&client, "app/").await.0, count(&client, "app/a/").await.0), (20, 20));
    }
}

#[tokio::test]
async fn a_split_push_deletes_last_unless_a_quota_has_rejected_it() {
    let cluster = start_with_quota().await;
    let client = cluster.client();
    let push = async |name: &str, files: usize, bytes: usize, flags: &str| {
        let dir = cluster.directory().join(name);
        fs::create_dir_all(&dir).unwrap();
        (0..files)
            .for_each(|it| fs::write(dir.join(format!("{name}{it}")), "v".repeat(bytes)).unwrap());
        run(&cluster, &format!("push {name} app --prune --max-delete=9999{flags}"), "").await
    };

    push("a", 1100, 1, " --split").await.ok();
    push("b", 1100, 1, " --split").await.ok();
    let written =
        client.get_prefix("app/").await.unwrap().iter().map(|it| it.revision()).max().unwrap();
    let old = RangeRequest::new(Keys::prefix("app/a")).at_revision(written).count_only();
    assert_eq!(client.range(old).await.unwrap().count, 1100);

    // Each set of files fits in the quota, but no two sets fit together.
    for (name, files, bytes) in [("c", 1100, 210), ("d", 30, 10_000), ("e", 30, 10_000)] {
        push(name, files, bytes, " --split").await.ok();
        assert_eq!(count(&client, "app/").await.0, files as i64);
    }
    push("f", 50, 10_000, "").await.says(FAILED, "quota");
    assert_eq!(count(&client, "app/e").await.0, 30);
}

#[tokio::test]
async fn du_shows_what_a_quota_would_charge_for_a_large_folder() {
    let cluster = Cluster::start(1).await;
    run(&cluster, "import", &lines("k", 1000..1500, 5)).await.ok();

    let du: Value =
        serde_json::from_str(&run(&cluster, "du --limit 0 -o json", "").await.ok()).unwrap();
    assert_eq!((&du["size_bytes"], &du["charge_bytes"]), (&json!(5000), &json!(69_000)));
    let entries = du["entries"].as_array().unwrap();
    let charges = BTreeSet::from_iter(entries.iter().map(|it| it["charge_bytes"].as_u64()));
    assert_eq!((entries.len(), charges), (500, [Some(138)].into()));
    assert_eq!(run(&cluster, "du --limit 1 -o plain", "").await.ok().split('\t').count(), 4);
}

#[tokio::test]
async fn an_import_over_much_larger_values_still_skips_equal_keys_and_reports_lost_leases() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    run(&cluster, "import", &lines("k", 100..120, 100_000)).await.ok();
    let lease = client.grant(Duration::from_mins(10)).await.unwrap().id;
    let equal_revision = client.set_with_lease("k120", "v", lease).await.unwrap();
    client.set_with_lease("k121", "other", lease).await.unwrap();

    let ran = run(&cluster, "import", &lines("k", 100..130, 1)).await;
    ran.says(0, "1 keys had their value already, and still expire");
    ran.says(0, "k121 has lost its lease");

    let pairs = client.get_prefix("k").await.unwrap();
    assert!(pairs.len() == 30 && pairs.iter().all(|pair| pair.value == "v"));
    assert_eq!((pairs[20].revision(), pairs[20].lease), (equal_revision, lease));
}

#[tokio::test]
async fn an_import_writes_exactly_the_large_values_that_differ_anywhere() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let new = "m".repeat(2000);
    let lower = format!("a{new}");
    let higher = format!("z{new}");
    let longer = format!("{new}m");
    let olds: [&str; 6] = [&new, &lower, &higher, &longer, &new[..64], &new];
    for (number, old) in olds.into_iter().enumerate() {
        client.set(format!("k{number}"), old.to_owned()).await.unwrap();
    }

    let line = |number| format!("{}\n", json!({"key": format!("k{number}"), "value": new}));
    run(&cluster, "import", &String::from_iter((0..6).map(line))).await.ok();
    let pairs = client.get_prefix("k").await.unwrap();
    assert!(pairs.iter().all(|pair| pair.value == new));
    assert_eq!(Vec::from_iter(pairs.iter().map(|pair| pair.version)), [1, 2, 2, 2, 2, 1]);
}

#[tokio::test]
async fn a_large_undo_is_one_revision_unless_it_has_too_many_operations() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    for (keys, is_one_revision) in [(900, true), (1100, false)] {
        let prefix = format!("{keys}/");
        run(&cluster, "import", &lines(&prefix, 0..keys, 200)).await.ok();
        client.delete_prefix(&prefix).await.unwrap();
        let (_, deleted_at) = count(&client, &prefix).await;

        run(&cluster, &format!("undo --revision {deleted_at} --yes"), "").await.ok();
        let (count, revision) = count(&client, &prefix).await;
        assert_eq!((count, revision == deleted_at + 1), (keys as i64, is_one_revision));
    }
}
