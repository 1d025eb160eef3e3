//! Denies system calls with a seccomp filter.

use std::collections::BTreeMap;
use std::env::consts::ARCH;
use std::{panic, thread};

use rustix::io::Errno;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

/// `io_uring_setup`, `io_uring_enter` and `io_uring_register`, on x86-64 and on arm64.
const IO_URING_CALLS: [i64; 3] = [425, 426, 427];

/// Calls `work` on a thread where io_uring's system calls fail, as under the default seccomp
/// profiles of Docker and containerd. Processes that the thread starts inherit the filter.
pub fn without_io_uring<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    failing(&IO_URING_CALLS, work)
}

/// Calls `work` on a thread where `calls` fail with EPERM, also in its children.
pub fn failing<T: Send>(calls: &[i64], work: impl FnOnce() -> T + Send) -> T {
    filtered(calls, SeccompAction::Errno(Errno::PERM.raw_os_error().unsigned_abs()), work)
}

/// Calls `work` on a thread whose child processes are killed if they make any of `calls`, as under
/// systemd's `SystemCallFilter=`.
pub fn killing<T: Send>(calls: &[i64], work: impl FnOnce() -> T + Send) -> T {
    filtered(calls, SeccompAction::KillProcess, work)
}

fn filtered<T: Send>(calls: &[i64], denial: SeccompAction, work: impl FnOnce() -> T + Send) -> T {
    let confined = || {
        deny(calls, denial).expect("the kernel takes seccomp filters");
        work()
    };
    thread::scope(|scope| scope.spawn(confined).join())
        .unwrap_or_else(|cause| panic::resume_unwind(cause))
}

fn deny(calls: &[i64], denial: SeccompAction) -> Result<(), seccompiler::Error> {
    let calls = BTreeMap::from_iter(calls.iter().map(|call| (*call, Vec::new())));
    let filter = SeccompFilter::new(calls, SeccompAction::Allow, denial, ARCH.try_into()?)?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?)
}
