//! Reads a command's input from stdin, up to a limit.

use std::io::{self, IsTerminal, Read};

use crate::cli::exit::{CliError, failed, note};

/// Reads all of stdin, and fails if it has more than `max_bytes`. `what` names the input in
/// messages.
pub(crate) fn read_stdin(what: &str, max_bytes: usize) -> Result<Vec<u8>, CliError> {
    let stdin = io::stdin();
    if stdin.is_terminal() {
        note!("reading the {what} from the terminal; Ctrl-D ends it");
    }
    let mut bytes = Vec::new();
    stdin.lock().take(max_bytes as u64 + 1).read_to_end(&mut bytes).map_err(CliError::stdin)?;
    if bytes.len() > max_bytes {
        return Err(failed!("the {what} is longer than {max_bytes} bytes"));
    }
    Ok(bytes)
}
