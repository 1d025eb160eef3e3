//! Tests `mokv mirror` between two mökv clusters. The mirror's unit tests cover random faults, and
//! `make move` covers etcd.

use std::fs;
use std::time::Duration;

use futures_lite::future::poll_once;
use mokv_client::{Client, PutRequest, TxnRequest};
use mokv_test_support::auth;
use mokv_test_support::cli::{self, CommandResult, FAILED};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::machine::until_logged;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::process::Process;
use rustix::process::Signal;

use crate::bulk::start_with_quota;

const HOUR: Duration = Duration::from_hours(1);

fn endpoints(cluster: &Cluster) -> String {
    Vec::from_iter(cluster.nodes.iter().map(|node| &*node.rpc_addr)).join(",")
}

fn line(source: &Cluster, target: &Cluster, flags: &str) -> String {
    format!(
        "mirror --timeout=30s --from={} --endpoints={} {flags}",
        endpoints(source),
        endpoints(target)
    )
}

/// Runs a mirror that is expected to end by itself.
async fn run(source: &Cluster, target: &Cluster, flags: &str) -> CommandResult {
    cli::run(&mut cli::command(&line(source, target, flags)), b"").await
}

/// Starts a mirror, and waits until it has caught up.
async fn start(source: &Cluster, target: &Cluster, flags: &str) -> Process {
    let log = target.directory().join("mirror.log");
    let _is_new = fs::remove_file(&log);
    let mirror =
        Process::spawn(cli::command(&line(source, target, flags)).as_std_mut(), &log).unwrap();
    until_logged(&mirror, "caught up").await;
    mirror
}

/// Waits until the mirror exits, and returns its exit code and output.
async fn wait_for_exit(mut mirror: Process) -> CommandResult {
    let code = poll::until_exit(&mut mirror, READY_LIMIT).await.code();
    CommandResult { code, stdout: String::new(), stderr: mirror.output() }
}

async fn stop(mut mirror: Process) -> CommandResult {
    mirror.signal(Signal::TERM);
    wait_for_exit(mirror).await
}

/// Returns the keys without their prefix, with their values and leases.
async fn state(client: &Client, prefix: &str) -> Vec<String> {
    let pairs =
        poll::until("the keys are read", READY_LIMIT, async || client.get_prefix(prefix).await)
            .await;
    let text = |it: &mokv_client::KeyValue| {
        format!(
            "{}={} {}",
            it.key[prefix.len()..].escape_ascii(),
            it.value.escape_ascii(),
            it.lease
        )
    };
    pairs.iter().map(text).collect()
}

async fn until_equal(source: &Client, target: &Client) {
    poll::until("the target has the keys", READY_LIMIT, async || {
        let states = (state(source, "app/").await, state(target, "app/").await);
        ensure(states.0 == states.1, states)
    })
    .await;
}

/// Puts 600 keys in one revision.
async fn fill(client: &Client, value: &'static str) {
    let puts =
        |first: usize| (first..first + 100).map(|it| PutRequest::new(format!("app/{it}"), value));
    let inner = (0..6).map(|part| puts(100 * part).fold(TxnRequest::new(), TxnRequest::then));
    client.txn(inner.fold(TxnRequest::new(), TxnRequest::then)).await.unwrap();
}

#[tokio::test]
async fn a_renamed_prefix_has_its_leases_and_every_write_from_before_the_signal() {
    let source = Cluster::start(1).await;
    let target = Cluster::start(1).await;
    let from = source.client();
    let to = target.client();
    let lease = from.grant(HOUR).await.unwrap().id;
    fill(&from, "old").await;
    from.set_with_lease("app/service", "a:1", lease).await.unwrap();
    from.set("apple", "").await.unwrap();

    let mut mirror = start(&source, &target, "app/ --to-prefix team/shop/").await;
    assert_eq!(state(&to, "team/shop/").await, state(&from, "app/").await);
    assert_eq!(to.time_to_live(lease, false).await.unwrap().granted_ttl, 3600);

    mirror.signal(Signal::STOP);
    fill(&from, "new").await;
    from.delete_prefix("app/1").await.unwrap();
    let last = from.set("other", "").await.unwrap();
    mirror.signal(Signal::TERM);
    mirror.signal(Signal::CONT);

    wait_for_exit(mirror).await.says(0, &format!("stopped: 490 keys at revision {last} "));
    assert_eq!(state(&to, "team/shop/").await, state(&from, "app/").await);
    assert_eq!(state(&to, "").await.len(), 490);
}

#[tokio::test]
async fn the_writes_of_other_clients_stay_and_only_a_lost_put_is_a_failure() {
    let source = Cluster::start(1).await;
    let target = Cluster::start(1).await;
    let from = source.client();
    let to = target.client();
    fill(&from, "old").await;

    let mirror = start(&source, &target, "app/").await;
    to.set("app/0", "moved").await.unwrap();
    from.delete("app/0").await.unwrap();
    stop(mirror).await.says(0, "the source has deleted \"app/0\"");

    from.set("app/1", "new").await.unwrap();
    let rejected = run(&source, &target, "app/").await;
    rejected
        .says(FAILED, "only in the target: \"app/0\"\nmokv: different in the target: \"app/1\"");
    run(&source, &target, "app/ --further keep")
        .await
        .says(FAILED, "give --differing keep or overwrite");

    let mirror = start(&source, &target, "app/ --further keep --differing overwrite").await;
    assert_eq!(to.get("app/1").await.unwrap().value, "new");
    to.set("app/2", "moved").await.unwrap();
    to.delete("app/3").await.unwrap();
    fill(&from, "last").await;
    stop(mirror).await.says(FAILED, "the puts of 3 keys were left out");
    let mut others = state(&to, "app/").await;
    assert_eq!(others.extract_if(.., |it| it.contains("=last")).count(), 597);
    assert_eq!(others, ["0=moved 0", "2=moved 0"]);

    from.delete("app/4").await.unwrap();
    stop(start(&source, &target, "app/ --further delete --differing keep").await).await.ok();
    assert!(to.get("app/4").await.is_err() && to.get("app/2").await.unwrap().value == "moved");
}

