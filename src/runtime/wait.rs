//! Provides primitives for waiting within one executor (a thread that runs async tasks): a signal
//! flag, a timeout, and access to the current task's waker.

use std::cell::{Cell, RefCell};
use std::future::{Future, poll_fn};
use std::task::{Poll, Waker};
use std::time::Duration;

use futures_lite::future::or;

use super::AsyncTimer;

/// A flag for one waiter. It stays raised until the waiter sees it, so no event is missed.
#[derive(Debug, Default)]
pub(crate) struct WakeSignal {
    raised: Cell<bool>,
    waiter: RefCell<Option<Waker>>,
}

impl WakeSignal {
    /// Raises the flag and wakes the waiter, if there is one.
    pub(crate) fn raise(&self) {
        self.raised.set(true);
        let waiter = self.waiter.borrow_mut().take();
        if let Some(waker) = waiter {
            waker.wake();
        }
    }

    /// Lowers the flag without waiting.
    pub(crate) fn lower(&self) {
        self.raised.set(false);
    }

    /// Waits until the flag is raised, then lowers it.
    pub(crate) async fn wait(&self) {
        poll_fn(|cx| {
            if self.raised.take() {
                return Poll::Ready(());
            }
            *self.waiter.borrow_mut() = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }
}

/// Returns the waker with which the caller is polled.
pub(crate) async fn current_waker() -> Waker {
    poll_fn(|cx| Poll::Ready(cx.waker().clone())).await
}

/// Returns the result of `work`, or `None` if it takes longer than `limit`. `work` is then dropped.
pub(crate) async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let expiry = async {
        AsyncTimer::new(limit).await;
        None
    };
    or(async { Some(work.await) }, expiry).await
}
