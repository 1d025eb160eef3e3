//! Tests the Rust client's pipelines, and `mokv bench`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mokv::proto::etcdserverpb::AuthUserRevokeRoleRequest;
use mokv::service::Method;
use mokv_client::{Client, Credentials, Error, Keys, RangeRequest, TxnRequest};
use mokv_test_support::auth::{self, PASSWORD};
use mokv_test_support::cli::{self, at};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::{metric, pipelined};
use mokv_test_support::skip;
use rustix::process::{Pid, Signal, kill_process};
use tokio::task::JoinSet;

/// Writes a key in concurrent calls, and returns the distinct results.
async fn burst(client: &Client, key: &'static str) -> Vec<&'static str> {
    let set = |client: Client| async move {
        match client.set(key, "v").await {
            Ok(_) => "ok",
            Err(error) if error.is_permission_denied() => "denied",
            Err(error) if error.is_unauthenticated() => "no user",
            Err(error) => panic!("{error}"),
        }
    };
    let mut results =
        JoinSet::from_iter(vec![client.clone(); 50].into_iter().map(set)).join_all().await;
    results.dedup();
    results
}

#[tokio::test]
async fn clones_keep_their_own_permissions_and_a_revoked_user_is_rejected_on_an_open_stream() {
    let (cluster, addr) = &auth::start(1, "").await;
    auth::enable(addr).await;
    let anonymous = cluster.client();
    let [root, alice] =
        ["root", "alice"].map(|it| anonymous.with_credentials(Credentials::new(it, PASSWORD)));
    for _ in 0..20 {
        let results = tokio::join!(
            burst(&root, "k"),
            burst(&alice, "k"),
            burst(&alice, "app/k"),
            burst(&anonymous, "app/k"),
        );
        assert_eq!(<[_; 4]>::from(results), [["ok"], ["denied"], ["ok"], ["no user"]]);
    }
    let revoke = AuthUserRevokeRoleRequest { name: "alice".into(), role: "app".into() };
    auth::send(addr, Method::UserRevokeRole, &auth::login(addr, "root").await, revoke).await;
    assert_eq!(burst(&alice, "app/k").await, ["denied"]);
    let all_end = async |sets| {
        poll::until("the idle pipelines close", READY_LIMIT, async || {
            let done =
                metric(cluster, 0, "mokv_rpc_request_duration_seconds_count{method=\"Set\"}").await;
            let open = metric(cluster, 0, "mokv_rpc_in_flight").await;
            ensure((done, open) == (sets, 0), (done, open))
        })
        .await;
        pipelined(cluster, 0).await
    };
    let before = all_end(4050).await;
    assert!(before > 3000, "{before}");
    for _ in 0..10 {
        assert_eq!(burst(&root.without_pipelining(), "k").await, ["ok"]);
        root.set("k", "alone").await.expect("it serves");
    }
    assert_eq!(all_end(4560).await, before);
}

#[tokio::test]
async fn a_response_that_is_too_large_for_a_pipeline_comes_in_a_unary_call() {
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let client = cluster.client();
    client.set("large", vec![0; 1 << 20]).await.expect("it serves");
    poll::until("a pipeline is open", READY_LIMIT, async || {
        burst(&client, "k").await;
        ensure(pipelined(&cluster, 0).await > 0, ())
    })
    .await;
    let request = (0..40).fold(TxnRequest::new(), |it, _| it.then(RangeRequest::new("large")));
    let (_, response) = tokio::join!(client.set("k", "v"), client.txn(request));
    assert_eq!(response.expect("it is served").pairs().count(), 40);
}

#[tokio::test]
async fn a_rolling_restart_fails_no_call_and_a_kill_applies_none_twice() {
    let mut cluster = Cluster::start(3).await.with_long_timeouts();
    for (signal, restarts) in [(Signal::TERM, 3), (Signal::KILL, 1)] {
        let client = cluster.client();
        let stopping = Arc::<AtomicBool>::default();
        let write = |task: usize| {
            let client = if task % 2 == 1 { client.without_pipelining() } else { client.clone() };
            let key = format!("{restarts}/{task}");
            let stopping = Arc::clone(&stopping);
            async move {
                let mut done = 0;
                let mut unknown = 0;
                while !stopping.load(Ordering::Relaxed) {
                    match client.set(&key, "v").await {
                        Ok(_) => done += 1,
                        Err(Error::OutcomeUnknown { .. }) if signal == Signal::KILL => unknown += 1,
                        Err(error) => panic!("{key}: {error}"),
                    }
                    let read = client.range(RangeRequest::new(&key)).await.expect("it is retried");
                    let writes = read.kvs.first().map_or(0, |it| it.version);
                    assert!((done..=done + unknown).contains(&writes), "{key}: {writes} of {done}");
                }
            }
        };
        let writers = JoinSet::from_iter((0..128).map(write));
        let first = cluster.leader().await;
        for member in (first..first + restarts).map(|it| it % 3) {
            let before = pipelined(&cluster, member).await;
            poll::until("the member has pipelined calls", READY_LIMIT, async || {
                ensure(pipelined(&cluster, member).await > before + 100, member)
            })
            .await;
            cluster.signal(member, signal);
            poll::until_exit(&mut cluster.take_process(member), READY_LIMIT).await;
            cluster.start_node(member);
            cluster.wait_until_ready().await;
        }
        stopping.store(true, Ordering::Relaxed);
        writers.join_all().await;
    }
}

#[tokio::test]
async fn a_bench_counts_its_calls_asks_first_and_leaves_no_key() {
    let mut cluster = Cluster::empty();
    cluster.settings = "max-memory-bytes: 256MiB\n".to_owned();
    let cluster = cluster.grow(1).await;
    let client = cluster.client();
    let addr = &cluster.nodes[0].rpc_addr;
    let all = async || {
        client.range(RangeRequest::new(Keys::prefix("")).count_only()).await.expect("it serves")
    };
    let bench = async |flags: &str| -> serde_json::Value {
        let output = at(addr, &format!("bench {flags} --timeout 30s -o json")).await.ok();
        serde_json::from_str(&output).expect("it is JSON")
    };
    let before = all().await.revision();
    let report = bench("put --duration 300ms --threads 2").await;
    assert!(
        report["calls"] == all().await.revision() - before - 1 && report["errors"] == 0,
        "{report}"
    );

    client.set("mokv-bench/mine", "v").await.expect("it serves");
    at(addr, "bench get").await.says(1, "give --yes");
    at(addr, "bench get --value-size 1MiB --yes").await.says(1, "over half of the free");
    let report = bench("mixed --keys 10 --rate 20 --duration 1s --yes").await;
    assert!(report["calls"].as_u64().is_some_and(|it| (1..=20).contains(&it)), "{report}");

    let mut long =
        cli::command(&format!("bench put --rate 1 --duration 1h --yes --endpoints {addr}"));
    let mut long = long.spawn().expect("it starts");
    poll::until("it writes", READY_LIMIT, async || ensure(all().await.count > 1, ())).await;
    let pid = long.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("it runs");
    kill_process(pid, Signal::INT).expect("it runs");
    assert_eq!(long.wait().await.expect("it ends").code(), Some(130));

    let report = bench("put --value-size 512KiB --concurrency 4 --duration 1h --yes").await;
    assert!(report["stopped_by"] == "memory" && report["calls"].as_u64() <= Some(256), "{report}");
    assert_eq!(all().await.count, 1);
}

#[tokio::test]
async fn a_bench_stays_within_half_of_a_small_disk_and_says_what_it_leaves() {
    skip::unless!(skip::mounts());
    let cluster = Cluster::start_on(1, Some(256)).await;
    let client = cluster.client();
    let addr = &cluster.nodes[0].rpc_addr;
    let free_bytes =
        async || client.space().await.expect("it serves").free_bytes.expect("it tells");
    let before = free_bytes().await;
    assert!(before < 256 << 20, "{before}");
    let ran =
        at(addr, "bench put --value-size 256KiB --concurrency 4 --duration 1h --timeout 30s").await;
    let revision = cluster.status(0).await.expect("it serves").revision;
    ran.says(0, &format!("`etcdctl compact {revision} --endpoints={addr}`"));
    assert!(free_bytes().await > before / 2 && (revision << 18) < before / 2, "{revision} puts");
}
