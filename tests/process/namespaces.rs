//! Tests commands in a new PID namespace: as PID 1, with a process group that lies outside, with
//! and without a terminal, and without `/proc`.

use std::fs;
use std::process::Stdio;

use mokv_test_support::binary::mokv;
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::poll::{self, ensure};
use mokv_test_support::skip;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

const UNSHARE: &str = "unshare --map-root-user --pid --fork --kill-child --mount-proc";

fn namespaces() -> skip::Requirement {
    skip::succeeds("PID namespaces", &format!("{UNSHARE} true"))
}

/// A running shell script. `$MOKV` has the path of the executable, and `$MOKV_ENDPOINTS` the
/// address of a server.
struct Script {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Script {
    fn start(cluster: &Cluster, shell: &[&str], script: &str) -> Script {
        let mut command = Command::new("env");
        command.arg("--default-signal").args(shell).arg(script).current_dir(cluster.directory());
        command.env("MOKV", mokv()).env("MOKV_ENDPOINTS", &cluster.nodes[0].rpc_addr);
        command.env("SHELL", "/bin/sh").stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.kill_on_drop(true).spawn().expect("a shell can be started");
        let lines = BufReader::new(child.stdout.take().expect("it is a pipe")).lines();
        Script { child, lines }
    }

    /// Starts `mokv` as PID 1.
    fn as_init(cluster: &Cluster, arguments: &str) -> Script {
        Script::start(cluster, &["sh", "-c"], &format!("exec {UNSHARE} \"$MOKV\" {arguments}"))
    }

    async fn until(&mut self, end: &str) {
        let read = async {
            while !self.lines.next_line().await.expect("it is text").expect(end).ends_with(end) {}
        };
        timeout(READY_LIMIT, read).await.expect(end);
    }

    async fn enter(&mut self, keys: &str) {
        let stdin = self.child.stdin.as_mut().expect("it is a pipe");
        stdin.write_all(keys.as_bytes()).await.expect("it reads");
    }

    /// Sends `signal` to PID 1 of the namespace, and returns its exit code.
    async fn stop(self, signal: Signal) -> Option<i32> {
        let parent = format!("\nPPid:\t{}\n", self.child.id().expect("it runs"));
        let init = fs::read_dir("/proc").expect("it is mounted").flatten().find_map(|process| {
            let status = fs::read_to_string(process.path().join("status")).ok()?;
            let id = process.file_name().to_str()?.parse().ok()?;
            Pid::from_raw(id).filter(|_| status.contains(&parent))
        });
        kill_process(init.expect("unshare has one child"), signal).expect("it runs");
        self.code().await
    }

