//! Runs commands that watch or wait, such as `mokv lock`, and reads their output meanwhile.

use std::process::Stdio;

use mokv_client::{Client, Error};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use tokio::time::timeout;

use crate::binary::mokv;
use crate::cli::{at, command_of};
use crate::cluster::{Cluster, READY_LIMIT};
use crate::poll::{self, ensure};

/// A command whose output is read while it runs.
pub struct RunningCommand {
    pub child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl RunningCommand {
    /// Starts `line` with one member as its endpoint. Unless `script` is empty, it is passed as the
    /// shell command to run.
    pub fn start(cluster: &Cluster, member: usize, line: &str, script: &str) -> RunningCommand {
        // Reset the signal dispositions. Under `nohup`, the command would otherwise inherit an
        // ignored SIGHUP.
        let mut command = command_of("env".as_ref(), ["--default-signal"].iter());
        command.arg(mokv()).args(line.split(' '));
        command.args(["--endpoints", &cluster.nodes[member].rpc_addr]);
        if !script.is_empty() {
            command.args(["--", "/bin/sh", "-c", script]);
        }
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("mokv can be started");
        let lines = BufReader::new(child.stdout.take().expect("it is a pipe")).lines();
        RunningCommand { child, lines }
    }

    pub async fn next(&mut self) -> Option<String> {
        timeout(READY_LIMIT, self.lines.next_line())
            .await
            .expect("output or its end comes")
            .expect("it is text")
    }

    pub async fn line(&mut self) -> String {
        self.next().await.expect("the command prints another line")
    }

    pub fn signal(&self, signal: Signal) {
        let id = self.child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        kill_process(id.expect("it runs"), signal).expect("it is a child");
    }

    /// Waits until every process has closed the command's stdout, and returns the exit code.
    pub async fn code(mut self) -> Option<i32> {
        assert_eq!(self.next().await, None);
        self.child.wait().await.expect("it is a child").code()
    }
}

pub async fn until_queued(endpoint: &str, count: usize) {
    poll::until("the queue has its length", READY_LIMIT, async || {
        let keys = at(endpoint, "list --prefix l/").await.ok();
        ensure(keys.lines().count() == count, keys)
    })
    .await;
}

/// Creates a key exactly once. Returns the line that `mokv watch` prints for it.
pub async fn create(client: &Client, key: &str) -> String {
    poll::until("the key is created", READY_LIMIT, async || {
        client.set_if_revision(key, "v", 0).await?;
        Ok::<_, Error>(format!("{}\tPUT\t{key}\tv", client.get(key).await?.revision))
    })
    .await
}
