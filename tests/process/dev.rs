//! Tests `mokv dev -- COMMAND`, and the settings of `mokv dev`.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use mokv_test_support::binary::mokv;
use mokv_test_support::cli::{self, CommandResult};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::task::JoinSet;

/// Returns `mokv dev FLAGS -- sh -ec SCRIPT`, with its temporary files in `dir`. In the script,
/// `$0` is `mokv`.
fn dev(dir: &Path, flags: &str, script: &str) -> Command {
    let words = ["dev"].into_iter().chain(flags.split_whitespace());
    let mut command = cli::command_of(&mokv(), words.chain(["--", "/bin/sh", "-ec", script]));
    command.arg(mokv()).env("TMPDIR", dir);
    command
}

async fn run(dir: &Path, flags: &str, script: &str) -> CommandResult {
    cli::run(&mut dev(dir, flags, script), b"").await
}

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).expect("it exists").next().is_none()
}

fn is_running(id: &str) -> bool {
    fs::read_to_string(format!("/proc/{id}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
}

#[tokio::test]
async fn concurrent_commands_get_clusters_of_their_own_and_keep_their_streams_and_codes() {
    let cluster_lock = Cluster::empty();
    let dir = tempfile::tempdir_in(cluster_lock.directory()).expect("a temporary directory");
    let script =
        r#"$0 set k --if-revision 0 > /dev/null; $0 get k; echo said >&2; exit $($0 get k)"#;
    let runs = ["", "", "--tls", "--nodes 3"].into_iter().zip(10..).map(|(flags, code)| {
        let mut command = dev(dir.path(), flags, script);
        command.envs([("MOKV_ENDPOINTS", "127.0.0.1:1"), ("MOKV_CACERT", "/missing")]);
        command.envs([("MOKV_USER", "admin"), ("MOKV_PASSWORD_FILE", "/missing")]);
        async move { (code, cli::run(&mut command, format!("{code}").as_bytes()).await) }
    });

    for (code, ran) in JoinSet::from_iter(runs).join_all().await {
        assert_eq!((ran.code, &*ran.stderr), (Some(code), "said\n"), "{ran:?}");
        assert_eq!(ran.stdout, code.to_string());
    }
    cli::run(cli::command("dev -- /missing").env("TMPDIR", dir.path()), b"")
        .await
        .says(127, "cannot run");
    cli::within(dir.path(), "dev --").await.says(2, "the command after the two dashes is empty");
    assert!(is_empty(dir.path()));
}

#[tokio::test]
async fn nothing_outlives_the_command_or_a_signal() {
    let cluster_lock = Cluster::empty();
    let dir = tempfile::tempdir_in(cluster_lock.directory()).expect("a temporary directory");
    let script = "sleep 600 & echo $MOKV_ENDPOINTS $!; read line";
    for (signal, code) in
        [(None, Some(1)), (Some(Signal::TERM), Some(143)), (Some(Signal::KILL), None)]
    {
        let mut command = dev(dir.path(), "", script);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).process_group(0);
        let mut child = command.spawn().expect("mokv can be started");
        let mut lines = BufReader::new(child.stdout.take().expect("it is a pipe")).lines();
        let line = lines.next_line().await.expect("it is text").expect("the command runs");
        let (endpoint, sleeper) = line.split_once(' ').expect("it has two words");
        assert!(!is_empty(dir.path()) && is_running(sleeper));

        // Without a signal, the wait closes stdin, which ends the command.
        let _stdin = signal.map(|signal| {
            let group = child.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("it runs");
            kill_process_group(group, signal).expect("it runs");
            child.stdin.take()
        });
        assert_eq!(child.wait().await.expect("it ends").code(), code);
        assert!(code.is_none() || is_empty(dir.path()));

        poll::until("nothing is left", READY_LIMIT, async || {
            let is_served = TcpStream::connect(endpoint).await.is_ok();
            let left = [is_served, is_running(sleeper), !is_empty(dir.path())];
            ensure(left == [false; 3], left)
        })
        .await;
    }
}

#[tokio::test]
async fn the_limits_of_a_server_apply_and_its_directory_and_addresses_do_not() {
    let cluster_lock = Cluster::empty();
    let dir = cluster_lock.directory();
    let production = cluster_lock.directory().join("production");
    let puts = String::from_iter((0..200).map(|number| format!("\nput {number} v")));

    let mut command = dev(dir, "", "$0 txn");
    command.env("MOKV_MAX_TXN_OPS", "200").env("MOKV_DATA_DIR", &production);
    let ran = cli::run(&mut command, puts.as_bytes()).await;
    ran.says(0, "not applying the settings of another server: MOKV_DATA_DIR");
    assert!(!production.exists());

    run(dir, "--max-txn-ops 1", "$0 delete a b").await.says(1, "too many operations");
    run(dir, "--rpc-port 1", "true").await.says(2, "--rpc-port: `mokv dev` sets this itself");
}

#[tokio::test]
async fn a_named_directory_keeps_its_data_and_needs_a_majority_of_its_nodes() {
    let cluster_lock = Cluster::empty();
    let dir = cluster_lock.directory();
    let kept = format!("--data-dir {}", dir.join("kept").display());

    run(dir, &format!("{kept} --nodes 3"), "$0 set k v").await.ok();
    run(dir, &format!("{kept} --nodes 1"), "true").await.says(2, "give --nodes 3");
    assert_eq!(run(dir, &kept, "$0 get k").await.ok(), "v");
}
