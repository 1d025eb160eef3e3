//! Runs the command of `lock`, `elect`, `watch` and `pull`, and the editor of `edit`: forwards each signal
//! once, and collects all children that end.
//!
//! A command in a [shared](Group::Shared) group needs nothing else. One in its [own](Group::Own) group
//! does not outlive this process:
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

use std::ffi::OsStr;
use std::io::{self, ErrorKind, PipeWriter, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use nix::sys::signal::{SIGTTOU, SigSet};
use nix::unistd::{getpgid, getpgrp};
use rustix::process::{
    Pid, Signal, WaitOptions, kill_process, kill_process_group, setpgid, setsid, wait,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};

use super::parent;
use super::signals::{Keystrokes, Signals, killed_by};
use crate::cli::exit::{CliError, tell};

/// The exit code if the command cannot be started, as in shells.
pub(crate) const EXIT_CANNOT_RUN: i32 = 126;
/// The exit code if the command does not exist, as in shells.
pub(crate) const EXIT_NO_COMMAND: i32 = 127;

/// The process group of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Group {
    /// The group of this process. Ctrl-Z stops both, and the command may leave processes behind, such
    /// as a server that it has restarted.
    Shared,
    /// A new group, which gets the terminal and is killed with the job. Ctrl-Z is ignored.
    Own,
}

/// A running command.
pub(crate) struct Job {
    /// The id of the command, and of its own group if it has one.
    id: Pid,
    /// The exit code as a shell reports it, once the command has ended.
    code: Option<i32>,
    /// The last signal that arrived while the command ran.
    interruption: Option<Signal>,
    placement: Placement,
    events: Signals,
}

/// The state that each kind of [`Group`] needs.
enum Placement {
    Shared(Keystrokes),
    Own(OwnGroup),
}

/// The process group of a command. Dropping it kills all that is left of the group.
struct OwnGroup {
    id: Pid,
    /// The group from which the command has taken the foreground of the terminal.
    terminal_owner: Option<Pid>,
    /// The guard, until it has ended.
    guard: Option<Pid>,
    _pipe: PipeWriter,
}

impl Job {
    pub(crate) fn start(mut command: Command, group: Group) -> io::Result<Job> {
        let events: &[Signal] = match group {
            Group::Shared => &[Signal::CHILD],
            // Ctrl-Z must not suspend the renewals, nor leave the terminal to a stopped group.
            Group::Own => &[Signal::TSTP, Signal::TTIN, Signal::CHILD, Signal::WINCH],
        };
        let events = Signals::new(events).map_err(io::Error::other)?;

        let (id, placement) = match group {
            Group::Shared => {
                // An earlier keystroke is not recorded. The command has missed it, so it is forwarded.
                let keystrokes = Keystrokes::record()?;
                (Pid::from_child(&command.spawn()?), Placement::Shared(keystrokes))
            }
            Group::Own => {
                let group = OwnGroup::start(command)?;
                (group.id, Placement::Own(group))
            }
        };

        Ok(Job { id, code: None, interruption: None, placement, events })
    }

    /// Sends a signal to the command, or to all of its own group, unless that has ended.
    pub(crate) fn signal(&self, signal: Signal) {
        match self.placement {
            Placement::Own(_) => _ = kill_process_group(self.id, signal),
            Placement::Shared(_) if self.code.is_none() => _ = kill_process(self.id, signal),
            Placement::Shared(_) => {}
        }
    }

    /// Forwards signals until the command ends. Returns its exit code as a shell does.
    pub(crate) async fn wait(&mut self, forwarded: &mut Signals) -> i32 {
        loop {
            self.collect();
            if let Some(code) = self.code {
                return code;
            }

            if matches!(self.placement, Placement::Own(OwnGroup { terminal_owner: Some(_), .. })) {
                self.signal(Signal::CONT);
            }

            tokio::select! {
                // A Ctrl-C must be noted before the end of the command that it has caused.
                biased;
                signal = forwarded.next() => self.forward(signal),
                event = self.events.next() => if event == Signal::WINCH {
                    self.signal(event);
                }
            }
        }
    }

