//! Tests `mokv undo` from the history, from backups and from an archive.

use std::process::Stdio;
use std::time::Duration;

use mokv_client::{Client, DeleteRangeRequest, Keys, PutRequest, TxnRequest};
use mokv_test_support::backup::start_from;
use mokv_test_support::cli::{self, CommandResult, command};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, Command};

type TestResult<T = ()> = Result<T, Box<dyn std::error::Error>>;

const HOUR: Duration = Duration::from_hours(1);

/// The undo plan for the bad write of [`UndoSetup::make_bad_write`], from a source that contains
/// that write's changes.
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

struct UndoSetup {
    cluster: Cluster,
    client: Client,
}

impl UndoSetup {
    async fn start() -> UndoSetup {
        let cluster = Cluster::start(1).await;
        UndoSetup { client: cluster.client(), cluster }
    }

    fn command(&self, line: &str) -> Command {
        let mut command = command(line);
        command.current_dir(self.cluster.directory());
        command.env("MOKV_ENDPOINTS", &self.cluster.nodes[0].rpc_addr);
        command
    }

    async fn run(&self, line: &str) -> CommandResult {
        cli::run(&mut self.command(line), b"").await
    }

    /// Writes the initial keys. Returns a lease that stays, and a lease that will be revoked.
    async fn fill(&self) -> TestResult<[i64; 2]> {
        let leases = [self.client.grant(HOUR).await?.id, self.client.grant(HOUR).await?.id];
        for key in ["a/changed", "a/deleted-again", "a/rewritten", "a/untouched", "b"] {
            self.client.set(key, "good").await?;
        }
        self.client.set_with_lease("a/leased", "good", leases[0]).await?;
        self.client.set_with_lease("a/ended", "good", leases[1]).await?;
        self.client.txn(TxnRequest::new().then(PutRequest::new(b"a/odd\x1b\xff", "\n\0"))).await?;
        Ok(leases)
    }

    /// Makes the bad write that the tests undo, followed by some other writes. Returns the revision
    /// of the bad write.
    async fn make_bad_write(&self, revoked_lease: i64) -> TestResult<u64> {
        let bad_write = TxnRequest::new()
            .then(PutRequest::new("a/added", "bad"))
            .then(PutRequest::new("a/changed", "bad"))
            .then(DeleteRangeRequest::new(Keys::between("a/d", "a/u")))
            .then(DeleteRangeRequest::new("b"));
        let revision = self.client.txn(bad_write).await?.revision();
        for key in ["a/deleted-again", "a/new", "a/rewritten", "a/untouched"] {
            self.client.set(key, "later").await?;
        }
        self.client.delete("a/deleted-again").await?;
        self.client.revoke(revoked_lease).await?;
        Ok(revision)
    }

    async fn compact(&self) -> TestResult {
        Ok(self.client.compact(self.client.set("other", "").await?).await?)
    }

    async fn keys(&self) -> String {
        self.run("list --prefix a/").await.ok()
    }

