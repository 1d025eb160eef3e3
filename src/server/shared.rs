//! The state that the executors share with each other, and with the threads for signals, health
//! probes and `mokv recover`.
//!
//! An executor is a single-threaded event loop. The first one runs the replica: Raft, gossip and
//! the store.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::replica::lifecycle::startup::{AfterRemoval, ShutdownReason};
use crate::replica::{RecoveryBlocker, RecoveryOrder, RecoveryPlan};
use crate::rpc::HostAddresses;
use crate::service::HealthProbe;
use crate::types::Revision;

/// The interval at which an executor polls this state while the server starts or stops.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The replica's executor counts as hung if it has not run for this long.
const MAX_UNRESPONSIVE: Duration = Duration::from_secs(5);

/// The phase of the server's life cycle. It only moves forward.
#[derive(Clone, Copy, Debug)]
pub(super) enum ServerPhase {
    /// The server has loaded the store from the disk, and serves requests.
    Running,
    /// The server transfers its leadership, rejects new calls so that clients try another member,
    /// and finishes the open calls.
    Draining,
    /// The replica's executor has ended.
    Stopped,
}

/// State that all executors share. Any thread may advance the phase.
#[derive(Debug, Default)]
pub(super) struct SharedServerState {
    /// True while this server has a leader and has caught up with it.
    pub(super) serving: AtomicBool,
    /// True while the alarm `CORRUPT` is raised.
    pub(super) corrupt: AtomicBool,
    /// Set once this server was removed from its cluster. The removal is recorded in the data
    /// directory after the drain.
    pub(super) shutdown_reason: OnceLock<ShutdownReason>,
    /// True once a signal has asked the process to stop.
    pub(super) is_signalled: AtomicBool,
    /// The IP addresses of the server's own host name. Every port listens on all of them.
    pub(super) own_addresses: HostAddresses,
    /// The state of `mokv recover`.
    pub(super) recovery: RecoveryHandoff,
    /// One token for each [`ServerPhase`]. A token is cancelled when its phase or a later one
    /// begins.
    phases: [CancellationToken; 3],
    /// The last time at which the replica's executor was seen running, for the liveness probe.
    /// `None` until it first reports.
    seen_running: Mutex<Option<Instant>>,
}

impl SharedServerState {
    /// Advances to `phase`. Does nothing if the server is in a later one.
    pub(super) fn enter(&self, phase: ServerPhase) {
        self.phases[..=phase as usize].iter().for_each(CancellationToken::cancel);
    }

    /// Waits until the server is in `phase` or a later one.
    pub(super) async fn wait_for_phase(&self, phase: ServerPhase) {
        self.phases[phase as usize].cancelled().await;
    }

    /// Returns whether the server is in `phase` or a later one.
    pub(super) fn has_reached(&self, phase: ServerPhase) -> bool {
        self.phases[phase as usize].is_cancelled()
    }

    /// Returns what a removed server does after its drain. Returns `None` if it was not removed, or
    /// if a signal has asked it to stop.
    pub(super) fn after_removal(&self) -> Option<&AfterRemoval> {
        match self.shutdown_reason.get()? {
            ShutdownReason::Removed(after) if !self.is_signalled.load(Ordering::Relaxed) => {
                Some(after)
            }
            _ => None,
        }
    }

    /// Returns the recovery for which this process must restart after its drain. A signal to stop
    /// cancels it.
    pub(super) fn recovery_order(&self) -> Option<&RecoveryOrder> {
        if self.is_signalled.load(Ordering::Relaxed) { None } else { self.recovery.order.get() }
    }

    /// Records that the replica's executor is responsive, for the health probes.
    pub(super) fn note_running(&self) {
        *self.seen_running.lock().expect("no code panics while it holds this lock") =
            Some(Instant::now());
    }

    /// Returns whether the health probe `probe` passes. All probes fail while the replica's
    /// executor hangs.
    pub(super) fn is_healthy(&self, probe: HealthProbe) -> bool {
        let seen = *self.seen_running.lock().expect("no code panics while it holds this lock");
        let is_running = seen.is_some_and(|seen| seen.elapsed() < MAX_UNRESPONSIVE);
        is_running
            && match probe {
                HealthProbe::Running => true,
                HealthProbe::Ready => self.serving.load(Ordering::Relaxed),
                HealthProbe::Intact => !self.corrupt.load(Ordering::Relaxed),
            }
    }
}

/// A recovery plan, or the reason why no recovery is possible.
type RecoveryPlanResult = Result<RecoveryPlan, RecoveryBlocker>;

/// The values that are exchanged between the thread that handles `mokv recover`, the startup code
/// and the first executor.
#[derive(Debug, Default)]
pub(super) struct RecoveryHandoff {
    /// The channel for the next recovery plan. It is set only while a request for a plan is
    /// pending.
    waiter: Mutex<Option<mpsc::Sender<RecoveryPlanResult>>>,
    /// The recovery that `mokv recover` has ordered. The process drains, and restarts to execute
    /// it.
    pub(super) order: OnceLock<RecoveryOrder>,
    /// True once `mokv recover` has reconnected after the restart, and waits for the result of its
    /// order.
    pub(super) is_awaited: AtomicBool,
    /// The result of the recovery: the revision at which the new cluster begins, or the reason why
    /// it was not executed.
    pub(super) outcome: OnceLock<Result<Revision, String>>,
}

impl RecoveryHandoff {
    /// Asks the first executor for a recovery plan, and returns the channel on which it will
    /// arrive.
    pub(super) fn request_plan(&self) -> mpsc::Receiver<RecoveryPlanResult> {
        let (sender, receiver) = mpsc::channel();
        *self.waiter.lock().expect("a panic ends the process") = Some(sender);
        receiver
    }

    /// Calls `plan` if a plan was requested, and sends its result to the requester. If `plan`
    /// returns `None`, the request stays pending.
    pub(super) fn poll(&self, plan: impl FnOnce() -> Option<RecoveryPlanResult>) {
        let mut waiter = self.waiter.lock().expect("a panic ends the process");
        if let Some(sender) = &*waiter
            && let Some(result) = plan()
        {
            // The receiver is gone if the request has timed out.
            let _ = sender.send(result);
            *waiter = None;
        }
    }
}
