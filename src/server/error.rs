//! The error with which a server stops, and its common messages.

use std::error::Error;
use std::fmt::Display;

/// The reason why a server cannot start or had to stop. The message says what to do.
pub type ServeError = Box<dyn Error + Send + Sync>;

/// Explains that the client port or the metrics port cannot be used.
pub(super) fn cannot_listen(addr: impl Display, cause: impl Display) -> String {
    format!("cannot listen on {addr}: {cause}; free the port, or choose another")
}

/// Explains that the data directory cannot be opened.
pub(super) fn cannot_open(cause: impl Display) -> String {
    format!("cannot open the data directory: {cause}")
}

/// Explains that an executor could not be started.
pub(super) fn runtime_failed(cause: impl Display) -> String {
    format!("the runtime failed: {cause}; `mokv doctor` checks what it needs")
}
