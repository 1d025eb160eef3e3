//! Tests the calls of the client crate, and runs its examples.

#[allow(dead_code, reason = "an example has a `main`")]
#[path = "../../client/examples/configuration.rs"]
mod configuration;
#[allow(dead_code, reason = "an example has a `main`")]
#[path = "../../client/examples/discovery.rs"]
mod discovery;
#[allow(dead_code, reason = "an example has a `main`")]
#[path = "../../client/examples/election.rs"]
mod election;

use std::assert_matches;
use std::process::Command;
use std::time::Duration;

use futures_lite::StreamExt;
use mokv_client::{
    Cache, Client, Compare, DeleteRangeRequest, Error, Event, KeyValue, Keys, Options, PutRequest,
    RangeRequest, SortOrder, SortTarget, TxnRequest, WatchCreateRequest, WatchError,
};
use mokv_test_support::cli::at;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use tokio::task::JoinSet;
use tokio::time::timeout;

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// A TTL that is long enough that no lease expires during a test.
const HOUR: Duration = Duration::from_hours(1);

fn text<'a>(pairs: impl IntoIterator<Item = &'a KeyValue>) -> String {
    let pair = |it: &KeyValue| format!("{}={}", it.key.escape_ascii(), it.value.escape_ascii());
    Vec::from_iter(pairs.into_iter().map(pair)).join(" ")
}

async fn until_cached(cache: &Cache, expected: &str) {
    poll::until("the cache is current", READY_LIMIT, async || {
        let found = text(&cache.pairs());
        ensure(found == expected && cache.error().is_none(), (found, cache.error()))
    })
    .await;
}

#[tokio::test]
async fn the_examples_run_and_leave_no_key() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = &cluster.client().with_specific_errors();
    let all = async {
        tokio::try_join!(configuration::run(client), discovery::run(client), election::run(client))
    };
    timeout(READY_LIMIT, all).await??;
    assert_eq!(client.get_prefix("").await?, []);
    Ok(())
}

#[tokio::test]
async fn built_requests_mean_what_their_methods_say() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let lease = client.grant(HOUR).await?.id;
    let created = client.set("a/2", "x").await?;
    let written = client.set_with_lease("a/2", "m", lease).await?;
    client.set("a/1", "z").await?;
    client.set("b", "y").await?;
    for (comparison, expected) in [
        (Compare::value("a/2").equals("m"), true),
        (Compare::value("a/2").differs_from("m"), false),
        (Compare::value("a/2").less_than(vec![b'n']), true),
        (Compare::value("c").differs_from("m"), false),
        (Compare::revision("a/2").equals(written), true),
        (Compare::revision("a/2").less_than(u64::MAX), true),
        (Compare::create_revision("a/2").equals(created), true),
        (Compare::version("a/2").greater_than(1), true),
        (Compare::version(Keys::prefix("a/")).greater_than(1), false),
        (Compare::lease("a/2").equals(lease), true),
        (Compare::exists(Keys::prefix("a/")), true),
        (Compare::exists(Keys::prefix("c")), false),
        (Compare::absent("a/"), true),
        (Compare::absent(Keys::all()), false),
    ] {
        let one = RangeRequest::new("a/1");
        let other = RangeRequest::new("b");
        let request = TxnRequest::new().when(comparison.clone()).then(one).otherwise(other);
        let read = text(client.txn(request).await?.pairs());
        assert_eq!(read, if expected { "a/1=z" } else { "b=y" }, "{comparison:?}");
    }
    let all = || RangeRequest::new(Keys::all());
    for (request, expected) in [
        (RangeRequest::new(Keys::between("a/1", "b")), "a/1=z a/2=m"),
        (RangeRequest::new(Keys::between("a", "")), ""),
        (RangeRequest::new(Keys::starting_at("a/2")).keys_only().stale(), "a/2= b="),
        (all().sort(SortTarget::Value, SortOrder::Descend).limit(2), "a/1=z b=y"),
        (all().at_revision(created), "a/2=x"),
        (all().count_only(), ""),
    ] {
        assert_eq!(text(&client.range(request).await?.kvs), expected);
    }
    let inner = TxnRequest::new().then(RangeRequest::new("b")).then(DeleteRangeRequest::new("b"));
    let response = client.txn(TxnRequest::new().then(inner)).await?;
    assert_eq!(Vec::from_iter(response.inner().map(|it| it.revision())), [response.revision()]);
    assert_eq!((text(response.pairs()), response.deleted()), ("b=y".to_owned(), 1));
    assert_eq!(client.delete_prefix("a/").await?, 2);
    client.compact(written).await?;
    assert!(client.range(all().at_revision(created)).await.is_err_and(|it| it.is_compacted()));
    Ok(())
}

