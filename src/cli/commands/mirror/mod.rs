//! Copies a prefix from another cluster, and follows its changes until the operator stops it:
//! `mokv mirror`.
//!
//! ```text
//!   source ── lists and watches ──> follower ──> backlog ──> writer ── guarded transactions ──> target
//!                                                              │
//!                                                       ledger and leases
//! ```
//!
//! The *source* is the cluster of `--from`, and the *target* that of `--endpoints`. The mirror
//! never writes to the source, and keeps no state outside its process.
//!
//! | module | role |
//! |---|---|
//! | `initial_scan` | compares the keys that the target already has with the source |
//! | `follower` | lists and watches the source |
//! | `backlog` | queues the changes, and merges them into transactions |
//! | `writer` | writes the transactions, each guarded by compares against other clients' writes |
//! | `ledger` | records which keys the mirror has written |
//! | `leases` | schedules the renewals of their leases |
//! | `environment`, `clusters` | the trait for all calls to the clusters, and its implementation |
//! | `report` | prints the progress, the lag and the skipped keys |
//!
//! `backlog`, `ledger` and `leases` do no I/O. `initial_scan`, `follower` and `writer` call the
//! clusters only through the trait, so the seeded tests can run them against a model.

mod backlog;
mod clusters;
mod environment;
mod follower;
mod initial_scan;
mod leases;
mod ledger;
mod report;
#[cfg(test)]
mod tests;
mod writer;

use std::time::Instant;

use clap::builder::NonEmptyStringValueParser;
use mokv_client::{Client, Error};
use rustix::process::Signal;

use crate::cli::client::{ClientArgs, SourceClusterArgs};
use crate::cli::exit::{CliError, failed, note, usage};
use crate::cli::process::signals::SignalReceiver;
use clusters::{MirrorCluster, MirrorClusterPair};
use environment::MirrorError;
use follower::MirrorFollower;
use initial_scan::{ExistingKeyArgs, scan_target};
use report::MirrorReporter;

const HELP: &str = "\
Copies the keys from etcd or mökv into the cluster of --endpoints, says when it has caught up, and follows them. \
At SIGINT or SIGTERM it writes all changes up to that moment, and exits. docs/migrate.md has the steps of a move.

  mokv mirror shop/ --from etcd-1:2379 --endpoints mokv-1:8400

A key with a lease gets a lease with the same id, which the mirror renews until the source deletes the key. \
Keys get new revisions. Once it has caught up, a transaction of the source stays whole, up to 500 keys and 1 MiB.

The mirror overwrites and deletes only what it has written itself. It names a key that another client has changed \
in the target, and leaves it alone; if a put was left out for that, it exits with 1. If the target has further or \
differing keys at the start, it names them, and needs --further or --differing.

It outlasts outages and compactions. A full quota, a missing permission or a source that has come back empty ends it. \
It never writes to the source, and no variable or option of the target reaches it. All output goes to stderr.";

/// Copies and follows the keys of another cluster.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct MirrorArgs {
    /// The start of the keys in the source
    #[arg(required_unless_present = "all", value_parser = NonEmptyStringValueParser::new())]
    prefix: Option<String>,
    /// All keys of the source
    #[arg(long, conflicts_with = "prefix")]
    all: bool,
    /// Replace PREFIX by this text in the target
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
    args.client.run(async |target| {
        let clusters = connect(args, source.client()?, target).await?;
        let follower = MirrorFollower::new(&clusters);
        follower.revision.set(scan_target(&follower.writer, args.choices).await?);

        let reporter = MirrorReporter::new(&follower);
        let mut signals = SignalReceiver::new(&[Signal::INT, Signal::TERM])?;
        let stop = async {
            signals.next().await;
            follower.writer.is_stopping.set(true);
            note!("writing the changes up to now; another signal ends the mirror at once");
            signals.next().await;
        };
        let result = tokio::select! {
            result = follower.run() => result.map_err(CliError::from),
            () = stop => Err(failed!("interrupted again, so the target may lack changes")),
            never = reporter.show_status() => never,
            error = reporter.poll_source() => Err(error),
        };

        reporter.report_conflicts();
        result.inspect_err(|_| note!("the mirror has failed; its keys stay, but those with a lease will expire"))?;
        let key_count = follower.writer.ledger.borrow().key_count();
        let revision = follower.revision.get();
        note!("stopped: {key_count} keys at revision {revision} of the source");
        match reporter.skipped_put_count.get() {
            0 => Ok(()),
            count => Err(failed!(
                "the puts of {count} keys were left out, because other clients had changed those keys in the \
                 target; compare them with the source"
            )),
        }
    })
}

/// Calls both clusters once, and records their ids. A wrong address or user thus fails the command
/// at once. Later calls would not reveal a wrong address, because it looks like an outage, and they
/// are retried without end.
async fn connect(
    args: &MirrorArgs,
    source: Client,
    target: Client,
) -> Result<MirrorClusterPair, CliError> {
    let prefix = args.prefix.clone().unwrap_or_default();
    let target = MirrorCluster {
        id: 0,
        client: target,
        prefix: args.to_prefix.as_ref().unwrap_or(&prefix).clone().into(),
    };
    let source = MirrorCluster { id: 0, client: source, prefix: prefix.into() };

    let fetch_id = async |cluster: &MirrorCluster| {
        // `probe` is a minimal read at a revision, and 0 means the latest one. Only the cluster id
        // in the response's header is needed.
        Ok::<_, Error>(cluster.probe(0).await?.header.unwrap_or_default().cluster_id)
    };
    let (source_id, target_id) = tokio::join!(fetch_id(&source), fetch_id(&target));
    let source = MirrorCluster { id: source_id.map_err(MirrorError::Source)?, ..source };
    let target = MirrorCluster { id: target_id?, ..target };
    if source.id == target.id {
        return Err(usage!(
            "--from and --endpoints lead to the same cluster; give the target in --endpoints"
        ));
    }
    Ok(MirrorClusterPair { source, target, started_at: Instant::now() })
}
