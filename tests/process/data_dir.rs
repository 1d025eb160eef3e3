//! Tests that `data-dir` has no default and rejects a quoted path, and tests the advice for a
//! member whose data is in the temporary directory.

use std::fs;
use std::path::Path;

use mokv_test_support::cli::{self, CommandResult, FAILED};
use mokv_test_support::cluster::Cluster;
use mokv_test_support::site::EtcdFlagsSite;
use rustix::process::Signal;

const USAGE: i32 = 2;

/// Runs a command in `dir`, which is also its temporary directory.
async fn run(dir: &Path, line: &str) -> CommandResult {
    cli::run(cli::command(line).current_dir(dir).env("TMPDIR", dir), b"").await
}

/// Asserts that each command reports that `data-dir` is missing. `config` and `doctor` must still
/// print their reports; the other commands must fail with a usage error.
async fn assert_advice(dir: &Path, advice: &str) {
    for line in ["--bootstrap", "serve", "snapshot restore backup"] {
        run(dir, line).await.says(USAGE, advice);
    }
    for line in ["recover --dry-run", "recover --rejoin"] {
        run(dir, line).await.says(USAGE, "give the member's --data-dir or --config-file");
    }

    let config = run(dir, "config -o plain").await;
    config.says(0, advice);
    assert!(config.stdout.contains("data-dir\t\tdefault\n"), "{}", config.stdout);

    let CommandResult { code, stdout, .. } = run(dir, "doctor").await;
    assert_eq!(code, Some(FAILED), "{stdout}");
    for text in ["fail  data directory: data-dir is not set", advice, "rpc port"] {
        assert!(stdout.contains(text), "{stdout}");
    }
    assert!(!stdout.contains("disk"), "the working directory was examined: {stdout}");
}

#[tokio::test]
async fn without_the_setting_nothing_starts_and_nothing_is_written() {
    let dir = tempfile::tempdir().expect("a directory");
    // `mokv dev` uses this directory if its user has no home directory. It must not be taken for a
    // member's data.
    fs::create_dir_all(dir.path().join("mokv/dev")).expect("it is writable");

    assert_advice(dir.path(), "for a trial, run `mokv dev`").await;

    for folder in [dir.path(), &dir.path().join("mokv")] {
        assert_eq!(fs::read_dir(folder).expect("it exists").count(), 1, "{}", folder.display());
    }
}

#[tokio::test]
async fn a_member_in_the_temporary_directory_is_named_and_serves_after_its_move() {
    let mut cluster = Cluster::start(1).await;
    cluster.client().set("key", "value").await.expect("it serves");
    cluster.stop(0, Signal::TERM).await;
    let lasting = &cluster.nodes[0].data_dir;
    let temporary = cluster.directory().join("mokv");
    fs::rename(lasting, &temporary).expect("it can be moved");

    assert_advice(cluster.directory(), "move its directory to a lasting place").await;
    let finding = format!("{} holds a member", temporary.display());
    run(cluster.directory(), "serve").await.says(USAGE, &finding);

    fs::rename(&temporary, lasting).expect("it can be moved");
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    assert_eq!(cluster.client().get("key").await.expect("it was kept").value, "value");
}

#[tokio::test]
async fn a_path_within_quotes_is_rejected_from_every_source() {
    let dir = tempfile::tempdir().expect("a directory");
    let dir = dir.path();
    fs::write(dir.join("config"), "data-dir: '\"/v\"'").expect("it is writable");
    // A quoted path is rejected even if an empty directory of that name exists.
    fs::create_dir(dir.join("'v'")).expect("it is writable");

    for (line, variable, origin) in [
        ("serve --data-dir=\"/v\"", None, "--data-dir"),
        ("serve --data-dir='v'", None, "--data-dir"),
        ("serve --data-dir=“/v”/mokv", None, "--data-dir"),
        ("serve", Some("MOKV_DATA_DIR"), "MOKV_DATA_DIR"),
        ("serve --config-file config", None, "config: data-dir"),
        ("serve --data-dir v", Some("MOKV_AUDIT_LOG"), "MOKV_AUDIT_LOG"),
        ("etcd --data-dir=\"/v\"", None, "--data-dir"),
        ("etcd", Some("ETCD_DATA_DIR"), "ETCD_DATA_DIR"),
        ("etcd", Some("MOKV_DATA_DIR"), "MOKV_DATA_DIR"),
        ("etcd --config-file config", None, "data-dir"),
        ("etcd", Some("ETCD_WAL_DIR"), "ETCD_WAL_DIR"),
        ("etcd", Some("ETCD_LOG_OUTPUTS"), "ETCD_LOG_OUTPUTS"),
    ] {
        let doctor = format!("doctor {line}").replace(" serve", "");
        for line in [&doctor, line] {
            let mut command = cli::command(line);
            command.current_dir(dir).envs(variable.map(|name| (name, "\"stderr\"")));
            let ran = cli::run(&mut command, b"").await;
            ran.says(USAGE, "has quotes");
            ran.says(USAGE, origin);
        }
    }
    for line in ["snapshot restore b", "snapshot save b", "dev"] {
        run(dir, &format!("{line} --data-dir=\"v\"")).await.says(USAGE, "has quotes");
    }
    assert_eq!(fs::read_dir(dir).expect("it exists").count(), 2);
}

#[tokio::test]
async fn a_directory_with_quotes_opens_if_it_holds_data() {
    let mut site = EtcdFlagsSite::bootstrap("a", "--data-dir=./\"/v\"").await;
    site.put('a', "key", "value");
    site.start('a', "a", "--data-dir=\"/v\"");
    site.until_ready("a").await;
    assert_eq!(site.get('a', "key", 0), "value");

    // Quoted paths are also accepted for a directory that etcd has created, and for a log file that
    // a server has already opened.
    site.unpack_etcdutl();
    fs::rename(site.dir('b'), site.machine.path().join("'b'")).expect("it can be moved");
    fs::write(site.machine.path().join("'log'"), "").expect("it is writable");
    let ran = site.run("doctor etcd --data-dir='b' --log-outputs='log'").await;
    assert!(ran.stdout.contains("'b'") && !ran.stderr.contains("has quotes"), "{ran:?}");
}
