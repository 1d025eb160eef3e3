//! Tests `mokv undo` from the history, from backups and from an archive.

use std::process::Stdio;
use std::time::Duration;

use mokv_client::{Client, DeleteRangeRequest, Keys, PutRequest, TxnRequest};
use mokv_test_support::backup::start_from;
use mokv_test_support::cli::{self, Ran, command};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

const HOUR: Duration = Duration::from_hours(1);

/// The undo plan for the bad write of [`Site::err`], from a source that contains that write's changes.
const PLAN: &str = "\
delete\ta/added\t
update\ta/changed\tgood
skip\ta/deleted-again\twritten later
skip\ta/ended\tlease ended
create\ta/leased\tgood
create\ta/odd\\x1b\\xff\t\\n\\x00
skip\ta/rewritten\twritten later
";
/// The keys after `PLAN` has been executed.
const UNDONE: &str = "a/changed\tgood\na/leased\tgood\na/new\tlater\na/odd\\x1b\\xff\t\\n\\x00\n\
    a/rewritten\tlater\na/untouched\tlater\n";

struct Site {
    cluster: Cluster,
    client: Client,
}

impl Site {
    async fn start() -> Site {
        let cluster = Cluster::start(1).await;
        Site { client: cluster.client(), cluster }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = command(line);
        command.current_dir(self.cluster.directory());
        command.env("MOKV_ENDPOINTS", &self.cluster.nodes[0].rpc_addr);
        command
    }

    async fn run(&self, line: &str) -> Ran {
        cli::run(&mut self.command(line), b"").await
    }

    /// Writes the initial keys. Returns a lease that stays, and a lease that will be revoked.
    async fn fill(&self) -> Outcome<[i64; 2]> {
        let leases = [self.client.grant(HOUR).await?.id, self.client.grant(HOUR).await?.id];
        for key in ["a/changed", "a/deleted-again", "a/rewritten", "a/untouched", "b"] {
            self.client.set(key, "good").await?;
        }
        self.client.set_with_lease("a/leased", "good", leases[0]).await?;
        self.client.set_with_lease("a/ended", "good", leases[1]).await?;
        self.client.txn(TxnRequest::new().then(PutRequest::new(b"a/odd\x1b\xff", "\n\0"))).await?;
        Ok(leases)
    }

    /// Makes the bad write that the tests undo, followed by some other writes. Returns the revision of the bad write.
    async fn err(&self, ending_lease: i64) -> Outcome<u64> {
        let mistake = TxnRequest::new()
            .then(PutRequest::new("a/added", "bad"))
            .then(PutRequest::new("a/changed", "bad"))
            .then(DeleteRangeRequest::new(Keys::between("a/d", "a/u")))
            .then(DeleteRangeRequest::new("b"));
        let revision = self.client.txn(mistake).await?.revision();
        for key in ["a/deleted-again", "a/new", "a/rewritten", "a/untouched"] {
            self.client.set(key, "later").await?;
        }
        self.client.delete("a/deleted-again").await?;
        self.client.revoke(ending_lease).await?;
        Ok(revision)
    }

    async fn compact(&self) -> Outcome {
        Ok(self.client.compact(self.client.set("other", "").await?).await?)
    }

    async fn keys(&self) -> String {
        self.run("list --prefix a/").await.ok()
    }

    /// Starts an undo, and waits until it has made its plan.
    async fn planned(&self, line: &str) -> Outcome<Child> {
        let mut command = self.command(line);
        let mut undo =
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        let mut summary = String::new();
        BufReader::with_capacity(1, undo.stderr.as_mut().ok_or("a pipe")?)
            .read_line(&mut summary)
            .await?;
        assert!(summary.contains("keys to create"), "{summary}");
        Ok(undo)
    }
}

/// Confirms the plan of a running undo. Returns the exit code and the rest of stderr.
async fn agree(mut undo: Child) -> Outcome<(Option<i32>, String)> {
    undo.stdin.take().ok_or("a pipe")?.write_all(b" Y\r\n").await?;
    let output = undo.wait_with_output().await?;
    Ok((output.status.code(), String::from_utf8(output.stderr)?))
}

