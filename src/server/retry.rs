//! Retries a blocking operation for a limited time, such as taking a port or a lock that an exiting
//! process still holds.

use std::thread::sleep;
use std::time::{Duration, Instant};

/// The maximum number of retries. They are spread evenly over the timeout.
const MAX_RETRIES: u32 = 40;

/// Repeats `attempt` until it succeeds or `timeout` has elapsed, and returns its last result.
pub(super) fn retry<T, E>(timeout: Duration, attempt: impl Fn() -> Result<T, E>) -> Result<T, E> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < timeout => sleep(timeout / MAX_RETRIES),
            result => return result,
        }
    }
}
