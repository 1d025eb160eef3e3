//! Receives signals in the commands that run other processes.

use std::task::Poll;

use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

use super::exit::CliError;

/// The signals that a wrapper passes on to its command.
const FORWARDED: [Signal; 6] =
    [Signal::INT, Signal::TERM, Signal::HUP, Signal::QUIT, Signal::USR1, Signal::USR2];

/// Signals that no longer have their default action.
pub(super) struct Signals(Vec<(Signal, unix::Signal)>);

impl Signals {
    pub(super) fn new(signals: &[Signal]) -> Result<Signals, CliError> {
        let listen = |signal: &Signal| match unix::signal(SignalKind::from_raw(signal.as_raw())) {
            Ok(stream) => Ok((*signal, stream)),
            Err(error) => Err(CliError::Failed(format!("no signal handler: {error}"))),
        };
        signals.iter().map(listen).collect::<Result<_, _>>().map(Signals)
    }

    /// Receives the [`FORWARDED`] signals, except SIGHUP under `nohup`.
    pub(super) fn forwarded() -> Result<Signals, CliError> {
        let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
        let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
        let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or(0);
        let is_wanted = |it: &Signal| *it != Signal::HUP || mask & 1 << (it.as_raw() - 1) == 0;
        Signals::new(&FORWARDED.into_iter().filter(is_wanted).collect::<Vec<_>>())
    }

    pub(super) async fn next(&mut self) -> Signal {
        std::future::poll_fn(|cx| {
            let mut streams = self.0.iter_mut();
            let ready =
                streams.find_map(|(signal, it)| it.poll_recv(cx).is_ready().then_some(*signal));
            ready.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}
