//! The error type of the `mokv` commands, their exit codes, and the functions that print messages
//! to stderr.

use std::fmt::Display;
use std::io::{self, Write};
use std::process::ExitCode;

use mokv_client::Error as ClientError;
use tracing::Level;

use super::quoting::{printable, printable_whole, quote};
use crate::server::journal;

/// The exit codes of commands. `--help` documents them, so the numbers must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(test, derive(strum::VariantArray))]
#[repr(u8)]
pub enum CliExitCode {
    /// The command succeeded.
    Success = 0,
    /// The command failed for a reason that has no code of its own.
    Failure = 1,
    /// The command line, the environment or the config file is invalid.
    Usage = 2,
    /// The key has no value, or there is no such member, lease or quota.
    NotFound = 3,
    /// No member served the call in time, or the outcome of a write is unknown. The message on
    /// stderr says which.
    Unavailable = 4,
    /// The call needs a user, or the name or the password is wrong.
    Unauthenticated = 5,
    /// The user lacks the permission to make the call.
    Denied = 6,
}

/// The exit codes, for the end of `--help` and for docs/reference/errors.md.
pub(crate) const HELP: &str = "\
Exit codes:
  0  success
  1  failure; stderr explains the cause and the remedy
  2  the command line, the environment or the config file is invalid
  3  the key, member, lease or quota does not exist
  4  the cluster is unavailable, or the outcome of a write is unknown; stderr says which
  5  authentication is required, or the user name or password is wrong
  6  permission denied
 73  the lock was not acquired within --wait
 74  a server's disk failed, its files are missing, or its data became corrupt while running and cannot be rebuilt
 75  the lock of `mokv lock` or `mokv elect` was lost, or may have been
 78  another server is running with a copy of this server's data directory