#[tokio::test]
async fn an_empty_argument_is_rejected_where_it_would_do_harm() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let revision = client.set("/kept", "v").await?;

    let nested = TxnRequest::new().otherwise(DeleteRangeRequest::new(Keys::prefix("")));
    for (result, remedy) in [
        (client.delete_prefix("").await.map(drop), "delete_all"),
        (client.txn(TxnRequest::new().then(nested)).await.map(drop), "Keys::all"),
        (client.set_with_lease("k", "v", 0).await.map(drop), "Client::set"),
        (client.try_lock("", HOUR).await.map(drop), "name of the lock"),
    ] {
        let is_rejected =
            matches!(&result, Err(Error::Invalid { message }) if message.contains(remedy));
        assert!(is_rejected, "{result:?}");
    }
    assert_eq!(client.range(RangeRequest::new(Keys::prefix(""))).await?.revision(), revision);
    assert_eq!(client.delete_all().await?, 1);
    Ok(())
}

#[tokio::test]
async fn pages_have_one_revision_and_a_history_ends_at_the_present() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    for hundred in 0..3 {
        let puts = (0..100).map(|n| PutRequest::new(format!("p/{hundred}{n:02}"), "old"));
        client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await?;
    }
    let prefix = || RangeRequest::new(Keys::prefix("p/"));
    let all = client.get_prefix("p/").await?;
    assert!(all.len() == 300 && all == client.range(prefix()).await?.kvs);
    let limited: Vec<_> = client.pages(prefix().limit(133)).into_stream().try_collect().await?;
    assert_eq!(limited, all[..133]);
    let sorted = prefix().sort(SortTarget::Key, SortOrder::Descend);
    assert_matches!(client.pages(sorted).next().await, Err(Error::Invalid { .. }));

    let mut events = client.watch_prefix("p/").await?.into_stream();
    let mut pairs = client.pages(prefix()).into_stream();
    pairs.try_next().await?;
    let put = client.set("p/299", "new").await?;
    client.delete("p/298").await?;
    let last = client.set("q", "").await?;
    assert_eq!(pairs.try_collect::<_, _, Vec<_>>().await?, all[1..]);
    let seen: Vec<Event> = (&mut events).take(2).try_collect().await?;
    let values = Vec::from_iter(seen.iter().map(|it| (it.key(), it.value().cloned())));
    assert_eq!(values, [(&b"p/299"[..], Some("new".into())), (b"p/298", None)]);

    let since = || WatchCreateRequest::new(Keys::prefix("p/")).start_revision(put);
    for (request, expected) in [
        (since(), &seen[..]),
        (since().puts_only(), &seen[..1]),
        (since().deletes_only(), &seen[1..]),
    ] {
        let mut history = client.history(request).await?;
        let mut found = Vec::new();
        while let Some(events) = timeout(READY_LIMIT, history.next()).await?? {
            found.extend(events);
        }
        assert_eq!((&found[..], history.revision()), (expected, last));
    }
    client.compact(last).await?;
    let ended: Vec<_> = client.watch(since()).await?.into_stream().collect().await;
    assert_eq!(ended, [Err(WatchError::Compacted { revision: last })]);
    Ok(())
}

#[tokio::test]
async fn concurrent_updates_lose_nothing_and_keep_the_lease() -> TestResult {
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let client = cluster.client();
    let lease = client.grant(HOUR).await?.id;
    client.set_with_lease("k", "", lease).await?;
    let append = |client: Client| async move {
        let mut runs = 0;
        let change = |old: Option<&[u8]>| {
            runs += 1;
            Some([old?, b"x"].concat())
        };
        client.update("k", change).await.expect("the server serves");
        runs
    };
    let runs = JoinSet::from_iter((0..16).map(|_| append(client.clone()))).join_all().await;
    assert!(runs.iter().sum::<usize>() > 16, "no update met a conflict");
    let found = client.get_prefix("k").await?.remove(0);
    assert_eq!((found.value.len(), found.lease), (16, lease));

    let same = client.update("k", |old| old.map(<[u8]>::to_vec)).await?;
    assert_eq!(same.map(|it| it.revision), Some(found.revision()));
    let reject = |_: Option<&[u8]>| Err::<Option<String>, _>(Error::NotFound);
    assert_eq!(client.try_update("k", reject).await, Err(Error::NotFound));
    assert_eq!(client.update("k", |_| None::<String>).await?, None);
    client.update("k", |old| old.is_none().then_some("new")).await?;
    assert_eq!(client.get("k").await?.value, "new");
    Ok(())
}

