//! Tests `mokv history --from` with an archive, and how the commands that read past revisions
//! behave after a restore.

use mokv_test_support::backup::start_from;
use mokv_test_support::cluster::Cluster;
use serde_json::Value;

use super::{Archive, state, stop};

#[tokio::test]
async fn an_archive_has_older_history_with_times_and_reports_its_gaps()
-> Result<(), mokv_client::Error> {
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let archive = Archive::at(&cluster.directory().join("archive"), cluster.directory());
    let client = cluster.client();
    let endpoints = format!("--endpoints {}", cluster.nodes[0].rpc_addr);
    client.set("k", "compacted").await?;
    client.set("k", "of the base").await?;
    client.compact(client.set("other", "").await?).await?;

    let mut archiver = archive.start("a.log", &endpoints);
    archive.until_has(1, 4).await;
    client.delete("k").await?;
    archive.until_has(1, client.set("k", "of the log").await?).await;
    stop(&mut archiver).await;

    let ran = archive.run("history k --from URL").await;
    ran.says(0, "reaches back to revision 4; the archive ends with revision 6, and has times from");
    let rows = Vec::from_iter(ran.stdout.lines().map(|line| Vec::from_iter(line.split('\t'))));
    assert_eq!((rows.len(), &rows[0][..]), (3, &["3", "PUT", "2", "-", "of the base"][..]));
    assert!(rows[1][..3] == ["5", "DELETE", "0"] && rows[1][3].ends_with("+02:00"), "{rows:?}");
    archive.run("history never --from URL").await.says(3, "has no version");

    // No archiver runs during these writes, and they are compacted, so the archive gets a hole. The
    // next base backup has only the last value.
    client.set("k", "lost").await?;
    client.set("k", "after the hole").await?;
    client.compact(client.set("other", "").await?).await?;
    let _archiver = archive.start("a.log", &endpoints);
    archive.until_has(1, 9).await;
    archive.until_has(1, client.set("k", "last").await?).await;

    let ran = archive.run("history k --from URL -o json").await;
    ran.says(1, "the history is incomplete: revisions 7 to");
    let lines = ran.stdout.lines().map(|line| line.parse::<Value>().expect("it is JSON"));
    let found =
        Vec::from_iter(lines.map(|line| (line["revision"].as_u64(), line["time"].is_string())));
    let expected = [(3, false), (5, true), (6, true), (8, false), (10, true)];
    assert_eq!(found, expected.map(|(revision, has_time)| (Some(revision), has_time)));
    Ok(())
}

#[tokio::test]
async fn each_reader_finds_the_first_write_after_a_restore() -> Result<(), mokv_client::Error> {
    let mut cluster = Cluster::start(1).await.with_long_timeouts();
    let dir = cluster.directory().to_owned();
    let early = Archive::at(&dir.join("early"), &dir);
    let late = Archive::at(&dir.join("late"), &dir);
    let endpoints = format!("--endpoints {}", cluster.nodes[0].rpc_addr);
    let run = async |line: &str| early.run(&format!("{line} {endpoints}")).await.ok();
    let without_times = |text: String| {
        let row = |line: &str| line.split('\t').take(3).collect::<Vec<_>>().join(" ");
        Vec::from_iter(text.lines().map(row))
    };
    cluster.client().set("k", "restored").await?;
    let exported = run("export").await;
    run("snapshot save old.mokv").await;
    cluster.kill_all();
    start_from(&mut cluster, &dir.join("old.mokv").display().to_string(), &[]).await;

    let client = cluster.client();
    let restored = state(&client).await?.0;
    let _early_archiver = early.start("early.log", &endpoints);
    early.until_has(1, restored).await;
    run("snapshot save new.mokv").await;
    assert_eq!(run("undo --list").await, "");
    for from in ["", " --from new.mokv", " --from early"] {
        assert_eq!(without_times(run(&format!("history k{from}")).await), ["2 PUT 1"], "{from}");
        assert_eq!(run(&format!("export{from}")).await, exported, "{from}");
    }

    // The late archiver starts after this first write, so it has the write only in its base backup,
    // not in its log.
    client.delete("k").await?;
    let first = restored + 1;
    let _late_archiver = late.start("late.log", &endpoints);
    for last in [first, first + 1] {
        early.until_has(1, last).await;
        late.until_has(1, last).await;
        run("snapshot save new.mokv").await;
        early.run("snapshot convert new.mokv new.db").await.ok();

        let listed = run("undo --list").await;
        assert!(listed.starts_with(&format!("{first}\t0 puts\t1 deletes\tk\n")), "{listed}");
        let logged = early.run("archive log URL k").await.ok();
        assert!(logged.contains(&format!("\t{first}\tDELETE\tk")), "{logged}");
        for from in ["", " --from new.mokv", " --from new.db", " --from early", " --from late"] {
            let history = without_times(run(&format!("history k{from}")).await);
            assert_eq!(history, ["2 PUT 1".to_owned(), format!("{first} DELETE 0")], "{from}");
            let plan = run(&format!("undo --revision {first} --dry-run{from}")).await;
            assert_eq!(plan, "create\tk\trestored\n", "{from}");
            assert_eq!(run(&format!("export --at {restored}{from}")).await, exported, "{from}");
        }
        client.set("other", "later").await?;
    }
    Ok(())
}

#[tokio::test]
async fn an_undo_fills_a_hole_from_the_next_base_backup_or_fails() -> Result<(), mokv_client::Error>
{
    let cluster = Cluster::start(1).await.with_long_timeouts();
    let archive = Archive::at(&cluster.directory().join("archive"), cluster.directory());
    let client = cluster.client();
    let endpoints = format!("--endpoints {}", cluster.nodes[0].rpc_addr);
    let base = client.set("k", "good").await?;
    let mut archiver = archive.start("a.log", &endpoints);
    archive.until_has(1, base).await;
    stop(&mut archiver).await;

    let compacted = client.set("k", "bad").await?;
    client.compact(compacted).await?;
    let kept = client.set("k", "worse").await?;
    let _archiver = archive.start("a.log", &endpoints);
    archive.until_has(1, kept).await;

    let undo = async |flags: String| {
        archive.run(&format!("undo --all --from URL --dry-run {flags} {endpoints}")).await
    };
    assert_eq!(undo(format!("--revision {kept}")).await.ok(), "update\tk\tbad\n");
    let rejected = undo(format!("--to {base} --until {kept}")).await;
    rejected.says(1, "the changes of revisions 3 to 3 are missing");
    Ok(())
}
