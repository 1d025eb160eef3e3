//! Tests the clients that keep a copy of keys (`mokv pull`, caches and mirrors) when their cluster
//! is rolled back or comes back empty. Also tests the user errors that would replace all pulled
//! files.

use mokv_client::{Cache, Error, Keys, Mirror};
use mokv_test_support::coordination::RunningCommand;
use tokio::time::timeout;

use super::*;

/// Replaces the only member by an empty one.
async fn wipe(cluster: &mut Cluster) -> Client {
    cluster.kill_all();
    fs::remove_dir_all(&cluster.nodes[0].data_dir).unwrap();
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    cluster.client()
}

/// Replaces the only member by a restore of the file `backup`, at a higher revision unless `bump`
/// is 0.
async fn restore(cluster: &mut Cluster, work_dir: &WorkDir, bump: u64) {
    cluster.kill_all();
    fs::remove_dir_all(&cluster.nodes[0].data_dir).unwrap();
    let config = cluster.nodes[0].config.display();
    let flags = format!("--config-file={config} --bump-revision={bump}");
    cli::within(work_dir.dir.path(), &format!("snapshot restore backup {flags}")).await.ok();
    cluster.start_node(0);
    cluster.wait_until_ready().await;
}

async fn set_all(client: &Client, names: &str, value: &'static str) {
    for name in names.split(' ') {
        client.set(format!("app/{name}"), value).await.unwrap();
    }
}

/// Compacts all history, which cancels every watch that is behind.
async fn compact(client: &Client) {
    client.compact(client.set("other", "").await.unwrap()).await.unwrap();
}

/// Starts `pull --watch` into `out`, and kills it once it has printed `text`. Returns all that it
/// has printed.
async fn watch_until(work_dir: &WorkDir, flags: &str, text: &str) -> String {
    work_dir.write("log", "");
    let mut pull = work_dir.spawn(&format!("pull app out --watch{flags}"));
    work_dir.until_has("log", text).await;
    pull.kill();
    work_dir.read("log")
}

async fn until_cached(cache: &Cache, keys: usize, has_gone_back: bool) {
    poll::until("the cache has its state", 2 * READY_LIMIT, async || {
        let state = (cache.pairs().len(), cache.error().map(|error| error.is_gone_back()));
        ensure(state == (keys, has_gone_back.then_some(true)), state)
    })
    .await;
}

/// Returns the command that an error message suggests at its end.
fn advice(ran: &CommandResult) -> &str {
    ran.stderr.rsplit('`').nth(1).unwrap()
}

#[tokio::test]
async fn copies_keep_their_state_until_half_of_the_keys_are_back() {
    let mut cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    set_all(&client, "a b c d", "old").await;
    let cache = client.cache("app/").await.unwrap();
    let _pull = work_dir.spawn("pull app out --watch");
    let mut watch = work_dir.command("watch app/ --prefix --initial");
    let _watch = Process::spawn(watch.as_std_mut(), &work_dir.path("watched")).unwrap();
    work_dir.until_has("out/d", "old").await;
    work_dir.until_has("watched", "app/d").await;

    let client = wipe(&mut cluster).await;
    set_all(&client, "a", "early").await;
    until_cached(&cache, 4, true).await;
    for log in ["log", "watched"] {
        work_dir.until_has(log, "rolled back: it is at revision").await;
    }

    // The copies keep their old state even after the revision has risen and the history is
    // compacted. The watch still reports new changes.
    work_dir.until_has("watched", "PUT\tapp/a\tearly").await;
    set_all(&client, "x x x x x x", "").await;
    client.delete("app/x").await.unwrap();
    work_dir.until_has("watched", "DELETE\tapp/x").await;
    let revision = revision(&client).await;
    client.compact(revision).await.unwrap();
    poll::until("the cache has listed again", READY_LIMIT, async || {
        let error = cache.error().as_ref().map_or_default(Error::to_string);
        ensure(error.contains(&format!("at revision {revision}, and lacks 3 of the 4")), error)
    })
    .await;
    assert_eq!([work_dir.list("out"), work_dir.read("out/a")], ["a b c d", "old"]);
    assert_eq!(work_dir.read("watched").matches("DELETE").count(), 1);
    assert_eq!(client.cache("app/").await.unwrap().pairs().len(), 1);

    set_all(&client, "b", "new").await;
    until_cached(&cache, 2, false).await;
    work_dir.until_has("out/b", "new").await;
    work_dir.until_has("watched", "DELETE\tapp/d").await;
    assert_eq!(work_dir.list("out"), "a b");
    assert_eq!(work_dir.read("watched").matches("rolled back: it is at revision").count(), 1);
}

