//! Runs a server's preflight checks without starting the server: `mokv doctor`.
//!
//! The preflight checks are those that a server makes before it starts, such as whether its ports
//! are free and its directory is writable. The settings to examine come either from the options of
//! `mokv serve`, or from etcd's flags and `ETCD_*` variables, as `mokv etcd` would read them.

use std::ffi::OsString;
use std::path::PathBuf;

use super::etcd::is_etcd;
use crate::cli::config::etcd::{self, EtcdFlags, TranslatedFlags};
use crate::cli::config::{self, ResolvedSettings, ServeArgs};
use crate::cli::exit::{CliError, failed, usage};
use crate::cli::output::{OutputFormat, OutputPrinter};
use crate::server::ServerSettings;
use crate::server::preflight::{self, CheckResult, OtherFiles, PreflightCheck, StartKind};

const HELP: &str = "\
With etcd's flags, checks the server that `mokv etcd` would start, and reports this in the first \
line of output: `mokv doctor etcd --config-file etcd.yaml`. ETCD_* variables have the same effect, \
unless a server option specifies a data directory, a name, an address, members or TLS.";

/// Prints each check as ok, warn or fail, with what to do. Exits with 1 if a check fails.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct DoctorArgs {
    /// The output format: plain, table or json (a list of {name, outcome, detail, fix})
    /// [default: plain]
    #[arg(short, long, value_name = "FORMAT", value_enum, hide_possible_values = true)]
    output: Option<OutputFormat>,
    /// Check a running server, for example before an upgrade; its ports and data directory may be
    /// in use
    #[arg(long)]
    restart: bool,
    /// The word `etcd`, followed by etcd flags
    #[arg(value_name = "ETCD", trailing_var_arg = true)]
    etcd: Vec<OsString>,
    #[command(flatten)]
    serve: ServeArgs,
}

/// The resolved configuration of the server that `mokv doctor` examines.
pub(super) struct ExaminedServer {
    pub(super) settings: ServerSettings,
    /// The first line of the report of `mokv doctor`, which tells the operator whether it examined
    /// the settings of `mokv etcd` or ignored the `ETCD_*` variables in favor of `mokv serve`.
    /// `None` if neither a flag nor a variable of etcd was given.
    source: Option<PreflightCheck>,
    warnings: Vec<PreflightCheck>,
    files: OtherFiles,
}

/// Rewrites `mokv doctor FLAGS` to `mokv doctor etcd FLAGS` if `FLAGS` parse as flags of etcd.
/// Otherwise returns `None`.
pub(crate) fn insert_etcd_word(words: &[OsString]) -> Option<Vec<OsString>> {
    let (command, flags) = words.split_at_checked(2)?;
    if command[1] != "doctor" {
        return None;
    }
    EtcdFlags::from_words(flags).ok()??;
    Some([command, &["etcd".into()], flags].concat())
}

/// Resolves the settings to examine: those of `mokv serve`, or those of `mokv etcd` if etcd's
/// `flags` or `ETCD_*` variables are given.
///
/// The variables are ignored if an option of `mokv serve` already identifies a server, for example
/// by its name or data directory.
pub(super) fn resolve_server(
    serve: &ServeArgs,
    flags: &[OsString],
    env: &[(OsString, OsString)],
) -> Result<ExaminedServer, CliError> {
    let variable =
        |name: &str| env.iter().find(|entry| entry.0 == name).map(|entry| entry.1.clone());
    let mut sources = etcd::variables(env);
    let serve_option = serve.server_identifying_origin(&variable)?;
    let mut files =
        OtherFiles { configs: Vec::from_iter(serve.config_path(&variable)?), log: None };
    let check = |outcome, detail, fix| PreflightCheck { name: "settings", outcome, detail, fix };

    if flags.is_empty() && (sources.is_empty() || serve_option.is_some()) {
        let ResolvedSettings { settings, warnings, .. } = config::resolve_with(serve, &variable)?;
        let source = serve_option.filter(|_| !sources.is_empty()).map(|serve_option| {
            let detail = format!(
                "those of `mokv serve`, because of {serve_option}; ignored: {}",
                sources.join(", ")
            );
            check(
                CheckResult::Warn,
                detail,
                Some("`mokv doctor etcd` reads these variables".to_owned()),
            )
        });
        return Ok(ExaminedServer { settings, source, warnings, files });
    }

    // Reject a mix of etcd's settings with a `mokv serve` option that identifies a server, such as
    // its name or data directory. The closure hides all environment variables, so that an inherited
    // variable does not cause this error.
    if let Some(serve_option) = serve.server_identifying_origin(&|_| None)? {
        return Err(usage!(
            "{serve_option} is not among the flags of etcd; put those after the word `etcd`"
        ));
    }
    let words = match flags {
        [first, rest @ ..] if is_etcd(first) => rest,
        _ => flags,
    };
    let env = [&serve.to_variables(), env].concat();
    let TranslatedFlags { settings, warnings, config_file, log_output, .. } =
        etcd::plan_from_args(words, &env).map_err(CliError::Usage)?;
    files.configs.extend(config_file.map(PathBuf::from));
    files.log = log_output.filter(|output| output != "stdout").map(PathBuf::from);

    if !words.is_empty() {
        sources.insert(0, "the flags");
    }
    let sources = if sources.is_empty() { "its defaults".to_owned() } else { sources.join(", ") };
    let detail = format!("those of `mokv etcd`, from {sources}");
    Ok(ExaminedServer {
        settings,
        source: Some(check(CheckResult::Ok, detail, None)),
        warnings,
        files,
    })
}

