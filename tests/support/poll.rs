//! Waits for a condition instead of a fixed time.

use std::fmt::Debug;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use crate::process::Process;

/// The interval between two checks of a condition.
const INTERVAL: Duration = Duration::from_millis(10);

/// Calls `probe` until it returns `Ok`. Panics with its last error when `limit` has passed.
pub async fn until<T, E: Debug>(
    what: &str,
    limit: Duration,
    mut probe: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let end = Instant::now() + limit;
    loop {
        match probe().await {
            Ok(value) => return value,
            Err(answer) if Instant::now() > end => {
                panic!("not within {limit:?}: {what}; the last answer: {answer:?}")
            }
            Err(_) => tokio::time::sleep(INTERVAL).await,
        }
    }
}

/// Returns `Ok` if the condition `holds`, or else `Err(seen)`, which `until` prints at its
/// deadline.
pub fn ensure<E>(holds: bool, seen: E) -> Result<(), E> {
    if holds { Ok(()) } else { Err(seen) }
}

/// Waits for the end of a process.
pub async fn until_exit(process: &mut Process, limit: Duration) -> ExitStatus {
    let end = Instant::now() + limit;
    loop {
        if let Some(status) = process.exit_status() {
            return status;
        }
        let id = process.id();
        let output = process.output();
        assert!(Instant::now() < end, "process {id} still runs after {limit:?}:\n{output}");
        tokio::time::sleep(INTERVAL).await;
    }
}
