//! Runs one server in this process until a signal stops it: `mokv` and `mokv serve`.

use crate::cli::config::{self, ResolvedSettings, ServeArgs, etcd};
use crate::cli::exit::{CliError, CliExitCode, failed};
use crate::cli::process::parent;
use crate::server::preflight::PreflightCheck;
use crate::server::recovery::SettingsReader;
use crate::server::{self, ServerSettings, logging};

pub(crate) fn run(args: ServeArgs) -> Result<(), CliError> {
    let ResolvedSettings { settings, warnings, .. } = config::resolve(&args)?;
    let reread = move || match config::resolve(&args) {
        Ok(resolved) => Ok(resolved.settings),
        Err(error) => Err(error.to_string()),
    };
    start(settings, Box::new(reread), warnings, etcd::unread_variables_warning())
}

/// Starts logging and runs the server. `warning` is logged first, then `warnings`. The server calls
/// `reread` to read its settings again while it runs.
pub(super) fn start(
    settings: ServerSettings,
    reread: SettingsReader,
    warnings: Vec<PreflightCheck>,
    warning: Option<String>,
) -> Result<(), CliError> {
    parent::end_with_parent()?;
    logging::start(&settings).map_err(|error| failed!("cannot start logging: {error}"))?;
    let settings_warnings = warnings.into_iter().map(|check| check.to_string());
    for warning in warning.into_iter().chain(settings_warnings) {
        tracing::warn!("{warning}");
    }
    server::log_memory_limit(settings.max_memory_bytes);
    if let Err(error) = server::run(settings, reread) {
        logging::fail(CliExitCode::Failure as i32, &error);
    }
    logging::flush();
    Ok(())
}
