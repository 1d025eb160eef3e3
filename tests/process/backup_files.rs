//! Tests that a save or an export never destroys an older file with more data, which backups
//! `--keep` removes, and how compressed backups are reported.

use std::fs;
use std::path::{Path, PathBuf};

use mokv_test_support::cli::{self, CommandResult, FAILED, command};
use mokv_test_support::cluster::Cluster;
use mokv_test_support::fixtures::fixture;
use mokv_test_support::site::EtcdFlagsSite;
use tokio::process::Command;
use tokio::task::JoinSet;

/// A single-member cluster, and the directory into which the test saves backups and exports.
struct BackupSetup {
    cluster: Cluster,
    dir: PathBuf,
}

impl BackupSetup {
    async fn start() -> BackupSetup {
        let cluster = Cluster::start(1).await;
        let dir = cluster.directory().join("files");
        fs::create_dir(&dir).expect("it is writable");
        let setup = BackupSetup { cluster, dir };
        setup.run("set app/k v").await.ok();
        setup
    }

    fn command(&self, line: &str) -> Command {
        let mut command = command(line);
        command.env("MOKV_ENDPOINTS", &self.cluster.nodes[0].rpc_addr).current_dir(&self.dir);
        command
    }

    async fn run(&self, line: &str) -> CommandResult {
        cli::run(&mut self.command(line), b"").await
    }

    async fn restart_empty(&mut self) {
        self.cluster.kill_all();
        fs::remove_dir_all(&self.cluster.nodes[0].data_dir).expect("it was a member");
        self.cluster.start_node(0);
        self.cluster.wait_until_ready().await;
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.dir.join(name)).expect(name)
    }

    fn write(&self, name: &str, contents: impl AsRef<[u8]>) {
        fs::write(self.dir.join(name), contents).expect(name);
    }

    fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.dir).expect("it exists").flatten();
        let mut names = Vec::from_iter(entries.map(|it| it.file_name().display().to_string()));
        names.sort();
        names
    }
}

#[tokio::test]
async fn a_cluster_that_comes_back_empty_replaces_and_rotates_no_good_file() {
    let mut setup = BackupSetup::start().await;
    let mut good = Vec::new();
    for loss in 1..=2 {
        setup.run("set app/k v").await.ok();
        for line in ["snapshot save latest --keep 1", "export keys"] {
            setup.run(line).await.ok();
        }
        good.extend(["latest", "keys"].map(|it| (format!("{it}.kept-{loss}"), setup.read(it))));
        setup.run(&format!("snapshot save day-{loss}0 --keep 1")).await.ok();
        setup.restart_empty().await;

        let saved = setup.run("snapshot save latest --keep 1").await;
        saved.says(0, &format!("warning: renamed the old latest to latest.kept-{loss}"));
        setup.run("export keys").await.says(0, "warning: renamed the old keys");
        for day in 1..=3 {
            setup.run("snapshot save latest --keep 1").await.ok();
            setup.run("export keys").await.ok();
            let dated = setup.run(&format!("snapshot save day-{loss}{day} --keep 1")).await;
            dated.says(0, "has not counted");
        }
    }

    assert!(good.iter().all(|(name, contents)| setup.read(name) == *contents));
    assert_eq!(
        setup.names().join(" "),
        "day-10 day-20 day-23 keys keys.kept-1 keys.kept-2 latest latest.kept-1 latest.kept-2"
    );

    setup.run("set app/k v").await.ok();
    setup.run("export keys").await.ok();
    setup.cluster.kill_all();
    let names = setup.names();
    let latest = setup.read("latest");
    for line in ["snapshot save latest --keep 1", "export keys --prefix none"] {
        setup.run(&format!("{line} --timeout 50ms")).await.says(4, "");
    }
    assert!(setup.names() == names && setup.read("latest") == latest);
}

