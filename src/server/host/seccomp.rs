//! Detects which system calls would kill this process under the seccomp filter of systemd's
//! `SystemCallFilter=`.
//!
//! Unless the unit sets `SystemCallErrorNumber=`, the kernel kills the process with SIGSYS at a
//! forbidden call. That signal cannot be caught, and leaves no message. Optional system calls are
//! therefore made only after a check in this module. The seccomp profiles of container runtimes
//! return errors instead, and need no such check.
//!
//! | calls | used for | without them |
//! |---|---|---|
//! | `setpriority` | checking passwords at a low priority | logins compete with other calls |
//! | `sched_setaffinity` | pinning the executors, with `shards: 0` | the server logs `cannot pin` |
//! | those of io_uring, in `@aio` | sockets and files | the server logs `using epoll` |
//!
//! Under any filter of systemd, a server skips `setpriority`, and tries the other calls in a child
//! process first. A SIGSYS for that child in the kernel log is harmless. As a result, servers and
//! archivers run under the usual hardening: `SystemCallFilter=@system-service`, without
//! `@privileged` and `@resources`.

use std::{env, fs};

use nix::errno::Errno;
use nix::libc::{self, c_long};
use nix::sys::signal::Signal;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{ForkResult, fork};

/// Returns whether a seccomp filter applies to this process.
pub(crate) fn is_active() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    status.lines().any(|line| line.split_whitespace().eq(["Seccomp:", "2"]))
}

/// Returns whether systemd has started this process under a seccomp filter, which may kill it at a
/// forbidden call. Many unit options install a filter, so it may well allow every call that the
/// program makes.
pub(crate) fn may_kill() -> bool {
    env::var_os("INVOCATION_ID").is_some() && is_active()
}

/// Returns whether this process can make the system calls with these numbers without being killed.
///
/// A process cannot read its own filter, so a child process tries the calls. Each call must fail
/// harmlessly with the arguments -1, 0, 0 and so on. If the child is killed, the kernel logs that.
///
/// # Errors
/// When the child cannot be started, as under `TasksMax=`, or ends for another reason. The calls
/// must then be treated as fatal.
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
