//! Reads passwords from files, standard input and the terminal.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};
use std::path::Path;

use rustix::termios::{LocalModes, OptionalActions, SpecialCodeIndex, tcgetattr, tcsetattr};

use crate::cli::quoting::display_name;

/// The longest password that bcrypt accepts.
const MAX_PASSWORD_BYTES: usize = 72;
/// The longest line that a Linux terminal delivers.
const MAX_LINE_BYTES: usize = 4096;

/// A string that `Debug` does not print, for passwords.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct SecretText(pub(crate) String);

impl From<String> for SecretText {
    fn from(text: String) -> SecretText {
        SecretText(text)
    }
}

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Returns the password in `text`, which must be one line. Trailing line endings are removed, but
/// spaces are kept.
pub(crate) fn parse_password(text: &[u8]) -> Result<String, &'static str> {
    let text = str::from_utf8(text).map_err(|_| "the password is not UTF-8")?;
    match text.trim_end_matches(['\r', '\n']) {
        "" => Err("the password is empty"),
        line if line.contains('\n') => Err("there are several lines; keep only the password"),
        line => Ok(line.to_owned()),
    }
}

/// Checks the length of a new password.
pub(crate) fn check_new(password: String) -> Result<SecretText, String> {
    match password.len() {
        1..=MAX_PASSWORD_BYTES => Ok(SecretText(password)),
        bytes => Err(format!("the password has {bytes} bytes; give 1 to {MAX_PASSWORD_BYTES}")),
    }
}

/// Reads a new password from a file.
pub(crate) fn from_file(path: &Path) -> Result<SecretText, String> {
    let text = crate::text::read(path).map_err(|error| error.to_string());
    let password = text.and_then(|text| check_new(parse_password(&text)?));
    password.map_err(|problem| format!("{}: {problem}", display_name(path)))
}

/// Reads a new password from the first line of standard input.
pub(crate) fn from_stdin() -> Result<SecretText, String> {
    let mut input = BufReader::new(crate::text::decoded(io::stdin()).take(MAX_LINE_BYTES as u64));
    let mut line = Vec::new();
    let read = input.read_until(b'\n', &mut line).map_err(|error| error.to_string());
    read.and_then(|_| check_new(parse_password(&line)?))
        .map_err(|problem| format!("stdin: {problem}"))
}

/// Prompts for a password on the controlling terminal, because stdin may carry data. Returns `None`
/// if there is no terminal.
pub(crate) fn prompt_terminal(prompt: &str) -> Result<Option<String>, String> {
    let Ok(terminal) = File::options().read(true).write(true).open("/dev/tty") else {
        return Ok(None);
    };
    // In `mokv export | mokv import`, both commands prompt, so serialize them with a file lock.
    // Lock stderr's terminal device rather than /dev/tty, which is one file for all terminals and
    // would block prompts in other terminals too.
    let prompt_lock =
        io::stderr().is_terminal().then(|| File::open("/proc/self/fd/2").ok()).flatten();
    let _lock_result = prompt_lock.as_ref().map(File::lock);

    let line =
        read_without_echo(&terminal, prompt).map_err(|error| format!("/dev/tty: {error}"))?;
    if !line.ends_with(b"\n") {
        return Err("no password was entered".to_owned());
    }
    Ok(Some(parse_password(&line)?))
}

/// Reads a line without echo. After Ctrl-C or Ctrl-D, the result has no final line feed.
fn read_without_echo(mut terminal: &File, prompt: &str) -> io::Result<Vec<u8>> {
    let before = tcgetattr(terminal)?;
    let mut no_echo = before.clone();
    // Make Ctrl-C end the line instead of sending SIGINT, which would kill the process and leave
    // the echo off.
    no_echo.local_modes.remove(LocalModes::ECHO | LocalModes::ECHONL | LocalModes::ISIG);
    no_echo.local_modes.insert(LocalModes::ICANON);
    no_echo.special_codes[SpecialCodeIndex::VEOL] = before.special_codes[SpecialCodeIndex::VINTR];
    tcsetattr(terminal, OptionalActions::Now, &no_echo)?;
    let mut line = [0; MAX_LINE_BYTES];
    let read = terminal.write_all(prompt.as_bytes()).and_then(|()| terminal.read(&mut line));
    tcsetattr(terminal, OptionalActions::Now, &before)?;
    terminal.write_all(b"\n")?;
    Ok(line[..read?].to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_password_is_one_line_with_its_spaces() {
        for text in [" p w ", " p w \n", " p w \r\n", " p w \r\n\r\n"] {
            assert_eq!(parse_password(text.as_bytes()).as_deref(), Ok(" p w "));
        }
        for text in [&b""[..], b"\n", b"ann\npassword\n", b"\xff"] {
            assert!(parse_password(text).is_err());
        }
    }
}
