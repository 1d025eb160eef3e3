//! Tests the maintenance of an archive: monitoring its age, retention, timelines that have ended,
//! and restore drills.

use std::fs;

use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::ports::free_ports;
use mokv_test_support::scrape::http_get;
use rustix::process::Signal;
use serde_json::Value;

use super::{Archive, fixture, state, stop};

/// `tests/fixtures/archives/2` has a retention of 90 days, and these revisions:
///
/// | revision | change |
/// |---|---|
/// | 2, 3 | `k` = v and `a` = 1, before the first base backup; then a pack and a reconnect point |
/// | 4, 5 | `b` = 2 with a lease of 600 s, and `a` = 3, before the second base backup |
/// | 6 | `b` is deleted |
/// | 7 to 9 | a hole: `c` = 6, 7 and 8; then the third base backup |
/// | 10 to 21 | `d` = 9 to 20, a segment each; then segments that have only probes |
#[tokio::test]
async fn an_archive_of_format_2_is_restored_and_pruned() {
    let mut cluster = Cluster::empty();
    cluster.add_node();
    let archive = fixture(&cluster, 2);
    assert_eq!(archive.until_has(1, 21).await, [(3, 6), (9, 21)]);
    assert_eq!(archive.run("archive verify URL").await.ok(), "intact: 3 bases, 15 revisions\n");
    for (revision, expected) in [(4, "a=1 b=2 k=v"), (6, "a=3 k=v"), (21, "a=3 c=8 d=20 k=v")] {
        archive.restore(&mut cluster, &format!("--at {revision}")).await;
        let (found, keys) = state(&cluster.client()).await.expect("it serves");
        let keys =
            keys.iter().map(|it| format!("{}={}", it.key.escape_ascii(), it.value.escape_ascii()));
        assert_eq!((found, &*Vec::from_iter(keys).join(" ")), (revision, expected));
    }
    let unwatched = archive.run("snapshot status URL --at 2026-12-29T22:16:19.584Z").await;
    unwatched.says(0, "one of the revisions 3 to 5");
    let idle = archive.run("snapshot status URL --at 2026-12-29T22:16:47.233Z").await;
    assert!(
        idle.stdout.starts_with("revision 21,") && !idle.stderr.contains("warning"),
        "{idle:?}"
    );

    let wrong_number = archive.run("archive prune URL --timeline 1 --retention 2s").await;
    wrong_number.says(1, "nothing was deleted: timeline 1 stores a retention of 90d");

    for (flags, text, first) in [
        ("--timeline 1", "deleted 0 objects (0 B) beyond the retention of 90d", 3),
        ("--retention 2s --dry-run", "would delete 7 objects", 3),
        ("--retention 2s", "the oldest base left is revision 9", 9),
    ] {
        let said = archive.run(&format!("archive prune URL {flags}")).await.ok();
        assert!(said.contains(text), "{said}");
        assert_eq!(archive.until_has(1, 21).await[0].0, first);
    }
}

#[tokio::test]
async fn the_age_of_an_archive_shows_without_a_cluster() {
    let cluster = Cluster::empty();
    let ports = free_ports(2);
    let archive = fixture(&cluster, 1);
    let addr = format!("127.0.0.1:{}", ports[0]);
    archive.run("archive status URL --max-age 5m").await.says(1, "ago; check its archiver");
    archive.run("archive prune URL").await.says(1, "stores no retention");
    let flags = format!("--retention= --metrics-addr {addr} --endpoints 127.0.0.1:{}", ports[1]);
    let mut archiver = archive.start("a.log", &format!("{flags} --timeout 1s"));
    let warns =
        async || ensure(archiver.output().contains("stores no retention"), archiver.output());
    poll::until("the archiver warns", READY_LIMIT, warns).await;
    let metrics = http_get(&addr, "/metrics").await;
    let lag =
        metrics.lines().find_map(|it| it.strip_prefix("mokv_archive_lag_seconds ")?.parse().ok());
    assert!(lag > Some(86_400.0), "{metrics}");
    assert!(metrics.contains("mokv_archive_timelines_without_retention 1"), "{metrics}");

    let fails = async || ensure(archiver.output().contains("cannot watch"), archiver.output());
    poll::until("the source is missed", READY_LIMIT, fails).await;
    archiver.signal(Signal::TERM);
    assert_eq!(poll::until_exit(&mut archiver, READY_LIMIT).await.code(), Some(1));
}

