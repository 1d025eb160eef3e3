//! Runs a command in a process group that does not outlive this process.
//!
//! ```text
//!   mokv lock ── signals ─────────────────────────────────────> the command and its children
//!       └─────── pipe ──> mokv guard ── SIGKILL at its end ───────┘
//! ```
//!
//! The guard covers a SIGKILL of this process. PR_SET_PDEATHSIG would miss the command's children.
//!
//! In a new PID namespace, the group of this process may have no id. The terminal could then be
//! given to the command, but never taken back. So the command gets a session of its own, where job
//! control does not apply: it uses the terminal through its standard streams, and has no `/dev/tty`.

use std::ffi::OsString;
use std::io::{self, PipeWriter, Read, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};

use nix::sys::signal::{SIGTTOU, SigSet};
use rustix::process::{
    Pid, Signal, WaitOptions, kill_process, kill_process_group, setpgid, setsid, wait,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use super::signals::Signals;
use super::{child, parent};
use crate::cli::exit::CliError;

/// A running command. Dropping it kills all that is left of its process group.
pub(crate) struct Job {
    /// The id of the command, and of its group.
    group: Pid,
    /// How the command has ended.
    status: Option<ExitStatus>,
    /// The group from which the command has taken the foreground of the terminal.
    terminal_owner: Option<Pid>,
    /// The guard, until it has ended.
    guard: Option<Pid>,
    _pipe: PipeWriter,
    events: Signals,
}

impl Job {
    pub(crate) fn start(words: &[OsString], variables: &[(&str, OsString)]) -> io::Result<Job> {
        // Ctrl-Z must not suspend the renewals, nor leave the terminal to a stopped group.
        let events = Signals::new(&[Signal::TSTP, Signal::TTIN, Signal::CHILD, Signal::WINCH]);
        let events = events.map_err(io::Error::other)?;
        let (reader, pipe) = io::pipe()?;
        // This path also works if an upgrade has replaced the executable during the wait.
        let mut guard = Command::new(parent::own_program(Some("/proc/self/exe".into())));
        guard.arg0("mokv").arg("guard").stdin(reader).stdout(Stdio::null()).stderr(Stdio::null());
        let guard = Some(Pid::from_child(&guard.process_group(0).spawn()?));
        // rustix's `getpgrp` assumes that the group has an id.
        let own_group = Pid::from_raw(nix::unistd::getpgrp().as_raw());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).envs(variables.iter().cloned());
        let mut to_guard = pipe.try_clone()?;
        // The child itself tells the guard, because this process may be killed once the command runs.
        let enter_group = move || {
            if own_group.is_some() {
                setpgid(None, None)?
            } else {
                setsid().map(drop)?
            }
            to_guard.write_all(&std::process::id().to_ne_bytes())
        };
        #[allow(unsafe_code, reason = "the child must run code before `exec`")]
        // SAFETY: the closure only makes system calls, which is safe after `fork`.
        let group = Pid::from_child(&unsafe { command.pre_exec(enter_group) }.spawn()?);
        let terminal_owner = own_group.filter(|own| tcgetpgrp(io::stdin()) == Ok(*own));
        let job = Job { group, status: None, terminal_owner, guard, _pipe: pipe, events };
        // Otherwise this process would stop when it uses the terminal from the background.
        SigSet::from_iter([SIGTTOU]).thread_block()?;
        if terminal_owner.is_some() {
            tcsetpgrp(io::stdin(), group)?;
        }
        Ok(job)
    }

    /// Sends a signal to the group, unless all its processes have ended.
    pub(crate) fn signal(&self, signal: Signal) {
        let _ = kill_process_group(self.group, signal);
    }

    /// Forwards signals until the command ends. Returns its exit code as a shell does.
    pub(crate) async fn wait(&mut self, forwarded: &mut Signals) -> i32 {
        loop {
            self.reap();
            if let Some(status) = self.status {
                return child::exit_code(status);
            }
            if self.terminal_owner.is_some() {
                self.signal(Signal::CONT);
            }
            tokio::select! {
                signal = forwarded.next() => {
                    self.signal(signal);
                    // A stopped process would not act on it.
                    self.signal(Signal::CONT);
                }
                event = self.events.next() => if event == Signal::WINCH {
                    self.signal(event);
                }
            }
        }
    }

    /// Collects all children that have ended. Those of PID 1 include the orphans of its namespace.
    fn reap(&mut self) {
        while let Ok(Some((child, status))) = wait(WaitOptions::NOHANG) {
            self.guard.take_if(|guard| *guard == child);
            if child == self.group {
                self.status.get_or_insert(ExitStatus::from_raw(status.as_raw()));
            }
        }
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
        if let Some(guard) = self.guard {
            let _ = kill_process(guard, Signal::KILL);
        }
        if let Some(owner) = self.terminal_owner {
            let _ = tcsetpgrp(io::stdin(), owner);
        }
    }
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