#[tokio::test]
async fn an_earlier_state_of_the_same_cluster_replaces_and_rotates_no_later_one() {
    let mut setup = BackupSetup::start().await;
    setup.cluster.kill_all();
    assert!(shell(setup.cluster.directory(), "cp -a node-0 old").await);
    setup.cluster.start_node(0);
    setup.cluster.wait_until_ready().await;
    setup.run("set app/k later").await.ok();
    for name in ["latest", "1"] {
        setup.run(&format!("snapshot save {name}")).await.ok();
    }
    assert!(shell(&setup.dir, "gzip <latest >packed").await);

    for (name, reason) in [
        ("latest", "it has revision 3, and the new backup only 2"),
        ("packed", "it is packed with gzip"),
    ] {
        setup.run(&format!("snapshot save {name} --data-dir ../old")).await.says(0, reason);
    }
    setup.run("snapshot save 2 --data-dir ../old --keep 1").await.ok();
    assert_eq!(setup.names().join(" "), "1 2 latest latest.previous packed packed.kept-1");
}

#[tokio::test]
async fn a_packed_file_is_kept_and_a_backup_is_not_imported() {
    let setup = BackupSetup::start().await;
    setup.run("snapshot save backup").await.ok();
    setup.run("import backup").await.says(FAILED, "`mokv export --from=backup`");

    for (pack, command) in
        [("tar -c", "snapshot save"), ("tar -cz", "snapshot save"), ("gzip <", "export")]
    {
        assert!(shell(&setup.dir, &format!("{pack} backup >packed")).await);
        setup.run(&format!("{command} packed")).await.says(0, "it is packed with");
    }
}