pub(crate) fn run(args: DoctorArgs) -> Result<(), CliError> {
    let env = Vec::from_iter(std::env::vars_os());
    let ExaminedServer { settings, source, mut warnings, files } =
        resolve_server(&args.serve, &args.etcd, &env)?;
    warnings.extend(preflight::check_file_access(&settings, &files));
    let mut checks = Vec::from_iter(source);
    let start_kind = if args.restart { StartKind::Restart } else { StartKind::Start };
    checks.extend(preflight::examine(&settings, warnings, start_kind));

    let mut printer = OutputPrinter::stdout();
    match args.output.unwrap_or(OutputFormat::Plain) {
        OutputFormat::Plain => {
            for PreflightCheck { name, outcome, detail, fix } in &checks {
                printer.line(format_args!("{:<4}  {name}: {detail}", outcome.as_ref()))?;
                if let Some(fix) = fix {
                    printer.line(format_args!("      -> {fix}"))?;
                }
            }
        }
        OutputFormat::Table => printer.table(
            &["CHECK", "OUTCOME", "DETAIL", "FIX"],
            checks.iter().map(|PreflightCheck { name, outcome, detail, fix }| {
                [name, outcome.as_ref(), detail, fix.as_deref().unwrap_or("")].map(str::to_owned)
            }),
        )?,
        OutputFormat::Json => printer.json(&checks)?,
    }
    printer.finish()?;

    match preflight::failures(&checks).len() {
        0 => Ok(()),
        count => {
            let checks = if count == 1 { "check" } else { "checks" };
            Err(failed!("a server cannot start here: {count} {checks} failed"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{CliCommand, parse, syntax};

    /// Returns the data directory and the first line. Leading `NAME=value` words are variables.
    fn examine(line: &str) -> Result<String, String> {
        let (env, line) = line.split_once("mokv ").expect("a command");
        let env = env.split_whitespace().filter_map(|it| it.split_once('='));
        let env = Vec::from_iter(env.map(|(name, value)| (name.into(), value.into())));
        let words = ["mokv"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
        let cli = parse(syntax(), words).map_err(|it| it.to_string())?;
        let Some(CliCommand::Doctor(args)) = cli.command else { panic!("{line}") };
        let ExaminedServer { settings, source, .. } =
            resolve_server(&args.serve, &args.etcd, &env).map_err(|it| it.to_string())?;
        let source = source.map_or_default(|it| it.detail);
        Ok(format!("{} {:?} {source}", settings.data_dir.display(), settings.io))
    }

    #[test]
    fn the_server_of_etcds_flags_and_variables_is_examined_unless_another_is_named() {
        let of_etcd = "those of `mokv etcd`, from";
        for (line, expected) in [
            ("ETCD_NAME=a mokv doctor", format!("a.etcd Auto {of_etcd} ETCD_NAME")),
            ("ETCD_NAME=a MOKV_IO=epoll mokv doctor", format!("a.etcd Epoll {of_etcd} ETCD_NAME")),
            ("ETCD_NAME=a mokv doctor --io epoll", format!("a.etcd Epoll {of_etcd} ETCD_NAME")),
            ("mokv doctor etcd", format!("default.etcd Auto {of_etcd} its defaults")),
            ("mokv doctor -o json /bin/etcd --data-dir /e", format!("/e Auto {of_etcd} the flags")),
            ("mokv doctor -- --data-dir /e", format!("/e Auto {of_etcd} the flags")),
            ("mokv doctor --data-dir=/e --name=a", format!("/e Auto {of_etcd} the flags")),
            ("ETCD_VERSION=3 ETCD_NAME= mokv doctor --data-dir /m", "/m Auto ".to_owned()),
            (
                "ETCD_NAME=a MOKV_DATA_DIR=/m mokv doctor",
                "/m Auto those of `mokv serve`, because of MOKV_DATA_DIR; ignored: ETCD_NAME"
                    .to_owned(),
            ),
        ] {
            assert_eq!(examine(line), Ok(expected), "{line}");
        }
        for (line, expected) in [
            ("mokv doctor --rpc-prot 1", "--rpc-port"),
            ("mokv doctor --data-dir /m etcd", "--data-dir is not among the flags of etcd"),
            ("ETCD_CONFIG_FILE=/missing mokv doctor", "/missing"),
        ] {
            assert!(examine(line).is_err_and(|it| it.contains(expected)), "{line}");
        }
    }
}
