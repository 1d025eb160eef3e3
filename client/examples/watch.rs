//! Prints the changes below `config/`: `cargo run --example watch -- 127.0.0.1:8400`.

#![allow(clippy::print_stdout, reason = "the examples show what they do")]

use std::env;

use futures_util::StreamExt;
use mokv_client::{Client, Options, WatchError};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".to_owned());
    let client = Client::connect([endpoint], Options::default()).await?;
    let mut events = client.watch_prefix("config/").await?.into_stream();
    while let Some(event) = events.next().await {
        match event {
            Ok(event) => println!("{}: {:?}", event.key().escape_ascii(), event.value()),
            // The watch goes on, and misses nothing.
            Err(WatchError::Interrupted(error)) => println!("waiting for the cluster: {error}"),
            // `Client::cache` would read the keys again after a compaction.
            Err(end) => return Err(end.into()),
        }
    }
    Ok(())
}
