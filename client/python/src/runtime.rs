//! The tokio runtime of this process, and the rule for what a forked child inherits.
//!
//! A child has a copy of its parent's runtime, but not the thread. Locks in that copy may be held
//! forever, and its sockets and epoll instance are shared with the parent. So the child must not
//! use or even drop anything that belongs to it. The child leaks all of that, and starts its own.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{io, mem, thread};

use pyo3::prelude::*;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::yield_now;
use tokio::time::timeout;

/// The longest time for which the exit of the interpreter waits for the release of locks.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

/// Locked only with the GIL held. A fork needs the GIL too, so a child finds this unlocked.
static CURRENT: Mutex<Option<&'static ProcessRuntime>> = Mutex::new(None);

pub(crate) struct ProcessRuntime {
    pub(crate) tokio: Runtime,
    /// Has a receiver for each task that is joining or leaving the queue of a lock.
    pub(crate) releases: watch::Sender<()>,
    has_thread: AtomicBool,
    is_inherited: AtomicBool,
}

impl ProcessRuntime {
    pub(crate) fn current(_: Python<'_>) -> io::Result<&'static ProcessRuntime> {
        let mut current = lock(&CURRENT);
        if let Some(runtime) = *current {
            return Ok(runtime);
        }

        let runtime = ProcessRuntime {
            tokio: Builder::new_current_thread().enable_all().build()?,
            releases: watch::Sender::new(()),
            has_thread: AtomicBool::new(false),
            is_inherited: AtomicBool::new(false),
        };
        Ok(*current.insert(Box::leak(Box::new(runtime))))
    }

    /// Starts the thread, unless it runs. That is left to the first request, so that a server which
    /// creates a client and then forks its workers has no thread at the fork.
    pub(crate) fn start(&'static self, _: Python<'_>) -> io::Result<()> {
        if !self.has_thread.load(Relaxed) {
            let drive = || self.tokio.block_on(pending::<()>());
            thread::Builder::new().name("mokv".to_owned()).spawn(drive)?;
            self.has_thread.store(true, Relaxed);
        }
        Ok(())
    }
}

/// A value that belongs to the runtime of one process. A forked child cannot reach it, and leaks
/// it. Otherwise it is dropped in the context of its runtime, where a destructor can spawn tasks.
pub(crate) struct ProcessLocal<T> {
    pub(crate) runtime: &'static ProcessRuntime,
    value: Option<T>,
}

impl<T> ProcessLocal<T> {
    pub(crate) fn new(runtime: &'static ProcessRuntime, value: T) -> ProcessLocal<T> {
        ProcessLocal { runtime, value: Some(value) }
    }

    pub(crate) fn get(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| !self.is_inherited())
    }

    pub(crate) fn get_mut(&mut self) -> Option<&mut T> {
        if self.is_inherited() { None } else { self.value.as_mut() }
    }

    pub(crate) fn take(&mut self) -> Option<T> {
        if self.is_inherited() { None } else { self.value.take() }
    }

    pub(crate) fn is_inherited(&self) -> bool {
        self.runtime.is_inherited.load(Relaxed)
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        let Some(value) = self.value.take() else { return };
        if self.is_inherited() {
            mem::forget(value);
        } else {
            let _context = self.runtime.tokio.enter();
            drop(value);
        }
    }
}

/// Marks the runtime as the parent's. Python calls it in the child of each fork.
#[pyfunction]
pub(crate) fn forget_runtime() {
    if let Some(runtime) = lock(&CURRENT).take() {
        runtime.is_inherited.store(true, Relaxed);
    }
}

/// Waits briefly for the releases that have begun. Python calls it at exit, so that a waiter that
/// Ctrl-C has interrupted does not block the queue of its lock until its lease expires.
#[pyfunction]
pub(crate) fn finish_releases(py: Python<'_>) {
    let current = *lock(&CURRENT);
    let Some(runtime) = current.filter(|runtime| runtime.has_thread.load(Relaxed)) else { return };

    let finished = runtime.tokio.spawn(async {
        // Lets the tasks that were just stopped begin their releases.
        yield_now().await;
        let _ = timeout(EXIT_TIMEOUT, runtime.releases.closed()).await;
    });
    let _ = py.detach(|| runtime.tokio.handle().block_on(finished));
}

/// Locks a mutex, even after a panic. Python continues after one, and each critical section of this
/// crate leaves its data valid.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
