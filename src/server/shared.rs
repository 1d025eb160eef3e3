//! The state that the executors share with the threads for signals and for `mokv recover`.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::replica::startup::{AfterRemoval, Ending};
use crate::replica::{Objection, RecoveryOrder, RecoveryPlan};
use crate::rpc::HostAddresses;
use crate::service::Probe;
use crate::types::Revision;

/// The interval at which an executor polls this state while the server starts or stops.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The replica's executor counts as hung if it has not run for this long.
const MAX_UNRESPONSIVE: Duration = Duration::from_secs(5);

/// The phase of the server's life. It only advances.
#[derive(Clone, Copy, Debug)]
pub(super) enum Phase {
    /// The server has loaded the store from the disk, and serves requests.
    Running,
    /// The server hands leadership over, sends its clients away, and answers the open calls.
    Draining,
    /// The replica's executor has ended.
    Stopped,
}

/// State that all executors share. Any thread may advance the phase.
#[derive(Debug, Default)]
pub(super) struct Shared {
    /// True while this server knows a leader and has applied up to it.
    pub(super) serving: AtomicBool,
    /// True while the alarm `CORRUPT` is raised.
    pub(super) corrupt: AtomicBool,
    /// Set once this server was removed from its cluster. It is recorded after the drain.
    pub(super) ending: OnceLock<Ending>,
    /// A signal has asked the process to end.
    pub(super) is_signalled: AtomicBool,
    /// The addresses of the server's name at which all ports listen.
    pub(super) own_addresses: HostAddresses,
    /// The state of `mokv recover`.
    pub(super) recovery: Handoff,
    /// By [`Phase`]. Each is cancelled when its phase or a later one begins.
    phases: [CancellationToken; 3],
    /// The last time when the replica's executor ran. `None` before it serves.
    seen_running: Mutex<Option<Instant>>,
}

impl Shared {
    /// Advances to `phase`. Does nothing if the server is in a later one.
    pub(super) fn enter(&self, phase: Phase) {
        self.phases[..=phase as usize].iter().for_each(CancellationToken::cancel);
    }

    /// Waits until the server is in `phase` or a later one.
    pub(super) async fn reaches(&self, phase: Phase) {
        self.phases[phase as usize].cancelled().await;
    }

    /// Returns whether the server is in `phase` or a later one.
    pub(super) fn has_reached(&self, phase: Phase) -> bool {
        self.phases[phase as usize].is_cancelled()
    }

    /// Returns the next step of a removed server after its drain. There is none if a signal has asked it to end.
    pub(super) fn after_removal(&self) -> Option<&AfterRemoval> {
        match self.ending.get()? {
            Ending::Removed(after) if !self.is_signalled.load(Ordering::Relaxed) => Some(after),
            _ => None,
        }
    }

    /// Returns the order with which this process starts again after its drain.
    pub(super) fn recovery_order(&self) -> Option<&RecoveryOrder> {
        if self.is_signalled.load(Ordering::Relaxed) { None } else { self.recovery.order.get() }
    }

    /// Notes that the replica's executor runs.
    pub(super) fn note_running(&self) {
        *self.seen_running.lock().expect("no code panics while it holds this lock") =
            Some(Instant::now());
    }

    /// Returns whether a health service is serving: never while the replica's executor hangs.
    pub(super) fn health(&self, probe: Probe) -> bool {
        let seen = *self.seen_running.lock().expect("no code panics while it holds this lock");
        let is_running = seen.is_some_and(|seen| seen.elapsed() < MAX_UNRESPONSIVE);
        is_running
            && match probe {
                Probe::Running => true,
                Probe::Ready => self.serving.load(Ordering::Relaxed),
                Probe::Intact => !self.corrupt.load(Ordering::Relaxed),
            }
    }
}

type Verdict = Result<RecoveryPlan, Objection>;

/// The values that pass between the thread of `mokv recover`, the start and the first executor.
#[derive(Debug, Default)]
pub(super) struct Handoff {
    /// The receiver of the next plan, while one is wanted.
    waiter: Mutex<Option<mpsc::Sender<Verdict>>>,
    /// The order for which this process drains.
    pub(super) order: OnceLock<RecoveryOrder>,
    /// The command waits for the result of the order with which this process has started.
    pub(super) is_awaited: AtomicBool,
    /// That result.
    pub(super) outcome: OnceLock<Result<Revision, String>>,
}

impl Handoff {
    /// Asks the first executor for a plan.
    pub(super) fn request_plan(&self) -> mpsc::Receiver<Verdict> {
        let (sender, receiver) = mpsc::channel();
        *self.waiter.lock().expect("a panic ends the process") = Some(sender);
        receiver
    }

    /// Calls `plan` if a command waits for that, and passes its verdict on.
    pub(super) fn poll(&self, plan: impl FnOnce() -> Option<Verdict>) {
        let mut waiter = self.waiter.lock().expect("a panic ends the process");
        if let Some(sender) = &*waiter
            && let Some(verdict) = plan()
        {
            // The command may have given up.
            let _ = sender.send(verdict);
            *waiter = None;
        }
    }
}
