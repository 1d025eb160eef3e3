//! Keeps a copy of the keys below `config/`: `cargo run -p mokv-client --example watch -- 127.0.0.1:8400`.

#![allow(clippy::print_stdout, reason = "the examples show what they do")]

use std::collections::BTreeMap;
use std::env;

use mokv_client::etcdserverpb::{RangeRequest, WatchCreateRequest};
use mokv_client::{Client, Error, Options, WatchError, prefix_end};

const PREFIX: &[u8] = b"config/";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".to_owned());
    let client = Client::connect([endpoint], Options::default()).await?;
    loop {
        follow(&client).await?;
    }
}

/// Reads the keys, and applies their changes until the watch falls behind a compaction.
async fn follow(client: &Client) -> Result<(), Error> {
    let all =
        RangeRequest { key: PREFIX.into(), range_end: prefix_end(PREFIX), ..Default::default() };
    let found = client.range(all.clone()).await?;
    let mut copy: BTreeMap<_, _> = found.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
    let start_revision = found.header.unwrap_or_default().revision + 1;
    let request = WatchCreateRequest {
        key: all.key,
        range_end: all.range_end,
        start_revision,
        ..Default::default()
    };
    let mut watch = client.watch(request).await?;
    loop {
        println!("{copy:?}");
        match watch.next().await {
            Ok(events) => {
                for kv in events.into_iter().filter_map(|event| event.kv) {
                    // A delete has version 0.
                    match kv.version {
                        0 => copy.remove(&kv.key),
                        _ => copy.insert(kv.key, kv.value),
                    };
                }
            }
            Err(WatchError::Interrupted(error)) => println!("the copy may be old: {error}"),
            Err(WatchError::Compacted { .. }) => return Ok(()),
            Err(WatchError::Refused(error)) => return Err(error),
        }
    }
}
