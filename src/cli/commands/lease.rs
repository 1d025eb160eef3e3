//! Grants, renews, revokes and shows leases: `mokv lease` and `ttl`. Ids are hexadecimal, as in
//! etcdctl.

use std::time::Duration;

use mokv_client::{Client, Error, Lease};
use serde_json::json;

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, print_stderr};
use crate::cli::input::values;
use crate::cli::leases::{hex_id, lease_error};
use crate::cli::output::{OutputFormat, OutputPrinter, escape};

const GRANT_HELP: &str = "\
Output:
  plain  the id, in hexadecimal (the default)
  table  ID, TTL in seconds
  json   {\"id\", \"ttl\"}";

const KEEP_ALIVE_HELP: &str = "\
Prints the id and the TTL in seconds after each renewal. Once started, the command continues \
through any outage. Exits with 3 when the lease no longer exists.";

const TTL_HELP: &str = "\
Output:
  plain  the remaining time in whole seconds, then one line per key (the default)
  table  ID, TTL, GRANTED, KEYS, USER
  json   {\"id\", \"ttl\", \"granted_ttl\", \"keys\", \"user\"}

The user who created a lease is shown only to users with the root role. Unprintable bytes in keys \
appear as \\n, \\t, \\xNN. Exits with 3 if the lease does not exist.";

const LIST_HELP: &str = "\
Output:
  plain  one id per line (the default)
  table  ID, USER
  json   a list of {\"id\", \"user\"}

The user who created a lease is shown only to users with the root role.";

const KEY_TTL_HELP: &str = "\
Output:
  plain  the remaining seconds, or -1 if the key has no lease (the default)
  table  KEY, TTL, GRANTED, LEASE
  json   {\"key\", \"ttl\", \"granted_ttl\", \"lease\"}";

/// Prints the time that a key has left.
#[derive(Debug, clap::Args)]
#[command(after_help = KEY_TTL_HELP)]
pub(crate) struct KeyTtlArgs {
    /// The key
    key: String,
    #[command(flatten)]
    client: ClientArgs,
}

/// The commands for leases.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum LeaseSubcommand {
    /// Create a lease for use with `mokv set --lease`
    #[command(after_help = GRANT_HELP)]
    Grant {
        /// The time to live, rounded up to at least 2 seconds: 60, 90s, 1h
        #[arg(value_parser = values::ttl)]
        ttl: Duration,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revoke a lease and delete its keys
    #[command(after_help = "Exits with 3 if the lease does not exist.")]
    Revoke(LeaseTargetArgs),
    /// Renew a lease until Ctrl-C
    #[command(after_help = KEEP_ALIVE_HELP)]
    KeepAlive {
        /// Renew the lease once and exit
        #[arg(long)]
        once: bool,
        #[command(flatten)]
        target: LeaseTargetArgs,
    },
    /// Print the remaining time to live of a lease
    #[command(visible_alias = "timetolive", after_help = TTL_HELP)]
    Ttl {
        /// Also print the keys attached to the lease
        #[arg(long)]
        keys: bool,
        #[command(flatten)]
        target: LeaseTargetArgs,
    },
    /// List all leases
    #[command(visible_alias = "ls", after_help = LIST_HELP)]
    List(ClientArgs),
}

// The arguments of the subcommands that act on an existing lease.
#[derive(Debug, clap::Args)]
pub(crate) struct LeaseTargetArgs {
    /// The lease id, in hexadecimal
    #[arg(value_parser = values::lease_id)]
    id: i64,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(command: &LeaseSubcommand) -> Result<(), CliError> {
    match command {
        LeaseSubcommand::Grant { ttl, client: args } => args.run(|client| async move {
            let lease = client.grant(*ttl).await?;
            print_lease(args, &hex_id(lease.id), lease)
        }),
        LeaseSubcommand::Revoke(LeaseTargetArgs { id, client: args }) => {
            args.run(|client| async move {
                client.revoke(*id).await.map_err(lease_error(*id))?;
                print(args, "OK", &["ID"], [hex_id(*id)], &json!({"id": hex_id(*id)}))
            })
        }
        LeaseSubcommand::KeepAlive { once, target } => {
            target.client.run(|client| keep_alive(client, target, *once))
        }
        LeaseSubcommand::Ttl { keys, target } => {
            target.client.run(|client| time_to_live(client, target, *keys))
        }
        LeaseSubcommand::List(args) => {
            args.run(|client| list(client, args.output.unwrap_or(OutputFormat::Plain)))
        }
    }
}

async fn list(client: Client, format: OutputFormat) -> Result<(), CliError> {
    let ids = client.leases().await?;
    let mut printer = OutputPrinter::stdout();
    if format == OutputFormat::Plain {
        ids.into_iter().try_for_each(|id| printer.line(format_args!("{}", hex_id(id))))?;
        return printer.finish();
    }

    let users = or_empty_if_unavailable(client.lease_users().await)?;
    let row = |id: &i64| {
        [hex_id(*id), users.get(id).map_or_default(|user| escape(user.as_bytes()).into_owned())]
    };
    match format {
        OutputFormat::Json => printer.json(&Vec::from_iter(
            ids.iter().map(|id| json!({"id": hex_id(*id), "user": users.get(id)})),
        ))?,
        _ => printer.table(&["ID", "USER"], ids.iter().map(row))?,
    }
    printer.finish()
}

/// Replaces the result of a lookup of lease users by an empty one if the caller lacks the
/// permission, or if the cluster is etcd, which has no such call.
fn or_empty_if_unavailable<T: Default>(users: Result<T, Error>) -> Result<T, Error> {
    users.or_else(|error| {
        if error.is_permission_denied() || error.is_unimplemented() {
            Ok(T::default())
        } else {
            Err(error)
        }
    })
}

/// Renews a lease and prints a line after each renewal, until the lease is gone. With `is_once`,
/// returns after the first renewal.
async fn keep_alive(
    client: Client,
    target: &LeaseTargetArgs,
    is_once: bool,
) -> Result<(), CliError> {
    let id = target.id;
    let renewals = client.keep_alive(client.renew(id).await.map_err(lease_error(id))?);
    loop {
        let lease = renewals.lease();
        let line = format!("{}\t{}", hex_id(id), lease.ttl.as_secs());
        let printed = print_lease(&target.client, &line, lease);
        if is_once {
            return printed;
        }
        // Turn any print error into a failure. A closed pipe would otherwise exit with success,
        // although the renewals stop.
        printed.map_err(|error| CliError::Failed(format!("{error}; the renewals have stopped")))?;

        let renewed = match tokio::time::timeout_at(lease.valid_until, renewals.renewed()).await {
            Ok(renewed) => renewed,
            Err(_) => {
                print_stderr(
                    "mokv: no member renewed the lease in time, so it may have expired; retrying",
                );
                renewals.renewed().await
            }
        };
        if renewed.is_none() {
            // Renewals also end when the user's credentials are rejected. Renew once more to learn
            // the actual cause.
            return Err(client
                .renew(id)
                .await
                .map_or_else(lease_error(id), |_| CliError::NoLease(id)));
        }
    }
}

async fn time_to_live(
    client: Client,
    target: &LeaseTargetArgs,
    with_keys: bool,
) -> Result<(), CliError> {
    let response =
        client.time_to_live(target.id, with_keys).await.map_err(lease_error(target.id))?;
    let id = hex_id(target.id);
    let ttl = response.ttl;
    let granted = response.granted_ttl;
    let keys: Vec<_> = response.keys.iter().map(|key| escape(key)).collect();
    let plain = keys.iter().fold(ttl.to_string(), |text, key| text + "\n" + key.as_ref());
    let user = match target.client.output {
        None | Some(OutputFormat::Plain) => None,
        Some(_) => or_empty_if_unavailable(client.lease_user(target.id).await)?,
    };

    let listed = with_keys.then_some(&keys);
    let json = json!({"id": id, "ttl": ttl, "granted_ttl": granted, "keys": listed, "user": user});
    let user = user.map_or_default(|user| escape(user.as_bytes()).into_owned());
    let row = [id, ttl.to_string(), granted.to_string(), keys.join(" "), user];
    print(&target.client, &plain, &["ID", "TTL", "GRANTED", "KEYS", "USER"], row, &json)
}

pub(crate) fn ttl_of_key(mut args: KeyTtlArgs) -> Result<(), CliError> {
    args.client.fill_from_etcd_env_if_no_local_server();
    args.client.run(async |client| {
        let lease = client.lease_of(&args.key).await?;
        let ttl = lease.map_or(-1, |(_, times)| times.remaining.as_secs().cast_signed());
        let (granted, id) = lease.map(|(id, times)| (times.granted.as_secs(), hex_id(id))).unzip();
        let json = json!({"key": args.key, "ttl": ttl, "granted_ttl": granted, "lease": id});
        let granted = granted.map_or_default(|seconds| seconds.to_string());
        let key = escape(args.key.as_bytes()).into_owned();
        let row = [key, ttl.to_string(), granted, id.unwrap_or_default()];
        print(&args.client, &ttl.to_string(), &["KEY", "TTL", "GRANTED", "LEASE"], row, &json)
    })
}

fn print_lease(args: &ClientArgs, plain: &str, lease: Lease) -> Result<(), CliError> {
    let id = hex_id(lease.id);
    let ttl = lease.ttl.as_secs();
    print(
        args,
        plain,
        &["ID", "TTL"],
        [id.clone(), ttl.to_string()],
        &json!({"id": id, "ttl": ttl}),
    )
}

/// Prints one result in the format that `--output` selects: `plain`, a table with one `row`, or
/// `json`.
fn print<const N: usize>(
    args: &ClientArgs,
    plain: &str,
    header: &[&str; N],
    row: [String; N],
    json: &serde_json::Value,
) -> Result<(), CliError> {
    let mut printer = OutputPrinter::stdout();
    match args.output.unwrap_or(OutputFormat::Plain) {
        OutputFormat::Plain => printer.line(format_args!("{plain}"))?,
        OutputFormat::Table => printer.table(header, [row])?,
        OutputFormat::Json => printer.json(json)?,
    }
    printer.finish()
}