#[tokio::test]
async fn a_revision_is_reverted_after_a_question_and_later_writes_stay() -> Outcome {
    let site = Site::start().await;
    let leases = site.fill().await?;
    let mistake = site.err(leases[1]).await?;
    let undo = format!("undo --prefix a/ --revision {mistake}");
    let before = site.keys().await;
    let listed = site.run("undo --list --prefix a/").await.ok();
    assert!(listed.contains(&format!("\n{mistake}\t2 puts\t5 deletes\ta/added\n")), "{listed}");
    assert_eq!(site.run(&format!("{undo} --dry-run --yes")).await.ok(), PLAN);
    for answer in ["", "\n", "no\n"] {
        let refused = cli::run(&mut site.command(&undo), answer.as_bytes()).await;
        refused.says(1, "nothing was written; answer y");
        assert_eq!(refused.stdout, PLAN);
    }
    let (reader, writer) = std::io::pipe()?;
    drop(reader);
    let unread = site.command(&format!("{undo} --yes")).stdout(writer).status().await?;
    assert_eq!((unread.code(), site.keys().await), (Some(1), before));

    let partial = cli::run(&mut site.command(&undo), b"y\n").await;
    partial.says(1, "put back 4 keys");
    partial.says(
        1,
        &format!("`mokv undo --revision {mistake} --prefix=a/ --overwrite --drop-ended-leases --"),
    );
    assert_eq!(site.keys().await, UNDONE);
    assert_eq!(site.client.time_to_live(leases[0], true).await?.keys, ["a/leased"]);
    assert_eq!(site.client.get_prefix("a/odd").await?[0].value, "\n\0");
    site.run("get b").await.says(3, "no value");
    site.run(&undo).await.says(1, "3 keys were skipped");

    let all = format!("undo --revision {mistake} --yes --overwrite --drop-ended-leases -o json");
    let lines = site.run(&all).await.ok();
    let last = r#"{"action":"create","encoding":"utf8","key":"b","revision":6,"value":"good"}"#;
    let json = |line: &str| serde_json::from_str::<serde_json::Value>(line).ok();
    assert_eq!((lines.lines().count(), lines.lines().last().and_then(json)), (4, json(last)));
    assert_eq!(site.keys().await.matches("later").count(), 2);
    assert_eq!(site.client.get_prefix("a/ended").await?[0].lease, 0);
    site.run(&all).await.says(0, "nothing was written");
    Ok(())
}

#[tokio::test]
async fn a_backup_in_either_format_replaces_a_compacted_history() -> Outcome {
    let site = Site::start().await;
    let leases = site.fill().await?;
    site.run("snapshot save old.mokv").await.ok();
    let mistake = site.err(leases[1]).await?;
    site.run("snapshot save new.mokv").await.ok();
    site.run("snapshot convert new.mokv new.db").await.ok();
    let plan = async |flags: &str| site.run(&format!("undo --prefix a/ --dry-run {flags}")).await;
    let deletes = plan(&format!("--to {}", mistake - 1)).await.ok();
    assert_eq!(deletes.matches("create\t").count(), 3, "{deletes}");
    assert!(!deletes.contains("update\t") && !deletes.contains("delete\t"), "{deletes}");
    // A backup from before the bad write does not show which keys that write changed, so the plan skips additional keys.
    let from_old = plan(&format!("--from old.mokv --until {mistake}")).await.ok();
    let extra =
        |line: &&str| line.starts_with("skip\ta/new") || line.starts_with("skip\ta/untouched");
    assert!(from_old.lines().filter(|line| !extra(line)).eq(PLAN.lines()), "{from_old}");

    site.client.compact(mistake).await?;
    plan(&format!("--revision {mistake}")).await.says(1, "the cluster has compacted");
    site.compact().await?;
    assert_eq!(site.run("undo --list").await.ok(), "");
    assert_eq!(plan("--from old.mokv").await.ok(), deletes);
    for file in ["new.mokv", "new.db"] {
        assert_eq!(plan(&format!("--from {file} --revision {mistake}")).await.ok(), PLAN);
    }
    let backup = std::fs::read(site.cluster.directory().join("old.mokv"))?;
    std::fs::write(site.cluster.directory().join("cut.mokv"), &backup[..backup.len() - 1])?;
    for (flags, code, cause) in [
        ("--to 2".to_owned(), 1, "its history begins at"),
        ("--to 999".to_owned(), 1, "revision 999 does not exist yet"),
        ("--to 5 --until 4".to_owned(), 2, "before 5"),
        ("--to 2026-01-01T00:00:00Z".to_owned(), 2, "only an archive has times"),
        (format!("--from old.mokv --revision {mistake}"), 1, "this backup has the revisions"),
        ("--from old.mokv --until 999".to_owned(), 1, "revision 999 does not exist yet"),
        ("--from cut.mokv".to_owned(), 1, "cut.mokv: "),
        ("--from missing".to_owned(), 1, "missing: "),
    ] {
        plan(&flags).await.says(code, cause);
    }
    site.run("undo --to 2").await.says(2, "--prefix");
    site.run(&format!("undo --prefix a/ --from new.db --revision {mistake} -y"))
        .await
        .says(1, "/new.db --overwrite");
    assert_eq!(site.keys().await, UNDONE);
    Ok(())
}

