//! Checks everything that could stop a server, before it starts, and reports the real cause.
//!
//! glommio reports some faults late, some by a panic, and some with a wrong cause. For example, it
//! reports a seccomp profile that forbids io_uring as a kernel that is too old. A listening socket
//! that shares its port (SO_REUSEPORT) takes half of another server's connections without an error.
//! These checks use only std and plain system calls, in this order:
//!
//! ```text
//!   io_uring ─► memlock ─► address ─► data directory ─► disk space ─► TLS files ─► ports
//! ```
//!
//! A failed check does not stop the later ones, so all faults are reported at once. Another process
//! may take a port after its check. Then the server fails to bind it, with a less clear error.

mod data_dir;
mod data_format;
mod disk_io;
mod io_uring;
mod memlock;
mod network;

use std::fmt;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::Serialize;

pub use data_dir::{LOCK_FILE, has_data, lock, lock_to_read};
pub use data_format::{check_data, known_formats};

use super::settings::Settings;
use crate::rpc::credentials::Credentials;
use crate::runtime::Io;

/// The most times that a failed attempt is repeated.
const MAX_RETRIES: u32 = 40;

/// One check and its result.
#[derive(Clone, Debug, Serialize)]
pub struct Check {
    /// The name, such as `io_uring` or `rpc port`.
    pub name: &'static str,
    /// The result.
    pub outcome: Outcome,
    /// The finding, or the cause of the failure, in one line.
    pub detail: String,
    /// The advice for the user, in one line. `None` if there is none, or if `detail` has it.
    pub fix: Option<String>,
}

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, strum::AsRefStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum Outcome {
    /// The check passed.
    Ok,
    /// A server can run, but the user should know this.
    Warn,
    /// A server cannot run.
    Fail,
}

/// Runs all checks for a server with these settings. This takes milliseconds, but some seconds if
/// the host name does not resolve, because a cluster's DNS may add it late. The ports are not
/// checked if the address cannot be used.
pub fn run(settings: &Settings) -> Vec<Check> {
    let mut checks = check_io(settings);
    let (address, ip) = network::check_address(settings);
    checks.push(address);
    checks.extend(data_dir::check(&settings.data_dir));
    checks.extend(data_dir::check_for_etcd(settings));
    checks.extend(check_credentials(settings));
    if let Some(ip) = ip {
        checks.extend(network::check_ports(settings, ip));
    }
    checks
}

/// Runs all checks, and then writes and reads files as a server would.
pub fn run_with_disk_io(settings: &Settings) -> Vec<Check> {
    let mut checks = run(settings);
    checks.push(disk_io::check(&settings.data_dir, usable_io(settings.io, &checks)));
    checks
}

/// Returns `wanted`, or epoll if the checks rule io_uring out.
pub(super) fn usable_io(wanted: Io, checks: &[Check]) -> Io {
    let mut needs = checks.iter().filter(|it| [io_uring::NAME, memlock::NAME].contains(&it.name));
    if needs.all(|check| check.outcome == Outcome::Ok) { wanted } else { Io::Epoll }
}

/// Checks the needs of io_uring. With `--io auto`, the first unmet one is only a warning.
fn check_io(settings: &Settings) -> Vec<Check> {
    let mut io = settings.io;
    let mut run = |name, check: &dyn Fn() -> Check| {
        // A seccomp filter may kill a process that tries io_uring.
        if io == Io::Epoll {
            return Check::ok(name, "not needed with epoll");
        }
        let mut check = check();
        if let Some(fix) = &mut check.fix {
            if io == Io::Auto {
                *fix = format!("using epoll; for io_uring, {fix}");
                (check.outcome, io) = (Outcome::Warn, Io::Epoll);
            } else {
                fix.push_str("; or use --io auto");
            }
        }
        check
    };
    let memlock = || memlock::check(settings.executor_count());
    vec![run(io_uring::NAME, &io_uring::check), run(memlock::NAME, &memlock)]
}

/// Returns one line for each failed check, which prevents a server from starting.
pub fn failures(checks: &[Check]) -> Vec<String> {
    let failed = checks.iter().filter(|check| check.outcome == Outcome::Fail);
    failed.map(|check| format!("{}: {check}", check.name)).collect()
}

fn check_credentials(settings: &Settings) -> Vec<Check> {
    let own = settings.tls.is_enabled().then(|| Credentials::load(settings.tls.clone()));
    let ports = settings.listeners.iter().flat_map(|it| [&it.client_tls, &it.peer_tls]).flatten();
    // A self-signed certificate is made later.
    let ports = ports.filter(|tls| tls.self_signed_years.is_none()).cloned();
    let check = |loaded: Result<Credentials, String>| match loaded {
        Ok(_) => Check::ok("tls", "the certificates and keys can be used"),
        Err(problem) => Check { outcome: Outcome::Fail, ..Check::ok("tls", problem) },
    };
    own.into_iter().chain(ports.map(Credentials::load_port)).map(check).collect()
}

impl Check {
    fn ok(name: &'static str, detail: impl Into<String>) -> Check {
        Check { name, outcome: Outcome::Ok, detail: detail.into(), fix: None }
    }

    fn warn(name: &'static str, cause: impl Into<String>, fix: impl Into<String>) -> Check {
        Check { outcome: Outcome::Warn, ..Check::fail(name, cause, fix) }
    }

    fn fail(name: &'static str, cause: impl Into<String>, fix: impl Into<String>) -> Check {
        Check { name, outcome: Outcome::Fail, detail: cause.into(), fix: Some(fix.into()) }
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)?;
        self.fix.iter().try_for_each(|fix| write!(f, "; {fix}"))
    }
}

/// Repeats `attempt` until it succeeds, or still fails after `patience`.
fn retry<T, E>(patience: Duration, attempt: impl Fn() -> Result<T, E>) -> Result<T, E> {
    let start = Instant::now();
    loop {
        match attempt() {
            Err(_) if start.elapsed() < patience => sleep(patience / MAX_RETRIES),
            settled => return settled,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_failures_are_reported_and_warnings_are_no_errors() {
        let checks = [
            Check::ok("one", "fine"),
            Check::fail("two", "it is broken", "mend it"),
            Check::warn("three", "it is old", "renew it"),
            Check::fail("four", "it is gone", "bring it back"),
        ];
        assert_eq!(
            failures(&checks),
            ["two: it is broken; mend it", "four: it is gone; bring it back"]
        );
    }
}
