//! Tests counters, receipts and keys with a TTL, through the client crate and the commands.

#[allow(dead_code, reason = "an example has a `main`")]
#[path = "../../client/examples/counters.rs"]
mod example;

use std::assert_matches;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mokv::proto::authpb::Permission;
use mokv::proto::authpb::permission::Type;
use mokv::proto::etcdserverpb::AuthRoleGrantPermissionRequest;
use mokv::service::Method;
use mokv_client::{
    AddOptions, AddOutcome, AddRequest, Client, Compare, Credentials, Error, PutRequest,
    RangeRequest, RenewRequest, TxnRequest, Value, prefix_end,
};
use mokv_test_support::auth::{self, PASSWORD};
use mokv_test_support::cli::{self, FAILED, NOT_FOUND, at, command};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::scrape::pipelined;
use rustix::process::Signal;
use tokio::task::JoinSet;

type TestResult = Result<(), Box<dyn std::error::Error>>;

const MINUTE: Duration = Duration::from_mins(1);
/// A TTL that is long enough that no key expires during a test.
const HOUR: Duration = Duration::from_hours(1);

fn once(id: &str) -> AddOptions {
    AddOptions::default().idempotency_key(id)
}

/// Writes a key that has ten minutes left of an hour, so that a test can see a renewal.
async fn set_aged(client: &Client, key: &str, value: &'static str) -> Result<(), Error> {
    let put = PutRequest::new(key, value).with_ttl(HOUR).with_remaining_ttl(10 * MINUTE);
    client.send_put(put).await.map(drop)
}

/// Returns the time that a key has left, to the nearest ten minutes.
async fn minutes_left(client: &Client, key: &str) -> Result<Option<u64>, Error> {
    Ok(client.ttl(key).await?.map(|left| (left.as_secs() + 300) / 600 * 10))
}

#[tokio::test]
async fn the_example_charges_its_order_once() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    example::run(&client).await?;
    let keys = ["example/accounts/ann", "example/limits/ann", "example/sessions/7"];
    let values = client.get_many(keys).await?.into_iter().map(|it| it.map(|it| it.value));
    assert_eq!(Vec::from_iter(values), [Some("70".into()), Some("3".into()), None]);
    Ok(())
}

#[tokio::test]
async fn an_add_returns_its_sum_and_bad_input_changes_nothing() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    assert_eq!(client.add(b"\xff\0", -7).await?, -7);
    client.set("n", " 41\n").await?;
    assert_eq!(client.add("n", 1).await?, 42);
    let revision = client.set("text", "many").await?;

    for options in [AddOptions::default(), AddOptions::default().min(0), once("id")] {
        let text = client.add_with("text", 1, options.clone()).await.expect_err("it is text");
        assert!(text.is_not_a_number() && text.to_string().contains("\"text\""), "{text}");
        let large = client.add_with("n", i64::MAX, options).await.expect_err("it is too large");
        assert!(large.is_overflow() && large.to_string().contains("\"n\""), "{large}");
    }
    for result in [
        client.add("", 1).await.map(drop),
        client.set_with_ttl("k", "v", Duration::MAX).await.map(drop),
        client.send_put(PutRequest::new("k", "v").with_ttl(Duration::ZERO)).await.map(drop),
        client.send_put(PutRequest::new("k", "v").with_remaining_ttl(HOUR)).await.map(drop),
        client.send_put(PutRequest::new("k", "v").with_version(0)).await.map(drop),
    ] {
        assert_matches!(result, Err(Error::Invalid { .. }));
    }
    assert_eq!(client.range(RangeRequest::new("n")).await?.revision(), revision);
    Ok(())
}

