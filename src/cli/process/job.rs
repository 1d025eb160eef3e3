//! Runs a child command for `lock`, `elect`, `watch`, `pull` and `dev`, and the editor for `edit`.
//! Forwards each signal to it exactly once, and reaps all children that exit.
//!
//! The command and its descendants form a *job*. For a command in a
//! [shared](ProcessGroupMode::Shared) process group, this module does nothing more. A job in its
//! [own](ProcessGroupMode::Own) group must also not outlive this process:
//!
//! ```text
//!   mokv lock ── signals ─────────────────────────────────────> the command and its group
//!       ├─────── SIGTERM and SIGKILL, when it ends the job ───> all descendants of the command
//!       └─────── pipe ──> mokv guard ── SIGKILL when it closes ───┘
//! ```
//!
//! This process is a subreaper: it adopts each descendant whose parent exits. So no descendant can
//! escape from its [tree](super::tree).
//!
//! The *guard* is a helper process that kills the job if this process dies, even by SIGKILL.
//! PR_SET_PDEATHSIG would not reach the command's children. Once this process is dead, init has
//! adopted the job's orphans, so the guard identifies them by an environment variable that they
//! have inherited.
//!
//! In a new PID namespace, this process's group may have no id. The terminal could then be handed
//! to the command, but never taken back. So the command gets its own session, where job control
//! does not apply: it uses the terminal through its standard streams, and has no `/dev/tty`.

use std::ffi::{OsStr, OsString};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind, PipeWriter, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{SIGTTOU, SigSet};
use nix::unistd::{getpgid, getpgrp};
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, WaitStatus, getpid, kill_process,
    kill_process_group, set_child_subreaper, setpgid, setsid, wait, waitid,
};
use rustix::termios::{tcgetpgrp, tcsetpgrp};
use tokio::time::{Instant, timeout, timeout_at};

use super::parent;
use super::signals::{
    KeyboardSignalTracker, SignalReceiver, TERMINATION_SIGNALS, signal_exit_code,
};
use super::tree::{self, ProcessEntry};
use crate::cli::exit::{CliError, note, usage, warning};
use crate::cli::input::environment::LOCK_JOB_ENV;
use crate::cli::quoting::quote;

/// The exit code if the command cannot be started, as in shells.
pub(crate) const EXIT_CANNOT_RUN: i32 = 126;
/// The exit code if the command does not exist, as in shells.
pub(crate) const EXIT_NO_COMMAND: i32 = 127;

/// The highest signal number on Linux.
const LAST_SIGNAL: i32 = 64;
/// How long to wait for descendants to exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// Which process group a child command runs in.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ProcessGroupMode {
    /// The group of this process. Ctrl-Z stops both processes. The command may leave processes
    /// running, such as a server that it has restarted.
    Shared,
    /// A new group, which becomes the terminal's foreground group and is killed with the job.
    /// Ctrl-Z is ignored.
    Own,
}

/// A child command that has been started, and the state needed to signal it and wait for it.
pub(crate) struct ChildJob {
    /// The id of the command, and of its own group if it has one.
    id: Pid,
    /// `None` until the command has ended.
    status: Option<WaitStatus>,
    /// The last signal that arrived while the command ran.
    interruption: Option<Signal>,
    /// True if this process has received one of the [`TERMINATION_SIGNALS`], and forwarded it.
    got_termination_signal: bool,
    group_state: ProcessGroupState,
    /// The signals that wake this process without counting as an interruption of the command:
    /// SIGCHLD and, for a command in its own group, the terminal's SIGTSTP, SIGTTIN and SIGWINCH.
    events: SignalReceiver,
}

/// The state for signalling a child command, depending on its [`ProcessGroupMode`]. If it shares
/// this process's group, keyboard signals are tracked, so that they are not delivered twice.
/// Otherwise this holds the command's own group.
enum ProcessGroupState {
    Shared(KeyboardSignalTracker),
    Own(OwnProcessGroup),
}

/// A new process group that a child command leads, as under `mokv lock`. Dropping it kills any
/// processes left in the group, so that none keeps running after the lock is released.
struct OwnProcessGroup {
    id: Pid,
    /// The process group of `mokv` itself, if it was the terminal's foreground group and has handed
    /// the terminal to the child command. On drop, it becomes the foreground group again.
    terminal_owner: Option<Pid>,
    /// The process that kills the job if this process dies. `None` once it has exited.
    guard: Option<Pid>,
    /// Descendants of this process that existed before the command, such as the `tee` of
    /// `mokv lock ... > >(tee log)`. They are not part of the job.
    preexisting: Vec<Pid>,
    /// The write end of the guard's stdin. When it closes, the guard kills the job.
    _pipe: PipeWriter,
}

