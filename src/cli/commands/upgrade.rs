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
Raises the store to the latest format of the members' release. If that format is new, the previous release then \
refuses their data directories. Every member must run the new release, and answer. Without this command, the leader \
finalizes the upgrade after the members' --finish-upgrade-after.

Prints OK, also if no upgrade is pending.";

/// The commands for upgrades.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Finalize an upgrade to a new store format; this rules out a rollback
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