#[tokio::test]
async fn bounds_are_inclusive_and_a_ttl_applies_only_to_a_new_counter() -> TestResult {
    use AddOutcome::{Added, OutOfBounds};
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let options = AddOptions::default().min(-2).max(10).ttl(HOUR);
    let add = async |key: &str, amount| client.add_with(key, amount, options.clone()).await;

    assert_eq!(add("n", 11).await?, OutOfBounds { value: 0 });
    assert_eq!(client.get("n").await, Err(Error::NotFound));
    assert_eq!(add("n", 10).await?, Added { sum: 10, revision: 2 });
    for amount in [1, -13, i64::MAX, i64::MIN] {
        assert_eq!(add("n", amount).await?, OutOfBounds { value: 10 });
    }
    assert_eq!(add("n", -12).await?, Added { sum: -2, revision: 3 });

    set_aged(&client, "aged", "1").await?;
    client.set("endless", "1").await?;
    for (key, minutes) in [("n", Some(60)), ("aged", Some(10)), ("endless", None)] {
        assert_matches!(add(key, 1).await?, Added { .. });
        assert_eq!(minutes_left(&client, key).await?, minutes, "{key}");
    }
    Ok(())
}

#[tokio::test]
async fn a_transaction_combines_the_operations() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.add("ann", 50).await?;
    set_aged(&client, "session", "ann").await?;
    let transfer = TxnRequest::new()
        .when(Compare::number("ann").greater_than(29))
        .then(AddRequest::new("ann", -30))
        .then(TxnRequest::new().then(AddRequest::new("bob", 30).with_ttl(HOUR)))
        .then(RenewRequest::new("session"))
        .then(RenewRequest::new("missing"));

    let response = client.txn(transfer.clone()).await?;
    assert_eq!(Vec::from_iter(response.sums()), [20, 30]);
    let renewals = response.renewals().map(|renewal| (renewal.exists, renewal.ttl));
    assert_eq!(Vec::from_iter(renewals), [(true, 3600), (false, 0)]);
    assert!(!client.txn(transfer).await?.succeeded);

    let put = client.send_put(PutRequest::new("ann", "0").with_version(9).with_previous()).await?;
    assert_eq!(put.prev_kv.map(|previous| previous.value), Some("20".into()));
    let stored = client.range(RangeRequest::new("ann")).await?.kvs.remove(0);
    assert_eq!((stored.version, stored.mod_revision), (9, put.header.unwrap_or_default().revision));
    Ok(())
}

#[tokio::test]
async fn a_key_expires_unless_it_is_renewed() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    set_aged(&client, "read", "1").await?;
    set_aged(&client, "renewed", "2").await?;
    let revision = client.set("endless", "3").await?;

    assert_eq!(client.get_and_renew("read").await?.value, "1");
    assert_eq!(client.renew_key("renewed").await?, Some(HOUR));
    assert_eq!(client.get_and_renew("endless").await?, Value { value: "3".into(), revision });
    assert_eq!(client.renew_key("endless").await?, None);
    for (key, minutes) in [("read", Some(60)), ("renewed", Some(60)), ("endless", None)] {
        assert_eq!(minutes_left(&client, key).await?, minutes, "{key}");
    }

    // The renewals took no revision, and the TTL is rounded up to a second.
    let began = Instant::now();
    assert_eq!(client.set_with_ttl("short", "v", Duration::from_millis(1)).await?, revision + 1);
    poll::until("the key expires", READY_LIMIT, async || {
        let found = client.get("short").await;
        ensure(found == Err(Error::NotFound), found)
    })
    .await;
    assert!(began.elapsed() >= Duration::from_secs(1));
    assert_eq!(client.get_and_renew("short").await, Err(Error::NotFound));
    assert_eq!(client.renew_key("short").await, Err(Error::NotFound));
    assert_eq!(client.ttl("short").await, Err(Error::NotFound));
    Ok(())
}

#[tokio::test]
async fn any_number_of_leases_is_looked_up_in_order() -> TestResult {
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let client = cluster.client();
    let granted = client.grant(2 * HOUR).await?.id;
    client.set_with_ttl("k", "v", HOUR).await?;
    let (own, _) = client.lease_of("k").await?.expect("the key expires");

    let times = client.lease_ttls(&[granted, 7, own].repeat(9_000)).await?;
    let found = times.into_iter().map(|lease| lease.map(|it| (it.granted, it.belongs_to_key)));
    assert!(found.eq([Some((2 * HOUR, false)), None, Some((HOUR, true))].repeat(9_000)));
    Ok(())
}

