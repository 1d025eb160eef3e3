//! Reads settings from memory, and follows their changes:
//! `cargo run --example configuration -- 127.0.0.1:8400`.

#![allow(clippy::print_stdout, reason = "the examples show what they do")]

use std::env;

use mokv_client::{Cache, Client, Error, Options, PutRequest, TxnRequest};

const PREFIX: &str = "example/config/";
const WORKERS: &str = "example/config/workers";
const DEFAULT_WORKERS: u32 = 1;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".to_owned());
    run(&Client::connect([endpoint], Options::default()).await?.with_specific_errors()).await
}

/// Plays a service and its operator.
pub(crate) async fn run(client: &Client) -> Result<(), Error> {
    client.delete_prefix(PREFIX).await?;
    let mut settings = client.cache(PREFIX).await?;
    assert_eq!(workers(&settings), DEFAULT_WORKERS);

    // A cache has all writes of a transaction, or none.
    let release = TxnRequest::new()
        .then(PutRequest::new(WORKERS, "4"))
        .then(PutRequest::new("example/config/mode", "fast"));
    client.txn(release).await?;
    while settings.pairs().is_empty() {
        settings.changed().await;
    }
    println!("the settings are {:?}", settings.pairs());
    assert_eq!((workers(&settings), settings.pairs().len()), (4, 2));

    // Two operators who do this at once quadruple the number.
    let double = |old: Option<&[u8]>| Some((2 * parse(old)).to_string());
    if let Some(written) = client.update(WORKERS, double).await? {
        settings.reached(written.revision).await;
    }
    println!("there are {} workers", workers(&settings));
    assert_eq!(workers(&settings), 8);
    client.delete_prefix(PREFIX).await.map(drop)
}

/// Makes no call, and works during an outage.
fn workers(settings: &Cache) -> u32 {
    parse(settings.get(WORKERS).as_ref().map(|pair| &pair.value[..]))
}

fn parse(value: Option<&[u8]>) -> u32 {
    value.and_then(|value| str::from_utf8(value).ok()?.parse().ok()).unwrap_or(DEFAULT_WORKERS)
}