#[tokio::test]
async fn a_cache_lists_again_after_a_compaction_and_reports_an_outage() -> TestResult {
    let mut cluster = Cluster::start(1).await;
    let client = cluster.client();
    client.set("c/gone", "1").await?;
    // This runtime runs only when the test drives it, so its cache falls behind the compaction.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let addr = cluster.nodes[0].rpc_addr.clone();
    let options = Options { timeout: Duration::from_secs(1), ..Options::default() };
    let open = async move { Client::connect([addr], options).await?.cache("c/").await };
    let start = move || (runtime.block_on(open), runtime);
    let (cache, runtime) = tokio::task::spawn_blocking(start).await?;
    let (drive, driven) = std::sync::mpsc::channel();
    std::thread::spawn(move || driven.recv().map(|end| runtime.block_on(end)));
    let cache = cache?;
    assert_eq!(text(&cache.pairs()), "c/gone=1");

    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    let client = cluster.client();
    client.delete("c/gone").await?;
    client.set("c/new", "2").await?;
    client.compact(client.set("other", "").await?).await?;
    let (_stop, end) = tokio::sync::oneshot::channel::<()>();
    drive.send(end)?;
    until_cached(&cache, "c/new=2").await;

    cluster.kill(0);
    poll::until("the outage shows", READY_LIMIT, async || cache.error().ok_or("no error")).await;
    assert_eq!(text(&cache.get("c/new")), "c/new=2");
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    until_cached(&cache, "c/new=2").await;
    let revision = cluster.client().delete("c/new").await?.revision;
    timeout(READY_LIMIT, cache.reached(revision)).await?;
    assert_eq!(cache.get("c/new"), None);
    Ok(())
}

#[tokio::test]
async fn a_lock_that_is_not_taken_leaves_the_queue_at_once() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let until_queued = async |count: usize| {
        poll::until("the queue has its length", READY_LIMIT, async || {
            let keys = at(&cluster.nodes[0].rpc_addr, "list --prefix l/").await.ok();
            ensure(keys.lines().count() == count, keys)
        })
        .await;
    };
    let holder = client.try_lock("l", HOUR).await?.ok_or("the lock is free")?;
    assert!(client.try_lock("l", HOUR).await?.is_none());
    assert_eq!(client.leases().await?, [holder.lease().id]);
    tokio::select! {
        taken = client.lock("l", HOUR) => panic!("the lock is held: {taken:?}"),
        () = until_queued(2) => {}
    }
    until_queued(1).await;
    // Cancel the call after 1, 2, 3, ... polls, to cover each of its await points.
    for polls in 1..12 {
        let mut lock = Box::pin(client.lock("l", HOUR));
        let mut left = polls;
        let some_steps = std::future::poll_fn(|cx| {
            assert!(lock.as_mut().poll(cx).is_pending());
            left -= 1;
            if left == 0 { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
        });
        let _ = timeout(Duration::from_millis(50), some_steps).await;
    }
    holder.release().await?;
    let next = timeout(READY_LIMIT, client.lock("l", HOUR)).await??;
    // Dropping a held lock does not delete its key, because the holder may still be acting under
    // the lock.
    let key = next.key().to_owned();
    drop(next);
    until_queued(1).await;
    client.get(key).await?;
    Ok(())
}

#[tokio::test]
async fn a_missing_key_lease_and_lock_have_their_own_messages_on_request() -> TestResult {
    let cluster = Cluster::start(1).await;
    for (client, is_specific) in
        [(cluster.client(), false), (cluster.client().with_specific_errors(), true)]
    {
        let lock = client.lock("l", HOUR).await?;
        client.revoke(lock.lease().id).await?;
        let put = TxnRequest::new().then(PutRequest::new("k", "v").lease(31));
        let errors = [
            (client.revoke(31).await.err(), "no lease 000000000000001f"),
            (client.renew(31).await.err(), "no lease 000000000000001f"),
            (client.time_to_live(31, false).await.err(), "no lease 000000000000001f"),
            (client.set_with_lease("k", "v", 31).await.err(), "no lease 000000000000001f"),
            (client.txn(put).await.err(), "a put names a lease that does not exist"),
            (lock.elected().await.err(), "the lock \"l\" is lost"),
            (lock.proclaim("v").await.err(), "the lock \"l\" is lost"),
            (client.remove("n", false).await.err(), "no member named \"n\""),
        ];
        for (error, message) in errors {
            let error = error.ok_or(message)?;
            let is_expected = if is_specific {
                error.to_string().contains(message)
            } else {
                error == Error::NotFound
            };
            assert!(error.is_not_found() && is_expected, "{error:?} is not {message:?}");
        }
        assert_eq!(client.get("k").await, Err(Error::NotFound));
        lock.release().await?;
    }
    Ok(())
}

