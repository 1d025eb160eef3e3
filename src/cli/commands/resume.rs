//! Lets a member start again after a forced recovery has fenced it: `mokv resume`.
//!
//! A *forced recovery* makes a new cluster from one member of an old one. A member of the old
//! cluster that learns of this is *fenced*: it stops, and refuses to start again, so that the two
//! clusters cannot both serve clients. This command lifts that refusal.

use std::path::PathBuf;

use crate::cli::exit::CliError;
use crate::cli::file::with_path;
use crate::cli::input::values;
use crate::cli::output::print_with;
use crate::cli::quoting::display_name;
use crate::server::data_dir;

const HELP: &str = "\
A member is fenced when --force-new-cluster has replaced its cluster. If that was a mistake, stop \
the forced cluster, then resume and start each fenced member. A member that reaches the forced \
cluster is fenced again.

If the forced cluster has been lost instead, resume and start one fenced member, and run `mokv \
recover` on it.

The command does not change any keys, and also succeeds if the member is not fenced.";

/// The arguments of `mokv resume`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ResumeArgs {
    /// The data directory of the stopped member
    #[arg(long, value_name = "DIR", value_parser = values::data_dir())]
    data_dir: PathBuf,
}

pub(crate) fn run(ResumeArgs { data_dir: dir }: &ResumeArgs) -> Result<(), CliError> {
    let was_fenced = data_dir::resume(dir).map_err(|error| with_path(dir, error))?;
    let outcome = match was_fenced {
        true => "the member can start again; stop the forced cluster first",
        false => "no forced cluster has stopped this member; nothing was changed",
    };
    print_with(|out| out.line(format_args!("{}: {outcome}", display_name(dir))))
}
