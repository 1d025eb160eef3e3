//! Writes while members fail: `cargo run --example retry -- 127.0.0.1:8400`.
//!
//! The client never repeats a write whose outcome is unknown: another client may have written the
//! key since. This program may repeat it, because no other client writes its keys.

#![allow(clippy::print_stdout, reason = "the examples show what they do")]

use std::env;
use std::time::Duration;

use mokv_client::{Client, Error, Options};

const PAUSE: Duration = Duration::from_millis(100);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".to_owned());
    let client = Client::connect([endpoint], Options::default()).await?;
    for number in 0..100 {
        let key = format!("job/{number}");
        loop {
            match client.set(key.clone(), "queued").await {
                Ok(revision) => break println!("{key}: revision {revision}"),
                Err(error @ (Error::Unavailable { .. } | Error::OutcomeUnknown { .. })) => {
                    eprintln!("{key}: {error}; trying again");
                    tokio::time::sleep(PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}