#[tokio::test]
async fn a_mirror_outlasts_killed_leaders_a_compaction_and_an_expired_lease() {
    let mut source = Cluster::start(3).await;
    let mut target = Cluster::start(3).await;
    let from = source.client();
    let to = target.client();
    let lease = from.grant(HOUR).await.unwrap().id;
    from.set_with_lease("app/service", "a:1", lease).await.unwrap();
    fill(&from, "old").await;
    let mut mirror = start(&source, &target, "app/").await;

    mirror.signal(Signal::STOP);
    let leaders = (source.leader().await, target.leader().await);
    to.revoke(lease).await.unwrap();
    source.kill_all();
    (0..3).filter(|it| *it != leaders.0).for_each(|it| source.start_node(it));
    target.kill(leaders.1);
    poll::until("the source has a leader", READY_LIMIT, async || from.delete_prefix("app/1").await)
        .await;
    from.compact(from.set("app/0", "new").await.unwrap()).await.unwrap();
    mirror.signal(Signal::CONT);

    until_logged(&mirror, "listing it again").await;
    stop(mirror).await.says(0, "leases have expired in the target");
    until_equal(&from, &to).await;
}

#[tokio::test]
async fn a_source_that_comes_back_empty_ends_the_mirror_and_deletes_nothing() {
    let mut source = Cluster::start(1).await;
    let target = Cluster::start(1).await;
    let from = source.client();
    let lease = from.grant(HOUR).await.unwrap().id;
    for key in ["app/a", "app/b"] {
        from.set_with_lease(key, "", lease).await.unwrap();
    }
    let mirror = start(&source, &target, "app/").await;

    source.kill(0);
    fs::remove_dir_all(&source.nodes[0].data_dir).unwrap();
    source.start_node(0);
    wait_for_exit(mirror).await.says(FAILED, "the cluster has gone back");
    run(&source, &target, "app/ --further delete").await.says(FAILED, "would empty the target");
    assert_eq!(state(&target.client(), "app/").await.len(), 2);
}

#[tokio::test]
async fn neither_an_emptied_target_nor_a_source_that_has_lost_its_keys_and_history_goes_unnoticed()
{
    let mut source = Cluster::start(1).await;
    let mut target = Cluster::start(1).await;
    let from = source.client();
    fill(&from, "old").await;
    let mirror = start(&source, &target, "app/").await;
    target.kill(0);
    fs::remove_dir_all(&target.nodes[0].data_dir).unwrap();
    target.start_node(0);
    wait_for_exit(mirror)
        .await
        .says(FAILED, "the target: the cluster has gone back or was replaced");

    // Pause the mirror and restart the source to break the connection. Otherwise the deletes would
    // reach the mirror through its socket buffer.
    let mut mirror = start(&source, &target, "app/").await;
    mirror.signal(Signal::STOP);
    source.kill(0);
    source.start_node(0);
    poll::until("the source serves", READY_LIMIT, async || from.delete_prefix("app/").await).await;
    from.compact(from.set("app/0", "new").await.unwrap()).await.unwrap();
    mirror.signal(Signal::CONT);
    wait_for_exit(mirror).await.says(FAILED, "the source has only 1 of the 600 copied keys");
    assert_eq!(state(&target.client(), "app/").await.len(), 600);
}

#[tokio::test]
async fn a_rejection_by_either_cluster_ends_the_mirror_with_its_cause() {
    let (source, addr) = auth::start(1, "").await;
    let target = start_with_quota().await;
    source.client().set("app/large", vec![0; 500_000]).await.unwrap();
    auth::enable(&addr).await;
    let alice = format!("--from-user=alice:{}", auth::PASSWORD);

    run(&target, &target, "app/ --to-prefix b/").await.says(2, "the same cluster");
    run(&source, &target, &format!("app/ {alice}")).await.says(FAILED, "quota");
    run(&source, &target, &format!("other/ {alice}"))
        .await
        .says(6, "give a --from-user who may read");
    run(&target, &source, "app/").await.says(5, "give a valid --user");

    // The target has no access control, so it accepts any user.
    let mut with_variable = cli::command(&line(&source, &target, "app/"));
    with_variable.env("MOKV_USER", format!("root:{}", auth::PASSWORD));
    cli::run(&mut with_variable, b"").await.says(5, "give a valid --from-user");
}

#[tokio::test]
async fn the_watch_of_a_quiet_prefix_reports_where_a_stopping_mirror_can_continue() {
    let source = Cluster::start(1).await;
    let client = source.client();
    let mut watch = client.watch_prefix("app/").await.unwrap();
    let revision = client.set("other", "").await.unwrap();

    poll::until("the watch has progressed", READY_LIMIT, async || {
        assert_eq!(poll_once(watch.next()).await, None);
        ensure(watch.progress() == Some(revision), watch.progress())
    })
    .await;

    client.set("app/a", "").await.unwrap();
    assert_eq!((watch.next().await.unwrap().len(), watch.progress()), (1, None));
}
