//! Tracks which streams of a connection were woken and can make progress, so that the connection
//! need not poll its idle watches.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Wake, Waker};

/// The queue of a connection's woken streams, oldest first. Only one thread uses it, but it has a
/// lock because a waker must be `Sync`.
pub(super) struct ReadyStreams {
    connection: Waker,
    woken: Mutex<VecDeque<Arc<StreamWaker>>>,
}

/// The waker of one stream. It queues the stream at most once, however often it is woken.
struct StreamWaker {
    /// The number that identifies the stream's call within its connection.
    token: u64,
    is_queued: AtomicBool,
    streams: Weak<ReadyStreams>,
}

impl ReadyStreams {
    pub(super) fn new(connection: Waker) -> Arc<ReadyStreams> {
        Arc::new(ReadyStreams { connection, woken: Mutex::default() })
    }

    /// Returns a waker that queues `token`, and wakes the connection.
    pub(super) fn waker(self: &Arc<Self>, token: u64) -> Waker {
        Arc::new(StreamWaker { token, is_queued: false.into(), streams: Arc::downgrade(self) })
            .into()
    }

    pub(super) fn len(&self) -> usize {
        self.woken().len()
    }

    pub(super) fn pop(&self) -> Option<u64> {
        let stream = self.woken().pop_front()?;
        stream.is_queued.store(false, Relaxed);
        Some(stream.token)
    }

    fn woken(&self) -> MutexGuard<'_, VecDeque<Arc<StreamWaker>>> {
        self.woken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Wake for StreamWaker {
    fn wake(self: Arc<Self>) {
        if !self.is_queued.swap(true, Relaxed)
            && let Some(streams) = self.streams.upgrade()
        {
            streams.woken().push_back(self);
            streams.connection.wake_by_ref();
        }
    }
}