    /// Starts an undo, and waits until it has made its plan.
    async fn planned(&self, line: &str) -> TestResult<Child> {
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
async fn confirm(mut undo: Child) -> TestResult<(Option<i32>, String)> {
    undo.stdin.take().ok_or("a pipe")?.write_all(b" Y\r\n").await?;
    let output = undo.wait_with_output().await?;
    Ok((output.status.code(), String::from_utf8(output.stderr)?))
}

#[tokio::test]
async fn a_revision_is_reverted_after_a_confirmation_and_later_writes_stay() -> TestResult {
    let setup = UndoSetup::start().await;
    let leases = setup.fill().await?;
    let bad_revision = setup.make_bad_write(leases[1]).await?;
    let undo = format!("undo --prefix a/ --revision {bad_revision}");
    let before = setup.keys().await;
    let listed = setup.run("undo --list --prefix a/").await.ok();
    assert!(
        listed.contains(&format!("\n{bad_revision}\t2 puts\t5 deletes\ta/added\n")),
        "{listed}"
    );
    assert_eq!(setup.run(&format!("{undo} --dry-run --yes")).await.ok(), PLAN);
    for answer in ["", "\n", "no\n"] {
        let rejected = cli::run(&mut setup.command(&undo), answer.as_bytes()).await;
        rejected.says(1, "nothing was written; answer y");
        assert_eq!(rejected.stdout, PLAN);
    }
    let (reader, writer) = std::io::pipe()?;
    drop(reader);
    let unread = setup.command(&format!("{undo} --yes")).stdout(writer).status().await?;
    assert_eq!((unread.code(), setup.keys().await), (Some(1), before));

    let partial = cli::run(&mut setup.command(&undo), b"y\n").await;
    partial.says(1, "put back 4 keys");
    partial.says(
        1,
        &format!(
            "`mokv undo --revision {bad_revision} --prefix=a/ --overwrite --drop-ended-leases --"
        ),
    );
    assert_eq!(setup.keys().await, UNDONE);
    assert_eq!(setup.client.time_to_live(leases[0], true).await?.keys, ["a/leased"]);
    assert_eq!(setup.client.get_prefix("a/odd").await?[0].value, "\n\0");
    setup.run("get b").await.says(3, "no value");
    setup.run(&undo).await.says(1, "3 keys were skipped");

    let all =
        format!("undo --revision {bad_revision} --yes --overwrite --drop-ended-leases -o json");
    let lines = setup.run(&all).await.ok();
    let last = r#"{"action":"create","encoding":"utf8","key":"b","revision":6,"value":"good"}"#;
    let json = |line: &str| serde_json::from_str::<serde_json::Value>(line).ok();
    assert_eq!((lines.lines().count(), lines.lines().last().and_then(json)), (4, json(last)));
    assert_eq!(setup.keys().await.matches("later").count(), 2);
    assert_eq!(setup.client.get_prefix("a/ended").await?[0].lease, 0);
    setup.run(&all).await.says(0, "nothing was written");
    Ok(())
}

#[tokio::test]
async fn a_backup_in_either_format_replaces_a_compacted_history() -> TestResult {
    let setup = UndoSetup::start().await;
    let leases = setup.fill().await?;
    setup.run("snapshot save old.mokv").await.ok();
    let bad_revision = setup.make_bad_write(leases[1]).await?;
    setup.run("snapshot save new.mokv").await.ok();
    setup.run("snapshot convert new.mokv new.db").await.ok();
    let plan = async |flags: &str| setup.run(&format!("undo --prefix a/ --dry-run {flags}")).await;
    let deletes = plan(&format!("--to {}", bad_revision - 1)).await.ok();
    assert_eq!(deletes.matches("create\t").count(), 3, "{deletes}");
    assert!(!deletes.contains("update\t") && !deletes.contains("delete\t"), "{deletes}");
    // A backup from before the bad write does not show which keys that write changed, so the plan
    // skips additional keys.
    let from_old = plan(&format!("--from old.mokv --until {bad_revision}")).await.ok();
    let extra =
        |line: &&str| line.starts_with("skip\ta/new") || line.starts_with("skip\ta/untouched");
    assert!(from_old.lines().filter(|line| !extra(line)).eq(PLAN.lines()), "{from_old}");

    setup.client.compact(bad_revision).await?;
    plan(&format!("--revision {bad_revision}")).await.says(1, "the cluster has compacted");
    setup.compact().await?;
    assert_eq!(setup.run("undo --list").await.ok(), "");
    assert_eq!(plan("--from old.mokv").await.ok(), deletes);
    for file in ["new.mokv", "new.db"] {
        assert_eq!(plan(&format!("--from {file} --revision {bad_revision}")).await.ok(), PLAN);
    }
    let backup = std::fs::read(setup.cluster.directory().join("old.mokv"))?;
    std::fs::write(setup.cluster.directory().join("cut.mokv"), &backup[..backup.len() - 1])?;
    for (flags, code, cause) in [
        ("--to 2".to_owned(), 1, "its history begins at"),
        ("--to 999".to_owned(), 1, "revision 999 does not exist yet"),
        ("--to 5 --until 4".to_owned(), 2, "before 5"),
        ("--to 2026-01-01T00:00:00Z".to_owned(), 2, "only an archive has times"),
        (format!("--from old.mokv --revision {bad_revision}"), 1, "this backup has the revisions"),
        ("--from old.mokv --until 999".to_owned(), 1, "revision 999 does not exist yet"),
        ("--from cut.mokv".to_owned(), 1, "cut.mokv: "),
        ("--from missing".to_owned(), 1, "missing: "),
    ] {
        plan(&flags).await.says(code, cause);
    }
    setup.run("undo --to 2").await.says(2, "--prefix");
    setup
        .run(&format!("undo --prefix a/ --from new.db --revision {bad_revision} -y"))
        .await
        .says(1, "/new.db --overwrite");
    assert_eq!(setup.keys().await, UNDONE);
    Ok(())
}

#[tokio::test]
async fn a_key_stays_deleted_if_the_first_write_after_a_restore_has_deleted_it() -> TestResult {
    let mut setup = UndoSetup::start().await;
    setup.client.set("a/k", "good").await?;
    setup.run("snapshot save old.mokv").await.ok();
    let bad_revision = setup.client.set("a/k", "bad").await?;
    setup.run("snapshot save new.mokv").await.ok();
    setup.cluster.kill_all();
    let file = setup.cluster.directory().join("new.mokv").display().to_string();
    start_from(&mut setup.cluster, &file, &[]).await;
    setup.cluster.client().delete("a/k").await?;

    // The backup precedes the bad write, so only the cluster's history shows that the delete came
    // after it.
    let undo = format!("undo --prefix a/ --from old.mokv --until {bad_revision} --dry-run");
    assert_eq!(setup.run(&undo).await.ok(), "skip\ta/k\twritten later\n");
    Ok(())
}

#[tokio::test]
async fn an_archive_undoes_a_write_by_its_time() -> TestResult {
    let setup = UndoSetup::start().await;
    let leases = setup.fill().await?;
    let _archiver = setup.command("archive run archive").stderr(Stdio::null()).spawn()?;
    let until_archived = async || {
        let revision = setup.client.set("other", "").await.expect("the server serves");
        poll::until("the archive has the revision", READY_LIMIT, async || {
            let ran =
                setup.run(&format!("undo --from archive --prefix other --to {revision}")).await;
            ensure(ran.code == Some(0), ran)
        })
        .await;
        format!("{:.3}", jiff::Timestamp::now())
    };
    let time = until_archived().await;
    until_archived().await;
    let bad_revision = setup.make_bad_write(leases[1]).await?;
    until_archived().await;
    setup.compact().await?;
    let undo =
        async |flags: String| setup.run(&format!("undo --prefix a/ --from archive {flags}")).await;
    undo("--yes".to_owned()).await.says(2, "give --to or --revision");
    assert_eq!(undo(format!("--revision {bad_revision} --dry-run")).await.ok(), PLAN);
    undo(format!("--to {time} --dry-run")).await.says(0, " --timeline 1: 3 keys to create");
    assert_eq!(undo(format!("--to {time} --dry-run")).await.ok().matches("create\t").count(), 3);
    let partial = undo(format!("--to {time} --until {bad_revision} --yes")).await;
    assert_eq!((partial.code, &*partial.stdout), (Some(1), PLAN));
    assert_eq!(setup.keys().await, UNDONE);
    Ok(())
}

#[tokio::test]
async fn each_write_compares_and_a_failed_undo_is_repeated() -> TestResult {
    let mut setup = UndoSetup::start().await;
    let lease = setup.client.grant(HOUR).await?.id;
    for hundred in 0..4 {
        let puts = (0..100).map(|n| PutRequest::new(format!("a/{hundred}{n:02}"), "good"));
        setup.client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await?;
    }
    setup.client.set_with_lease("a/200", "good", lease).await?;
    setup.client.set("a/300", vec![b'v'; 1 << 20]).await?;
    let base = setup.client.set("a/301", vec![b'v'; 1 << 20]).await?;
    let before = setup.keys().await;
    setup.client.delete_prefix("a/").await?;
    let line = format!("undo --prefix a/ --to {base}");

    let undo = setup.planned(&format!("{line} --timeout 1s")).await?;
    setup.cluster.kill(0);
    let (code, errors) = confirm(undo).await?;
    assert!(
        code == Some(4)
            && errors.contains(&format!("repeat it with `mokv undo --to {base} --prefix=a/ ")),
        "{errors}"
    );
    setup.cluster.start_node(0);
    setup.cluster.wait_until_ready().await;
    // Simulate an interrupted undo, which has already restored some keys.
    setup.run(&format!("undo --prefix a/0 --to {base} -y")).await.says(0, "put back 100 keys");

    let undo = setup.planned(&format!("{line} --overwrite")).await?;
    let client = setup.cluster.client();
    client.set("a/150", "meanwhile").await?;
    client.revoke(lease).await?;
    let (code, errors) = confirm(undo).await?;
    assert!(code == Some(1) && errors.contains("put back 298 keys"), "{errors}");
    assert!(errors.contains("skipped 2 more"), "{errors}");
    assert!(
        setup.keys().await
            == before.replace("150\tgood", "150\tmeanwhile").replace("a/200\tgood\n", "")
    );
    Ok(())
}

#[tokio::test]
async fn a_large_undo_is_one_revision_and_keeps_the_writes_made_during_its_prompt() -> TestResult {
    let setup = UndoSetup::start().await;
    let mut revisions = Vec::new();
    for value in ["good", "bad"] {
        for hundred in 0..4 {
            let puts = (0..100).map(|n| PutRequest::new(format!("a/{hundred}{n:02}"), value));
            let written = setup.client.txn(puts.fold(TxnRequest::new(), TxnRequest::then)).await?;
            revisions.push(written.revision());
        }
    }

    let line = format!("undo --prefix a/ --to {} --until {}", revisions[3], revisions[7]);
    let undo = setup.planned(&line).await?;
    setup.client.set("a/150", "meanwhile").await?;
    setup.client.delete("a/350").await?;
    let next = setup.client.set("a/2-lock", "meanwhile").await? + 1;

    let (code, errors) = confirm(undo).await?;
    let expected = format!("put back 398 keys in the revisions {next} to {next}\n");
    assert!(code == Some(1) && errors.contains(&expected), "{errors}");
    let keys = setup.keys().await;
    assert_eq!([keys.matches("good").count(), keys.matches("meanwhile").count()], [398, 2]);
    Ok(())
}

#[tokio::test]
async fn an_undo_of_deletes_fails_for_a_changed_key_but_not_for_a_newer_one() -> TestResult {
    let setup = UndoSetup::start().await;
    let base = setup.client.set("a/old", "good").await?;
    setup.client.delete("a/old").await?;
    setup.client.set("a/new", "later").await?;

    let undo = format!("undo --prefix a/ --to {base} --yes");
    assert_eq!(setup.run(&undo).await.ok(), "create\ta/old\tgood\n");
    setup.client.set("a/old", "bad").await?;
    let failed = setup.run(&undo).await;
    failed.says(1, "1 keys were skipped");
    failed.says(1, "which also deletes the 1 keys that were created later");
    assert_eq!(setup.keys().await, "a/new\tlater\na/old\tbad\n");
    Ok(())
}

#[tokio::test]
async fn a_revision_without_a_change_is_an_error() {
    use mokv::backup::{BackupFormat, save};
    use mokv::types::{ClusterId, HistoryStart, Revision, SnapshotMeta, StoreFormat};

    let cluster = Cluster::start(1).await;
    let addr = &cluster.nodes[0].rpc_addr;
    let path = cluster.directory().join("gap.mokv");
    let mut store = mokv::store::Store::new(0, 1);
    store.begin_load(
        Revision(5),
        Some(HistoryStart { format: StoreFormat::LATEST, revision: Revision(0) }),
    );
    store.finish_load();
    let mut file = std::fs::File::create(&path).expect("it is writable");
    save(&mut store, ClusterId(1), SnapshotMeta::default(), BackupFormat::Mokv, &mut file)
        .expect("it fits");
    let undo = async |flags: &str| cli::at(addr, &format!("undo --yes --revision {flags}")).await;
    undo(&format!("3 --from {}", path.display())).await.says(1, "found no change in revision 3");
    let revision = cluster.client().set("a", "v").await.expect("it serves");
    undo(&format!("{revision} --prefix b")).await.says(1, "changed no key with the prefix \"b\"");
}