#[tokio::test]
async fn copies_apply_a_delete_a_restore_and_the_expiry_of_leased_keys() {
    let mut cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    set_all(&client, "a", "old").await;
    work_dir.run("snapshot save backup").await.ok();
    set_all(&client, "b c d", "old").await;
    work_dir.run("pull app out").await.ok();
    let mut watch = RunningCommand::start(&cluster, 0, "watch app/ --prefix --initial", "");
    for _ in 0..4 {
        watch.line().await;
    }

    // The watch misses the deletes, because they are compacted.
    watch.signal(Signal::STOP);
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    let client = cluster.client();
    for key in ["app/b", "app/c", "app/d"] {
        client.delete(key).await.unwrap();
    }
    work_dir.run("pull app out").await.ok();
    assert_eq!(work_dir.list("out"), "a");
    compact(&client).await;
    watch.signal(Signal::CONT);
    assert!(watch.line().await.contains("DELETE\tapp/b"));

    set_all(&client, "b c d", "old").await;
    work_dir.run("pull app out").await.ok();
    let cache = client.cache("app/").await.unwrap();
    restore(&mut cluster, &work_dir, 1000).await;
    until_cached(&cache, 1, false).await;
    work_dir.run("pull app out").await.ok();
    assert_eq!(work_dir.list("out"), "a");

    // After a data loss, the copies resume only if a restore brings back at least half of the keys.
    let client = cluster.client();
    set_all(&client, "b", "old").await;
    work_dir.run("snapshot save half").await.ok();
    set_all(&client, "c d", "old").await;
    set_leased(&client, "instances/1").await;
    let instances = client.cache("instances/").await.unwrap();
    until_cached(&cache, 4, false).await;
    wipe(&mut cluster).await;
    until_cached(&instances, 0, false).await;
    until_cached(&cache, 4, true).await;
    restore(&mut cluster, &work_dir, 2000).await;
    let lacking = format!("at revision {}, and lacks 3", revision(&cluster.client()).await);
    poll::until("the cache has listed the restored keys", 2 * READY_LIMIT, async || {
        let error = cache.error().as_ref().map_or_default(Error::to_string);
        ensure(error.contains(&lacking), error)
    })
    .await;

    fs::rename(work_dir.path("half"), work_dir.path("backup")).unwrap();
    restore(&mut cluster, &work_dir, 3000).await;
    until_cached(&cache, 2, false).await;
}

#[tokio::test]
async fn a_single_pull_keeps_its_files_until_it_is_forced() {
    let mut cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    set_all(&cluster.client(), "a b c", "old").await;
    work_dir.run("pull app out --mode 640").await.ok();

    // In the second round, the cluster's revision passes that of the pulled files. In the third,
    // that revision is compacted.
    let client = wipe(&mut cluster).await;
    let mut rejected = None;
    for (names, compacts) in [("a", false), ("a a a a", false), ("a", true)] {
        set_all(&client, names, "new").await;
        if compacts {
            compact(&client).await;
        }
        let ran =
            rejected.insert(work_dir.run("pull app out --mode 640 -- /bin/cp out/a loaded").await);
        ran.says(FAILED, "lacks 2 of the 3 keys that it had at revision 4");
        assert_eq!(
            [work_dir.list("out"), work_dir.read("out/a"), work_dir.read("loaded")],
            ["a b c", "old", ""]
        );
    }

    let rejected = rejected.unwrap();
    assert!(!rejected.stderr.contains("loaded"), "{rejected:?}");
    work_dir.run_shell(&format!("{} -- cp out/a loaded", advice(&rejected))).await.ok();
    assert_eq!([work_dir.list("out"), work_dir.read("loaded")], ["a", "new"]);
    work_dir.run("pull app out --mode 640").await.says(0, "up to date");
}

