//! Denies io_uring with a seccomp filter, as the default profiles of Docker and containerd do.

use std::env::consts::ARCH;
use std::{panic, thread};

use rustix::io::Errno;
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

/// `io_uring_setup`, `io_uring_enter` and `io_uring_register`, on x86-64 and on arm64.
const IO_URING_CALLS: [i64; 3] = [425, 426, 427];

/// Calls `work` on a thread where io_uring fails with EPERM. Processes that it starts inherit that.
pub(crate) fn without_io_uring<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let confined = || {
        deny_io_uring().expect("the kernel takes seccomp filters");
        work()
    };
    thread::scope(|scope| scope.spawn(confined).join())
        .unwrap_or_else(|cause| panic::resume_unwind(cause))
}

fn deny_io_uring() -> Result<(), seccompiler::Error> {
    let calls = IO_URING_CALLS.map(|call| (call, Vec::new())).into();
    let denial = SeccompAction::Errno(Errno::PERM.raw_os_error().unsigned_abs());
    let filter = SeccompFilter::new(calls, SeccompAction::Allow, denial, ARCH.try_into()?)?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?)
}
