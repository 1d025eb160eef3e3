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
    /// Set once this server was removed from its cluster. The server first finishes its open calls,
    /// and then reads this value to record the removal in the data directory.
    pub(super) shutdown_reason: OnceLock<ShutdownReason>,
    /// True once a signal has asked the process to stop.
    pub(super) is_signalled: AtomicBool,
    /// The IP addresses of this machine to which the host name in `bind-addr` resolves, and on
    /// which the client and peer ports listen. A background thread updates them when DNS changes.
    pub(super) own_addresses: HostAddresses,
    /// The requests and results of `mokv recover`, the command that forces a new cluster from this
    /// member's data after the loss of a majority.
    pub(super) recovery: RecoveryHandoff,
    /// One token for each [`ServerPhase`], used as a one-time signal that any thread can wait for.
    /// A cancelled token means that the server has reached that phase or a later one.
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

    /// Returns whether a server that was removed from its cluster exits or restarts to join again,
    /// once its open calls have finished. Returns `None` if it was not removed, or if a signal has
    /// asked it to stop, which takes precedence.
    pub(super) fn after_removal(&self) -> Option<&AfterRemoval> {
        match self.shutdown_reason.get()? {
            ShutdownReason::Removed(after) if !self.is_signalled.load(Ordering::Relaxed) => {
                Some(after)
            }
            _ => None,
        }
    }

    /// Returns the request of `mokv recover` to force a new cluster, for which this process must
    /// restart once its open calls have finished. Returns `None` if there is none, or if a signal
    /// has asked the process to stop instead.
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

/// The result of the dry run of `mokv recover`: a description of the new cluster for the operator
/// to confirm, or the reason why none may be forced from this member.
type RecoveryPlanResult = Result<RecoveryPlan, RecoveryBlocker>;

/// The state of a running `mokv recover`, which forces a new cluster from this member's data. Three
/// parties share it: the thread that talks to the command, the replica's thread, which does the dry
/// run, and the startup code, which creates the new cluster after a restart.
#[derive(Debug, Default)]
pub(super) struct RecoveryHandoff {
    /// The channel on which the replica's thread sends the result of a dry run to the thread that
    /// talks to `mokv recover`. It is `Some` only while that thread waits for one.
    waiter: Mutex<Option<mpsc::Sender<RecoveryPlanResult>>>,
    /// The operator's confirmed request to force a new cluster. Once it is set, the server finishes
    /// its open calls, and restarts to execute the request.
    pub(super) order: OnceLock<RecoveryOrder>,
    /// True once `mokv recover` has reconnected to the restarted server. The startup forces the new
    /// cluster only then, so that it does not happen after the operator has ended the command.
    pub(super) is_awaited: AtomicBool,
    /// The result that the startup leaves for `mokv recover`: the revision at which the forced new
    /// cluster begins, or the reason why no cluster was forced.
    pub(super) outcome: OnceLock<Result<Revision, String>>,
}

impl RecoveryHandoff {
    /// Asks the replica's thread for a dry run of `mokv recover`, which checks whether a new
    /// cluster may be forced from this member. Returns the channel on which the result will arrive.
    pub(super) fn request_plan(&self) -> mpsc::Receiver<RecoveryPlanResult> {
        let (sender, receiver) = mpsc::channel();
        *self.waiter.lock().expect("a panic ends the process") = Some(sender);
        receiver
    }

    /// Continues the dry run of `mokv recover`, if one was requested, by calling `plan`. Sends the
    /// result to the thread that requested it. `plan` returns `None` while it still waits for the
    /// peers, and the request then stays pending for the next call.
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
