//! Sets, lists and deletes quotas: `mokv quota`. A quota limits the total size of the keys with one
//! prefix, and of their values. etcd has no such quotas.

use indicatif::HumanBytes;
use mokv_client::{BrowseQuota, Client, Error};
use serde_json::{Value, json};

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, warning};
use crate::cli::input::values;
use crate::cli::output::{OutputFormat, OutputPrinter, escape, json_value, print};
use crate::cli::quoting::quote;
use crate::server::MAX_KEY_BYTES;

const SET_HELP: &str = "\
Each key counts as the size of the key and its value, plus 128 bytes. A write that would exceed \
the quota is rejected, but deletes are always allowed. You can set a quota below the current \
usage; no keys are deleted. Requires the root role.

Example:
  mokv quota set shop/ 500Mi";

const LIST_HELP: &str = "\
You see a quota only if you can read its entire prefix.

Output:
  table  USED, QUOTA, FULL in percent, PREFIX (the default)
  plain  the same, in bytes and without a header
  json   a list of {\"prefix\", \"encoding\", \"size_bytes\", \"quota_bytes\"}";

/// The commands for quotas.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum QuotaCommand {
    /// Set or change the quota of a key prefix
    #[command(after_help = SET_HELP)]
    Set {
        /// The prefix, such as shop/
        #[arg(value_parser = parse_prefix)]
        prefix: String,
        /// The size limit: 500Mi, 1Gi, 2GB
        #[arg(value_parser = parse_size)]
        size: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List quotas and their usage
    #[command(visible_alias = "ls", after_help = LIST_HELP)]
    List {
        /// List only the quotas that apply to keys with this prefix
        #[arg(default_value = "", hide_default_value = true)]
        prefix: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete the quota of a prefix; its keys are kept
    #[command(
        visible_alias = "del",
        after_help = "Requires the root role. Exits with 3 if the prefix has no quota."
    )]
    Delete {
        /// The prefix, exactly as shown by `mokv quota list`
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        prefix: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

pub(crate) fn run(command: &QuotaCommand) -> Result<(), CliError> {
    match command {
        QuotaCommand::Set { prefix, size, client } => client.run(async |client| {
            set(&client, prefix, *size).await?;
            print(b"OK\n")
        }),
        QuotaCommand::List { prefix, client: args } => args.run(async |client| {
            let quotas = client.quotas(prefix).await.map_err(quota_error)?;
            print_quotas(&quotas, args.output.unwrap_or(OutputFormat::Table))
        }),
        QuotaCommand::Delete { prefix, client } => client.run(async |client| {
            let is_deleted = client.delete_quota(prefix).await.map_err(quota_error)?;
            if is_deleted { print(b"OK\n") } else { Err(CliError::NoQuota(prefix.clone())) }
        }),
    }
}

/// Sets a quota, and warns if the keys with the prefix already exceed it.
pub(super) async fn set(client: &Client, prefix: &str, quota_bytes: u64) -> Result<(), CliError> {
    let used_bytes = client.set_quota(prefix, quota_bytes).await.map_err(quota_error)?;
    if used_bytes > quota_bytes {
        warning!(
            "the keys with the prefix {} take {used_bytes} bytes, which is over the quota of \
             {quota_bytes}; they stay, and writes that add to them are refused",
            quote(prefix)
        );
    }
    Ok(())
}

/// Converts the error of a quota call, with an explanation if the cluster does not implement
/// quotas.
pub(super) fn quota_error(error: Error) -> CliError {
    if !error.is_unimplemented() {
        return error.into();
    }
    CliError::Failed(
        "this cluster stores no quotas: it runs etcd, or an earlier release of mökv".to_owned(),
    )
}

/// Checks the prefix of a new quota.
pub(super) fn parse_prefix(text: &str) -> Result<String, String> {
    match text.len() {
        0 => Err("the prefix is empty; the setting quota-bytes limits all keys".to_owned()),
        _ if text.ends_with('*') => {
            Err(format!("{} has a wildcard; give the prefix without it", quote(text)))
        }
        1..=MAX_KEY_BYTES => Ok(text.to_owned()),
        _ => Err(format!("a prefix has at most {MAX_KEY_BYTES} bytes")),
    }
}

/// Parses the size of a quota. Rejects 0 as ambiguous, because other settings use it to mean "no
/// limit".
pub(super) fn parse_size(text: &str) -> Result<u64, String> {
    match values::size(text)? {
        0 => Err(
            "the size is 0; give 1 to refuse new keys, or lift the quota with `mokv quota delete`"
                .to_owned(),
        ),
        bytes => Ok(bytes as u64),
    }
}

/// Returns the used part of a quota, in percent.
pub(super) fn percent(quota: &BrowseQuota) -> u64 {
    quota.size_bytes.saturating_mul(100) / quota.quota_bytes.max(1)
}

pub(super) fn json_quota(quota: &BrowseQuota) -> Value {
    let (prefix, encoding) = json_value(&quota.prefix);
    json!({"prefix": prefix, "encoding": encoding, "size_bytes": quota.size_bytes, "quota_bytes": quota.quota_bytes})
}

fn print_quotas(quotas: &[BrowseQuota], format: OutputFormat) -> Result<(), CliError> {
    let size = |bytes: u64| {
        if format == OutputFormat::Table {
            HumanBytes(bytes).to_string()
        } else {
            bytes.to_string()
        }
    };
    let row = |quota: &BrowseQuota| {
        [
            size(quota.size_bytes),
            size(quota.quota_bytes),
            format!("{}%", percent(quota)),
            escape(&quota.prefix).into_owned(),
        ]
    };

    let mut printer = OutputPrinter::stdout();
    let json = Value::from_iter(quotas.iter().map(json_quota));
    printer.rows(format, &["USED", "QUOTA", "FULL", "PREFIX"], quotas.iter().map(row), &json)?;
    printer.finish()
}
