//! Finds the system calls that would end this process under systemd's `SystemCallFilter=`.
//!
//! Unless the unit sets `SystemCallErrorNumber=`, the kernel answers a forbidden call with SIGSYS. That
//! cannot be caught, and leaves no message. So a call that the program can do without is made only after
//! this module has been asked. The profiles of container runtimes return errors, and need no such care.
//!
//! | calls | used for | without them |
//! |---|---|---|
//! | `setpriority` | checking passwords at a low priority | logins compete with other calls |
//! | `sched_setaffinity` | pinning the executors, with `shards: 0` | the server logs `cannot pin` |
//! | those of io_uring, in `@aio` | sockets and files | the server logs `using epoll` |
//!
//! Under any filter of systemd, a server leaves `setpriority` out, and tries the others in a child.
//! A SIGSYS for that child in the kernel's log is harmless. So servers and archivers run under the usual
//! hardening: `SystemCallFilter=@system-service`, without `@privileged` and `@resources`.

use std::{env, fs};

use nix::errno::Errno;
use nix::libc::{self, c_long};
use nix::sys::signal::Signal;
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

/// Returns whether this process survives the system calls with these numbers.
///
/// A process cannot read its filter, so a child tries them. Each must refuse the arguments -1, 0, 0 and so on.
/// The kernel logs the end of that child.
///
/// # Errors
/// When the child cannot be started, as under `TasksMax=`, or ends for another reason. The calls may then be fatal.
#[allow(unsafe_code, reason = "only a process of its own can try a call that may be fatal")]
pub fn survives(calls: &[c_long]) -> nix::Result<bool> {
    if !may_kill() {
        return Ok(true);
    }

    let (invalid, null): (c_long, c_long) = (-1, 0);
    // SAFETY: the child only makes system calls, so it needs no lock that another thread has held.
    let child = match unsafe { fork() }? {
        // SAFETY: no call gets a pointer to memory, and `_exit` runs no code of this program.
        ForkResult::Child => unsafe {
            // SIGSYS would otherwise dump a core.
            libc::prctl(libc::PR_SET_DUMPABLE, null);
            for call in calls {
                libc::syscall(*call, invalid, null, null, null, null, null);
            }
            libc::_exit(0)
        },
        ForkResult::Parent { child } => child,
    };

    match waitpid(child, None)? {
        WaitStatus::Exited(..) => Ok(true),
        WaitStatus::Signaled(_, Signal::SIGSYS, _) => Ok(false),
        _ => Err(Errno::EINTR),
    }
}
