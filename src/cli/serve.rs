//! Runs one server in this process until a signal stops it: `mokv` and `mokv serve`.

use super::config::{self, Resolved, ServeArgs};
use super::exit::{CliError, Exit};
use super::parent;
use crate::server::{self, logging};

pub(crate) fn run(args: ServeArgs) -> Result<(), CliError> {
    start(config::resolve(&args)?, None)
}

/// Starts the log, with `warning` as its first line, and runs the server.
pub(super) fn start(resolved: Resolved, warning: Option<String>) -> Result<(), CliError> {
    let Resolved { settings, warnings } = resolved;
    parent::end_with_parent()?;
    logging::start(&settings)
        .map_err(|error| CliError::Failed(format!("cannot start logging: {error}")))?;
    let of_settings = warnings.into_iter().map(|check| check.to_string());
    for warning in warning.into_iter().chain(of_settings) {
        tracing::warn!("{warning}");
    }
    if let Err(error) = server::run(settings) {
        // Stderr may be stuck, so this line goes through the log's queue, too.
        logging::push(format!("mokv: {error}\n").as_bytes());
        logging::exit(Exit::Failure as i32);
    }
    logging::flush();
    Ok(())
}
