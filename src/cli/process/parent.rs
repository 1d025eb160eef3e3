//! Stops the servers of a dev cluster when the process that started them dies, even by SIGKILL.
//!
//! The kernel sends the signal (PR_SET_PDEATHSIG), but only the child can request it. The parent
//! may die before that request, so the child then checks that its parent is still the process named
//! in its environment.

use std::path::PathBuf;

use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};

use crate::cli::exit::{CliError, failed};
use crate::cli::input::environment::PARENT_PID_ENV;

/// Returns the executable with which to start a child `mokv`: `from_proc` if it exists, or else
/// `argv[0]`, as when `/proc` is not mounted.
pub(crate) fn own_program(from_proc: Option<PathBuf>) -> PathBuf {
    let as_started = || std::env::args_os().next().unwrap_or_default().into();
    from_proc.filter(|path| path.exists()).unwrap_or_else(as_started)
}

/// If [`PARENT_PID_ENV`] is set, asks the kernel to send this process SIGTERM when that parent
/// dies.
///
/// # Errors
/// When that process has ended or is not the parent.
pub(crate) fn end_with_parent() -> Result<(), CliError> {
    let Ok(expected) = std::env::var(PARENT_PID_ENV) else { return Ok(()) };
    let failed = |problem: String| failed!("{PARENT_PID_ENV}: {problem}");
    set_parent_process_death_signal(Some(Signal::TERM))
        .map_err(|error| failed(format!("cannot watch the parent process: {error}")))?;
    let parent = getppid().map(Pid::as_raw_nonzero);
    if parent.is_some_and(|parent| parent.to_string() == expected) {
        Ok(())
    } else {
        Err(failed(format!("process {expected} is not the parent of this one, or has ended")))
    }
}