impl ChildJob {
    pub(crate) fn start(mut command: Command, group: ProcessGroupMode) -> io::Result<ChildJob> {
        let events: &[Signal] = match group {
            ProcessGroupMode::Shared => &[Signal::CHILD],
            // Catch SIGTSTP and SIGTTIN, so that they cannot stop this process. A stopped
            // `mokv lock` would not renew its lease, and would lose the lock while the child
            // command still runs. Ctrl-Z must not leave the terminal with a stopped foreground
            // group either.
            ProcessGroupMode::Own => &[Signal::TSTP, Signal::TTIN, Signal::CHILD, Signal::WINCH],
        };
        let events = SignalReceiver::new(events).map_err(io::Error::other)?;

        let (id, group_state) = match group {
            ProcessGroupMode::Shared => {
                // The terminal sends Ctrl-C to the whole process group, so such a signal is
                // recorded and not forwarded to the child again. Start recording only just before
                // the spawn: an earlier Ctrl-C did not reach the child, so it must be forwarded
                // like any other signal.
                let keystrokes = KeyboardSignalTracker::record()?;
                (Pid::from_child(&command.spawn()?), ProcessGroupState::Shared(keystrokes))
            }
            ProcessGroupMode::Own => {
                let group = OwnProcessGroup::start(command)?;
                (group.id, ProcessGroupState::Own(group))
            }
        };

        Ok(ChildJob {
            id,
            status: None,
            interruption: None,
            got_termination_signal: false,
            group_state,
            events,
        })
    }

    /// Sends a signal to the command's own group, or else to the command alone if it is still
    /// running.
    fn signal(&self, signal: Signal) {
        match self.group_state {
            ProcessGroupState::Own(_) => _ = kill_process_group(self.id, signal),
            ProcessGroupState::Shared(_) if self.status.is_none() => {
                _ = kill_process(self.id, signal)
            }
            ProcessGroupState::Shared(_) => {}
        }
    }

    /// Forwards signals until the command ends. Returns its exit code as a shell does.
    pub(crate) async fn wait(&mut self, forwarded: &mut SignalReceiver) -> i32 {
        loop {
            self.reap_children();
            if let Some(status) = self.status {
                return exit_code(status);
            }

            // If the child command is the terminal's foreground group, keep it running. Ctrl-Z may
            // have stopped it, or SIGTTIN if it read from the terminal before it became the
            // foreground group. A stopped command would hold the terminal, and never finish.
            if matches!(
                self.group_state,
                ProcessGroupState::Own(OwnProcessGroup { terminal_owner: Some(_), .. })
            ) {
                self.signal(Signal::CONT);
            }

            tokio::select! {
                // Handle forwarded signals first, so that a Ctrl-C is recorded before the exit that
                // it caused.
                biased;
                signal = forwarded.next() => self.forward(signal),
                event = self.events.next() => if event == Signal::WINCH {
                    self.signal(event);
                }
            }
        }
    }

    /// Returns the exit code for the last signal that arrived during [`ChildJob::wait`]. The
    /// command may have handled that signal.
    pub(crate) fn interruption_code(&self) -> Option<i32> {
        self.interruption.map(|signal| signal_exit_code(signal.as_raw()))
    }

    /// Returns whether a termination signal was forwarded to the command, or the command died of a
    /// signal. If the command has its own process group, the terminal sends Ctrl-C only to that
    /// group, so the exit status is the only evidence of it.
    ///
    /// A shell reports the signal that killed its child as exit code 128 + N, which also counts.
    /// SIGPIPE is the exception: under `pipefail`, a script that has run to completion exits with
    /// it if its last line is `... | head`.
    pub(crate) fn was_interrupted(&self) -> bool {
        let signal_codes = signal_exit_code(1)..=signal_exit_code(LAST_SIGNAL);
        let shows_signal = |status: WaitStatus| match status.exit_status() {
            Some(code) => {
                signal_codes.contains(&code) && code != signal_exit_code(Signal::PIPE.as_raw())
            }
            None => true,
        };
        self.got_termination_signal || self.status.is_some_and(shows_signal)
    }

