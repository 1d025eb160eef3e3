//! The io_uring back end: a glommio executor.

use std::cell::Cell;
use std::mem::ManuallyDrop;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;
use std::{fs, io};

use glommio::io::DmaFile;
use glommio::{
    Latency, LocalExecutor, LocalExecutorBuilder, PoolPlacement, Shares, TaskQueueHandle,
};
use io_uring::{IoUring, Probe};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::{DupFlags, dup3};

use super::{DISK_THREADS, Priority, Timer, sleep};

/// The longest time for which an executor runs tasks before it looks for new I/O.
const IO_INTERVAL: Duration = Duration::from_millis(15);
/// The I/O buffers of an executor. glommio pins them three times, and its default is 10 MiB.
const IO_MEMORY_BYTES: usize = 2 << 20;
/// The longest sleep of an executor that waits for a disk thread.
const WAKE_INTERVAL: Duration = Duration::from_millis(10);

thread_local! {
    /// The task queues of this thread's executor, by priority.
    static QUEUES: Cell<[TaskQueueHandle; Priority::ALL.len()]> = Cell::default();
}

/// Makes each of the three system calls of io_uring once. glommio panics if one is denied.
///
/// # Errors
/// When this process cannot use io_uring.
pub(crate) fn probe() -> io::Result<()> {
    let ring = IoUring::new(8)?;
    ring.submitter().register_probe(&mut Probe::new())?;
    ring.submit().map(drop)
}

pub(super) fn executor() -> io::Result<LocalExecutor> {
    probe()?;
    let builder = LocalExecutorBuilder::default()
        .blocking_thread_pool_placement(PoolPlacement::Unbound(DISK_THREADS))
        .preempt_timer(IO_INTERVAL)
        .io_memory(IO_MEMORY_BYTES);
    builder.make().map_err(|error| io::Error::other(error.to_string()))
}

pub(super) fn run<T>(executor: &LocalExecutor, main: impl Future<Output = T>) -> T {
    sleep::run_bounded(executor, async {
        QUEUES.set(Priority::ALL.map(|priority| match priority {
            // glommio gives its default queue 1000 shares.
            Priority::Consensus => TaskQueueHandle::default(),
            Priority::Clients | Priority::Handshakes => glommio::executor().create_task_queue(
                Shares::Static(priority.shares().into()),
                Latency::NotImportant,
                &format!("{priority:?}"),
            ),
        }));
        main.await
    })
}

pub(super) fn queue(priority: Priority) -> TaskQueueHandle {
    QUEUES.get()[priority as usize]
}

pub(super) async fn unblock<T: Send + 'static>(call: impl FnOnce() -> T + Send + 'static) -> T {
    // glommio can miss a wake by another thread while the executor falls asleep. The timer has a
    // task of its own, because glommio keeps a waker for each poll of the call.
    let _waking = glommio::spawn_local(async {
        loop {
            Timer::new(WAKE_INTERVAL).await;
        }
    });
    glommio::executor().spawn_blocking(call).await
}

/// Returns a handle that writes `file` through the ring.
///
/// glommio cannot adopt a descriptor. When it opens a file itself, it inspects minor 0 of the
/// device's major number, which may be another disk or a partition: it then takes a wrong sector
/// size, polls a device that cannot be polled, or panics. So glommio opens a file in memory, for
/// which it inspects no device, and `file` replaces that descriptor.
#[allow(unsafe_code, reason = "glommio exposes only the number of its descriptor")]
pub(super) async fn adopt(file: &fs::File) -> io::Result<DmaFile> {
    // glommio looks this path up, and panics on any error but its absence.
    fs::exists("/sys/dev/block/0:0")?;
    let placeholder = memfd_create("placeholder", MemfdFlags::CLOEXEC)?;
    let handle = DmaFile::open(format!("/proc/self/fd/{}", placeholder.as_raw_fd())).await?;
    // SAFETY: `handle` keeps the descriptor open, has no request in flight, and alone closes it.
    let mut descriptor = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(handle.as_raw_fd()) });
    dup3(file, &mut descriptor, DupFlags::CLOEXEC)?;
    Ok(handle)
}