#[tokio::test]
async fn one_concurrent_try_lock_wins_and_no_other_joins_the_queue() -> TestResult {
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let client = cluster.client();
    let before = client.set("other", "").await?;
    let attempt = |client: Client| async move { client.try_lock("l", HOUR).await };
    let tries = JoinSet::from_iter((0..32).map(|_| attempt(client.clone()))).join_all().await;
    assert_eq!(Result::<Vec<_>, _>::from_iter(tries)?.iter().flatten().count(), 1);
    assert_eq!((client.set("other", "").await?, client.leases().await?.len()), (before + 2, 1));
    Ok(())
}

#[tokio::test]
async fn a_history_without_a_start_has_all_kept_changes() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let puts =
        [client.set("k", "a").await?, client.set("k", "b").await?, client.set("k", "c").await?];
    for first in 0..3 {
        if first > 0 {
            client.compact(puts[first]).await?;
        }
        let mut history = client.history(WatchCreateRequest::new("k")).await?;
        let mut found = Vec::new();
        while let Some(events) = timeout(READY_LIMIT, history.next()).await?? {
            found.extend(events.iter().map(Event::revision));
        }
        assert_eq!(found, puts[first..]);
    }
    Ok(())
}

#[tokio::test]
async fn pages_grow_for_small_values_and_shrink_again_for_large_ones() -> TestResult {
    let mut cluster = Cluster::start(1).await.with_long_timeouts();
    cluster.options.try_timeout = READY_LIMIT;
    let client = cluster.client();
    for hundred in 0..20 {
        let puts = (0..100).map(|n| PutRequest::new(format!("a/{hundred}/{n}"), "small"));
        client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await?;
    }
    for number in 0..17 {
        client.set(format!("b/{number}"), vec![0; 1 << 20]).await?;
    }
    let mut pages = client.pages(RangeRequest::new(Keys::all()));
    let mut sizes = Vec::new();
    while let Some(page) = pages.next().await? {
        sizes.push(page.len());
    }
    assert_eq!(sizes[..6], [4, 128, 256, 512, 1024, 2]);
    assert_eq!(sizes.iter().sum::<usize>(), 2017);
    Ok(())
}

#[tokio::test]
async fn watches_and_caches_detect_a_rollback_to_a_copy_of_the_directory() -> TestResult {
    let mut cluster = Cluster::start(1).await.with_long_timeouts();
    let dir = cluster.nodes[0].data_dir.clone();
    let copy = async |cluster: &mut Cluster, from: &str, to: &str| {
        cluster.kill(0);
        let [from, to] = [from, to].map(|name| dir.with_extension(name));
        let _ = std::fs::remove_dir_all(&to);
        assert!(
            Command::new("cp").arg("-a").args([from, to]).status().is_ok_and(|it| it.success())
        );
        cluster.start_node(0);
        cluster.wait_until_ready().await;
        cluster.client()
    };
    cluster.client().set("k", "behind").await?;
    let client = copy(&mut cluster, "", "behind").await;
    for key in ["k", "other", "other", "other"] {
        client.set(key, "ahead").await?;
    }
    copy(&mut cluster, "", "ahead").await;
    let client = copy(&mut cluster, "behind", "").await;
    for name in ["behind", "ahead"] {
        let mut watch = client.watch_prefix("k").await?;
        let early = client.cache("k").await?;
        cluster.client().set("k", "undone").await?;
        timeout(READY_LIMIT, watch.next()).await??;
        until_cached(&early, "k=undone").await;
        let late = client.cache("k").await?;
        copy(&mut cluster, name, "").await;
        poll::until("the watch ends", READY_LIMIT, async || {
            let next = timeout(READY_LIMIT, watch.next()).await;
            ensure(matches!(next, Ok(Err(WatchError::Compacted { .. }))), next)
        })
        .await;
        for cache in [early, late] {
            until_cached(&cache, &format!("k={name}")).await;
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_candidate_gets_its_fencing_token_only_once_it_leads() -> TestResult {
    let cluster = Cluster::start(1).await;
    let client = cluster.client();
    let holds =
        async |fence| client.txn(TxnRequest::new().when(fence)).await.map(|it| it.succeeded);
    let ann = client.campaign("e", "ann", HOUR).await?;
    let bob = client.campaign("e", "bob", HOUR).await?;
    let eve = client.campaign("e", "eve", HOUR).await?;
    let first = ann.lead().await?;

    let (waited, removed) = tokio::join!(eve.lead(), client.delete(eve.key()));
    removed?;
    assert!(waited.is_err_and(|error| error.is_not_found()));
    assert!(holds(first.clone()).await?);

    let (second, released) = tokio::join!(bob.lead(), ann.release());
    released?;
    assert!(holds(second?).await? && !holds(first).await?);
    Ok(())
}
