//! Finishes an upgrade of the cluster: `mokv upgrade finish`.

use clap::Subcommand;

use crate::cli::client::ClientArgs;
use crate::cli::exit::CliError;
use crate::cli::output;
use crate::server::Release;

const WAY_BACK: &str = Release::WAY_BACK.version;

fn finish_help() -> String {
    format!("\
Raises the store to the latest format of the members' release. Releases up to {WAY_BACK} then refuse their \
data directories. Every member must run the new release, and answer. Without this command, the leader \
finalizes the upgrade after the members' --finish-upgrade-after.

Prints OK, also if no upgrade is pending. `mokv status` shows whether a rollback to {WAY_BACK} is possible.")
}

/// The commands for upgrades.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    #[command(about = format!("Finalize the upgrade; this rules out a rollback to {WAY_BACK}"))]
    #[command(after_help = finish_help())]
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::config::SETTINGS;

    /// The help of a setting is a literal, so it cannot follow the table of releases by itself.
    #[test]
    fn the_setting_names_the_same_way_back_as_the_command() {
        let setting = SETTINGS.iter().find(|setting| setting.name == "finish-upgrade-after");
        let help = setting.expect("it is a setting").help;
        assert!(help.contains(&format!("a rollback to {WAY_BACK},")), "{help}");
    }
}