#[tokio::test]
async fn an_ended_timeline_is_named_and_stays_until_the_operator_deletes_it() {
    let mut cluster = Cluster::start(1).await;
    let archive = Archive::at(&cluster.directory().join("an archive"), cluster.directory());
    let addr = format!("127.0.0.1:{}", free_ports(1)[0]);
    let endpoint = &cluster.nodes[0].rpc_addr;
    let flags = format!("--retention 2s --metrics-addr {addr} --endpoints {endpoint}");
    let archiver = archive.start("a.log", &flags);
    let last = cluster.client().set("k", "v").await.expect("it serves");
    archive.until_has(1, last).await;

    // Simulate a supervisor that restarts the member on an empty volume, which ends the timeline.
    cluster.kill_all();
    fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("it exists");
    cluster.start_node(0);

    let command = format!("mokv archive prune '{}' --timeline 1", archive.url);
    let warns = async || ensure(archiver.output().contains(&command), archiver.output());
    poll::until("the archiver names the timeline", READY_LIMIT, warns).await;
    // The archiver logs the new timeline before it has stored any object of it, so wait for the
    // archive too.
    poll::until("the archive has the new timeline", READY_LIMIT, async || {
        let status = archive.run("archive status URL").await;
        ensure(status.stdout.contains("timeline 2:"), status.stdout)
    })
    .await;
    for line in ["status URL", "status URL --timeline 1", "status URL --max-age 5m", "prune URL"] {
        archive.run(&format!("archive {line}")).await.says(0, &command);
    }
    let restored = archive.run("snapshot status URL --timeline 1").await.ok();
    assert!(restored.starts_with(&format!("revision {last},")), "{restored}");

    let status: Value = archive.run("archive status URL -o json").await.ok().parse().expect("JSON");
    let ended = &status["timelines"][0];
    let written = &status["timelines"][1];
    assert!(ended["outlived"] == true && ended["prune_command"] == command, "{status}");
    assert!(written["outlived"] == false && written["prune_command"].is_null(), "{status}");

    let series = r#"mokv_archive_outlived_timeline_bytes{timeline="1"}"#;
    poll::until("the metric has the size", READY_LIMIT, async || {
        let metrics = http_get(&addr, "/metrics").await;
        ensure(metrics.contains(&format!("{series} {}\n", ended["bytes"])), metrics)
    })
    .await;

    // Corruption makes only `verify` fail. `status` reports it and succeeds.
    let bases = archive.objects("base");
    let logs = archive.objects("log");
    fs::write(&bases[0], "").expect("it is writable");
    fs::write(logs[logs.len() - 1].with_file_name("0000000000000009"), "").expect("it is writable");
    archive.run("archive status URL").await.says(0, "is damaged");
    archive.run("archive verify URL").await.says(1, "damaged or missing objects");

    // Simulate an interrupted deletion of the timeline: its base backups are gone, but its log
    // remains.
    bases.iter().for_each(|base| fs::remove_file(base).expect("it exists"));
    archive.run("archive verify URL").await.says(0, "it has no base");

    archive.run("archive prune URL --timeline 1").await.ok();
    assert!(archive.objects("log").is_empty());
    poll::until("the metric forgets the timeline", READY_LIMIT, async || {
        let metrics = http_get(&addr, "/metrics").await;
        ensure(!metrics.contains(series), metrics)
    })
    .await;
    assert_eq!(archiver.output().matches("may be the only backup").count(), 1);
}

#[tokio::test]
async fn a_drill_takes_over_neither_the_restores_nor_the_retention() {
    let mut cluster = Cluster::empty();
    cluster.add_node();
    let archive = Archive::at(&cluster.directory().join("archive"), cluster.directory());
    let runs = [(" --retention 90d", 1), (" --retention 1h", 2), ("", 1)];
    for (number, (flag, timeline)) in runs.into_iter().enumerate() {
        // The member first runs the production cluster, then an empty cluster for a drill, and then
        // production again.
        cluster.kill_all();
        let data = &cluster.nodes[0].data_dir;
        let aside = cluster.directory().join("aside");
        let moved = match number {
            0 => Ok(()),
            1 => fs::rename(data, aside),
            _ => fs::remove_dir_all(data).and_then(|()| fs::rename(aside, data)),
        };
        moved.expect("it is writable");
        cluster.start_node(0);
        cluster.wait_until_ready().await;
        cluster.client().set("k", "v").await.expect("it serves");
        let flags = format!("--endpoints {}{flag}", cluster.nodes[0].rpc_addr);
        let mut archiver = archive.start(&format!("{number}.log"), &flags);
        let text = format!("is current: timeline {timeline}");
        poll::until(&text, READY_LIMIT, async || {
            ensure(archiver.output().contains(&text), archiver.output())
        })
        .await;
        stop(&mut archiver).await;
    }
    let status = archive.run("archive status URL --max-age 5m").await.ok();
    assert!(status.contains("retention: 90d\n") && status.ends_with("retention: 1h\n"), "{status}");
    let undo = format!("undo --revision 3 --from URL --endpoints {}", cluster.nodes[0].rpc_addr);
    for line in ["snapshot status URL", "snapshot status URL --at now", &undo] {
        archive.run(line).await.says(1, "choose one with --timeline");
    }
    assert!(archive.run("snapshot status URL --timeline 1").await.ok().starts_with("revision 3,"));

    archive.objects("base").iter().for_each(|base| fs::remove_file(base).expect("it exists"));
    archive.run("archive status URL --max-age 5m").await.says(1, "has no base");
}

