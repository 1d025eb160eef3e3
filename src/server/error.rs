//! The error with which a server stops, and its common messages.

use std::error::Error;
use std::fmt::Display;

/// The reason why a server cannot start or had to stop. The message says what to do.
pub type ServeError = Box<dyn Error + Send + Sync>;

/// Returns the message for a client port or metrics port that cannot be bound.
pub(super) fn cannot_listen(addr: impl Display, cause: impl Display) -> String {
    format!("cannot listen on {addr}: {cause}; free the port, or choose another")
}

/// Returns the message for a data directory that cannot be opened.
pub(super) fn cannot_open(cause: impl Display) -> String {
    format!("cannot open the data directory: {cause}")
}

/// Returns the message for an executor or a thread that cannot be started.
pub(super) fn runtime_failed(cause: impl Display) -> String {
    format!("the runtime failed: {cause}; `mokv doctor` checks what it needs")
}
