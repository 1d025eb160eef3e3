//! Runs one server in this process until a signal stops it: `mokv` and `mokv serve`.

use super::config::{self, ServeArgs};
use super::exit::{CliError, Exit};
use super::parent;
use crate::server::{self, logging};

pub(crate) fn run(args: ServeArgs) -> Result<(), CliError> {
    let settings = config::resolve(&args)?;
    parent::end_with_parent()?;
    logging::start(&settings)
        .map_err(|error| CliError::Failed(format!("cannot start logging: {error}")))?;
    for warning in config::warnings(&settings) {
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
