//! Runs the command of `lock`, `elect`, `watch`, `pull` and `dev`, and the editor of `edit`: forwards each signal
//! once, and collects all children that end.
//!
//! A command in a [shared](Group::Shared) group needs nothing else. One in its [own](Group::Own) group
//! does not outlive this process:
//!
//! ```text
//!   mokv lock ── signals ─────────────────────────────────────> the command and its group
//!       ├─────── SIGTERM and SIGKILL, when it ends the job ───> all descendants of the command
//!       └─────── pipe ──> mokv guard ── SIGKILL at its end ───────┘
//! ```
//!
//! This process is a subreaper: it becomes the parent of each descendant whose own parent ends. So no
//! descendant can leave its [tree](super::tree).
//!
//! The guard covers a SIGKILL of this process. PR_SET_PDEATHSIG would miss the command's children. The
//! orphans have passed to init by then, so the guard knows them by a variable that they have inherited.
//!
//! In a new PID namespace, the group of this process may have no id. The terminal could then be
//! given to the command, but never taken back. So the command gets a session of its own, where job
//! control does not apply: it uses the terminal through its standard streams, and has no `/dev/tty`.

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
use super::signals::{ENDING, Keystrokes, Signals, killed_by};
use super::tree::{self, Process};
use crate::cli::exit::{CliError, note, warning};
use crate::cli::input::environment::LOCK_JOB_ENV;
use crate::cli::quoting::quote;

/// The exit code if the command cannot be started, as in shells.
pub(crate) const EXIT_CANNOT_RUN: i32 = 126;
/// The exit code if the command does not exist, as in shells.
pub(crate) const EXIT_NO_COMMAND: i32 = 127;