#[tokio::test]
async fn a_restore_asks_for_the_timeline_while_the_cluster_is_rolled_back() {
    let mut cluster = Cluster::start(1).await;
    let archive = Archive::at(&cluster.directory().join("archive"), cluster.directory());
    let _archiver = archive.start("a.log", &format!("--endpoints {}", cluster.nodes[0].rpc_addr));
    for key in ["a", "b", "c"] {
        archive.until_has(1, cluster.client().set(key, "v").await.expect("it serves")).await;
    }
    let before = format!("{:.3}", jiff::Timestamp::now());

    // Each new, empty cluster takes writes until its revision exceeds that of the lost cluster.
    for timeline in [2, 3] {
        cluster.kill_all();
        fs::remove_dir_all(&cluster.nodes[0].data_dir).expect("it exists");
        cluster.start_node(0);
        cluster.wait_until_ready().await;
        for key in ["a", "x", "y", "z"] {
            let revision = cluster.client().set(key, "v").await.expect("it serves");
            archive.until_has(timeline, revision).await;
            archive.run("snapshot status URL").await.says(1, "needs --timeline 1 for");
        }

        let undo =
            format!("undo --revision 3 --from URL --endpoints {}", cluster.nodes[0].rpc_addr);
        for line in [
            "snapshot restore URL --data-dir new",
            "snapshot convert URL new",
            "snapshot status URL --at 2",
            "archive log URL",
            "history a --from URL",
            &undo,
        ] {
            archive.run(line).await.says(1, "needs --timeline 1 for");
        }
        assert!(!cluster.directory().join("new").exists());
    }
    let status = format!("`mokv archive status {}`", archive.url);
    archive.run("snapshot status archive").await.says(1, &status);
    archive.run("archive status URL").await.says(0, "warning: timeline 3 began at revision");
    assert!(archive.run("snapshot status URL --timeline 3").await.ok().starts_with("revision 5,"));
    assert!(archive.run("archive log URL --timeline 1").await.ok().contains("PUT\tc"));
    archive.run(&format!("snapshot status URL --at {before}")).await.says(0, "of timeline 1");

    archive.restore_with(&mut cluster, "--timeline 1").await;
    archive.until_has(4, cluster.client().set("d", "v").await.expect("it serves")).await;
    archive.run("snapshot status URL").await.says(0, "of timeline 4");
    archive.run("archive log URL").await.says(0, "this is timeline 4");
}

#[tokio::test]
async fn neither_a_hole_nor_a_closed_pipe_is_reported_as_success() {
    let cluster = Cluster::empty();
    let archive = fixture(&cluster, 2);
    for (flags, code, text) in [
        ("d", 1, "the list is incomplete: revisions 7 to 9 are in a hole"),
        ("--until 6", 0, ""),
        ("--since 10", 0, ""),
        ("--since 2026-12-29T22:16:47.233Z", 0, ""),
        ("--until 2026-12-29T22:16:19.584Z", 0, ""),
        ("--since 5 --until 4", 2, "swap them"),
        ("", 2, "the key is empty"),
    ] {
        archive.run(&format!("archive log URL {flags}")).await.says(code, text);
    }

    fs::write(&archive.objects("base")[0], "").expect("it is writable");
    for line in ["archive verify URL", "archive status URL --max-age 1m"] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let status = archive.command(line).stdout(writer).status().await;
        assert_eq!(status.expect("mokv can be started").code(), Some(1), "{line}");
    }
}