#[tokio::test]
async fn any_number_of_keys_is_read_at_one_revision() -> TestResult {
    for settings in ["", "max-txn-ops: 20\n"] {
        let mut cluster = Cluster::empty().with_long_timeouts();
        cluster.settings = settings.to_owned();
        let cluster = cluster.grow(1).await;
        let client = cluster.client();
        assert_eq!(client.get_many([""; 0]).await?, []);
        assert_matches!(client.get_many(["n", ""]).await, Err(Error::Invalid { .. }));

        let counter = &b"\xff\0"[..];
        client.add(counter, 1).await?;
        let count = async || -> Result<Vec<Option<Value>>, Error> {
            loop {
                client.add(counter, 1).await?;
            }
        };
        let keys = [counter, b"missing", counter].repeat(1_000);
        let values = tokio::select! { read = client.get_many(keys) => read, end = count() => end }?;

        assert!(values.len() == 3_000 && values[0].is_some());
        let expected = [values[0].clone(), None, values[0].clone()];
        assert!(values.chunks(3).all(|values| values == expected), "{settings}");
    }
    Ok(())
}

#[tokio::test]
async fn a_repeat_returns_the_outcome_of_the_first_add() -> TestResult {
    use AddOutcome::{Added, AlreadyApplied, OutOfBounds};
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let add = async |id: &str| client.add_with("n", 7, once(id).max(10)).await;
    assert_eq!(add("first").await?, Added { sum: 7, revision: 2 });
    assert_eq!(add("first").await?, AlreadyApplied { sum: Some(7), revision: 2 });
    assert_eq!(add("second").await?, OutOfBounds { value: 7 });
    assert_eq!(client.get("mokv/receipts/first").await?.value, "added 7 n");
    assert_eq!(minutes_left(&client, "mokv/receipts/second").await?, Some(24 * 60));

    // The bound would allow a late attempt of the second add from here on.
    let revision = client.set("n", "1").await?;
    assert_eq!(add("first").await?, AlreadyApplied { sum: Some(7), revision: 2 });
    assert_eq!(add("second").await?, OutOfBounds { value: 7 });
    client.compact(revision).await?;
    assert_eq!(add("first").await?, AlreadyApplied { sum: None, revision: 2 });
    assert_eq!(add("second").await?, OutOfBounds { value: 1 });

    for (key, amount, id) in [("n", 8, "first"), ("other", 7, "first"), ("n", 1, "second")] {
        let reused = client.add_with(key, amount, once(id)).await;
        assert_matches!(reused, Err(Error::Invalid { message }) if message.contains(id));
    }
    assert_eq!(client.range(RangeRequest::new("n")).await?.revision(), revision);
    Ok(())
}

#[tokio::test]
async fn a_receipt_has_its_ttl_and_a_repeat_restarts_it() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.add_with("n", 7, once("new").receipt_ttl(2 * HOUR)).await?;
    assert_eq!(minutes_left(&client, "mokv/receipts/new").await?, Some(120));

    set_aged(&client, "mokv/receipts/old", "added 7 n").await?;
    let repeat = client.add_with("n", 7, once("old")).await?;
    assert_matches!(repeat, AddOutcome::AlreadyApplied { sum: None, .. });
    assert_eq!(minutes_left(&client, "mokv/receipts/old").await?, Some(60));
    Ok(())
}

/// Adds 1 to the key `n` and renews a session, until `stopping` is set. Returns the sums.
async fn count_once(client: Client, task: usize, stopping: Arc<AtomicBool>) -> Vec<i64> {
    let mut sums = Vec::new();
    while !stopping.load(Ordering::Relaxed) {
        let id = format!("{task}/{}", sums.len());
        match client.add_with("n", 1, once(&id)).await {
            Ok(
                AddOutcome::Added { sum, .. } | AddOutcome::AlreadyApplied { sum: Some(sum), .. },
            ) => {
                sums.push(sum);
            }
            other => panic!("{id}: {other:?}"),
        }
        client.get_and_renew("session").await.expect("a renewal is retried");
    }
    sums
}

