//! Runs one server in this process until a signal stops it: `mokv` and `mokv serve`.

use crate::cli::config::{self, Resolved, ServeArgs, etcd};
use crate::cli::exit::{CliError, Exit, failed};
use crate::cli::process::parent;
use crate::server::preflight::Check;
use crate::server::recovery::Reread;
use crate::server::{self, Settings, logging};

pub(crate) fn run(args: ServeArgs) -> Result<(), CliError> {
    let Resolved { settings, warnings, .. } = config::resolve(&args)?;
    let reread = move || match config::resolve(&args) {
        Ok(resolved) => Ok(resolved.settings),
        Err(error) => Err(error.to_string()),
    };
    start(settings, Box::new(reread), warnings, etcd::unread_variables())
}

/// Starts logging and runs the server. `warning` is logged first, then `warnings`.
pub(super) fn start(
    settings: Settings,
    reread: Reread,
    warnings: Vec<Check>,
    warning: Option<String>,
) -> Result<(), CliError> {
    parent::end_with_parent()?;
    logging::start(&settings).map_err(|error| failed!("cannot start logging: {error}"))?;
    let of_settings = warnings.into_iter().map(|check| check.to_string());
    for warning in warning.into_iter().chain(of_settings) {
        tracing::warn!("{warning}");
    }
    server::log_memory_limit(settings.max_memory_bytes);
    if let Err(error) = server::run(settings, reread) {
        logging::fail(Exit::Failure as i32, &error);
    }
    logging::flush();
    Ok(())
}