#[tokio::test]
async fn an_export_of_only_locks_replaces_no_lasting_keys() {
    let setup = BackupSetup::start().await;
    setup.run("set lock 1 --ttl 1h").await.ok();
    setup.write("keys", br#"{"key":"lock/setting","value":"v"}"#);

    let export = async || setup.run("export keys --prefix lock").await;
    export().await.says(0, "the new export lacks 1 of its 1 keys");
    export().await.ok();
    assert_eq!(setup.names().join(" "), "keys keys.previous");
}

#[tokio::test]
async fn a_few_new_keys_do_not_hide_that_the_cluster_was_emptied() {
    let mut setup = BackupSetup::start().await;
    for line in
        ["set app/l v", "set app/m v", "snapshot save backup", "export lower", "export passed"]
    {
        setup.run(line).await.ok();
    }
    let good = ["backup", "lower", "passed"].map(|name| (name, setup.read(name)));

    setup.restart_empty().await;
    let client = setup.cluster.client();
    client.set("app/k", "again").await.expect("it serves");
    setup.run("export lower").await.says(0, "the cluster was rolled back");

    // Now the cluster's revision exceeds the old one, and its leased keys outnumber the lost keys.
    // The loss must still be detected.
    for key in ["a", "b", "c", "d"] {
        setup.run(&format!("set {key} v --ttl 1h")).await.ok();
    }
    setup.run("export passed").await.says(0, "the cluster was rolled back");
    setup.run("snapshot save backup").await.says(0, "has fallen from 3 to 1");

    for (name, contents) in good {
        assert!(setup.read(&format!("{name}.kept-1")) == contents, "{name}");
    }
}

#[tokio::test]
async fn deletes_and_exports_of_the_past_leave_one_previous_file() {
    let setup = BackupSetup::start().await;
    let client = setup.cluster.client();
    for (job, compacts) in [("jobs/1", false), ("jobs/2", true)] {
        client.set(job, "v").await.expect("it serves");
        setup.run("export queue --prefix jobs/").await.ok();
        let filled = setup.read("queue");

        client.delete(job).await.expect("it serves");
        if compacts {
            let revision = client.set("app/k", "v").await.expect("it serves");
            client.compact(revision).await.expect("it serves");
        }
        setup.run("export queue --prefix jobs/").await.says(0, "to queue.previous");
        assert_eq!(setup.read("queue.previous"), filled);
    }

    let revision = client.set("jobs/3", "v").await.expect("it serves");
    setup.run("export queue --prefix jobs/").await.ok();
    let past = format!("export queue --prefix jobs/ --revision {}", revision - 1);
    setup.run(&past).await.says(0, "to queue.previous");
    assert_eq!(setup.names().join(" "), "queue queue.previous");
}

#[tokio::test]
async fn backups_of_clusters_with_half_as_many_keys_leave_one_previous_file() {
    let mut setup = BackupSetup::start().await;
    setup.run("set app/l v").await.ok();
    setup.run("snapshot save latest").await.ok();

    for _ in 0..2 {
        let old = setup.read("latest");
        setup.restart_empty().await;
        setup.run("set app/k v").await.ok();
        setup.run("snapshot save latest --keep 1").await.says(0, "to latest.previous");
        assert!(setup.read("latest.previous") == old);
    }
    assert_eq!(setup.names().join(" "), "latest latest.previous");
}

#[tokio::test]
async fn a_backup_in_the_format_of_etcd_and_one_under_the_name_of_an_export_are_kept() {
    let setup = BackupSetup::start().await;
    let backup = fixture("users-3.7.db");
    let long = "x".repeat(255);
    for line in ["snapshot save a", "export b", &format!("snapshot save {long}")] {
        setup.write(line.rsplit(' ').next().unwrap(), &backup);
        setup.run(line).await.says(0, "warning: renamed the old");
    }
    let kept = setup.names().into_iter().filter(|name| setup.read(name) == backup);
    assert_eq!(kept.count(), 3);
}

#[tokio::test]
async fn a_snapshot_of_etcd_is_continued_only_by_one_with_its_last_change() {
    // Both clusters will pass the revision of the first snapshot. An etcd snapshot has no cluster
    // id, so only its contents distinguish them.
    let site = EtcdFlagsSite::bootstrap("a", "").await;
    let other = EtcdFlagsSite::bootstrap("a", "").await;
    let mut files = Vec::new();
    for (site, key) in [(&site, "setting"), (&site, "setting"), (&other, "lock"), (&other, "lock")]
    {
        site.put('a', key, "v");
        site.save('a', "db");
        files.push(fs::read(site.machine.path().join("db")).expect("it was saved"));
    }
    site.put('a', "setting", "v");
    site.ok('a', "kv/compaction", &serde_json::json!({"revision": 4, "physical": true}));
    site.save('a', "db");
    files.push(fs::read(site.machine.path().join("db")).expect("it was saved"));

    let open = |at: usize| std::io::Cursor::new(&files[at]);
    let first = mokv::backup::BackupLabel::read(open(0)).expect("it is a backup");
    assert_eq!((&*first.cluster, first.revision), ("etcd", 2));
    let continue_it = [0, 1, 2, 3, 4].map(|at| first.is_continued_by(open(at)).unwrap());
    assert_eq!(continue_it, [true, true, false, false, true]);

    let second = mokv::backup::BackupLabel::read(open(1)).expect("it is a backup");
    assert!(!second.is_continued_by(open(0)).unwrap());
}

#[tokio::test]
async fn ordinary_saves_and_exports_rename_nothing() {
    let setup = BackupSetup::start().await;
    setup.write("backup", [1; 4096 + 32]);
    setup.write("none", "# no keys\n");
    std::os::unix::fs::symlink("/dev/null", setup.dir.join("pipe")).expect("it is writable");

    for change in ["set app/l v", "get app/l", "delete app/l"] {
        setup.run(change).await.ok();
        for line in [
            "snapshot save backup",
            "export keys",
            "export none --prefix x",
            "export pipe --prefix x",
        ] {
            let ran = setup.run(line).await;
            assert!(ran.code == Some(0) && !ran.stderr.contains("warning"), "{line}: {ran:?}");
        }
    }
    assert_eq!(setup.names(), ["backup", "keys", "none", "pipe"]);
}

#[tokio::test]
async fn a_save_that_another_overtakes_renames_nothing() {
    let setup = BackupSetup::start().await;
    let client = setup.cluster.client();
    let load = async {
        loop {
            client.set("app/k", "v").await.expect("the server serves");
        }
    };
    let saves = async {
        for _ in 0..10 {
            run_concurrently(["snapshot save today"; 3].map(|line| setup.command(line))).await;
        }
    };
    tokio::select! { () = load => {}, () = saves => {} }
    assert_eq!(setup.names(), ["today"]);
}

#[tokio::test]
async fn keep_removes_and_names_only_older_backups_of_its_series() {
    let setup = BackupSetup::start().await;
    for name in ["daily-01.mokv", "before-upgrade.mokv", "db-backup-99.mokv", "db-backup-100.mokv"]
    {
        setup.run(&format!("snapshot save {name}")).await.ok();
    }
    setup.write("db-backup-1.mokv", &setup.read("daily-01.mokv")[..4096]);
    setup.write("db-backup-2.mokv.kept-1", setup.read("daily-01.mokv"));
    setup.write("db-backup-2.mokv.previous", setup.read("daily-01.mokv"));

    let ran = setup.run("snapshot save db-backup-101.mokv --keep 2").await;
    let [warning, removed] = *ran.stderr.lines().collect::<Vec<_>>() else { panic!("{ran:?}") };
    assert!(warning.starts_with("mokv: warning: --keep has not counted 2 other"), "{warning}");
    assert_eq!(removed, "mokv: removed db-backup-99.mokv");
    assert_eq!(setup.names().len(), 7);
}

#[tokio::test]
async fn concurrent_saves_all_succeed_and_leave_enough_backups() {
    let setup = BackupSetup::start().await;
    for (round, keep) in [3, 3, 3, 3, 1, 1, 1, 1, 1, 1].into_iter().enumerate() {
        let line = |host| format!("snapshot save {round}-host{host}.mokv --keep {keep}");
        run_concurrently([1, 2, 3].map(|host| setup.command(&line(host)))).await;

        let names = setup.names();
        assert!(names.len() >= keep, "{names:?}");
        assert!(names.iter().all(|name| name.starts_with(&format!("{round}-"))), "{names:?}");
    }
}

/// Runs the commands concurrently. Each must succeed without a warning.
async fn run_concurrently(commands: [Command; 3]) {
    let runs = commands.map(|mut command| async move { cli::run(&mut command, b"").await });
    for ran in JoinSet::from_iter(runs).join_all().await {
        assert!(ran.code == Some(0) && !ran.stderr.contains("warning"), "{ran:?}");
    }
}

#[tokio::test]
async fn a_packed_backup_is_rejected_with_a_command_that_unpacks_it() {
    let setup = BackupSetup::start().await;
    setup.run("snapshot save file").await.ok();
    let name = "a:1 b";
    for (number, (pack, kind)) in (1..).zip([
        ("tar -c file", "tar;"),
        ("tar -cz file", "tar and gzip"),
        ("gzip <file | gzip", "gzip"),
        ("zip -q - file", "zip"),
        ("xz <file", "xz"),
        ("zstd <file", "zstd"),
        ("bzip2 <file", "bzip2"),
        ("lz4 <file", "lz4"),
    ]) {
        // Skip a compressor that is not installed. Only tar and gzip are on every machine.
        if !shell(&setup.dir, &format!("{pack} >'{name}'")).await {
            assert!(number > 3, "{pack}");
            continue;
        }

        let mut error = String::new();
        for line in [
            "snapshot restore --data-dir new",
            "history k --from",
            "undo --all --from",
            "import",
            "snapshot status",
        ] {
            let ran = cli::run(setup.command(line).arg(name), b"").await;
            ran.says(FAILED, &format!("it is packed with {kind}"));
            error = ran.stderr;
        }
        let piped = cli::run(&mut setup.command("snapshot status -"), &setup.read(name)).await;
        piped.says(FAILED, "save it as FILE");

        assert!(shell(&setup.dir, error.split('`').nth(1).expect(&error)).await, "{error}");
        let dir = error.trim_end().rsplit(' ').next().expect(&error);
        setup.run(&format!("snapshot status {dir}/file")).await.ok();
    }
}

async fn shell(dir: &Path, line: &str) -> bool {
    let output = Command::new("sh").args(["-c", line]).current_dir(dir).output().await;
    output.expect("sh is installed").status.success()
}