126  `mokv lock`, `elect`, `watch`, `pull` or `dev` cannot start its command
127  that command was not found";

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CliError {
    /// The call failed or got no response.
    #[error("{0}{hint}", hint = hint(.0))]
    Client(#[from] ClientError),
    /// Something other than a key, a lease or a quota is missing, such as a member.
    #[error("{0}")]
    Missing(String),
    /// The cluster has no lease with this id.
    #[error("there is no lease {0:016x}; it may have expired")]
    NoLease(i64),
    /// The prefix has no quota.
    #[error("the prefix {} has no quota; `mokv quota list` lists the quotas", quote(.0))]
    NoQuota(String),
    /// No member responded.
    #[error("{0}")]
    Unreachable(String),
    /// An argument, a variable or the config file is invalid.
    #[error("{0}")]
    Usage(String),
    /// The command failed. The text is the whole message, including what to do.
    #[error("{0}")]
    Failed(String),
    /// Another error, with advice appended. A long `cause` is truncated when printed, but `advice`
    /// never is.
    #[error("{cause}{advice}")]
    Advised { exit: CliExitCode, cause: String, advice: String },
    /// Standard input or output failed.
    #[error("{stream}: {source}")]
    Stream { stream: &'static str, source: io::Error },
}

/// Returns a [`CliError::Failed`], with the arguments of `format!`.
macro_rules! failed {
    ($($text:tt)+) => { $crate::cli::exit::CliError::Failed(format!($($text)+)) };
}

/// Returns a [`CliError::Usage`], with the arguments of `format!`.
macro_rules! usage {
    ($($text:tt)+) => { $crate::cli::exit::CliError::Usage(format!($($text)+)) };
}

/// Writes `mokv: TEXT` to stderr, with the arguments of `format!`.
macro_rules! note {
    ($($text:tt)+) => { $crate::cli::exit::print_stderr(&format!("mokv: {}", format_args!($($text)+))) };
}

/// Writes `mokv: warning: TEXT` to stderr. Under systemd, the line has the warning priority.
macro_rules! warning {
    ($($text:tt)+) => {
        $crate::cli::exit::print_stderr_at(
            tracing::Level::WARN,
            &format!("mokv: warning: {}", format_args!($($text)+)),
        )
    };
}

pub(crate) use {failed, note, usage, warning};

impl CliError {
    /// Returns the error of a failed read of stdin.
    pub(crate) fn stdin(source: io::Error) -> CliError {
        CliError::Stream { stream: "stdin", source }
    }

    /// Returns the error of a failed write to stdout.
    pub(crate) fn stdout(source: io::Error) -> CliError {
        CliError::Stream { stream: "stdout", source }
    }

    /// Appends `remedy` to the error as advice. Unlike the cause, advice is never truncated,
    /// because it may contain a command to paste, with a key of any length.
    pub(crate) fn with_remedy(self, remedy: impl Display) -> CliError {
        let (exit, cause, advice) = self.parts();
        CliError::Advised { exit, cause, advice: format!("{advice}; {remedy}") }
    }

    /// Returns the exit code, the cause and the advice.
    pub(crate) fn parts(&self) -> (CliExitCode, String, String) {
        match self {
            CliError::Advised { exit, cause, advice } => (*exit, cause.clone(), advice.clone()),
            _ => (CliExitCode::from(self), self.to_string(), String::new()),
        }
    }

    /// If this is a permission error, adds the advice to use a user with the role root. For
    /// commands that no key permission allows.
    pub(crate) fn with_root_advice(self) -> CliError {
        match self {
            CliError::Client(error) if is_denied_to_user(&error) => {
                let advice = "; give a --user with the role root, which `mokv user grant-role NAME root` grants";
                CliError::Advised {
                    exit: CliExitCode::Denied,
                    cause: error.to_string(),
                    advice: advice.into(),
                }
            }
            other => other,
        }
    }

    /// Returns whether the reader closed the pipe, as `head` does. That is not a failure.
    fn is_closed_pipe(&self) -> bool {
        matches!(self, CliError::Stream { source, .. } if source.kind() == io::ErrorKind::BrokenPipe)
    }
}

impl CliExitCode {
    /// Prints the error, if there is one, and returns the exit code.
    pub(crate) fn report(result: Result<(), CliError>) -> CliExitCode {
        match result {
            Ok(()) => CliExitCode::Success,
            Err(error) if error.is_closed_pipe() => CliExitCode::Success,
            Err(error) => {
                let (exit, cause, advice) = error.parts();
                print_with_advice(Level::ERROR, &format!("mokv: {cause}"), &advice);
                exit
            }
        }
    }
}

/// Writes a line to stderr without the `mokv:` prefix. Most messages use [`note!`] or [`warning!`]
/// instead.
pub(crate) fn print_stderr(text: &str) {
    print_stderr_at(Level::INFO, text);
}

/// Like [`print_stderr`], with `level` as the line's priority in the systemd journal.
pub(crate) fn print_stderr_at(level: Level, text: &str) {
    print_with_advice(level, text, "");
}

/// Writes `text`, made [printable] and possibly truncated, and then the whole of `advice` to
/// stderr. Unlike `eprintln!`, it does not panic if the write fails.
pub(crate) fn print_with_advice(level: Level, text: &str, advice: &str) {
    let lines = printable(text) + &printable_whole(advice) + "\n";
    let _ignored = io::stderr().write_all(&journal::with_level(level, lines.into_bytes()));
}

/// Prints a note if this is an unoptimised build, whose speed would be misleading.
pub(crate) fn warn_if_unoptimised() {
    if env!("OPT_LEVEL") == "0" {
        note!(
            "this build is unoptimised, and several times slower than a release; \
             `make build` writes the fast one to target/release/mokv"
        );
    }
}

/// Returns advice to append to a client error. It names `mokv` commands and flags, so it cannot
/// come from the client library.
fn hint(error: &ClientError) -> &'static str {
    match error {
        _ if error.is_unauthenticated() => "; give a valid --user and its password",
        _ if is_denied_to_user(error) => {
            "; give a --user whose role allows this: keys need `mokv role grant-permission`, and other calls the role root"
        }
        _ if error.is_unimplemented() && !error.is_unsupported() => {
            "; this command does not work on etcd or behind its gRPC proxy"
        }
        ClientError::Unavailable { .. } | ClientError::DeadlineExceeded { .. } => {
            "; `mokv status` shows who answers"
        }
        _ => "",
    }
}

/// Returns whether the call was denied because the user lacks a role or permission. A denial
/// because the certificate is not an administrator's does not count.
fn is_denied_to_user(error: &ClientError) -> bool {
    error.is_permission_denied() && !error.is_not_admin()
}

impl From<&CliError> for CliExitCode {
    fn from(error: &CliError) -> CliExitCode {
        match error {
            CliError::Client(error) => CliExitCode::from(error),
            CliError::Unreachable(_) => CliExitCode::Unavailable,
            CliError::Missing(_) | CliError::NoLease(_) | CliError::NoQuota(_) => {
                CliExitCode::NotFound
            }
            CliError::Usage(_) => CliExitCode::Usage,
            CliError::Advised { exit, .. } => *exit,
            CliError::Failed(_) | CliError::Stream { .. } => CliExitCode::Failure,
        }
    }
}

impl From<&ClientError> for CliExitCode {
    fn from(error: &ClientError) -> CliExitCode {
        match error {
            _ if error.is_unauthenticated() => CliExitCode::Unauthenticated,
            _ if is_denied_to_user(error) => CliExitCode::Denied,
            ClientError::NotFound => CliExitCode::NotFound,
            ClientError::Unavailable { .. }
            | ClientError::OutcomeUnknown { .. }
            | ClientError::DeadlineExceeded { .. } => CliExitCode::Unavailable,
            _ => CliExitCode::Failure,
        }
    }
}

impl From<CliExitCode> for ExitCode {
    fn from(exit: CliExitCode) -> ExitCode {
        ExitCode::from(exit as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_can_distinguish_a_missing_key_from_a_missing_cluster() {
        let message = || "it is gone".to_owned();
        let rejection = |code: &str, message: &str| ClientError::Other {
            code: code.to_owned(),
            message: message.to_owned(),
        };
        let not_admin = "a:1: only members, and clients named in --tls-admin-names, may change the \
                         members or the leader; use such a certificate";
        let cases = [
            (rejection("UNAUTHENTICATED", "no user"), CliExitCode::Unauthenticated),
            (rejection("PERMISSION_DENIED", "no role"), CliExitCode::Denied),
            (rejection("PERMISSION_DENIED", not_admin), CliExitCode::Failure),
            (rejection("PERMISSION_DENIED", "a--tls-admin-names:1: no role"), CliExitCode::Denied),
            (ClientError::NotFound, CliExitCode::NotFound),
            (
                ClientError::Unavailable { message: message(), is_tls_failure: false },
                CliExitCode::Unavailable,
            ),
            (ClientError::OutcomeUnknown { message: message() }, CliExitCode::Unavailable),
            (ClientError::DeadlineExceeded { message: message() }, CliExitCode::Unavailable),
            (ClientError::Invalid { message: message() }, CliExitCode::Failure),
        ];
        for (error, exit) in cases {
            assert_eq!(CliExitCode::from(&CliError::from(error)), exit);
        }
    }

    #[test]
    fn a_closed_pipe_is_not_a_failure() {
        let closed = CliError::stdout(io::ErrorKind::BrokenPipe.into());
        assert_eq!(CliExitCode::report(Err(closed)), CliExitCode::Success);
        let full = CliError::stdout(io::ErrorKind::StorageFull.into());
        assert_eq!(CliExitCode::report(Err(full)), CliExitCode::Failure);
    }
}
