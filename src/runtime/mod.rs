//! The single-threaded async runtime: tasks, timers, sockets and files, on io_uring or on epoll.
//!
//! ```text
//!              io_uring                          epoll (tokio)
//!   tasks      glommio's queues, by CPU share    run queues with time slices
//!   sockets    readiness through the ring        readiness through epoll
//!   files      direct writes through the ring    direct writes on a disk thread
//! ```
//!
//! [`block_on`] makes the current thread an executor. Everything else in this module must be called
//! on an executor, and uses that executor's back end. io_uring is the optimized back end. epoll is
//! the fallback where io_uring is denied, as in a default container.

mod epoll;
mod file;
pub(crate) mod inherited;
mod net;
pub mod private;
mod readiness;
mod ring;
mod task;
mod uring;
pub(crate) mod wait;

use std::io;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use nix::sched::{CpuSet, sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

pub(crate) use file::{DirectFile, submit_writes};
pub use net::{
    DetachedSocket, PortSharing, StreamAddress, StreamListener, StreamSocket, UdpSocket,
    bind_ip_socket,
};
pub use task::AsyncTimer;
pub(crate) use task::{
    TaskHandle, TaskPriority, every, spawn, spawn_with_priority, unblock, yield_if_needed,
    yield_to_io,
};
pub(crate) use uring::probe as probe_uring;

/// The number of threads per executor for blocking calls. There are several, so that syncing a
/// snapshot does not delay a log write.
const DISK_THREADS: usize = 4;

/// True once any thread of this process has been pinned to a core.
static HAS_PINNED: AtomicBool = AtomicBool::new(false);

/// The kernel interface for sockets and files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, strum::Display, strum::VariantArray)]
#[strum(serialize_all = "lowercase")]
pub enum IoBackend {
    /// io_uring if the process may use it, and otherwise epoll.
    #[default]
    Auto,
    /// io_uring.
    Uring,
    /// epoll, with threads for the disk.
    Epoll,
}

/// Runs `main`, and the tasks that it spawns, on this thread until `main` ends.
///
/// # Errors
/// When the executor cannot be created.
pub fn block_on<T>(io: IoBackend, main: impl Future<Output = T>) -> io::Result<T> {
    tracing::trace!(%io, "starting an executor");
    if io != IoBackend::Epoll {
        match ring::RingFeatures::detect().and_then(uring::UringExecutor::new) {
            Ok(executor) => {
                let disk_threads = with_disk_threads().build()?;
                let _entered = disk_threads.enter();
                return Ok(executor.run(main));
            }
            Err(error) if io == IoBackend::Uring => return Err(error),
            Err(error) => {
                static REPORTED: Once = Once::new();
                REPORTED.call_once(|| tracing::warn!(%error, "cannot use io_uring; using epoll"));
            }
        }
    }
    epoll::run(main)
}

/// Returns a builder of tokio's pool for blocking calls, which both back ends use.
fn with_disk_threads() -> tokio::runtime::Builder {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    builder.max_blocking_threads(DISK_THREADS).thread_name("mokv-disk");
    builder.on_thread_start(unpin);
    builder
}

/// Restricts this thread to one core.
pub(crate) fn pin(core: usize) -> nix::Result<()> {
    let mut cores = CpuSet::new();
    cores.set(core)?;
    sched_setaffinity(Pid::from_raw(0), &cores)?;
    HAS_PINNED.store(true, Ordering::Relaxed);
    Ok(())
}

/// Lets this thread run on all cores of the process. A new thread inherits the CPU affinity of its
/// parent, which may be pinned to one core.
pub(crate) fn unpin() {
    // A seccomp filter may kill a process that sets its CPU affinity. Only make the call if an
    // earlier `pin` has shown that it is allowed.
    if !HAS_PINNED.load(Ordering::Relaxed) {
        return;
    }
    let _ = sched_getaffinity(Pid::this())
        .and_then(|cores| sched_setaffinity(Pid::from_raw(0), &cores));
}

#[cfg(test)]
mod tests;
