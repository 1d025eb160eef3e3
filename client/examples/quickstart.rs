//! Uses a key: `cargo run --example quickstart -- 127.0.0.1:8400`.

#![allow(clippy::print_stdout, reason = "the examples show what they do")]

use std::env;

use mokv_client::{Client, Error, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".to_owned());
    // One reachable member is enough: the client learns the others from it.
    let client = Client::connect([endpoint], Options::default()).await?;

    let revision = client.set("greeting", "hello").await?;
    println!("written with revision {revision}");

    let found = client.get("greeting").await?;
    println!("greeting = {:?}", found.value);

    client.delete("greeting").await?;
    match client.get("greeting").await {
        Err(Error::NotFound) => println!("deleted"),
        other => println!("another client has written it again: {other:?}"),
    }
    Ok(())
}
