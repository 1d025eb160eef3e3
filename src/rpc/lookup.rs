//! Runs name lookups, which block for seconds when the name servers are down.
//!
//! Each lookup gets its own thread. On the small thread pool for disk I/O, blocked lookups would
//! delay writes.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::oneshot;

/// The most concurrent lookups: enough for one per peer, and some for the seeds (the configured
/// addresses through which a server finds its cluster).
const MAX_LOOKUPS: usize = 64;

static RUNNING: AtomicUsize = AtomicUsize::new(0);

/// Counts a running lookup until it is dropped.
struct LookupPermit(&'static AtomicUsize);

impl LookupPermit {
    fn acquire(running: &'static AtomicUsize) -> Option<LookupPermit> {
        // The permit is created first, so that its `Drop` undoes the increment if the limit is
        // reached.
        let permit = LookupPermit(running);
        (running.fetch_add(1, Ordering::Relaxed) < MAX_LOOKUPS).then_some(permit)
    }
}

impl Drop for LookupPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs `lookup` on its own thread. Returns `None` if too many lookups are running, or no thread
/// can be started.
pub(crate) async fn on_a_thread<T: Send + 'static>(
    lookup: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let permit = LookupPermit::acquire(&RUNNING)?;
    let (sender, receiver) = oneshot::channel();
    let run = move || {
        let result = lookup();
        drop(permit);
        // The send fails if the caller has stopped waiting, which is harmless.
        let _ = sender.send(result);
    };
    std::thread::Builder::new().name("mokv-lookup".to_owned()).spawn(run).ok()?;
    receiver.await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lookup_is_answered_from_its_thread() {
        assert_eq!(on_a_thread(|| 7).await, Some(7));
    }

    #[test]
    fn a_lookup_above_the_limit_is_rejected_until_another_ends() {
        static OF_THIS_TEST: AtomicUsize = AtomicUsize::new(0);
        let acquire = || LookupPermit::acquire(&OF_THIS_TEST);
        let mut places: Vec<_> =
            (0..MAX_LOOKUPS).map(|_| acquire().expect("there is room")).collect();
        assert!(acquire().is_none());
        assert!(acquire().is_none(), "a refused lookup takes no place");
        places.pop();
        assert!(acquire().is_some());
    }
}
