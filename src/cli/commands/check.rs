//! Checks that every endpoint serves by itself: `mokv check`.
//!
//! Other commands choose the best member for a call, so they succeed as long as any member serves.
//! `mokv check` instead creates one client per endpoint, which calls no other member.

use std::time::Instant;

use mokv_client::Client;
use serde::Serialize;

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed};
use crate::cli::output::{OutputFormat, print_rows};
use crate::cli::quoting::quote;

const CHECK_HELP: &str = "\
Writes the key through each endpoint, reads it back through all endpoints, and finally deletes it. \
Fails if the key has a value that this command did not write.

Output:
  table  ENDPOINT, WRITTEN IN, READ IN; one line per endpoint (the default)
  plain  the same, tab-separated, without a header
  json   a list of {\"endpoint\", \"written_in_ms\", \"read_in_ms\"}

Exits with 4 if an endpoint is unavailable, and with 1 if an endpoint returns a different value.";

const DEFAULT_KEY: &str = "mokv-check";
/// The prefix of each value that the check writes. The endpoint follows it.
const VALUE_PREFIX: &str = "written through ";

/// Writes and reads a key through every endpoint.
#[derive(Debug, clap::Args)]
#[command(after_help = CHECK_HELP)]
pub(crate) struct CheckArgs {
    /// The key to write [default: mokv-check]
    #[arg(value_name = "KEY")]
    key: Option<String>,
    #[command(flatten)]
    client: ClientArgs,
}

/// The result of one endpoint.
#[derive(Serialize)]
struct EndpointCheck<'a> {
    endpoint: &'a str,
    /// The latency of writing the test key through this endpoint.
    written_in_ms: f64,
    /// The latency of reading the test key back through the same endpoint.
    read_in_ms: f64,
}

pub(crate) fn run(args: CheckArgs) -> Result<(), CliError> {
    let key = args.key.as_deref().unwrap_or(DEFAULT_KEY);
    let format = args.client.output.unwrap_or(OutputFormat::Table);
    args.client.run_at_each(|clients| async move {
        // Look for an existing value through every endpoint, because the endpoints may belong to
        // different clusters.
        for (_, client) in &clients {
            ensure_key_unused(client, key).await?;
        }
        let mut checked = Vec::new();
        for (endpoint, client) in &clients {
            checked.push(check_one(endpoint, client, &clients, key).await?);
        }
        let (_, last) = clients.last().expect("there is a default endpoint");
        last.delete(key).await?;
        print(format, &checked)
    })
}

/// Fails if the key has a value, so that user data is not overwritten. A value left by an
/// interrupted check is accepted.
async fn ensure_key_unused(client: &Client, key: &str) -> Result<(), CliError> {
    // An interrupted `mokv check` leaves a value such as "written through 127.0.0.1:8400", which is
    // safe to overwrite. Recognize it by parsing it up to the port number.
    let port_in = |value: &[u8]| {
        let endpoint = str::from_utf8(value).ok()?.strip_prefix(VALUE_PREFIX)?.trim();
        let (_, port) = endpoint.rsplit_once(':').filter(|(host, _)| !host.contains(' '))?;
        port.trim_end_matches('/').parse::<u16>().ok()
    };
    match client.get(key).await {
        Ok(stored) if port_in(&stored.value).is_none() => Err(failed!(
            "{} has a value that `mokv check` did not write; name an unused key",
            quote(key)
        )),
        Ok(_) | Err(mokv_client::Error::NotFound) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Writes through one endpoint, then reads through all of them, beginning with the same one.
async fn check_one<'a>(
    endpoint: &'a str,
    client: &Client,
    clients: &[(String, Client)],
    key: &str,
) -> Result<EndpointCheck<'a>, CliError> {
    let value = format!("{VALUE_PREFIX}{endpoint}");
    let began = Instant::now();
    client.set(key, value.clone()).await?;
    let written_in_ms = ms_since(began);
    let began = Instant::now();
    read(endpoint, client, key, &value).await?;
    let read_in_ms = ms_since(began);
    for (other, client) in clients.iter().filter(|(other, _)| other != endpoint) {
        read(other, client, key, &value).await?;
    }
    Ok(EndpointCheck { endpoint, written_in_ms, read_in_ms })
}

/// Reads through one endpoint and checks that the value is `written`.
async fn read(endpoint: &str, client: &Client, key: &str, written: &str) -> Result<(), CliError> {
    let actual = match client.get(key).await {
        Ok(stored) if stored.value == written => return Ok(()),
        Ok(stored) => quote(&stored.value),
        Err(mokv_client::Error::NotFound) => "nothing".to_owned(),
        Err(error) => return Err(error.into()),
    };
    Err(failed!(
        "{endpoint} reads {actual} where {} was written: does another client write this \
         key, or do the endpoints belong to different clusters?",
        quote(written)
    ))
}

/// Returns the milliseconds since `began`, with a precision of microseconds.
fn ms_since(began: Instant) -> f64 {
    began.elapsed().as_micros() as f64 / 1_000.0
}

fn print(format: OutputFormat, checked: &[EndpointCheck<'_>]) -> Result<(), CliError> {
    let ms = |ms: f64| format!("{ms:.1} ms");
    let row = |line: &EndpointCheck<'_>| {
        [line.endpoint.to_owned(), ms(line.written_in_ms), ms(line.read_in_ms)]
    };
    print_rows(format, &["ENDPOINT", "WRITTEN IN", "READ IN"], checked.iter().map(row), &checked)
}
