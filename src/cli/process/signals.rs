//! Signal handling for commands that run other processes, and for any command that runs as PID 1 of a container.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::Poll;

use nix::libc::SI_KERNEL;
use rustix::process::Signal;
use signal_hook::flag::register_conditional_shutdown;
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;
use tokio::signal::unix::{self, SignalKind};

use crate::cli::exit::{CliError, failed};

/// The signals that `mokv` forwards to a child command.
const FORWARDED: [Signal; 6] =
    [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2];

/// The signals that ask a process to terminate.
pub(super) const ENDING: [Signal; 4] = [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT];

/// The signals that a terminal sends for Ctrl-C and Ctrl-\.
pub(crate) const KEYSTROKES: [Signal; 2] = [Signal::INT, Signal::QUIT];

/// True until the command creates a [`Signals`]. While it is true, the handlers of [`end_as_init`] exit the process.
static IS_UNHANDLED: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// If this process is PID 1, installs handlers that exit on a termination signal. The kernel drops signals to PID 1 that have no handler, so Ctrl-C would otherwise do nothing.
pub(crate) fn end_as_init() -> Result<(), CliError> {
    if std::process::id() != 1 {
        return Ok(());
    }
    for signal in ENDING.into_iter().filter(|it| !is_ignored(*it)).map(Signal::as_raw) {
        register_conditional_shutdown(signal, killed_by(signal), Arc::clone(&IS_UNHANDLED))
            .map_err(no_handler)?;
    }
    Ok(())
}

/// Returns the exit code by which shells report a signal.
pub(crate) fn killed_by(signal: i32) -> i32 {
    128 + signal
}

fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    mask & 1 << (signal.as_raw() - 1) != 0
}

fn no_handler(error: std::io::Error) -> CliError {
    failed!("no signal handler: {error}")
}

/// Receives a set of signals asynchronously. Creating it replaces their default action for the rest of the process's life.
pub(crate) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(crate) fn new(signals: &[Signal]) -> Result<Signals, CliError> {
        let listen = |signal: &Signal| {
            let stream = unix::signal(SignalKind::from_raw(signal.as_raw()));
            Ok((*signal, stream.map_err(no_handler)?))
        };
        let streams = signals.iter().map(listen).collect::<Result<_, CliError>>()?;
        IS_UNHANDLED.store(false, Ordering::SeqCst);
        Ok(Signals(streams))
    }

    /// Receives the [`FORWARDED`] signals. Omits SIGHUP if it is ignored, as under `nohup`.
    pub(crate) fn forwarded() -> Result<Signals, CliError> {
        let is_wanted = |it: &Signal| *it != Signal::HUP || !is_ignored(*it);
        Signals::new(&FORWARDED.into_iter().filter(is_wanted).collect::<Vec<_>>())
    }

    /// Ignores these signals from now on. Their default action is not restored.
    pub(crate) fn ignore(&mut self, ignored: &[Signal]) {
        self.0.retain(|(signal, _)| !ignored.contains(signal));
    }

    pub(crate) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|cx| {
            let mut streams = self.0.iter_mut();
            let ready =
                streams.find_map(|(signal, it)| it.poll_recv(cx).is_ready().then_some(*signal));
            ready.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Records whether each of the [`KEYSTROKES`] came from the terminal or from a process, which [`Signals`] does not report.
pub(super) struct Keystrokes(SignalsInfo<WithRawSiginfo>);

impl Keystrokes {
    pub(super) fn record() -> std::io::Result<Keystrokes> {
        SignalsInfo::new(KEYSTROKES.map(Signal::as_raw)).map(Keystrokes)
    }

    /// Returns whether a signal that has just arrived came from the terminal, and not from a process.
    pub(super) fn take(&mut self, signal: Signal) -> bool {
        if !KEYSTROKES.contains(&signal) {
            return false;
        }

        // `Signals` coalesces repeats of a signal into one, so consume all pending records instead of stopping at the first match.
        let records = self.0.pending();
        records.filter(|info| info.si_signo == signal.as_raw() && info.si_code == SI_KERNEL).count()
            > 0
    }
}