    async fn code(mut self) -> Option<i32> {
        timeout(READY_LIMIT, self.child.wait()).await.expect("it ends").expect("a child").code()
    }
}

#[tokio::test]
async fn signals_end_a_command_that_is_pid_1() {
    skip::unless!(namespaces());
    let cluster = Cluster::start(1).await;
    cluster.client().set("k", "ready").await.expect("the server serves");
    for (arguments, signal, code) in [
        ("watch k --revision 1", Signal::TERM, 128 + 15),
        ("watch k --revision 1", Signal::INT, 128 + 2),
        ("watch k --revision 1 -- sh -c 'echo ready; exec sleep 60'", Signal::INT, 128 + 2),
        ("elect l ready", Signal::INT, 0),
        ("lock l -- sh -c 'trap \"exit 7\" TERM; echo ready; sleep 60 & wait'", Signal::TERM, 7),
    ] {
        let mut script = Script::as_init(&cluster, arguments);
        script.until("ready").await;
        assert_eq!(script.stop(signal).await, Some(code), "{arguments}");
    }
}

#[tokio::test]
async fn a_lock_that_is_pid_1_reaps_orphans() {
    skip::unless!(namespaces());
    let cluster = Cluster::start(1).await;
    // A process that has exited keeps its directory in `/proc` until it is reaped.
    let command = "id=$(sleep 60 >/dev/null & echo $!); kill $id; \
                   while test -e /proc/$id; do sleep 0.01; done; exit 7";
    let script = Script::as_init(&cluster, &format!("lock l -- sh -c '{command}'"));
    assert_eq!(script.code().await, Some(7));
}

#[tokio::test]
async fn a_watch_that_is_pid_1_reaps_orphans_during_and_between_its_commands() {
    skip::unless!(namespaces());
    let cluster = Cluster::start(1).await;
    cluster.client().set("k", "v").await.expect("the server serves");

    let orphan = "id=$(sleep 60 >/dev/null & echo $!); kill $id; \
                  while test -e /proc/$id; do sleep 0.01; done; echo collected";
    let later = format!("(while test -e /proc/$$; do sleep 0.01; done; {orphan}) &");
    for command in [orphan, &later] {
        let arguments = format!("watch k --revision 1 -- sh -c '{command}'");
        let mut script = Script::as_init(&cluster, &arguments);

        script.until("collected").await;
        assert_eq!(script.stop(Signal::TERM).await, Some(128 + 15));
    }
}

#[tokio::test]
async fn a_killed_lock_ends_its_command_without_proc() {
    skip::unless!(namespaces());
    let cluster = Cluster::start(1).await;
    let inner = r#"mount -t tmpfs none /proc; mkfifo out
        "$MOKV" lock l -- sh -c "echo held; sleep 600; :" >out &
        { read held; kill -KILL $!; cat; } <out; echo "$held" >result"#;
    let script = Script::start(&cluster, &["sh", "-c"], &format!("exec {UNSHARE} sh -c '{inner}'"));
    poll::until("no process has the output open", READY_LIMIT, async || {
        let result = fs::read_to_string(cluster.directory().join("result")).unwrap_or_default();
        ensure(result == "held\n", result)
    })
    .await;
    assert_eq!(script.code().await, Some(0));
}

#[tokio::test]
async fn the_command_of_a_lock_uses_the_terminal_and_leaves_it_to_the_caller() {
    skip::unless!(namespaces(), skip::succeeds("script", "script -qec true /dev/null </dev/null"));
    let cluster = Cluster::start(1).await;
    let command = r#"trap "exit 7" INT; read line; echo "command: $line"; read line"#;
    for wrapper in ["", UNSHARE] {
        let text = format!(
            "trap : INT; {wrapper} \"$MOKV\" lock l -- sh -c '{command}'; echo \"code: $?\"; \
             read line; echo \"caller: $line\""
        );
        let mut script = Script::start(&cluster, &["script", "/dev/null", "-qec"], &text);
        for (keys, end) in [("a\n", "command: a"), ("\x03", "code: 7"), ("b\n", "caller: b")] {
            script.enter(keys).await;
            script.until(end).await;
        }
        assert_eq!(script.code().await, Some(0));
    }
}

#[tokio::test]
async fn a_keystroke_reaches_the_command_of_a_watch_once_and_ends_the_watch() {
    skip::unless!(namespaces(), skip::succeeds("script", "script -qec true /dev/null </dev/null"));
    let cluster = Cluster::start(1).await;
    cluster.client().set("k", "v").await.expect("the server serves");

    // Two signals that arrive together merge, which would hide a duplicate. So the watch is stopped
    // until the command has handled the terminal's signal. The watch then forwards SIGINT and
    // SIGQUIT before SIGUSR1.
    let command = r#"count=0; trap 'count=$((count + 1))' INT QUIT; trap 'is_done=1' USR1
        kill -STOP $PPID; read line </dev/tty; echo "command: $line"
        until [ $count = 1 ]; do sleep 0.01; done; kill -USR1 $PPID; kill -CONT $PPID
        until [ "$is_done" ]; do sleep 0.01; done; echo "signals: $count""#;
    fs::write(cluster.directory().join("count"), command).expect("it is writable");
    let trap = r#"trap 'kill $!; exit 0' INT; sleep 60 & echo ready; wait"#;
    fs::write(cluster.directory().join("trap"), trap).expect("it is writable");

    let start = |wrapper: &str, command: &str| {
        let text = format!(
            "trap : INT QUIT; {wrapper} \"$MOKV\" watch k --revision 1 -- {command}; echo \"code: $?\""
        );
        Script::start(&cluster, &["script", "/dev/null", "-qec"], &text)
    };

    for key in ["\x03", "\x1c"] {
        let mut script = start("", "sh count");
        for (keys, end) in [("a\n", "command: a"), (key, "signals: 1")] {
            script.enter(keys).await;
            script.until(end).await;
        }
    }

    // The last command leaves the foreground group, so only the watch can pass the signal on.
    for (wrapper, command) in [("", "sh trap"), (UNSHARE, "sh trap"), ("", "setsid sh trap")] {
        let mut script = start(wrapper, command);
        script.until("ready").await;
        script.enter("\x03").await;
        script.until("code: 130").await;
    }
}
