//! Waits for a port or a lock that an exiting process still holds.

use std::thread::sleep;
use std::time::{Duration, Instant};

/// The most times that a failed attempt is repeated.
const MAX_RETRIES: u32 = 40;

/// Repeats `attempt` until it succeeds, or still fails after `patience`.
pub(super) fn retry<T, E>(patience: Duration, attempt: impl Fn() -> Result<T, E>) -> Result<T, E> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < patience => sleep(patience / MAX_RETRIES),
            settled => return settled,
        }
    }
}