#[tokio::test]
async fn a_restarted_pull_keeps_its_files_until_half_are_back_or_it_is_forced() {
    let mut cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    set_all(&cluster.client(), "a b c d", "old").await;
    watch_until(&work_dir, "", "switched").await;

    // Release 0.11.0 writes the same bytes, so this also covers its state files.
    assert_eq!(work_dir.read(".out.mokv/last"), "5\0app/\0a\0b\0c\0d\0");

    // At the revision of the pulled files, the new cluster has as many keys as the old one had, so
    // the count does not reveal the loss.
    let client = wipe(&mut cluster).await;
    set_all(&client, "a x y z z", "new").await;
    let log = watch_until(&work_dir, "", "lacks 3 of the 4").await;
    assert!(log.contains("pull --watch --force"), "{log}");

    // After the compaction, the cluster shows no sign of the loss. A restarted pull must still keep
    // the old files, and run its command for them.
    compact(&client).await;
    let mut pull = work_dir.spawn("pull app out --watch -- /bin/cp out/a loaded");
    work_dir.until_has("loaded", "old").await;
    assert_eq!(work_dir.list("out"), "a b c d");

    set_all(&client, "b", "new").await;
    work_dir.until_has("loaded", "new").await;
    assert_eq!(work_dir.list("out"), "a b x y z");
    pull.kill();

    // The pull has accepted the new cluster, so it now applies ordinary deletes again.
    for key in ["app/x", "app/y", "app/z"] {
        client.delete(key).await.unwrap();
    }
    watch_until(&work_dir, "", "switched").await;
    assert_eq!(work_dir.list("out"), "a b");

    set_all(&wipe(&mut cluster).await, "e", "new").await;
    watch_until(&work_dir, "", "lacks 2 of the 2").await;

    // A scheduled job has backed up the emptied cluster, and the operator accidentally restores
    // that backup.
    work_dir.run("snapshot save backup").await.ok();
    restore(&mut cluster, &work_dir, 1000).await;
    watch_until(&work_dir, "", "lacks 2 of the 2").await;

    watch_until(&work_dir, " --force", "switched").await;
    watch_until(&work_dir, "", "up to date").await;
    assert_eq!(work_dir.list("out"), "e");
}

#[tokio::test]
async fn copies_that_were_offline_detect_an_emptied_cluster_that_has_compacted_their_revision() {
    let mut cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    set_all(&client, "a b c", "old").await;
    work_dir.run("pull app once").await.ok();
    watch_until(&work_dir, "", "switched").await;

    // Caches and `watch --initial` are built on this mirror. It lists the keys only when it is
    // polled, so it stays offline meanwhile.
    let mut mirror = client.mirror(Keys::prefix("app/"));
    mirror.next().await.unwrap();

    let client = wipe(&mut cluster).await;
    set_all(&client, "a a a a", "new").await;
    compact(&client).await;

    work_dir.run("pull app once").await.says(FAILED, "lacks 2 of the 3 keys");
    watch_until(&work_dir, "", "lacks 2 of the 3 keys").await;
    assert_eq!([work_dir.list("once"), work_dir.list("out")], ["a b c", "a b c"]);
    poll::until("the mirror refuses the list", 2 * READY_LIMIT, async || {
        let listed = mirror.list().await;
        ensure(listed.as_ref().is_err_and(Error::is_gone_back), listed)
    })
    .await;
}

#[tokio::test]
async fn a_pull_records_the_id_of_a_new_cluster_that_has_the_same_keys() {
    let mut cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    set_all(&cluster.client(), "a b c", "old").await;
    work_dir.run("snapshot save backup").await.ok();
    let mut pull = work_dir.spawn("pull app out --watch");
    work_dir.until_has("log", "switched").await;

    restore(&mut cluster, &work_dir, 0).await;
    work_dir.until_has("log", "up to date").await;
    pull.kill();

    let client = cluster.client();
    for key in ["app/b", "app/c"] {
        client.delete(key).await.unwrap();
    }
    compact(&client).await;
    work_dir.run("pull app out").await.ok();
    assert_eq!(work_dir.list("out"), "a");
}

#[tokio::test]
async fn a_restarted_pull_takes_deletes_a_compaction_and_a_restore() {
    let mut cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    set_all(&client, "a", "old").await;
    work_dir.run("snapshot save backup").await.ok();

    for event in ["delete", "compaction", "restore", "loss without a record"] {
        let client = cluster.client();
        set_all(&client, "b c d", "old").await;
        work_dir.run("pull app out").await.ok();

        match event {
            "delete" | "compaction" => {
                for key in ["app/b", "app/c", "app/d"] {
                    client.delete(key).await.unwrap();
                }
                if event == "compaction" {
                    compact(&client).await;
                }
            }
            "restore" => restore(&mut cluster, &work_dir, 1000).await,
            _ => {
                fs::remove_file(work_dir.path(".out.mokv/last")).unwrap();
                set_all(&wipe(&mut cluster).await, "a", "new").await;
            }
        }

        let log = watch_until(&work_dir, "", "switched").await;
        assert!(!log.contains("rolled back: it is at revision"), "{event}: {log}");
        assert_eq!(work_dir.list("out"), "a", "{event}");
    }
}

