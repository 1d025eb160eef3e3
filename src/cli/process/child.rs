//! Runs an editor, or the command of a watch, in the process group of this process.
//!
//! Unlike a [`Job`](super::job::Job), such a child shares the terminal and its job control, and may
//! leave processes behind, such as a server that it has restarted.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;

use super::signals::{Signals, killed_by};
use crate::cli::exit::tell;

/// The exit code if the command cannot be started, as in shells.
pub(crate) const EXIT_CANNOT_RUN: i32 = 126;
/// The exit code if the command does not exist, as in shells.
pub(crate) const EXIT_NO_COMMAND: i32 = 127;

/// Runs `command` to its end, and forwards the signals that are not `ignored`. Returns its exit code,
/// or that of a forwarded signal, which the child may have handled.
pub(crate) async fn run(
    command: &mut Command,
    signals: &mut Signals,
    ignored: &[Signal],
) -> io::Result<i32> {
    let (mut child, mut interrupted) = (command.spawn()?, None);
    loop {
        tokio::select! {
            biased;
            signal = signals.next() => if !ignored.contains(&signal) {
                interrupted = Some(killed_by(signal.as_raw()));
                if let Some(id) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                    let _ = kill_process(id, signal);
                }
            },
            status = child.wait() => return Ok(interrupted.unwrap_or(exit_code(status?))),
        }
    }
}

/// Returns the exit code of a process as a shell does.
pub(super) fn exit_code(status: ExitStatus) -> i32 {
    status.code().or(status.signal().map(killed_by)).expect("it has ended")
}

/// Reports that a program cannot be started. Returns the exit code.
pub(crate) fn cannot_run(program: &OsStr, error: &io::Error) -> i32 {
    tell(&format!("mokv: cannot run {program:?}: {error}"));
    if error.kind() == ErrorKind::NotFound { EXIT_NO_COMMAND } else { EXIT_CANNOT_RUN }
}