async fn wait_for_adds(client: &Client) {
    let count = async || client.get("n").await.map_or(0, |counter| counter.revision);
    let before = count().await;
    poll::until("adds are applied", READY_LIMIT, async || {
        ensure(count().await > before + 300, before)
    })
    .await;
}

#[tokio::test]
async fn each_add_is_applied_exactly_once_while_leaders_are_killed_and_frozen() -> TestResult {
    let mut cluster = Cluster::start(3).await;
    cluster.options.timeout = MINUTE;
    let client = cluster.client();
    client.set_with_ttl("session", "ann", HOUR).await?;
    client.add("n", 0).await?;
    let stopping = Arc::<AtomicBool>::default();
    let tasks = JoinSet::from_iter((0..32).map(|task| {
        let client = if task % 2 == 1 { client.without_pipelining() } else { client.clone() };
        count_once(client, task, Arc::clone(&stopping))
    }));

    wait_for_adds(&client).await;
    let killed = cluster.leader().await;
    cluster.kill(killed);
    wait_for_adds(&client).await;
    cluster.start_node(killed);
    cluster.wait_until_ready().await;

    // A frozen leader keeps the first attempts in its sockets, and reads them after their retries.
    let frozen = cluster.leader().await;
    cluster.signal(frozen, Signal::STOP);
    wait_for_adds(&client).await;
    cluster.signal(frozen, Signal::CONT);
    cluster.wait_until_ready().await;
    wait_for_adds(&client).await;

    stopping.store(true, Ordering::Relaxed);
    let mut sums = tasks.join_all().await.concat();
    sums.sort_unstable();
    assert_eq!(sums, Vec::from_iter(1..=client.add("n", 0).await?));
    Ok(())
}

#[tokio::test]
async fn the_operations_are_pipelined_unless_that_is_turned_off() -> TestResult {
    const TASKS: u64 = 50;
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let burst = async |client: &Client, round: u32| {
        let before = pipelined(&cluster, 0).await;
        let calls = |task: u64| {
            let client = client.clone();
            let key = format!("{round}/{task}");
            async move {
                client.set_with_ttl(&key, "1", HOUR).await?;
                client.add(&key, 2).await?;
                client.add_with(&key, 4, once(&key).max(7)).await?;
                client.get_and_renew(&key).await.map(|counter| counter.value)
            }
        };
        let values = JoinSet::from_iter((0..TASKS).map(calls)).join_all().await;
        assert!(values.iter().all(|value| *value == Ok("7".into())), "{values:?}");
        pipelined(&cluster, 0).await - before
    };

    let client = cluster.client();
    assert_eq!(burst(&client.without_pipelining(), 0).await, 0);
    let mut round = 0;
    poll::until("all four kinds of call are pipelined", READY_LIMIT, async || {
        round += 1;
        let count = burst(&client, round).await;
        ensure(count > 3 * TASKS, count)
    })
    .await;
    Ok(())
}

#[tokio::test]
async fn a_user_needs_permissions_for_the_key_and_for_the_receipt() -> TestResult {
    let (cluster, addr) = &auth::start(1, "").await;
    for (prefix, kind) in
        [("mokv/receipts/app/", Type::Readwrite), ("read/", Type::Read), ("write/", Type::Write)]
    {
        let range_end = prefix_end(prefix.as_bytes());
        let perm = Some(Permission { perm_type: kind.into(), key: prefix.into(), range_end });
        let grant = AuthRoleGrantPermissionRequest { name: "app".into(), perm };
        auth::send(addr, Method::RoleGrantPermission, "", grant).await;
    }
    cluster.client().set_with_ttl("read/k", "1", HOUR).await?;
    auth::enable(addr).await;
    let alice = cluster.client().with_credentials(Credentials::new("alice", PASSWORD));

    alice.set_with_ttl("write/k", "1", HOUR).await?;
    assert_eq!(alice.renew_key("write/k").await?, Some(HOUR));
    assert_eq!(minutes_left(&alice, "read/k").await?, Some(60));
    for error in [
        alice.add("read/k", 1).await.err(),
        alice.add("write/k", 1).await.err(),
        alice.add_with("app/n", 1, once("other/1")).await.err(),
        alice.set_with_ttl("read/k", "2", HOUR).await.err(),
        alice.get_and_renew("read/k").await.err(),
        alice.get_and_renew("write/k").await.err(),
        alice.get_many(["read/k", "write/k"]).await.err(),
    ] {
        assert!(error.as_ref().is_some_and(Error::is_permission_denied), "{error:?}");
    }

    let add = async || alice.add_with("app/n", 1, once("app/1")).await;
    assert_matches!(add().await?, AddOutcome::Added { sum: 1, .. });
    assert_matches!(add().await?, AddOutcome::AlreadyApplied { sum: Some(1), .. });
    Ok(())
}