    /// Returns the exit code for the last signal that arrived during [`Job::wait`]. The command may
    /// have handled that signal.
    pub(crate) fn interruption_code(&self) -> Option<i32> {
        self.interruption.map(|signal| killed_by(signal.as_raw()))
    }

    fn forward(&mut self, signal: Signal) {
        self.interruption = Some(signal);

        // A terminal signals its whole foreground group. Some commands leave that group, as `timeout` does.
        let command = nix::unistd::Pid::from_raw(self.id.as_raw_nonzero().get());
        if let Placement::Shared(keystrokes) = &mut self.placement
            && keystrokes.take(signal)
            && getpgid(Some(command)) == Ok(getpgrp())
        {
            return;
        }

        self.signal(signal);

        // A stopped process would not act on the signal.
        self.signal(Signal::CONT);
    }

    fn collect(&mut self) {
        while let Some((child, code)) = collect_child() {
            if child == self.id {
                self.code.get_or_insert(code);
            }
            if let Placement::Own(group) = &mut self.placement {
                group.guard.take_if(|guard| *guard == child);
            }
        }
    }
}

impl OwnGroup {
    /// Starts the guard, and then the command as the leader of a new group.
    fn start(mut command: Command) -> io::Result<OwnGroup> {
        let (reader, pipe) = io::pipe()?;

        // This path also works if an upgrade has replaced the executable during the wait.
        let mut guard = Command::new(parent::own_program(Some("/proc/self/exe".into())));
        guard.arg0("mokv").arg("guard").stdin(reader).stdout(Stdio::null()).stderr(Stdio::null());
        let guard = Some(Pid::from_child(&guard.process_group(0).spawn()?));

        // rustix's `getpgrp` assumes that the group has an id.
        let own_group = Pid::from_raw(getpgrp().as_raw());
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
        let id = Pid::from_child(&unsafe { command.pre_exec(enter_group) }.spawn()?);

        let terminal_owner = own_group.filter(|own| tcgetpgrp(io::stdin()) == Ok(*own));
        let group = OwnGroup { id, terminal_owner, guard, _pipe: pipe };

        // Otherwise this process would stop when it uses the terminal from the background.
        SigSet::from_iter([SIGTTOU]).thread_block()?;
        if terminal_owner.is_some() {
            tcsetpgrp(io::stdin(), id)?;
        }
        Ok(group)
    }
}

impl Drop for OwnGroup {
    fn drop(&mut self) {
        let _ = kill_process_group(self.id, Signal::KILL);
        if let Some(guard) = self.guard {
            let _ = kill_process(guard, Signal::KILL);
        }
        if let Some(owner) = self.terminal_owner {
            let _ = tcsetpgrp(io::stdin(), owner);
        }
    }
}

/// Waits for a signal while no job runs, and returns its exit code. Collects the processes that
/// earlier commands have left to this one meanwhile.
pub(crate) async fn wait_between_jobs(signals: &mut Signals) -> Result<i32, CliError> {
    let mut endings = Signals::new(&[Signal::CHILD])?;
    loop {
        while collect_child().is_some() {}

        tokio::select! {
            biased;
            signal = signals.next() => return Ok(killed_by(signal.as_raw())),
            _ = endings.next() => {}
        }
    }
}

/// Collects a child that has ended, and returns its exit code as a shell does. The children of PID 1
/// include the orphans of its namespace.
fn collect_child() -> Option<(Pid, i32)> {
    let (child, status) = wait(WaitOptions::NOHANG).ok()??;
    let code = status.exit_status().or(status.terminating_signal().map(killed_by));

    Some((child, code.expect("the child has ended")))
}

/// Reports that a program cannot be started. Returns the exit code.
pub(crate) fn cannot_run(program: &OsStr, error: &io::Error) -> i32 {
    tell(&format!("mokv: cannot run {program:?}: {error}"));
    if error.kind() == ErrorKind::NotFound { EXIT_NO_COMMAND } else { EXIT_CANNOT_RUN }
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
