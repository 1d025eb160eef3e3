//! Reads a key as a user:
//! `MOKV_PASSWORD=PASSWORD cargo run --example login -- 127.0.0.1:8400 USER KEY`.

#![allow(clippy::print_stdout, reason = "the examples show what they do")]

use std::env;
use std::error::Error;

use mokv_client::{Client, Credentials, Options};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let [endpoint, user, key] = &env::args().skip(1).collect::<Vec<_>>()[..] else {
        return Err("give the arguments ENDPOINT USER KEY".into());
    };
    let password = env::var("MOKV_PASSWORD").map_err(|_| "set MOKV_PASSWORD")?;
    // Set `Options::tls` outside of a test: the password is only as safe as the connection.
    let client = Client::connect([endpoint], Options::default()).await?;
    // The first call logs in. Later ones renew the token when it has ended.
    let client = client.with_credentials(Credentials::new(user, password));

    match client.get(key).await {
        Ok(found) => println!("{key} = {:?}", found.value),
        Err(error) if error.is_unauthenticated() => println!("the name or the password is wrong"),
        Err(error) if error.is_permission_denied() => println!("{user} may not read {key}"),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
