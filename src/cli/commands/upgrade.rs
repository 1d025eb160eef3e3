//! Finalizes an upgrade of the cluster: `mokv upgrade finish`.
//!
//! After a new release is installed, the store keeps its old data format, so that the members can
//! still go back to the previous release. Finalizing raises the format to the latest one that all
//! members support.

use clap::Subcommand;

use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed};
use crate::cli::output;
use crate::server::StoreFormat;

const FINISH_HELP: &str = "\
Upgrades the store to the latest format that the members' release supports. If that format is new, \
the previous release can no longer open their data directories. Every member must be reachable and \
running the new release. If you do not run this command, the leader finalizes the upgrade \
automatically after the members' --finish-upgrade-after.

Prints OK even if no upgrade is pending.";

/// The commands for upgrades.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Finalize an upgrade to a new store format, after which a rollback is impossible
    #[command(after_help = FINISH_HELP)]
    Finish {
        #[command(flatten)]
        client: ClientArgs,
    },
}

pub(crate) fn run(UpgradeCommand::Finish { client }: &UpgradeCommand) -> Result<(), CliError> {
    client.run(|client| async move {
        let format = client.finish_upgrade().await?;
        if format < StoreFormat::LATEST.0.into() {
            return Err(failed!("a member still runs an earlier release, so the store stays in format {format}; upgrade all members first"));
        }
        output::print(b"OK\n")
    })
}
