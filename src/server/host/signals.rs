//! Handles SIGTERM and SIGINT: the first signal stops the server gracefully, and the second stops
//! it at once.

use std::io::{self, IsTerminal};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

use crate::server::shared::{ServerPhase, SharedServerState};

/// Watches for SIGTERM and SIGINT on a separate thread. The second signal calls `exit`.
pub(crate) fn watch(shared: Arc<SharedServerState>, exit: fn(i32) -> !) -> io::Result<()> {
    // Ignore SIGHUP without a terminal, where it is meant as a reload request. If it terminated the
    // server, systemd would treat that as a clean exit.
    if !io::stdin().is_terminal() && !io::stderr().is_terminal() {
        signal_hook::flag::register(SIGHUP, Arc::default())?;
    }

    let mut signals = Signals::new([SIGTERM, SIGINT])?;
    let watch = move || {
        let mut signals = signals.forever();
        signals.next();
        tracing::info!("stopping: handing leadership over and draining");
        shared.is_signalled.store(true, Ordering::Relaxed);
        shared.enter(ServerPhase::Draining);
        if let Some(signal) = signals.next() {
            tracing::warn!("second signal: stopping at once");
            // Exiting at once is safe, because acknowledged writes are durable. The exit code
            // follows the shell convention.
            exit(128 + signal);
        }
    };
    std::thread::Builder::new().name("mokv-signals".to_owned()).spawn(watch)?;
    Ok(())
}