#[tokio::test]
async fn a_key_stays_deleted_if_the_first_write_after_a_restore_has_deleted_it() -> Outcome {
    let mut site = Site::start().await;
    site.client.set("a/k", "good").await?;
    site.run("snapshot save old.mokv").await.ok();
    let mistake = site.client.set("a/k", "bad").await?;
    site.run("snapshot save new.mokv").await.ok();
    site.cluster.kill_all();
    let file = site.cluster.directory().join("new.mokv").display().to_string();
    start_from(&mut site.cluster, &file, &[]).await;
    site.cluster.client().delete("a/k").await?;

    // The backup precedes the bad write, so only the cluster's history shows that the delete came after it.
    let undo = format!("undo --prefix a/ --from old.mokv --until {mistake} --dry-run");
    assert_eq!(site.run(&undo).await.ok(), "skip\ta/k\twritten later\n");
    Ok(())
}

#[tokio::test]
async fn an_archive_undoes_a_mistake_by_its_time() -> Outcome {
    let site = Site::start().await;
    let leases = site.fill().await?;
    let _archiver = site.command("archive run archive").stderr(Stdio::null()).spawn()?;
    let until_archived = async || {
        let revision = site.client.set("other", "").await.expect("the server serves");
        poll::until("the archive has the revision", READY_LIMIT, async || {
            let ran =
                site.run(&format!("undo --from archive --prefix other --to {revision}")).await;
            ensure(ran.code == Some(0), ran)
        })
        .await;
        format!("{:.3}", jiff::Timestamp::now())
    };
    let time = until_archived().await;
    until_archived().await;
    let mistake = site.err(leases[1]).await?;
    until_archived().await;
    site.compact().await?;
    let undo =
        async |flags: String| site.run(&format!("undo --prefix a/ --from archive {flags}")).await;
    undo("--yes".to_owned()).await.says(2, "give --to or --revision");
    assert_eq!(undo(format!("--revision {mistake} --dry-run")).await.ok(), PLAN);
    undo(format!("--to {time} --dry-run")).await.says(0, " --timeline 1: 3 keys to create");
    assert_eq!(undo(format!("--to {time} --dry-run")).await.ok().matches("create\t").count(), 3);
    let partial = undo(format!("--to {time} --until {mistake} --yes")).await;
    assert_eq!((partial.code, &*partial.stdout), (Some(1), PLAN));
    assert_eq!(site.keys().await, UNDONE);
    Ok(())
}

