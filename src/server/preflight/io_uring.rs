//! Checks that the process can use io_uring, and that the kernel supports the operations that
//! glommio needs.

use std::fs::read_to_string;
use std::io;
use std::sync::OnceLock;

use nix::libc::{SYS_io_uring_enter, SYS_io_uring_register, SYS_io_uring_setup};
use rustix::io::Errno;

use super::PreflightCheck;
use crate::runtime;
use crate::server::host::seccomp;

pub(super) const NAME: &str = "io_uring";
/// The major and minor version of the first Linux kernel with every operation that glommio needs.
const NEEDED_KERNEL: (u32, u32) = (5, 8);

pub(super) fn check() -> PreflightCheck {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    if is_old(&release) {
        let (major, minor) = NEEDED_KERNEL;
        let fix = format!("run Linux {major}.{minor} or newer");
        return PreflightCheck::fail(NAME, format!("Linux {release} is too old"), fix);
    }

    match passes_filter() {
        Ok(true) => {}
        Ok(false) => {
            return PreflightCheck::fail(
                NAME,
                "the unit's SystemCallFilter= forbids it",
                "allow @aio there",
            );
        }
        Err(error) => {
            let cause =
                format!("cannot tell whether the unit's filter of system calls allows it: {error}");
            return PreflightCheck::fail(
                NAME,
                cause,
                "let the server run a child process; see TasksMax=",
            );
        }
    }

    let Err(error) = runtime::probe_uring() else {
        return PreflightCheck::ok(NAME, format!("usable, Linux {release}"));
    };
    // In this sysctl, 0 permits io_uring for all processes, 1 only for privileged ones, and 2 for
    // none. It exists since Linux 6.6.
    let disabled = read_to_string("/proc/sys/kernel/io_uring_disabled").unwrap_or_default();
    let (cause, fix) = explain(&error, disabled.trim(), seccomp::is_active());
    PreflightCheck::fail(NAME, cause, fix)
}

/// Returns whether the seccomp filter allows the system calls of io_uring. The result is cached,
/// because the test forks. `mokv recover` repeats the checks in a running server, and a fork would
/// stall that server, which has all its data in memory.
fn passes_filter() -> nix::Result<bool> {
    static PASSES: OnceLock<bool> = OnceLock::new();
    if let Some(passes) = PASSES.get() {
        return Ok(*passes);
    }

    let passes =
        seccomp::survives(&[SYS_io_uring_setup, SYS_io_uring_enter, SYS_io_uring_register])?;
    Ok(*PASSES.get_or_init(|| passes))
}

/// Returns whether `release`, as `uname -r` prints it, is older than [`NEEDED_KERNEL`].
fn is_old(release: &str) -> bool {
    let mut numbers = release.split(['.', '-']).map_while(|part| part.parse().ok());
    numbers.next().zip(numbers.next()).is_some_and(|version| version < NEEDED_KERNEL)
}

/// Returns why no ring could be created, and the fix. `disabled` is `kernel.io_uring_disabled`, and
/// `is_filtered` says that a seccomp filter applies to this process.
fn explain(error: &io::Error, disabled: &str, is_filtered: bool) -> (String, &'static str) {
    let (cause, fix) = match (Errno::from_io_error(error), disabled) {
        (Some(Errno::PERM | Errno::ACCESS), "2") => (
            "it is switched off: kernel.io_uring_disabled is 2",
            "sysctl -w kernel.io_uring_disabled=0",
        ),
        (Some(Errno::PERM | Errno::ACCESS), "1") => (
            "it is kept for privileged processes: kernel.io_uring_disabled is 1",
            "sysctl -w kernel.io_uring_disabled=0, or add the user to kernel.io_uring_group",
        ),
        (Some(Errno::PERM | Errno::ACCESS), _) if is_filtered => (
            "a seccomp profile forbids it, as the default ones of Docker 25 and containerd 2 do",
            "allow io_uring_setup, io_uring_enter and io_uring_register in the profile, or run \
             with --security-opt seccomp=unconfined (Kubernetes: seccompProfile)",
        ),
        (Some(Errno::PERM | Errno::ACCESS), _) => (
            "the system denies it to this process, and neither sysctl nor seccomp is the reason",
            "look for a security module's rule: SELinux or AppArmor in the kernel's log",
        ),
        (Some(Errno::NOSYS), _) => (
            "this kernel should have io_uring, but it is not there",
            "use a kernel built with CONFIG_IO_URING, and no sandbox such as gVisor that lacks it",
        ),
        (Some(Errno::NOMEM), _) => (
            "there is not enough lockable memory for a ring",
            "raise the memlock limit: ulimit -l unlimited, or LimitMEMLOCK=infinity in systemd",
        ),
        (_, _) => {
            let cause = format!("a ring could not be made: {error}");
            return (cause, "see whether other programs can use io_uring on this machine");
        }
    };
    (cause.to_owned(), fix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denial_is_explained_by_sysctl_and_seccomp() {
        let cause = |disabled, is_filtered| explain(&Errno::PERM.into(), disabled, is_filtered).0;
        assert!(cause("", true).contains("seccomp profile"));
        assert!(cause("2", true).contains("io_uring_disabled is 2"));
        assert!(cause("1", false).contains("io_uring_disabled is 1"));
        assert!(cause("0", false).contains("neither"));
    }

    #[test]
    fn only_an_old_kernel_is_called_old() {
        for release in ["5.4.0-150-generic", "4.19"] {
            assert!(is_old(release), "{release}");
        }
        for release in ["6.8.0-31-generic", "5.8.0", "10.0", "odd"] {
            assert!(!is_old(release), "{release}");
        }
    }
}
