//! Registers the instances of a service, and finds those that live:
//! `cargo run --example discovery -- 127.0.0.1:8400`.

#![allow(clippy::print_stdout, reason = "the examples show what they do")]

use std::env;
use std::time::Duration;

use mokv_client::{Cache, Client, Error, KeepAlive, Options};

const PREFIX: &str = "example/services/web/";
/// The time for which an instance stays listed after a crash.
const TTL: Duration = Duration::from_secs(2);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".to_owned());
    run(&Client::connect([endpoint], Options::default()).await?.with_specific_errors()).await
}

/// Plays two instances and a caller.
pub(crate) async fn run(client: &Client) -> Result<(), Error> {
    let mut instances = client.cache(PREFIX).await?;
    let first = register(client, "web-1:80").await?;
    let second = register(client, "web-2:80").await?;
    assert_eq!(wait_for(&mut instances, 2).await, ["web-1:80", "web-2:80"]);

    // An instance that crashes stops its renewals.
    drop(first);
    assert_eq!(wait_for(&mut instances, 1).await, ["web-2:80"]);

    // One that shuts down is gone at once.
    client.revoke(second.lease().id).await?;
    wait_for(&mut instances, 0).await;
    Ok(())
}

/// Lists an address for as long as the result lives. If `KeepAlive::renewed` returns `None`, the lease has
/// ended during an outage, and the instance must register again.
async fn register(client: &Client, address: &str) -> Result<KeepAlive, Error> {
    let lease = client.grant(TTL).await?;
    let renewals = client.keep_alive(lease);
    client.set_with_lease(format!("{PREFIX}{address}"), address.to_owned(), lease.id).await?;
    Ok(renewals)
}

/// Waits until this many instances are listed. Returns their addresses.
async fn wait_for(instances: &mut Cache, count: usize) -> Vec<String> {
    loop {
        let pairs = instances.pairs();
        let addresses: Vec<_> =
            pairs.iter().map(|it| String::from_utf8_lossy(&it.value).into()).collect();
        println!("instances: {addresses:?}");
        if addresses.len() == count {
            return addresses;
        }
        instances.changed().await;
    }
}