#[tokio::test]
async fn each_write_compares_and_a_failed_undo_is_repeated() -> Outcome {
    let mut site = Site::start().await;
    let lease = site.client.grant(HOUR).await?.id;
    for hundred in 0..4 {
        let puts = (0..100).map(|n| PutRequest::new(format!("a/{hundred}{n:02}"), "good"));
        site.client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await?;
    }
    site.client.set_with_lease("a/200", "good", lease).await?;
    site.client.set("a/300", vec![b'v'; 1 << 20]).await?;
    let base = site.client.set("a/301", vec![b'v'; 1 << 20]).await?;
    let before = site.keys().await;
    site.client.delete_prefix("a/").await?;
    let line = format!("undo --prefix a/ --to {base}");

    let undo = site.planned(&format!("{line} --timeout 1s")).await?;
    site.cluster.kill(0);
    let (code, errors) = agree(undo).await?;
    assert!(
        code == Some(4)
            && errors.contains(&format!("repeat it with `mokv undo --to {base} --prefix=a/ ")),
        "{errors}"
    );
    site.cluster.start_node(0);
    site.cluster.wait_until_ready().await;
    // Simulate an interrupted undo, which has already restored some keys.
    site.run(&format!("undo --prefix a/0 --to {base} -y")).await.says(0, "put back 100 keys");

    let undo = site.planned(&format!("{line} --overwrite")).await?;
    let client = site.cluster.client();
    client.set("a/150", "meanwhile").await?;
    client.revoke(lease).await?;
    let (code, errors) = agree(undo).await?;
    assert!(code == Some(1) && errors.contains("put back 298 keys"), "{errors}");
    assert!(errors.contains("skipped 2 more"), "{errors}");
    assert!(
        site.keys().await
            == before.replace("150\tgood", "150\tmeanwhile").replace("a/200\tgood\n", "")
    );
    Ok(())
}

#[tokio::test]
async fn a_large_undo_is_one_revision_and_keeps_the_writes_during_its_question() -> Outcome {
    let site = Site::start().await;
    let mut revisions = Vec::new();
    for value in ["good", "bad"] {
        for hundred in 0..4 {
            let puts = (0..100).map(|n| PutRequest::new(format!("a/{hundred}{n:02}"), value));
            let written = site.client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await?;
            revisions.push(written.revision());
        }
    }

    let line = format!("undo --prefix a/ --to {} --until {}", revisions[3], revisions[7]);
    let undo = site.planned(&line).await?;
    site.client.set("a/150", "meanwhile").await?;
    site.client.delete("a/350").await?;
    let next = site.client.set("a/2-lock", "meanwhile").await? + 1;

    let (code, errors) = agree(undo).await?;
    let expected = format!("put back 398 keys in the revisions {next} to {next}\n");
    assert!(code == Some(1) && errors.contains(&expected), "{errors}");
    let keys = site.keys().await;
    assert_eq!([keys.matches("good").count(), keys.matches("meanwhile").count()], [398, 2]);
    Ok(())
}

#[tokio::test]
async fn an_undo_of_deletes_fails_for_a_changed_key_but_not_for_a_newer_one() -> Outcome {
    let site = Site::start().await;
    let base = site.client.set("a/old", "good").await?;
    site.client.delete("a/old").await?;
    site.client.set("a/new", "later").await?;

    let undo = format!("undo --prefix a/ --to {base} --yes");
    assert_eq!(site.run(&undo).await.ok(), "create\ta/old\tgood\n");
    site.client.set("a/old", "bad").await?;
    let failed = site.run(&undo).await;
    failed.says(1, "1 keys were skipped");
    failed.says(1, "which also deletes the 1 keys that were created later");
    assert_eq!(site.keys().await, "a/new\tlater\na/old\tbad\n");
    Ok(())
}

#[tokio::test]
async fn a_revision_without_a_change_is_an_error() {
    use mokv::backup::{Kind, save};
    use mokv::types::{ClusterId, Format, HistoryStart, Revision, SnapshotMeta};

    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let path = cluster.directory().join("gap.mokv");
    let mut store = mokv::store::Store::new(0, false, 1);
    store
        .restore(Revision(5), Some(HistoryStart { format: Format::LATEST, revision: Revision(0) }));
    store.loaded();
    let mut file = std::fs::File::create(&path).expect("it is writable");
    save(&mut store, ClusterId(1), SnapshotMeta::default(), Kind::Mokv, &mut file)
        .expect("it fits");
    let undo = async |flags: &str| cli::at(addr, &format!("undo --yes --revision {flags}")).await;
    undo(&format!("3 --from {}", path.display())).await.says(1, "found no change in revision 3");
    let revision = cluster.client().set("a", "v").await.expect("it serves");
    undo(&format!("{revision} --prefix b")).await.says(1, "changed no key with the prefix \"b\"");
}
