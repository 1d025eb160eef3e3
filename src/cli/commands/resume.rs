//! Lets a member start again after a forced cluster has stopped it: `mokv resume`.

use std::path::PathBuf;

use crate::cli::exit::CliError;
use crate::cli::file::about;
use crate::cli::input::values;
use crate::cli::output::Printer;
use crate::server::data_dir;

const HELP: &str = "\
A member stops when it finds that --force-new-cluster has replaced its cluster, and then refuses to start. \
If the force was a mistake, stop all members of the forced cluster, run this command for each member that has \
stopped, and start those. A member that reaches the forced cluster stops again.

The command changes no keys. It also succeeds if the member was not stopped.";

/// The arguments of `mokv resume`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ResumeArgs {
    /// The data directory of the stopped member
    #[arg(long, value_name = "DIR", value_parser = values::data_dir())]
    data_dir: PathBuf,
}

pub(crate) fn run(ResumeArgs { data_dir: dir }: &ResumeArgs) -> Result<(), CliError> {
    let outcome = match data_dir::resume(dir).map_err(|error| about(dir, error))? {
        true => "the member can start again; stop the forced cluster first",
        false => "no forced cluster has stopped this member; nothing was changed",
    };
    let mut printer = Printer::stdout();
    printer.line(format_args!("{}: {outcome}", dir.display()))?;
    printer.finish()
}
