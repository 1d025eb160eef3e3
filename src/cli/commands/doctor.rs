//! Runs the checks of a server's start without starting one: `mokv doctor`.

use crate::cli::config::{self, ServeArgs};
use crate::cli::exit::CliError;
use crate::cli::output::{Format, Printer};
use crate::server::preflight::{self, Check};

/// Prints each check as ok, warn or fail, with what to do. Exits with 1 if a check fails.
#[derive(Debug, clap::Args)]
pub(crate) struct DoctorArgs {
    /// plain, table or json (a list of {name, outcome, detail, fix}) [default: plain]
    #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
    output: Option<Format>,
    #[command(flatten)]
    serve: ServeArgs,
}

pub(crate) fn run(args: DoctorArgs) -> Result<(), CliError> {
    let config::Resolved { settings, warnings, .. } = config::resolve(&args.serve)?;
    let mut checks = preflight::run_with_disk_io(&settings);
    checks.extend(warnings);
    checks.extend(preflight::check_data(&settings));
    let mut printer = Printer::stdout();
    match args.output.unwrap_or(Format::Plain) {
        Format::Plain => {
            for Check { name, outcome, detail, fix } in &checks {
                printer.line(format_args!("{:<4}  {name}: {detail}", outcome.as_ref()))?;
                if let Some(fix) = fix {
                    printer.line(format_args!("      -> {fix}"))?;
                }
            }
        }
        Format::Table => printer.table(
            &["CHECK", "OUTCOME", "DETAIL", "FIX"],
            checks.iter().map(|Check { name, outcome, detail, fix }| {
                [name, outcome.as_ref(), detail, fix.as_deref().unwrap_or("")].map(str::to_owned)
            }),
        )?,
        Format::Json => printer.json(&checks)?,
    }
    printer.finish()?;
    match preflight::failures(&checks).len() {
        0 => Ok(()),
        count => {
            let checks = if count == 1 { "check" } else { "checks" };
            Err(CliError::Failed(format!("a server cannot start here: {count} {checks} failed")))
        }
    }
}
