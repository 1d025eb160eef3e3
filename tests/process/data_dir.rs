//! Tests that `data-dir` has no default, and the advice for a member in the temporary directory.

use std::fs;
use std::path::Path;

use mokv_test_support::cli::{self, FAILED, Ran};
use mokv_test_support::cluster::Cluster;
use rustix::process::Signal;

const USAGE: i32 = 2;

/// Runs a command in `dir`, which is also its temporary directory.
async fn run(dir: &Path, line: &str) -> Ran {
    cli::run(cli::command(line).current_dir(dir).env("TMPDIR", dir), b"").await
}

/// Asserts that each command reports the missing setting with `advice`, and that only the reports go on.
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

    let Ran { code, stdout, .. } = run(dir, "doctor").await;
    assert_eq!(code, Some(FAILED), "{stdout}");
    for text in ["fail  data directory: data-dir is not set", advice, "rpc port"] {
        assert!(stdout.contains(text), "{stdout}");
    }
    assert!(!stdout.contains("disk"), "the working directory was examined: {stdout}");
}

#[tokio::test]
async fn without_the_setting_nothing_starts_and_nothing_is_written() {
    let dir = tempfile::tempdir().expect("a directory");
    // `mokv dev` uses this directory if its user has no home.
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
    let (lasting, temporary) = (&cluster.nodes[0].data_dir, cluster.directory().join("mokv"));
    fs::rename(lasting, &temporary).expect("it can be moved");

    assert_advice(cluster.directory(), "move its directory to a lasting place").await;
    let finding = format!("{} holds a member", temporary.display());
    run(cluster.directory(), "serve").await.says(USAGE, &finding);

    fs::rename(&temporary, lasting).expect("it can be moved");
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    assert_eq!(cluster.client().get("key").await.expect("it was kept").value, "value");
}
