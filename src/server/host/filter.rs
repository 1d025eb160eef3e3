//! Finds the system calls that would end this process under systemd's `SystemCallFilter=`.
//!
//! Unless the unit sets `SystemCallErrorNumber=`, the kernel answers a forbidden call with SIGSYS. That
//! cannot be caught, and leaves no message. So a call that the program can do without is made only after
//! this module has been asked. The profiles of container runtimes return errors, and need no such care.

use std::{env, fs};

use nix::libc::{self, c_long};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

/// Returns whether a seccomp filter applies to this process.
pub(crate) fn exists() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    status.lines().any(|line| line.split_whitespace().eq(["Seccomp:", "2"]))
}

/// Returns whether systemd has started this process under a filter. Many options of a unit install one,
/// so it may allow all that the program does.
pub(crate) fn may_kill() -> bool {
    env::var_os("INVOCATION_ID").is_some() && exists()
}

/// Returns whether one of the system calls with these numbers would end this process, or that is unknown.
///
/// A process cannot read its filter, so a child tries them. Each must refuse the arguments -1, 0, 0 and so on.
/// The kernel logs the end of that child.
#[must_use]
#[allow(unsafe_code, reason = "only a process of its own can try a call that may be fatal")]
pub fn kills(calls: &[c_long]) -> bool {
    if !may_kill() {
        return false;
    }

    let (invalid, null): (c_long, c_long) = (-1, 0);
    // SAFETY: the child only makes system calls, so it needs no lock that another thread has held.
    match unsafe { fork() } {
        // SAFETY: no call gets a pointer to memory, and `_exit` runs no code of this program.
        Ok(ForkResult::Child) => unsafe {
            // SIGSYS would otherwise dump a core.
            libc::prctl(libc::PR_SET_DUMPABLE, null);
            for call in calls {
                libc::syscall(*call, invalid, null, null, null, null, null);
            }
            libc::_exit(0)
        },
        Ok(ForkResult::Parent { child }) => {
            !matches!(waitpid(child, None), Ok(WaitStatus::Exited(..)))
        }
        Err(_) => true,
    }
}
