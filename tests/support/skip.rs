//! Skips a test that this machine cannot run, and reports the reason.
//!
//! ```text
//! skip::unless!(skip::mounts(), skip::succeeds("loop devices", "losetup --find"));
//! ```
//!
//! Rust's test harness cannot skip at run time, so it counts such a test as passed. The reason goes
//! to stderr, and to the file that `SKIPPED_TESTS` names. `make test` prints that file at its end,
//! and `.ci/run` as root fails unless it is empty.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::{env, thread};

use rustix::process::{Resource, getrlimit};

/// The locked memory that the io_uring rings of a few servers need. The kernel charges it to their
/// user.
const MIN_MEMLOCK_BYTES: u64 = 8 << 20;

/// The result of probing the machine. The error names what is missing.
pub type Requirement = Result<(), String>;

/// Returns from the test, and reports it as skipped, at the first [`Requirement`] that is not met.
#[macro_export]
macro_rules! unless {
    ($($requirement:expr),+ $(,)?) => {
        $(if let Err(reason) = $requirement {
            return $crate::skip::report(&reason);
        })+
    };
}
pub use unless;

/// Reports the test of this thread as skipped.
pub fn report(reason: &str) {
    let line = format!("{}: {reason}\n", thread::current().name().unwrap_or("a test"));
    // Write to stderr directly, because the test harness would capture `eprint!`.
    io::stderr().write_all(format!("SKIPPED {line}").as_bytes()).expect("stderr is writable");
    if let Some(path) = env::var_os("SKIPPED_TESTS") {
        let file = File::options().create(true).append(true).open(path);
        file.and_then(|mut file| file.write_all(line.as_bytes()))
            .expect("SKIPPED_TESTS names a writable file");
    }
}

/// Requires that a shell command succeeds. `what` names the capability that the command probes.
pub fn succeeds(what: &str, script: &str) -> Requirement {
    let output = Command::new("sh").args(["-ec", script]).output().expect("sh can be started");
    if output.status.success() {
        return Ok(());
    }
    Err(match String::from_utf8_lossy(&output.stderr).lines().next() {
        Some(error) => format!("needs {what} ({error})"),
        None => format!("needs {what}"),
    })
}

/// Requires root.
pub fn root() -> Requirement {
    rustix::process::geteuid().is_root().ok_or_else(|| "needs root".to_owned())
}

/// Requires that `unshare --map-root-user --mount` can mount file systems.
pub fn mounts() -> Requirement {
    succeeds("user namespaces", "unshare --map-root-user --mount mount -t tmpfs tmpfs /tmp")
}

/// A small file system, mounted in the mount namespace of a child process. It requires [`mounts`].
pub struct Volume(Child);

impl Volume {
    /// Mounts an empty tmpfs.
    pub fn new(size_bytes: usize) -> Volume {
        let script =
            format!("mount -t tmpfs -o size={size_bytes} tmpfs /tmp; cd /tmp; echo; read end");
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-ec", &script]);
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut volume = Volume(child.expect("unshare can be started"));
        volume.0.stdout.take().expect("it is piped").read_exact(&mut [0]).expect("it mounts");
        volume
    }

    /// Returns the path at which processes outside the namespace reach a file.
    pub fn path(&self, name: &str) -> PathBuf {
        format!("/proc/{}/cwd/{name}", self.0.id()).into()
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // `wait` closes the child's stdin, which makes it exit and releases the mount.
        let _ = self.0.wait();
    }
}

/// Requires io_uring, with enough locked memory.
pub fn io_uring() -> Requirement {
    io_uring::IoUring::new(1).map_err(|error| format!("needs io_uring ({error})"))?;
    at_least(MIN_MEMLOCK_BYTES, getrlimit(Resource::Memlock).current, "bytes of locked memory")
}

/// Requires that this process may raise its limit of open files to `count`.
pub fn open_files(count: u64) -> Requirement {
    at_least(count, getrlimit(Resource::Nofile).maximum, "open files")
}

fn at_least(needed: u64, limit: Option<u64>, unit: &str) -> Requirement {
    match limit {
        Some(limit) if limit < needed => {
            Err(format!("needs {needed} {unit} (the limit is {limit})"))
        }
        _ => Ok(()),
    }
}
