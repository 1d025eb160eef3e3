//! Signal handling for commands that run other processes, and for any command that runs as PID 1 of
//! a container.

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
pub(super) const TERMINATION_SIGNALS: [Signal; 4] =
    [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT];

/// The signals that a terminal sends for Ctrl-C and Ctrl-\.
pub(crate) const KEYBOARD_SIGNALS: [Signal; 2] = [Signal::INT, Signal::QUIT];

/// True until the running `mokv` command handles signals itself, by creating a [`SignalReceiver`].
/// While it is true, the fallback handlers of [`exit_on_signals_if_pid_1`] exit the process on a
/// termination signal. Afterwards they do nothing, so that the command can shut down in order.
static IS_UNHANDLED: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// If this process is PID 1, installs handlers that exit on a termination signal. The kernel drops
/// signals to PID 1 that have no handler, so Ctrl-C would otherwise do nothing.
pub(crate) fn exit_on_signals_if_pid_1() -> Result<(), CliError> {
    if std::process::id() != 1 {
        return Ok(());
    }
    for signal in TERMINATION_SIGNALS
        .into_iter()
        .filter(|candidate| !is_ignored(*candidate))
        .map(Signal::as_raw)
    {
        register_conditional_shutdown(signal, signal_exit_code(signal), Arc::clone(&IS_UNHANDLED))
            .map_err(handler_error)?;
    }
    Ok(())
}

/// Returns the exit code by which shells report a signal.
pub(crate) fn signal_exit_code(signal: i32) -> i32 {
    128 + signal
}

/// Returns whether this process ignores `signal`, a setting that it may have inherited.
fn is_ignored(signal: Signal) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
    mask & 1 << (signal.as_raw() - 1) != 0
}

fn handler_error(error: std::io::Error) -> CliError {
    failed!("no signal handler: {error}")
}

/// Receives a set of signals asynchronously. Creating it replaces their default action for the rest
/// of the process's life.
pub(crate) struct SignalReceiver(Vec<(Signal, unix::Signal)>);

impl SignalReceiver {
    pub(crate) fn new(signals: &[Signal]) -> Result<SignalReceiver, CliError> {
        let listen = |signal: &Signal| {
            let stream = unix::signal(SignalKind::from_raw(signal.as_raw()));
            Ok((*signal, stream.map_err(handler_error)?))
        };
        let streams = signals.iter().map(listen).collect::<Result<_, CliError>>()?;
        IS_UNHANDLED.store(false, Ordering::SeqCst);
        Ok(SignalReceiver(streams))
    }

    /// Receives the [`FORWARDED`] signals. Omits SIGHUP if it is ignored, as under `nohup`.
    pub(crate) fn forwarded() -> Result<SignalReceiver, CliError> {
        let is_wanted = |signal: &Signal| *signal != Signal::HUP || !is_ignored(*signal);
        SignalReceiver::new(&FORWARDED.into_iter().filter(is_wanted).collect::<Vec<_>>())
    }

    /// Ignores these signals from now on. Their default action is not restored.
    pub(crate) fn ignore(&mut self, ignored: &[Signal]) {
        self.0.retain(|(signal, _)| !ignored.contains(signal));
    }

    pub(crate) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|cx| {
            let mut streams = self.0.iter_mut();
            let ready = streams
                .find_map(|(signal, stream)| stream.poll_recv(cx).is_ready().then_some(*signal));
            ready.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Records whether each of the [`KEYBOARD_SIGNALS`] came from the terminal or from a process, which
/// [`SignalReceiver`] does not report.
pub(super) struct KeyboardSignalTracker(SignalsInfo<WithRawSiginfo>);

impl KeyboardSignalTracker {
    pub(super) fn record() -> std::io::Result<KeyboardSignalTracker> {
        SignalsInfo::new(KEYBOARD_SIGNALS.map(Signal::as_raw)).map(KeyboardSignalTracker)
    }

    /// Returns whether a signal that has just arrived came from the terminal, and not from a
    /// process.
    pub(super) fn take(&mut self, signal: Signal) -> bool {
        if !KEYBOARD_SIGNALS.contains(&signal) {
            return false;
        }

        // `SignalReceiver` coalesces repeats of a signal into one, so consume all pending records
        // instead of stopping at the first match.
        let records = self.0.pending();
        records.filter(|info| info.si_signo == signal.as_raw() && info.si_code == SI_KERNEL).count()
            > 0
    }
}
