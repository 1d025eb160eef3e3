//! Provides the parts of access control that the sans-I/O service cannot do itself: running bcrypt
//! on a thread pool, reading the wall clock, and logging.

use std::cell::Cell;
use std::sync::{Arc, Mutex, mpsc};
use std::time::{SystemTime, UNIX_EPOCH};
use std::{io, thread};

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use tokio::sync::oneshot;

use super::host::seccomp;
use crate::service::{AuthJob, AuthJobResult, ClientService};

/// The nice increment of the bcrypt threads. A bcrypt thread that shares a core with a busy
/// executor (a thread that serves clients) gets a quarter of that core's time.
const NICENESS: i32 = 5;

/// The thread pool that runs bcrypt. The service submits at most one job per thread at a time.
#[derive(Clone)]
pub(super) struct BcryptPool(mpsc::Sender<(AuthJob, oneshot::Sender<AuthJobResult>)>);

impl BcryptPool {
    /// Returns the size of the pool: one thread per four cores, at least one and at most four.
    pub(super) fn thread_count() -> usize {
        thread::available_parallelism().map_or(1, |cores| cores.get() / 4).clamp(1, 4)
    }

    /// Starts the threads. Must not be called on an executor, because the threads would inherit its
    /// CPU affinity.
    pub(super) fn start(thread_count: usize) -> io::Result<BcryptPool> {
        let (sender, jobs) = mpsc::channel::<(AuthJob, oneshot::Sender<AuthJobResult>)>();
        let jobs = Arc::new(Mutex::new(jobs));
        // Hardened systemd units usually forbid `nice` with a seccomp filter. Testing whether the
        // call is allowed would leave a SIGSYS in the kernel log at each start, so `nice` is
        // skipped under any seccomp filter of systemd.
        let may_renice = !seccomp::may_kill();
        for jobs in std::iter::repeat_n(jobs, thread_count) {
            thread::Builder::new().name("mokv-bcrypt".to_owned()).spawn(move || {
                // On Linux, `nice` affects only the calling thread. If it fails, hashing just
                // competes more with the executors.
                if may_renice {
                    let _ = rustix::process::nice(NICENESS);
                }

                let next = || jobs.lock().ok()?.recv().ok();
                while let Some((job, result)) = next() {
                    let mut random = [0; 48];
                    SystemRandom::new().fill(&mut random).expect("the system has randomness");
                    // The receiver is gone if the server is stopping.
                    let _ = result.send(job.run(random));
                }
            })?;
        }
        Ok(BcryptPool(sender))
    }

    /// Runs a job on one of the threads.
    pub(super) async fn run(&self, job: AuthJob) -> AuthJobResult {
        let (sender, result) = oneshot::channel();
        self.0.send((job, sender)).expect("the threads run as long as the server");
        result.await.expect("a job does not panic")
    }
}

/// Keeps the service's wall clock up to date, and logs when access control is turned on or off.
pub(super) struct AuthMonitor {
    /// The name of the command-line flag that makes the peer port require certificates. It is named
    /// in the warning that access control is on while anyone can still reach the data through the
    /// peer port. `None` if the port already requires certificates, so that no warning is due.
    peer_ca_flag: Option<&'static str>,
    was_enabled: Cell<bool>,
}

impl AuthMonitor {
    pub(super) fn new(peer_ca_flag: Option<&'static str>) -> AuthMonitor {
        AuthMonitor { peer_ca_flag, was_enabled: Cell::new(false) }
    }

    /// Passes the current Unix time to `service`, which needs it to expire auth tokens, and logs if
    /// access control was turned on or off. Must be called before the first client call is served,
    /// and then periodically.
    pub(super) fn observe(&self, service: &mut ClientService, now_ms: u64) {
        let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        service.set_wall_clock(unix_time.as_millis() as u64, now_ms);

        let enabled = service.replica().store().auth().is_enabled();
        if !service.replica().has_caught_up() || self.was_enabled.replace(enabled) == enabled {
            return;
        }

        tracing::info!(enabled, "access control");
        if enabled && let Some(flag) = self.peer_ca_flag {
            tracing::warn!(
                "access control is on, but the peer port is open: without TLS between members, \
                 anyone who reaches it can read and change all data; see {flag}"
            );
        }
    }
}
