//! Bounds each sleep of a glommio executor.
//!
//! If its thread loses the CPU just after it has polled for I/O, glommio 0.9 sleeps although tasks can
//! run, until the next timer or completion. So a task keeps timers armed. Before that task has run,
//! the executor must not sleep at all: build.rs makes the linker redirect liburing's wait to this file.
#![allow(unsafe_code, reason = "the wrapped function belongs to a C library")]

use std::cell::Cell;
use std::ffi::{c_int, c_uint, c_void};
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_lite::FutureExt;
use glommio::LocalExecutor;
use glommio::timer::Timer;
use rustix::io::Errno;

const MAX_SLEEP: Duration = Duration::from_millis(100);

thread_local! {
    /// The number of refused sleeps, while no timer is armed.
    static REFUSED: Cell<Option<u64>> = const { Cell::new(None) };
}

unsafe extern "C" {
    fn __real_io_uring_wait_cqes(
        ring: *mut c_void,
        completion: *mut c_void,
        count: c_uint,
        timeout: *const c_void,
        signals: *const c_void,
    ) -> c_int;
}

pub(super) fn run_bounded<T>(executor: &LocalExecutor, main: impl Future<Output = T>) -> T {
    REFUSED.set(Some(0));
    executor.run(async {
        let _waking = glommio::spawn_local(keep_waking());
        main.await
    })
}

async fn keep_waking() {
    REFUSED.set(None);
    loop {
        // This task may be among those that do not run, so it also arms later timers.
        let mut timers = [1, 2, 4, 16, 64, 1024].map(|factor| Timer::new(MAX_SLEEP * factor));
        poll_fn(|cx| match timers.iter_mut().any(|timer| timer.poll(cx).is_ready()) {
            true => Poll::Ready(()),
            false => Poll::Pending,
        })
        .await;
    }
}

/// Waits for completions, or returns as if interrupted while no timer is armed.
///
/// # Safety
///
/// The pointers are those that `io_uring_wait_cqes` requires.
#[unsafe(no_mangle)]
unsafe extern "C" fn __wrap_io_uring_wait_cqes(
    ring: *mut c_void,
    completion: *mut c_void,
    count: c_uint,
    timeout: *const c_void,
    signals: *const c_void,
) -> c_int {
    if let Some(refused) = REFUSED.get() {
        REFUSED.set(Some(refused + 1));
        return -Errno::INTR.raw_os_error();
    }
    // SAFETY: the arguments are the caller's.
    unsafe { __real_io_uring_wait_cqes(ring, completion, count, timeout, signals) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::skip;

    #[test]
    fn an_executor_continues_after_a_refused_sleep() {
        skip::unless!(skip::io_uring());
        run_bounded(&LocalExecutor::default(), async {
            assert_eq!(REFUSED.replace(Some(0)), None);
            for _ in 0..1000 {
                Timer::new(Duration::from_micros(200)).await;
                if REFUSED.get() > Some(0) {
                    return;
                }
            }
            panic!("the linker did not redirect glommio's wait");
        });
    }
}
