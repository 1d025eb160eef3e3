//! Finishes an upgrade of the cluster: `mokv upgrade finish`.

use clap::Subcommand;

use crate::cli::client::ClientArgs;
use crate::cli::exit::CliError;
use crate::cli::output;

const FINISH_HELP: &str = "\
Raises the store to the latest format of the members' release. Releases up to 0.3.0 then refuse their \
data directories. Every member must run the new release, and answer. Without this command, the leader \
finalizes the upgrade after the members' --finish-upgrade-after.

Prints OK, also if no upgrade is pending. `mokv status` shows whether a rollback to 0.3.0 is possible.";

/// The commands for upgrades.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Finalize the upgrade; this rules out a rollback to 0.3.0
    #[command(after_help = FINISH_HELP)]
    Finish {
        #[command(flatten)]
        client: ClientArgs,
    },
}

pub(crate) fn run(UpgradeCommand::Finish { client }: &UpgradeCommand) -> Result<(), CliError> {
    client.run(|client| async move {
        client.finish_upgrade().await?;
        output::print(b"OK\n")
    })
}
