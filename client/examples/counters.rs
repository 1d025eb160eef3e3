//! Keeps a session, limits a rate, and charges an account exactly once:
//! `cargo run --example counters -- 127.0.0.1:8400`.

#![allow(clippy::print_stdout, reason = "the examples show what they do")]

use std::env;
use std::time::Duration;

use mokv_client::{AddOptions, AddOutcome, Client, Error, Options};

const SESSION: &str = "example/sessions/7";
const ACCOUNT: &str = "example/accounts/ann";

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let endpoint = env::args().nth(1).unwrap_or_else(|| "127.0.0.1:8400".to_owned());
    run(&Client::connect([endpoint], Options::default()).await?).await
}

/// Plays a user who logs in, sends an order several times, and logs out.
pub(crate) async fn run(client: &Client) -> Result<(), Error> {
    client.add(ACCOUNT, 100).await?;
    client.set_with_ttl(SESSION, "ann", Duration::from_mins(30)).await?;

    for _ in 0..4 {
        // Each request extends the session by another 30 minutes.
        let session = client.get_and_renew(SESSION).await?;
        let user = String::from_utf8_lossy(&session.value);
        if is_admitted(client, &user).await? {
            println!("{user}: {:?}", charge(client, "order-17", 30).await?);
        } else {
            println!("{user}: too many requests");
        }
    }

    client.delete(SESSION).await?;
    Ok(())
}

/// Admits three requests of a user in a minute. The first request begins the minute.
async fn is_admitted(client: &Client, user: &str) -> Result<bool, Error> {
    let limit = AddOptions::default().max(3).ttl(Duration::from_mins(1));
    let outcome = client.add_with(format!("example/limits/{user}"), 1, limit).await?;
    Ok(matches!(outcome, AddOutcome::Added { .. }))
}

/// Takes `price` from the account, unless that would overdraw it. The order's number outlasts a
/// crash of this program, so the call is safe to repeat after any error.
async fn charge(client: &Client, order: &str, price: i64) -> Result<AddOutcome, Error> {
    let once = AddOptions::default().min(0).idempotency_key(format!("example/{order}"));
    client.add_with(ACCOUNT, -price, once).await
}
