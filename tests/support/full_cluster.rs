//! Fills a cluster until it rejects puts, and waits until it accepts them again.

use std::time::Duration;

use mokv_client::{Client, Error};

use crate::poll;

pub const VALUE_BYTES: usize = 64 << 10;
/// The number of writes that may fail for other reasons than a full disk.
const MAX_FAILURES: u32 = 8;
/// The time limit for servers to use disk space that was freed.
const RECOVERY_LIMIT: Duration = Duration::from_secs(30);

/// Puts keys from the number `first` on until a put is rejected for lack of the resource `what`.
/// Returns the number of that key.
pub async fn fill(client: &Client, first: u64, what: &str) -> u64 {
    let mut key = first;
    let mut failures = 0;
    loop {
        match client.set(key.to_string(), vec![0; VALUE_BYTES]).await {
            Ok(_) => key += 1,
            Err(Error::Other { code, message }) => {
                assert!(code == "RESOURCE_EXHAUSTED" && message.contains(what), "{message}");
                return key;
            }
            // Tolerate a few other errors, because on a busy machine the leader may change.
            Err(error) => {
                failures += 1;
                assert!(failures < MAX_FAILURES, "value {key}: {error}");
            }
        }
    }
}

pub async fn wait_for_space(client: &Client) {
    poll::until("values are taken again", RECOVERY_LIMIT, async || {
        client.set("0", vec![0; VALUE_BYTES]).await
    })
    .await;
}