    /// Terminates a command that has its own group, and all its descendants: with SIGTERM now, and
    /// with SIGKILL at `kill_at`.
    pub(crate) async fn terminate(&mut self, kill_at: Instant, forwarded: &mut SignalReceiver) {
        let outside_group = self.descendants().into_iter().filter(|id| !self.is_in_group(*id));
        let outside_group = Vec::from_iter(outside_group);
        for signal in [Signal::TERM, Signal::CONT] {
            self.signal(signal);
            for id in &outside_group {
                let _ = kill_process(*id, signal);
            }
        }
        if timeout_at(kill_at, self.wait_for_all(forwarded)).await.is_ok() {
            return;
        }

        if let ProcessGroupState::Own(group) = &self.group_state {
            tree::kill(|process| group.is_root(process));
        }
        self.signal(Signal::KILL);
        self.wait(forwarded).await;

        if timeout(KILL_TIMEOUT, self.wait_for_all(forwarded)).await.is_err()
            && let Some(id) = self.descendants().first()
        {
            warning!(
                "cannot end process {} of the command; it may belong to another user",
                id.as_raw_nonzero()
            );
        }
    }

    /// Waits until the command and all its descendants have exited. As a subreaper, this process
    /// gets a SIGCHLD for the last of them.
    async fn wait_for_all(&mut self, forwarded: &mut SignalReceiver) {
        self.wait(forwarded).await;
        while !self.descendants().is_empty() {
            self.events.next().await;
            self.reap_children();
        }
    }

    /// Returns the process ids of the child command and all its descendants, which must end with
    /// it. Returns none if the command shares this process's group, because such a command may
    /// leave processes running.
    fn descendants(&self) -> Vec<Pid> {
        match &self.group_state {
            ProcessGroupState::Own(group) => tree::find(|process| group.is_root(process)),
            ProcessGroupState::Shared(_) => Vec::new(),
        }
    }

    fn is_in_group(&self, id: Pid) -> bool {
        group_of(id).is_some_and(|group| group.as_raw() == self.id.as_raw_nonzero().get())
    }

    fn forward(&mut self, signal: Signal) {
        self.interruption = Some(signal);
        self.got_termination_signal |= TERMINATION_SIGNALS.contains(&signal);

        // Do not deliver a keyboard signal twice: the terminal has already sent it to the whole
        // foreground group. Forward it only if the command has left that group, as `timeout` does.
        if let ProcessGroupState::Shared(keystrokes) = &mut self.group_state
            && keystrokes.take(signal)
            && group_of(self.id) == Some(getpgrp())
        {
            return;
        }

        self.signal(signal);

        // Follow up with SIGCONT, because a stopped process would not act on the signal.
        self.signal(Signal::CONT);
    }

    fn reap_children(&mut self) {
        while let Some((child, status)) = reap_child() {
            if child == self.id {
                self.status.get_or_insert(status);
            }
            if let ProcessGroupState::Own(group) = &mut self.group_state {
                group.guard.take_if(|guard| *guard == child);
                group.preexisting.retain(|process_id| *process_id != child);
            }
        }
    }
}

impl OwnProcessGroup {
    /// Starts `command` as the leader of a new process group. First starts `mokv guard`, a helper
    /// process that kills the command and its descendants if this process dies.
    fn start(mut command: Command) -> io::Result<OwnProcessGroup> {
        let (reader, pipe) = io::pipe()?;
        let preexisting = current_descendants();
        // Become a subreaper, which adopts the command's orphaned descendants. This can fail, for
        // example under an emulator. Then only those orphans are missed, so continue.
        let _ = set_child_subreaper(Some(getpid()));

        let job_marker = format!("{:016x}", RandomState::new().hash_one(()));
        command.env(LOCK_JOB_ENV, &job_marker);

        // Unlike the executable's path, `/proc/self/exe` still works if an upgrade has replaced the
        // file while this process waited.
        let mut guard = Command::new(parent::own_program(Some("/proc/self/exe".into())));
        guard.arg0("mokv").arg("guard").stdin(reader).stdout(Stdio::null()).stderr(Stdio::null());
        let guard =
            Some(Pid::from_child(&guard.env(LOCK_JOB_ENV, job_marker).process_group(0).spawn()?));

        // Use nix's `getpgrp`: that of rustix assumes a nonzero group id, which may not hold in a
        // PID namespace.
        let own_group = Pid::from_raw(getpgrp().as_raw());
        let mut to_guard = pipe.try_clone()?;

        // `mokv guard` is the helper process that kills the command if this process dies, and needs
        // the command's process id for that. The forked child writes that id to the guard's pipe
        // itself, before `exec`. If this process wrote it, it could be killed first, and the
        // command would keep running.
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
        let group = OwnProcessGroup { id, terminal_owner, guard, preexisting, _pipe: pipe };

        // Block SIGTTOU, or this process would be stopped when it uses the terminal from the
        // background.
        SigSet::from_iter([SIGTTOU]).thread_block()?;
        if terminal_owner.is_some() {
            tcsetpgrp(io::stdin(), id)?;
        }
        Ok(group)
    }

