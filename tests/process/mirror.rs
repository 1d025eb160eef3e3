//! Tests `mokv mirror` between two mökv clusters. The mirror's unit tests cover random faults, and
//! `make move` covers etcd.

use std::fs;
use std::process::Command;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_lite::future::poll_once;
use mokv_client::{
    Client, KeyValue, Keys, PutRequest, RangeRequest, SortOrder, SortTarget, TxnRequest,
};
use mokv_test_support::auth;
use mokv_test_support::cli::{self, CommandResult, FAILED};
use mokv_test_support::cluster::{Cluster, READY_LIMIT, client_of};
use mokv_test_support::machine::until_logged;
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::process::Process;
use rustix::process::Signal;

use crate::bulk::start_with_quota;

const HOUR: Duration = Duration::from_hours(1);

/// Numbers the logs of the mirrors.
static STARTS: AtomicUsize = AtomicUsize::new(0);

fn endpoints(cluster: &Cluster) -> String {
    Vec::from_iter(cluster.nodes.iter().map(|node| &*node.rpc_addr)).join(",")
}

fn line(source: &Cluster, target: &Cluster, flags: &str) -> String {
    let timeout = if flags.contains("--timeout") { "" } else { "--timeout=30s " };
    format!(
        "mirror {timeout}--from={} --endpoints={} {flags}",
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
    let log = target.directory().join(format!("mirror-{}.log", STARTS.fetch_add(1, Relaxed)));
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

/// Returns the keys without their prefix, with their values and versions, and a `+` for a lease.
async fn state(client: &Client, prefix: &str) -> Vec<String> {
    let pairs =
        poll::until("the keys are read", READY_LIMIT, async || client.get_prefix(prefix).await)
            .await;
    let text = |it: &KeyValue| {
        let lease = if it.lease == 0 { "" } else { "+" };
        format!(
            "{}={} {}{lease}",
            it.key[prefix.len()..].escape_ascii(),
            it.value.escape_ascii(),
            it.version
        )
    };
    pairs.iter().map(text).collect()
}

async fn lease_of(client: &Client, key: &str) -> i64 {
    client.range(RangeRequest::new(key)).await.unwrap().kvs[0].lease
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
async fn a_renamed_prefix_has_its_versions_and_leases_and_every_write_from_before_the_signal() {
    let source = Cluster::start(1).await;
    let target = Cluster::start(1).await;
    let from = source.client();
    let to = target.client();
    let lease = from.grant(HOUR).await.unwrap().id;
    fill(&from, "old").await;
    from.set_with_lease("app/service", "a:1", lease).await.unwrap();
    from.set_with_ttl("app/session", "ann", 2 * HOUR).await.unwrap();
    from.set("app/0", "twice").await.unwrap();
    from.set("apple", "").await.unwrap();

    let mut mirror = start(&source, &target, "app/ --to-prefix team/shop/").await;
    assert_eq!(state(&to, "team/shop/").await, state(&from, "app/").await);
    for (key, ttl) in [("team/shop/service", 3600), ("team/shop/session", 7200)] {
        let copy = lease_of(&to, key).await;
        assert_ne!(copy, lease);
        assert_eq!(to.time_to_live(copy, false).await.unwrap().granted_ttl, ttl);
    }

    mirror.signal(Signal::STOP);
    fill(&from, "new").await;
    from.delete_prefix("app/1").await.unwrap();
    let last = from.set("other", "").await.unwrap();
    mirror.signal(Signal::TERM);
    mirror.signal(Signal::CONT);

    let result = wait_for_exit(mirror).await;
    result.says(0, &format!("stopped: 491 keys at revision {last} "));
    result.says(0, "the last put in the source was seen");
    result.says(0, "the last delete in the source was seen");
    assert_eq!(state(&to, "team/shop/").await, state(&from, "app/").await);
    assert_eq!(state(&to, "").await.len(), 492);
    assert!(state(&to, "mokv/mirrors/team/shop/").await[0].contains(r#"\"ended\":true"#));
}

#[tokio::test]
async fn candidates_keep_their_order_also_after_their_leases_have_expired_in_the_target() {
    async fn ranking(client: &Client) -> Vec<KeyValue> {
        let request =
            RangeRequest::new(Keys::prefix("app/")).sort(SortTarget::Create, SortOrder::Ascend);
        client.range(request).await.unwrap().kvs
    }
    async fn assert_ranking(client: &Client, expected: &[&str]) {
        let pairs = ranking(client).await;
        assert_eq!(Vec::from_iter(pairs.iter().map(|pair| &pair.value)), expected);
        assert!(pairs.is_sorted_by(|one, next| one.create_revision < next.create_revision));
    }

    let source = Cluster::start(1).await;
    let target = Cluster::start(1).await;
    let from = source.client();
    let to = target.client();
    let campaign = async |id: i64, name: &'static str| {
        from.grant_with_id(id, HOUR).await.unwrap();
        from.set_with_lease(format!("app/leader/{id:x}"), name, id).await.unwrap();
    };
    campaign(0x50, "a").await;
    campaign(0x40, "b").await;
    let mut mirror = start(&source, &target, "app/").await;
    assert_ranking(&to, &["a", "b"]).await;

    mirror.signal(Signal::STOP);
    campaign(0x30, "c").await;
    campaign(0x20, "d").await;
    mirror.signal(Signal::CONT);
    until_equal(&from, &to).await;
    assert_ranking(&to, &["a", "b", "c", "d"]).await;

    to.revoke(ranking(&to).await[1].lease).await.unwrap();
    stop(mirror).await.ok();
    assert_ranking(&to, &["a", "b", "c", "d"]).await;
}

#[tokio::test]
async fn a_restarted_mirror_knows_its_leased_keys_and_waits_for_the_end_of_other_leases() {
    let source = Cluster::start(1).await;
    let target = Cluster::start(1).await;
    let from = source.client();
    let to = target.client();
    let lease = from.grant(HOUR).await.unwrap().id;
    for key in ["app/ends", "app/moves", "app/restarts", "app/stays"] {
        from.set_with_lease(key, "old", lease).await.unwrap();
    }
    start(&source, &target, "app/").await.kill();

    let moved = to.grant_with_id(lease, HOUR).await.unwrap().id;
    to.set_with_lease("app/moves", "moved", moved).await.unwrap();
    from.delete("app/ends").await.unwrap();
    from.set_with_lease("app/restarts", "new", from.grant(HOUR).await.unwrap().id).await.unwrap();
    let stays = to.get("app/stays").await.unwrap();

    let result = stop(start(&source, &target, "app/").await).await;
    result.says(FAILED, "a put was left out: \"app/moves\"");

    let mirror = start(&source, &target, "app/").await;
    assert_eq!(state(&to, "app/").await, ["moves=moved 2+", "restarts=new 2+", "stays=old 1+"]);
    assert_eq!(to.get("app/stays").await.unwrap(), stays);

    to.revoke(moved).await.unwrap();
    until_equal(&from, &to).await;
    stop(mirror).await.ok();
}

#[tokio::test]
async fn a_restart_keeps_an_increment_and_a_delete_and_a_stop_restores_an_expired_key() {
    let source = Cluster::start(1).await;
    let target = Cluster::start(1).await;
    let from = source.client();
    let to = target.client();
    from.set_with_ttl("app/count", "1", HOUR).await.unwrap();
    from.set("app/done", "").await.unwrap();
    from.set("app/service", "old").await.unwrap();
    stop(start(&source, &target, "app/").await).await.ok();

    to.add("app/count", 1).await.unwrap();
    to.delete("app/done").await.unwrap();
    run(&source, &target, "app/").await.says(
        FAILED,
        "different in the target: \"app/count\"\nmokv: deleted in the target: \"app/done\"",
    );

    let mirror = start(&source, &target, "app/ --differing keep").await;
    let lease = to.grant(HOUR).await.unwrap().id;
    to.set_with_lease("app/service", "moved", lease).await.unwrap();
    to.revoke(lease).await.unwrap();
    stop(mirror).await.ok();
    assert_eq!(state(&to, "app/").await, ["count=2 2+", "service=old 1"]);
}

#[tokio::test]
async fn checkpoints_keep_mirrors_apart_and_are_never_copied() {
    let one = Cluster::start(1).await;
    let other = Cluster::start(1).await;
    one.client().set("app/a", "").await.unwrap();

    let first = start(&one, &other, "app/").await;
    run(&one, &other, "app/jobs/").await.says(FAILED, "run `mokv delete mokv/mirrors/app/ ");
    run(&one, &other, "b/ --to-prefix app/").await.says(FAILED, "another mirror writes");
    run(&one, &other, "b/ --to-prefix mokv/mirrors/b/").await.says(2, "reserved for checkpoints");
    run(&other, &one, "--all").await.says(FAILED, "in the opposite direction");

    let second = start(&one, &other, "app/").await;
    wait_for_exit(first).await.says(FAILED, "another mirror has taken over");
    stop(second).await.ok();

    stop(start(&other, &one, "--all").await).await.says(0, "stopped: 1 keys");
    assert_eq!(state(&one.client(), "mokv/mirrors/").await.len(), 1);
    stop(start(&one, &other, "--all").await).await.says(0, "stopped: 1 keys");
    assert_eq!(state(&other.client(), "mokv/mirrors/").await.len(), 2);
}

#[tokio::test]
async fn a_write_that_a_hung_leader_holds_back_brings_no_deleted_key_back() {
    let source = Cluster::start(1).await;
    let mut target = Cluster::start(3).await;
    let from = source.client();
    let mirror = start(&source, &target, "app/ --timeout=2s").await;

    let leader = target.leader().await;
    let to = client_of(&target, (leader + 1) % 3);
    target.signal(leader, Signal::STOP);
    from.set("app/job", "").await.unwrap();
    until_equal(&from, &to).await;
    from.delete("app/job").await.unwrap();
    until_equal(&from, &to).await;
    target.signal(leader, Signal::CONT);

    until_equal(&from, &client_of(&target, leader)).await;
    stop(mirror).await.says(0, "stopped: 0 keys");
    assert_eq!(state(&to, "app/").await, [""; 0]);
}

#[tokio::test]
async fn a_mirror_reaches_a_state_that_fits_the_quota_only_after_its_deletes() {
    let source = Cluster::start(1).await;
    let target = start_with_quota().await;
    let from = source.client();
    from.set("app/z", vec![0; 300_000]).await.unwrap();
    stop(start(&source, &target, "app/").await).await.ok();

    from.delete("app/z").await.unwrap();
    from.set("app/a", vec![0; 300_000]).await.unwrap();
    let mirror = start(&source, &target, "app/ --further delete").await;
    stop(mirror).await.says(0, "writing deletes and smaller values first");
    until_equal(&from, &target.client()).await;
}

#[tokio::test]
async fn the_writes_of_other_clients_stay_and_only_a_lost_put_is_a_failure() {
    let source = Cluster::start(1).await;
    let target = Cluster::start(1).await;
    let from = source.client();
    let to = target.client();
    fill(&from, "old").await;

    let mirror = start(&source, &target, "app/").await;
    to.set("app/0", "old").await.unwrap();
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
    assert_eq!(others, ["0=old 2", "2=moved 2"]);

    from.delete("app/4").await.unwrap();
    stop(start(&source, &target, "app/ --further delete --differing keep").await).await.ok();
    assert!(to.get("app/3").await.is_err());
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
    to.revoke(lease_of(&to, "app/service").await).await.unwrap();
    source.kill_all();
    (0..3).filter(|it| *it != leaders.0).for_each(|it| source.start_node(it));
    target.kill(leaders.1);
    poll::until("the source has a leader", READY_LIMIT, async || from.delete_prefix("app/1").await)
        .await;
    from.compact(from.set("app/0", "new").await.unwrap()).await.unwrap();
    mirror.signal(Signal::CONT);

    until_logged(&mirror, "listing it again").await;
    stop(mirror).await.ok();
    until_equal(&from, &to).await;
}

#[tokio::test]
async fn a_source_that_comes_back_empty_ends_the_mirror_and_deletes_nothing() {
    let mut source = Cluster::start(1).await;
    let target = Cluster::start(1).await;
    let from = source.client();
    from.set("app/a", "").await.unwrap();
    from.set_with_lease("app/b", "", from.grant(HOUR).await.unwrap().id).await.unwrap();
    let mirror = start(&source, &target, "app/").await;

    source.kill(0);
    fs::remove_dir_all(&source.nodes[0].data_dir).unwrap();
    source.start_node(0);
    wait_for_exit(mirror).await.says(FAILED, "the cluster was rolled back");

    // The checkpoint of the failed mirror would block one with another source.
    let to = target.client();
    let checkpoint = to.get("mokv/mirrors/app/").await.unwrap().value;
    let ended = str::from_utf8(&checkpoint).unwrap().replace("false", "true");
    to.set("mokv/mirrors/app/", ended).await.unwrap();
    run(&source, &target, "app/ --further delete").await.says(FAILED, "lacks 1 of 1 sampled keys");
    run(&source, &target, "typo/ --to-prefix app/ --further delete")
        .await
        .says(FAILED, "would empty the target");
    assert_eq!(state(&target.client(), "app/").await.len(), 2);
}

#[tokio::test]
async fn a_target_that_has_gone_back_ends_the_mirror_and_a_drained_source_does_not() {
    let mut source = Cluster::start(1).await;
    let mut target = Cluster::start(1).await;
    let from = source.client();
    fill(&from, "old").await;

    let data_dir = target.nodes[0].data_dir.clone();
    let copy = target.directory().join("copy");
    target.kill(0);
    assert!(Command::new("cp").arg("-a").arg(&data_dir).arg(&copy).status().unwrap().success());
    target.start_node(0);
    let mirror = start(&source, &target, "app/").await;
    target.kill(0);
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(&copy, &data_dir).unwrap();
    target.start_node(0);
    wait_for_exit(mirror).await.says(FAILED, "the target has lost data");

    // Pause the mirror and restart the source to break the connection. Otherwise the deletes would
    // reach the mirror through its socket buffer.
    let mut mirror = start(&source, &target, "app/").await;
    mirror.signal(Signal::STOP);
    source.kill(0);
    source.start_node(0);
    poll::until("the source serves", READY_LIMIT, async || from.delete_prefix("app/").await).await;
    from.compact(from.set("other", "").await.unwrap()).await.unwrap();
    mirror.signal(Signal::CONT);
    stop(mirror).await.says(0, "stopped: 0 keys");
    assert_eq!(state(&target.client(), "app/").await, [""; 0]);
}

#[tokio::test]
async fn a_rejection_by_either_cluster_ends_the_mirror_with_its_cause() {
    let (source, addr) = auth::start(1, "").await;
    let target = start_with_quota().await;
    source.client().set("app/large", vec![0; 500_000]).await.unwrap();
    auth::enable(&addr).await;
    let alice = format!("--from-user=alice:{}", auth::PASSWORD);

    run(&target, &target, "app/ --to-prefix b/").await.says(2, "the same cluster");
    let rejected = run(&source, &target, &format!("app/ {alice}")).await;
    rejected.says(FAILED, "quota exceeded");
    rejected.says(FAILED, "may not read \"mokv/mirrors/\" in the source");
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
async fn a_user_of_the_target_needs_only_the_prefix_and_the_checkpoint() {
    let source = Cluster::start(1).await;
    let (target, addr) = auth::start(1, "").await;
    auth::enable(&addr).await;
    source.client().set_with_ttl("app/a", "", HOUR).await.unwrap();
    let flags = format!("app/ --user=alice:{}", auth::PASSWORD);
    run(&source, &target, &flags)
        .await
        .says(6, "must read and write its checkpoint \"mokv/mirrors/app/\"");

    let grant = format!(
        "role grant-permission app readwrite mokv/mirrors/app/ --user=root:{}",
        auth::PASSWORD
    );
    cli::at(&addr, &grant).await.ok();
    stop(start(&source, &target, &flags).await).await.says(0, "stopped: 1 keys");
}

#[tokio::test]
async fn a_key_that_is_too_long_for_the_target_is_named() {
    let source = Cluster::start(1).await;
    let target = Cluster::start(1).await;
    source.client().set(format!("app/search?{}", "x".repeat(4080)), "").await.unwrap();
    let result = run(&source, &target, "app/ --to-prefix team/shop/app/").await;
    result.says(FAILED, "the key \"team/shop/app/search?xxx");
    result.says(FAILED, "has 4101 bytes");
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
