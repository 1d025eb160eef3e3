//! Runs a command in a process group that does not outlive this process.
//!
//! ```text
//!   mokv lock ── signals ─────────────────────────────────────> the command and its children
//!       └─────── pipe ──> mokv guard ── SIGKILL at its end ───────┘
//! ```
//!
//! The guard covers a SIGKILL of this process. PR_SET_PDEATHSIG would miss the command's children.

use std::ffi::OsString;
use std::io::{self, PipeWriter, Read, Write};
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

use nix::sys::signal::{SIGTTOU, SigSet};
use rustix::process::{Pid, Signal, getpgrp, kill_process_group};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::process::{Child, Command};

use super::exit::CliError;
use super::signals::Signals;

/// A running command. Dropping it kills all that is left of its process group.
pub(super) struct Job {
    child: Child,
    group: Pid,
    /// True if the group has taken the foreground of the terminal from this process.
    has_terminal: bool,
    _guard: Child,
    pipe: PipeWriter,
}

impl Job {
    pub(super) fn start(words: &[OsString], variables: &[(&str, &str)]) -> io::Result<Job> {
        let (reader, pipe) = io::pipe()?;
        // This path also works if an upgrade has replaced the executable during the wait.
        let mut guard = Command::new("/proc/self/exe");
        guard.arg0("mokv").arg("guard").stdin(reader).stdout(Stdio::null()).stderr(Stdio::null());
        let _guard = guard.process_group(0).kill_on_drop(true).spawn()?;
        let mut command = Command::new(&words[0]);
        let child =
            command.args(&words[1..]).envs(variables.iter().copied()).process_group(0).spawn()?;
        let id = child.id().expect("the child was not waited for").cast_signed();
        let group = Pid::from_raw(id).expect("a process id is positive");
        let has_terminal = tcgetpgrp(io::stdin()) == Ok(getpgrp());
        let mut job = Job { child, group, has_terminal, _guard, pipe };
        job.pipe.write_all(&id.to_ne_bytes())?;
        // Otherwise this process would stop when it uses the terminal from the background.
        SigSet::from_iter([SIGTTOU]).thread_block()?;
        if has_terminal {
            tcsetpgrp(io::stdin(), group)?;
        }
        Ok(job)
    }

    /// Sends a signal to the group, unless all its processes have ended.
    pub(super) fn signal(&self, signal: Signal) {
        let _ = kill_process_group(self.group, signal);
    }

    /// Forwards signals until the command ends. Returns its exit code as a shell does.
    pub(super) async fn wait(&mut self, forwarded: &mut Signals) -> Result<i32, CliError> {
        // Ctrl-Z must not suspend the renewals, nor leave the terminal to a stopped group.
        let mut stops = Signals::new(&[Signal::TSTP, Signal::TTIN, Signal::CHILD])?;
        let status = loop {
            if self.has_terminal {
                self.signal(Signal::CONT);
            }
            tokio::select! {
                status = self.child.wait() => break status,
                signal = forwarded.next() => {
                    self.signal(signal);
                    // A stopped process would not act on it.
                    self.signal(Signal::CONT);
                }
                _ = stops.next() => {}
            }
        };
        let status = status
            .map_err(|error| CliError::Failed(format!("cannot wait for the command: {error}")))?;
        Ok(status.code().or(status.signal().map(killed_by)).expect("the command has ended"))
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        if self.has_terminal {
            let _ = tcsetpgrp(io::stdin(), getpgrp());
        }
    }
}

/// Returns the exit code by which shells report a signal.
pub(super) fn killed_by(signal: i32) -> i32 {
    128 + signal
}

/// Reads the id of a process group from stdin, and kills that group at the end of the input.
pub(crate) fn guard() -> Result<(), CliError> {
    let mut input = Vec::new();
    let read = io::stdin().take(size_of::<i32>() as u64 + 1).read_to_end(&mut input);
    read.map_err(|source| CliError::Stream { stream: "stdin", source })?;
    // To the kernel, group 1 means all processes.
    let id = input.try_into().ok().map(i32::from_ne_bytes).filter(|id| *id > 1);
    if let Some(group) = id.and_then(Pid::from_raw) {
        let _ = kill_process_group(group, Signal::KILL);
    }
    Ok(())
}