#[tokio::test]
async fn a_pull_forgets_a_detected_loss_if_the_same_keys_come_back() {
    let mut cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    set_all(&cluster.client(), "a a a a a a b c", "old").await;
    let mut pull = work_dir.spawn("pull app out --watch");
    work_dir.until_has("log", "switched").await;

    let client = wipe(&mut cluster).await;
    work_dir.until_has("log", "rolled back: it is at revision").await;
    work_dir.run("push out app").await.ok();
    work_dir.until_has("log", "up to date").await;
    pull.kill();

    for key in ["app/b", "app/c"] {
        client.delete(key).await.unwrap();
    }
    work_dir.run("pull app out").await.ok();
    assert_eq!(work_dir.list("out"), "a");
}

#[tokio::test]
async fn a_mirror_holds_back_only_the_deletes_of_lost_keys() {
    /// Returns the mirror's next update as text, and whether the mirror is withholding deletes.
    async fn next(mirror: &mut Mirror) -> (String, bool) {
        let update = loop {
            match timeout(2 * READY_LIMIT, mirror.next()).await.unwrap() {
                Err(error) => assert!(!error.is_gone_back()),
                Ok(update) => break update,
            }
        };
        let changes = update.events.iter().map(|event| {
            let sign = if event.is_delete() { '-' } else { '+' };
            format!("{sign}{}", event.key()["app/".len()..].escape_ascii())
        });
        (Vec::from_iter(changes).join(" "), update.gone_back.is_some())
    }

    let mut cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    set_all(&client, "a", "old").await;
    work_dir.run("snapshot save backup").await.ok();
    set_all(&client, "b c d", "old").await;
    let mut mirror = client.mirror(Keys::prefix("app/")).holding_back_deletes();
    assert_eq!(next(&mut mirror).await, ("+a +b +c +d".into(), false));

    // The mirror lists the keys only when it is polled, so it sees each new cluster only after
    // these writes.
    set_all(&wipe(&mut cluster).await, "x y", "new").await;
    assert_eq!(next(&mut mirror).await, ("+x +y".into(), true));
    set_all(&wipe(&mut cluster).await, "z", "new").await;
    assert_eq!(next(&mut mirror).await, ("+z".into(), true));

    // The restored cluster also lacks most of the keys. The mirror still deletes `z`, because the
    // restore removed that key, not the data loss.
    restore(&mut cluster, &work_dir, 1000).await;
    assert_eq!(next(&mut mirror).await, ("+a -z".into(), true));

    set_all(&cluster.client(), "b c", "new").await;
    let mut changes = String::new();
    while !changes.contains('-') {
        changes += &format!(" {}", next(&mut mirror).await.0);
    }
    assert_eq!(changes, " +b +c -d -x -y");
}

#[tokio::test]
async fn a_watch_that_holds_back_deletes_still_reports_those_in_a_compaction() {
    let mut cluster = Cluster::start(1).await;
    set_all(&cluster.client(), "lost lost lost lost", "old").await;
    let mut watch = RunningCommand::start(&cluster, 0, "watch app/ --prefix --initial", "");
    watch.line().await;

    set_all(&wipe(&mut cluster).await, "job", "new").await;
    assert!(watch.line().await.contains("PUT\tapp/job"));

    watch.signal(Signal::STOP);
    cluster.kill(0);
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    let client = cluster.client();
    client.delete("app/job").await.unwrap();
    compact(&client).await;
    watch.signal(Signal::CONT);
    assert!(watch.line().await.contains("DELETE\tapp/job"));

    set_all(&client, "next", "new").await;
    assert!(watch.line().await.contains("PUT\tapp/next"));
}

#[tokio::test]
async fn a_pull_takes_another_prefix_but_not_the_parent_of_its_last_one() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    let client = cluster.client();
    set_all(&client, "v1/a", "1").await;
    work_dir.run("pull app/v1 out").await.ok();
    set_all(&client, "v2/b", "2").await;
    work_dir.run("pull app/v2 out").await.ok();

    work_dir.run("pull app/ out --watch").await.says(2, "is a parent of that");
    let rejected = work_dir.run("pull app/ out").await;
    assert_eq!((rejected.code, work_dir.list("out").as_str()), (Some(2), "b"));
    work_dir.run_shell(advice(&rejected)).await.ok();
    assert_eq!(work_dir.list("out"), "v1 v2");
}

#[tokio::test]
async fn lost_output_fails_a_pull_and_a_watch_with_a_command() {
    let cluster = Cluster::start(1).await;
    let work_dir = WorkDir::new(&cluster);
    set_all(&cluster.client(), "a", "1").await;

    let pull = work_dir.run_shell("mokv pull app out -o json -- cp out/a loaded >/dev/full").await;
    pull.says(FAILED, "stdout");
    assert_eq!(work_dir.read("loaded"), "1");

    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut watch = work_dir.command("watch app/a --initial -o json -- /bin/true");
    assert_eq!(watch.stdout(writer).status().await.unwrap().code(), Some(FAILED));
}
