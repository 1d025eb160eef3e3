//! Copies a prefix from another cluster, and follows its changes until the operator stops it:
//! `mokv mirror`.
//!
//! The *source* is the cluster of `--from`, and the *target* that of `--endpoints`. The mirror
//! never writes to the source.
//!
//! | module | role |
//! |---|---|
//! | `preflight` | rejects unsuitable clusters and conflicting mirrors |
//! | `machine` | decides everything else, without I/O; read it first |
//! | `driver` | executes the machine's actions, and prints its messages |
//! | `clusters` | makes the calls, and repeats them during an outage |

mod clusters;
mod driver;
mod machine;
mod preflight;
#[cfg(test)]
mod tests;

use std::hash::{BuildHasher, RandomState};

use clap::builder::NonEmptyStringValueParser;

use crate::cli::client::{ClientArgs, SourceClusterArgs};
use crate::cli::exit::{CliError, note, usage};
use clusters::{MirrorCluster, MirrorClusterPair, MirrorSide};
use driver::MirrorDriver;
use machine::MirrorMachine;
use machine::settings::{CHECKPOINT_PREFIX, ExistingKeyArgs, MirrorPrefixes, MirrorSettings};
use preflight::MirrorPreflight;

const HELP: &str = "\
Copies keys from etcd or mökv into the mökv cluster at --endpoints, reports when it has caught up, \
and then keeps copying changes. On SIGINT or SIGTERM, it writes all changes up to that moment, \
compares the two clusters, and exits with 0 if the copy is exact. See docs/migrate.md for the \
steps to move an application.

  mokv mirror shop/ --from etcd-1:2379 --endpoints mokv-1:8400

Key versions and the order of lock and election candidates are preserved. Keys get new revisions \
and new leases, which the mirror renews until the source deletes the keys. Once the mirror has \
caught up, each source transaction of up to 500 keys and 1 MiB is applied atomically.

The mirror overwrites and deletes only its own copies: the keys that it wrote, and those that \
matched the source at startup. If the target has extra, differing or deleted keys at startup, the \
mirror lists them and requires --further or --differing. It does not touch a key that another \
client writes in the target later; if it skips a put for this reason, it reports the key and exits \
with 1. A key with another client's lease is kept until that lease ends; if it still differs at \
the end, the mirror exits with 1, unless --differing is keep.

The mirror stores a checkpoint in the target, at mokv/mirrors/ followed by the target prefix, so \
--user needs permission to read and write that key. Keys under mokv/mirrors/ are never copied.

The mirror continues through outages and compactions. It stops if the data exceeds a quota, a \
permission is missing, a cluster has lost its data, or another mirror copies the same keys. It \
never writes to the source, and the target's options and environment variables never apply to the \
source. All output goes to stderr.";

/// Copies and follows the keys of another cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct MirrorArgs {
    /// The key prefix to copy from the source
    #[arg(required_unless_present = "all", value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// Copy all keys from the source
    #[arg(long, conflicts_with = "prefix")]
    all: bool,
    /// Replace PREFIX with this text in the target
    #[arg(long, value_name = "TEXT", value_parser = NonEmptyStringValueParser::new())]
    to_prefix: Option<String>,
    #[command(flatten)]
    choices: ExistingKeyArgs,
    #[command(flatten)]
    source: SourceClusterArgs,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(args: &MirrorArgs) -> Result<(), CliError> {
    let source = args.source.connector(args.client.timeout)?;
    let prefix = args.prefix.clone().unwrap_or_default();
    let prefixes = MirrorPrefixes {
        target: args.to_prefix.clone().unwrap_or_else(|| prefix.clone()),
        source: prefix,
    };
    if [&prefixes.source, &prefixes.target]
        .iter()
        .any(|prefix| prefix.starts_with(CHECKPOINT_PREFIX))
    {
        return Err(usage!(
            "keys below {CHECKPOINT_PREFIX} are reserved for checkpoints; choose another prefix"
        ));
    }

    args.client.run(async |target| {
        let clusters = MirrorClusterPair {
            source: MirrorCluster::new(MirrorSide::Source, source.client()?, &prefixes.source),
            target: MirrorCluster::new(MirrorSide::Target, target, &prefixes.target),
        };
        let preflight = MirrorPreflight::run(&clusters, prefixes.clone(), &args.client).await?;

        let delete = args.client.advice("delete");
        let delete = match &*prefixes.target {
            "" => delete.flag("all"),
            prefix => delete.flag("prefix").operand(prefix),
        };
        let mut machine = MirrorMachine::new(MirrorSettings {
            prefixes: prefixes.clone(),
            source_id: preflight.source_id,
            choices: args.choices,
            previous: preflight.previous.clone(),
            run: RandomState::new().hash_one(()),
            timeout: args.client.timeout,
            delete_command: delete.to_string(),
        });

        let checkpoint_key = prefixes.checkpoint_key();
        let driver = MirrorDriver { clusters: &clusters, preflight: &preflight, checkpoint_key };
        let result = driver.run(&mut machine).await;
        if result.is_err() && machine.is_under_way() {
            note!("the mirror has failed; its keys stay, but those with a lease will expire");
        }
        result
    })
}
