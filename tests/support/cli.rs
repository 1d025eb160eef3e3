//! Runs a `mokv` command to completion, and checks its result.

use std::ffi::OsStr;
use std::path::Path;
use std::process::{Output, Stdio};

use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::binary::mokv;
use crate::cluster::Cluster;

/// The exit code for a failed command.
pub const FAILED: i32 = 1;
/// The exit code for a key without a value.
pub const NOT_FOUND: i32 = 3;

/// The exit code and the output of a finished command.
#[derive(Debug)]
pub struct CommandResult {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl CommandResult {
    /// Asserts that the command succeeded. Returns its output.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        self.stdout
    }

    /// Asserts that the command exited with `code`, and that its stderr contains `text`.
    #[track_caller]
    pub fn says(&self, code: i32, text: &str) {
        assert!(self.code == Some(code) && self.stderr.contains(text), "no {text:?} in {self:?}");
    }
}

/// Returns a `mokv` command with the words of `line` as arguments, and without the test's
/// environment variables.
pub fn command(line: &str) -> Command {
    command_of(&mokv(), line.split(' '))
}

/// Like `command`, for any executable.
pub fn command_of(binary: &OsStr, words: impl Iterator<Item: AsRef<OsStr>>) -> Command {
    let mut command = Command::new(binary);
    command.args(words).env_clear().kill_on_drop(true);
    command
}

/// Runs `line` with these endpoints.
pub async fn at(endpoints: &str, line: &str) -> CommandResult {
    run(command(line).args(["--endpoints", endpoints]), b"").await
}

/// Runs `line` with the first member as its endpoint. Returns its exit code and what it prints.
pub async fn on_first_member(cluster: &Cluster, line: &str) -> (Option<i32>, String) {
    let ran = at(&cluster.nodes[0].rpc_addr, line).await;
    (ran.code, ran.stdout)
}

/// Runs `line` in a directory.
pub async fn within(dir: &Path, line: &str) -> CommandResult {
    run(command(line).current_dir(dir), b"").await
}

pub async fn run(command: &mut Command, input: &[u8]) -> CommandResult {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("mokv can be started");
    child.stdin.take().expect("it is a pipe").write_all(input).await.expect("mokv reads it");
    let output = child.wait_with_output().await.expect("mokv ends");
    let [stdout, stderr] = [output.stdout, output.stderr].map(String::from_utf8_lossy_owned);
    CommandResult { code: output.status.code(), stdout, stderr }
}

/// Runs `mokv` and checks that it exits with `code`.
pub async fn exits_with(arguments: &[&str], code: i32) -> Output {
    let mut command = Command::new(mokv());
    let output = command.args(arguments).kill_on_drop(true).output();
    let output = output.await.expect("mokv can be started");
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "mokv {arguments:?}: {error}");
    output
}