/// The highest number of a signal.
const LAST_SIGNAL: i32 = 64;
/// The longest wait for the end of killed descendants.
const KILL_LIMIT: Duration = Duration::from_secs(1);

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
    /// `None` until the command has ended.
    status: Option<WaitStatus>,
    /// The last signal that arrived while the command ran.
    interruption: Option<Signal>,
    /// One of the [`ENDING`] signals has arrived.
    was_told_to_end: bool,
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
    /// The descendants of this process that are older than the command, such as the `tee` of
    /// `mokv lock ... > >(tee log)`.
    bystanders: Vec<Pid>,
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

        Ok(Job { id, status: None, interruption: None, was_told_to_end: false, placement, events })
    }

    /// Sends a signal to the command, or to all of its own group, unless that has ended.
    fn signal(&self, signal: Signal) {
        match self.placement {
            Placement::Own(_) => _ = kill_process_group(self.id, signal),
            Placement::Shared(_) if self.status.is_none() => _ = kill_process(self.id, signal),
            Placement::Shared(_) => {}
        }
    }

    /// Forwards signals until the command ends. Returns its exit code as a shell does.
    pub(crate) async fn wait(&mut self, forwarded: &mut Signals) -> i32 {
        loop {
            self.collect();
            if let Some(status) = self.status {
                return exit_code(status);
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

    /// Returns whether the command was told to end, or has died of a signal. A terminal sends Ctrl-C only to
    /// the command's own group, so the exit code is the only sign of that.
    ///
    /// A shell passes on the signal of its child as an exit code. That of SIGPIPE is no interruption: under
    /// `pipefail`, a script that has run to its end exits with it if its last line is `... | head`.
    pub(crate) fn was_interrupted(&self) -> bool {
        let of_signals = killed_by(1)..=killed_by(LAST_SIGNAL);
        let shows_signal = |status: WaitStatus| match status.exit_status() {
            Some(code) => of_signals.contains(&code) && code != killed_by(Signal::PIPE.as_raw()),
            None => true,
        };
        self.was_told_to_end || self.status.is_some_and(shows_signal)
    }

    /// Ends a command in its own group, and all its descendants: with SIGTERM now, and with SIGKILL at
    /// `kill_at`.
    pub(crate) async fn end(&mut self, kill_at: Instant, forwarded: &mut Signals) {
        let outside_group = self.descendants().into_iter().filter(|id| !self.is_in_group(*id));
        let outside_group = Vec::from_iter(outside_group);
        for signal in [Signal::TERM, Signal::CONT] {
            self.signal(signal);
            outside_group.iter().for_each(|id| _ = kill_process(*id, signal));
        }
        if timeout_at(kill_at, self.wait_for_all(forwarded)).await.is_ok() {
            return;
        }

        if let Placement::Own(group) = &self.placement {
            tree::kill(|process| group.is_root(process));
        }
        self.signal(Signal::KILL);
        self.wait(forwarded).await;

        if timeout(KILL_LIMIT, self.wait_for_all(forwarded)).await.is_err()
            && let Some(id) = self.descendants().first()
        {
            warning!(
                "cannot end process {} of the command; it may belong to another user",
                id.as_raw_nonzero()
            );
        }
    }

    /// Waits for the command and its descendants. The last of them is a child of this process.
    async fn wait_for_all(&mut self, forwarded: &mut Signals) {
        self.wait(forwarded).await;
        while !self.descendants().is_empty() {
            self.events.next().await;
            self.collect();
        }
    }

    /// Returns the command and its descendants, if it has its own group.
    fn descendants(&self) -> Vec<Pid> {
        match &self.placement {
            Placement::Own(group) => tree::find(|process| group.is_root(process)),
            Placement::Shared(_) => Vec::new(),
        }
    }

    fn is_in_group(&self, id: Pid) -> bool {
        group_of(id).is_some_and(|group| group.as_raw() == self.id.as_raw_nonzero().get())
    }

    fn forward(&mut self, signal: Signal) {
        self.interruption = Some(signal);
        self.was_told_to_end |= ENDING.contains(&signal);

        // A terminal signals its whole foreground group. Some commands leave that group, as `timeout` does.
        if let Placement::Shared(keystrokes) = &mut self.placement
            && keystrokes.take(signal)
            && group_of(self.id) == Some(getpgrp())
        {
            return;
        }

        self.signal(signal);

        // A stopped process would not act on the signal.
        self.signal(Signal::CONT);
    }

    fn collect(&mut self) {
        while let Some((child, status)) = collect_child() {
            if child == self.id {
                self.status.get_or_insert(status);
            }
            if let Placement::Own(group) = &mut self.placement {
                group.guard.take_if(|guard| *guard == child);
                group.bystanders.retain(|bystander| *bystander != child);
            }
        }
    }
}

impl OwnGroup {
    /// Starts the guard, and then the command as the leader of a new group.
    fn start(mut command: Command) -> io::Result<OwnGroup> {
        let (reader, pipe) = io::pipe()?;
        let bystanders = present_descendants();
        // Without this, as under an emulator, only the orphans are missed.
        let _ = set_child_subreaper(Some(getpid()));

        let mark = format!("{:016x}", RandomState::new().hash_one(()));
        command.env(LOCK_JOB_ENV, &mark);

        // This path also works if an upgrade has replaced the executable during the wait.
        let mut guard = Command::new(parent::own_program(Some("/proc/self/exe".into())));
        guard.arg0("mokv").arg("guard").stdin(reader).stdout(Stdio::null()).stderr(Stdio::null());
        let guard = Some(Pid::from_child(&guard.env(LOCK_JOB_ENV, mark).process_group(0).spawn()?));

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
        let group = OwnGroup { id, terminal_owner, guard, bystanders, _pipe: pipe };

        // Otherwise this process would stop when it uses the terminal from the background.
        SigSet::from_iter([SIGTTOU]).thread_block()?;
        if terminal_owner.is_some() {
            tcsetpgrp(io::stdin(), id)?;
        }
        Ok(group)
    }

    /// Returns whether a process is the command, or an orphan of its descendants.
    fn is_root(&self, process: &Process) -> bool {
        process.parent == Some(getpid())
            && Some(process.id) != self.guard
            && !self.bystanders.contains(&process.id)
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

/// Returns the descendants of this process. Reads `/proc` only if it has a child.
fn present_descendants() -> Vec<Pid> {
    let any_child = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    if waitid(WaitId::All, any_child).is_err() {
        return Vec::new();
    }
    tree::find(|process| process.parent == Some(getpid()))
}

/// Returns the group of a process. rustix's `getpgid` assumes that the group has an id.
fn group_of(id: Pid) -> Option<nix::unistd::Pid> {
    getpgid(Some(nix::unistd::Pid::from_raw(id.as_raw_nonzero().get()))).ok()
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

/// Collects a child that has ended. The children of PID 1 include the orphans of its namespace.
fn collect_child() -> Option<(Pid, WaitStatus)> {
    wait(WaitOptions::NOHANG).ok()?
}

/// Returns the exit code of a child that has ended, as a shell does.
fn exit_code(status: WaitStatus) -> i32 {
    let code = status.exit_status().or(status.terminating_signal().map(killed_by));
    code.expect("the child has ended")
}

/// Returns whether a command is what an unset variable leaves of `-- $COMMAND` or `-- "$COMMAND"`.
pub(crate) fn is_missing(command: &[OsString]) -> bool {
    match command.first() {
        Some(program) => program.is_empty(),
        // The parser drops two dashes that nothing follows.
        None => std::env::args_os().next_back().is_some_and(|word| word == "--"),
    }
}

/// Reports that a program cannot be started. Returns the exit code.
pub(crate) fn cannot_run(program: &OsStr, error: &io::Error) -> i32 {
    note!("cannot run {}: {error}", quote(program));
    if error.kind() == ErrorKind::NotFound { EXIT_NO_COMMAND } else { EXIT_CANNOT_RUN }
}

/// Reads the id of a process group from stdin. At the end of the input, kills that group, the processes
/// that share [`LOCK_JOB_ENV`] with this one, and the descendants of both.
pub(crate) fn guard() -> Result<(), CliError> {
    let mut input = Vec::new();
    let read = io::stdin().take(size_of::<i32>() as u64 + 1).read_to_end(&mut input);
    read.map_err(CliError::stdin)?;
    // To the kernel, group 1 means all processes.
    let id = input.try_into().ok().map(i32::from_ne_bytes).filter(|id| *id > 1);
    if let Some(group) = id.and_then(Pid::from_raw) {
        let mark = std::env::var(LOCK_JOB_ENV).map(|value| format!("{LOCK_JOB_ENV}={value}"));
        tree::kill(|process| {
            process.group == Some(group)
                || mark.as_ref().is_ok_and(|mark| process.has_variable(mark.as_bytes()))
        });
        let _ = kill_process_group(group, Signal::KILL);
    }
    Ok(())
}