    /// Returns whether `process` is a root of the job's process tree: the command, or an orphaned
    /// descendant that this process has adopted.
    fn is_root(&self, process: &ProcessEntry) -> bool {
        process.parent == Some(getpid())
            && Some(process.id) != self.guard
            && !self.preexisting.contains(&process.id)
    }
}

impl Drop for OwnProcessGroup {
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

/// Returns the descendants of this process. Reads `/proc` only if it has a child.
fn current_descendants() -> Vec<Pid> {
    let any_child = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    if waitid(WaitId::All, any_child).is_err() {
        return Vec::new();
    }
    tree::find(|process| process.parent == Some(getpid()))
}

/// Returns the group of a process. Uses nix, because rustix's `getpgid` assumes a nonzero group id.
fn group_of(id: Pid) -> Option<nix::unistd::Pid> {
    getpgid(Some(nix::unistd::Pid::from_raw(id.as_raw_nonzero().get()))).ok()
}

/// Waits for a signal while no job is running, and returns the exit code for that signal. Meanwhile
/// reaps the processes that earlier commands have left behind.
pub(crate) async fn wait_between_jobs(signals: &mut SignalReceiver) -> Result<i32, CliError> {
    let mut child_exits = SignalReceiver::new(&[Signal::CHILD])?;
    loop {
        while reap_child().is_some() {}

        tokio::select! {
            biased;
            signal = signals.next() => return Ok(signal_exit_code(signal.as_raw())),
            _ = child_exits.next() => {}
        }
    }
}

/// Reaps one child that has exited, without blocking. If this process is PID 1, its children
/// include all orphans of the namespace.
fn reap_child() -> Option<(Pid, WaitStatus)> {
    wait(WaitOptions::NOHANG).ok()?
}

/// Returns the exit code of a child that has ended, as a shell does.
fn exit_code(status: WaitStatus) -> i32 {
    let code = status.exit_status().or(status.terminating_signal().map(signal_exit_code));
    code.expect("the child has ended")
}

/// Rejects an empty command after `--`, as an unset variable in `-- $COMMAND` produces. The
/// invocation would otherwise run nothing, and succeed.
pub(crate) fn check_command(command: &[OsString]) -> Result<(), CliError> {
    if is_missing(command) {
        return Err(usage!(
            "the command after the two dashes is empty; name one, or remove the dashes"
        ));
    }
    Ok(())
}

/// Returns whether a command was intended but is empty, as from `-- $COMMAND` or `-- "$COMMAND"`
/// with an unset variable.
pub(crate) fn is_missing(command: &[OsString]) -> bool {
    match command.first() {
        Some(program) => program.is_empty(),
        // clap drops a trailing `--`, so look at the raw arguments.
        None => std::env::args_os().next_back().is_some_and(|word| word == "--"),
    }
}

/// Reports that a program cannot be started. Returns the exit code.
pub(crate) fn cannot_run(program: &OsStr, error: &io::Error) -> i32 {
    note!("cannot run {}: {error}", quote(program));
    if error.kind() == ErrorKind::NotFound { EXIT_NO_COMMAND } else { EXIT_CANNOT_RUN }
}

/// Runs `mokv guard`. Reads a process group id from stdin, and waits for the pipe to close, which
/// means that the parent is gone.
///
/// Then kills that group, all processes with the same [`LOCK_JOB_ENV`] value as this one, and the
/// descendants of both.
pub(crate) fn guard() -> Result<(), CliError> {
    let mut input = Vec::new();
    let read = io::stdin().take(size_of::<i32>() as u64 + 1).read_to_end(&mut input);
    read.map_err(CliError::stdin)?;

    // Reject ids up to 1: `kill(-1)` would signal all processes.
    let id = input.try_into().ok().map(i32::from_ne_bytes).filter(|id| *id > 1);
    if let Some(group) = id.and_then(Pid::from_raw) {
        let job_marker = std::env::var(LOCK_JOB_ENV).map(|value| format!("{LOCK_JOB_ENV}={value}"));
        tree::kill(|process| {
            process.group == Some(group)
                || job_marker
                    .as_ref()
                    .is_ok_and(|job_marker| process.has_variable(job_marker.as_bytes()))
        });
        let _ = kill_process_group(group, Signal::KILL);
    }
    Ok(())
}
