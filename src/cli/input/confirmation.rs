//! Asks the user for confirmation before a command writes.

use std::io::{self, BufRead, IsTerminal, Read, Write};

use crate::cli::exit::{CliError, failed, print_stderr};

const MAX_ANSWER_BYTES: u64 = 64;

/// Asks a yes/no question on stderr, and fails unless stdin has `y` or `yes`.
pub(crate) async fn confirm(question: &str) -> Result<(), CliError> {
    let question = question.to_owned();
    tokio::task::spawn_blocking(move || confirm_blocking(&question))
        .await
        .expect("the read does not panic")
}

/// Like [`confirm`], for a command that has no async runtime.
pub(crate) fn confirm_blocking(question: &str) -> Result<(), CliError> {
    let _ignored = write!(io::stderr(), "{question} [y/N] ");
    let mut answer = Vec::new();
    let read = io::stdin().lock().take(MAX_ANSWER_BYTES).read_until(b'\n', &mut answer);
    read.map_err(CliError::stdin)?;

    // End the prompt's line, unless the terminal has already echoed a newline.
    if !io::stdin().is_terminal() || !answer.ends_with(b"\n") {
        print_stderr("");
    }
    match &answer.trim_ascii().to_ascii_lowercase()[..] {
        b"y" | b"yes" => Ok(()),
        _ => Err(failed!("nothing was written; answer y, or give --yes")),
    }
}
