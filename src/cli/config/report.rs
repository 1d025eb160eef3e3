//! Reports the effective settings: `mokv config`.

use serde::Serialize;

use super::etcd;
use super::ports::ServeOptions;
use super::resolve::{ResolvedSettings, apply};
use super::sources::{ServeArgs, merge};
use super::table::SETTINGS;
use crate::cli::exit::{CliError, print_stderr};
use crate::cli::output::{OutputFormat, OutputPrinter, escape};
use crate::server::ServerSettings;
use crate::server::preflight::check_data_dir_is_set;

const HELP: &str = "\
Accepts the same flags, environment variables and config file as a server, but does not start one.

Output:
  table  SETTING, VALUE, SOURCE; the source is the flag, the variable, the file, or default (the default)
  plain  the same, tab-separated, without a header
  json   a list of {\"name\", \"value\", \"source\"}";

/// Prints the effective settings.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct ConfigArgs {
    /// The output format: plain, table or json (see below)
    #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
    output: Option<OutputFormat>,
    #[command(flatten)]
    serve: ServeArgs,
}

#[derive(Serialize)]
struct SettingRow<'a> {
    name: &'a str,
    value: String,
    source: &'a str,
}

pub(crate) fn print(args: &ConfigArgs) -> Result<(), CliError> {
    let given = merge(&args.serve, &|name| std::env::var_os(name))?;
    let ResolvedSettings { settings: server, ports, mut warnings } =
        apply(ServerSettings::default(), given.clone(), ServeOptions::derive_network)?;
    warnings.extend(check_data_dir_is_set(&server));
    let options = ServeOptions { server, ports };

    for warning in warnings.iter().map(ToString::to_string).chain(etcd::unread_variables_warning())
    {
        print_stderr(&format!("mokv: {warning}"));
    }

    let lines: Vec<SettingRow<'_>> = SETTINGS
        .iter()
        .map(|setting| SettingRow {
            name: setting.name,
            value: (setting.get)(&options),
            source: given.get(setting.name).map_or("default", |given| &given.origin),
        })
        .collect();

    let rows = lines.iter().map(|line| {
        [line.name, &line.value, line.source].map(|cell| escape(cell.as_bytes()).into_owned())
    });
    let mut printer = OutputPrinter::stdout();
    printer.rows(
        args.output.unwrap_or(OutputFormat::Table),
        &["SETTING", "VALUE", "SOURCE"],
        rows,
        &lines,
    )?;
    printer.finish()
}
