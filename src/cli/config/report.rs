//! Reports the effective settings (`mokv config`), and those that are valid but probably not meant.

use serde::Serialize;

use super::{Options, Resolved, SETTINGS, ServeArgs, apply, merge};
use crate::cli::environment::{self, Unknown};
use crate::cli::exit::{CliError, tell};
use crate::cli::marks;
use crate::cli::output::{Format, Printer, escape};
use crate::server::Settings;
use crate::server::preflight::{Check, Outcome, has_data};

const HELP: &str = "\
Takes the same flags, variables and file as a server, and starts nothing.

Output:
  table  SETTING, VALUE, SOURCE; the source is the flag, the variable, the file, or default (the default)
  plain  the same without a header, with tabs between the fields
  json   a list of {\"name\", \"value\", \"source\"}";

/// Prints the effective settings.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ConfigArgs {
    /// plain, table or json; each is described below
    #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
    output: Option<Format>,
    #[command(flatten)]
    serve: ServeArgs,
}

#[derive(Serialize)]
struct Line<'a> {
    name: &'a str,
    value: String,
    source: &'a str,
}

pub(crate) fn print(args: &ConfigArgs) -> Result<(), CliError> {
    let given = merge(&args.serve, &|name| std::env::var_os(name))?;
    let Resolved { settings: server, ports, warnings } =
        apply(Settings::default(), given.clone(), Options::derive_network)?;
    let options = Options { server, ports };
    for warning in warnings {
        tell(&format!("mokv: {warning}"));
    }
    let lines: Vec<Line<'_>> = SETTINGS
        .iter()
        .map(|setting| Line {
            name: setting.name,
            value: (setting.get)(&options),
            source: given.get(setting.name).map_or("default", |given| &given.origin),
        })
        .collect();
    let rows = lines.iter().map(|line| {
        [line.name, &line.value, line.source].map(|cell| escape(cell.as_bytes()).into_owned())
    });
    let mut printer = Printer::stdout();
    printer.rows(
        args.output.unwrap_or(Format::Table),
        &["SETTING", "VALUE", "SOURCE"],
        rows,
        &lines,
    )?;
    printer.finish()
}

/// Returns warnings about unknown variables, and about a data directory that is easily lost.
/// `others` are further problems, each with its remedy.
pub(super) fn warnings(settings: &Settings, others: Vec<(String, String)>) -> Vec<Check> {
    let mut found = Vec::new();
    let mut warn = |detail: String, fix: &str| {
        found.push(Check {
            name: "settings",
            outcome: Outcome::Warn,
            detail,
            fix: Some(fix.to_owned()),
        });
    };
    others.into_iter().for_each(|(detail, fix)| warn(detail, &fix));
    for Unknown { name, similar } in environment::unknown() {
        let fix = similar.map(|similar| format!("did you mean {similar}?"));
        warn(
            format!("unknown variable {name} is ignored"),
            fix.as_deref().unwrap_or("`mokv --help` lists the variables"),
        );
    }
    let dir = settings.data_dir.display().to_string();
    if settings.data_dir == Settings::default().data_dir {
        warn(
            format!("the data directory {dir} is temporary, and the system may delete it"),
            "to keep the data, stop the server, move the directory and set --data-dir",
        );
    } else if dir.starts_with(['~', '$']) {
        warn(
            format!("the data directory is ./{dir}, below the working directory"),
            "if that is not meant, stop the server, move the directory and give its full path",
        );
    } else if dir.split(' ').any(|it| marks::in_setting(it).is_some())
        && has_data(&settings.data_dir)
    {
        warn(
            format!("the data directory {dir:?} has a typographic mark in its name"),
            "if that is not meant, stop the server, move the directory and correct the setting",
        );
    }
    found
}
