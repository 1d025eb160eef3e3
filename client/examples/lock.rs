//! Writes a key under a lock: `cargo run --example lock -- 127.0.0.1:8400`.

#![allow(clippy::print_stdout, reason = "the examples show what they do")]

use std::env;
use std::time::Duration;

use mokv_client::{Candidate, Client, Error, Options, PutRequest, TxnRequest};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".to_owned());
    let client = Client::connect([endpoint], Options::default()).await?;

    let lock = client.lock("locks/report", Duration::from_secs(10)).await?;
    println!("holding {} with fencing revision {}", lock.key(), lock.revision());
    tokio::select! {
        () = lock.lost(Duration::from_secs(1)) => println!("stopped: the lock may be lost"),
        is_written = write_report(&client, &lock) => println!("written: {}", is_written?),
    }
    lock.release().await
}

/// The fence refuses the write if another client has the lock by the time that it arrives.
async fn write_report(client: &Client, lock: &Candidate) -> Result<bool, Error> {
    let request = TxnRequest::new().when(lock.fence()).then(PutRequest::new("report", "done"));
    Ok(client.txn(request).await?.succeeded)
}