#[tokio::test]
async fn incr_has_bounds_a_ttl_and_an_idempotency_key() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let run = async |line: &str| at(&cluster.nodes[0].rpc_addr, line).await;
    assert_eq!(run("incr n -5 --min -5 --max 5 --ttl 1h").await.ok(), "-5\n");
    assert_eq!(minutes_left(&client, "n").await?, Some(60));

    let stopped = run("incr n -1 --min -5").await;
    stopped.says(FAILED, "adding -1 to -5 is out of bounds; nothing was written");
    assert_eq!(stopped.stdout, "-5\n");
    run("incr n --min 2 --max 1").await.says(2, "--min 2 is greater than --max 1");
    run("incr n --ttl 0").await.says(2, "is not a time to live");
    run("incr n --idempotency-key=").await.says(2, "--idempotency-key");

    let add = "incr n 7 --idempotency-key order-17";
    assert_eq!(run(add).await.ok(), "2\n");
    assert_eq!(run("incr n").await.ok(), "3\n");
    let repeat = run(add).await;
    repeat.says(0, "already added, at revision 3");
    assert_eq!(repeat.stdout, "2\n");
    run("incr n 8 --idempotency-key order-17").await.says(FAILED, "another key or amount");

    client.compact(4).await?;
    let late = run(add).await;
    late.says(0, "cannot be read any more");
    assert_eq!((late.stdout, run("get n").await.ok()), (String::new(), "3".to_owned()));
    Ok(())
}

#[tokio::test]
async fn set_get_and_txn_give_keys_a_ttl_and_renew_them() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let addr = &cluster.nodes[0].rpc_addr;
    let run = async |line: &str| at(addr, line).await;
    run("set k 1 --ttl 1h --if-revision 0").await.ok();
    run("set k 2 --ttl 2h --if-revision 0").await.says(FAILED, "has a value");
    let (_, times) = client.lease_of("k").await?.expect("the key expires");
    assert_eq!((times.granted, times.belongs_to_key), (HOUR, true));

    set_aged(&client, "session", "ann").await?;
    assert_eq!(run("get session --renew").await.ok(), "ann");
    assert_eq!(minutes_left(&client, "session").await?, Some(60));
    run("get missing --renew").await.says(NOT_FOUND, "no value");
    run("get session --renew --stale").await.says(2, "cannot be used with");

    let text = b"number(k) < 2\n\nadd k 6\nput new v --ttl=30m\nrenew session\nrenew missing\n";
    let printed = cli::run(&mut command(&format!("txn --endpoints {addr}")), text).await.ok();
    assert_eq!(printed, "SUCCESS\n7\nOK\n1 renewed\n0 renewed\n");
    assert_eq!(minutes_left(&client, "new").await?, Some(30));
    Ok(())
}

#[tokio::test]
async fn a_full_store_still_reports_that_an_add_was_applied() -> TestResult {
    let mut cluster = Cluster::empty();
    cluster.settings = "quota-bytes: 20000\n".to_owned();
    let cluster = cluster.grow(1).await;
    let client = cluster.client();
    client.add_with("n", 7, once("first")).await?;
    client.set("large", vec![0; 30_000]).await?;

    let rejected = client.add_with("n", 7, once("second")).await;
    assert_matches!(rejected, Err(Error::Other { code, .. }) if code == "RESOURCE_EXHAUSTED");
    let repeated = client.add_with("n", 7, once("first")).await?;
    assert_matches!(repeated, AddOutcome::AlreadyApplied { sum: Some(7), .. });
    Ok(())
}
