//! Restarts the server within its own process, by `exec`: to heal (replace corrupt data with a copy
//! from the cluster), to rejoin its cluster, to run a forced recovery, or because its cluster has
//! changed.
//!
//! All these changes thus go through the normal startup code. The restart needs no supervisor, and
//! discards any corrupt memory. Its reason is passed to the new program in environment variables.
//! Each value begins with the process id, so that any other process that inherits it ignores it.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{self, Command};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::replica::RecoveryOrder;
use crate::replica::lifecycle::startup::RejoinPlan;
use crate::runtime::{self, DetachedSocket};
use crate::server::{fail_stop, logging};
use crate::storage::RecoveryError;
use crate::types::ClusterId;

/// The environment variable that tells a restarted server to replace its corrupt data with a copy
/// from the other members. It has the process id, whether the corruption is on disk, and the error
/// message.
const CORRUPTION_ENV: &str = "_MOKV_DAMAGE";
/// The environment variable that tells a restarted server which corruption caused the restart. It
/// has the process id and a description. The description omits the repair advice for operators,
/// because it is logged while the server repairs itself.
const FINDING_ENV: &str = "_MOKV_FINDING";
/// The environment variable that tells a restarted server to join its cluster again, after it was
/// removed for being unreachable too long. It has the process id, the cluster id, and a line for
/// each address at which to contact the cluster.
const REJOIN_ENV: &str = "_MOKV_REJOIN";
/// The environment variable with the process id and a line for each quarantine directory (data that
/// the server has set aside) to delete once the server has rejoined.
const QUARANTINES_ENV: &str = "_MOKV_ARCHIVES";
/// The environment variable with the process id and the recovery that `mokv recover` has requested,
/// in JSON.
const RECOVERY_ENV: &str = "_MOKV_RECOVERY";
/// The environment variable that passes open client connections across the `exec`, so that clients
/// that wait for the cluster's first leader are not disconnected. It has the process id and the
/// descriptor of a file that lists these connections.
const CONNECTIONS_ENV: &str = "_MOKV_CONNECTIONS";

/// Corruption of the files or of the in-memory store that a server has detected while it runs. The
/// server then either restarts and copies the data from the other members, or exits.
#[derive(Debug)]
pub(in crate::server) struct DetectedCorruption {
    /// True if a snapshot does not load or the log has lost its last entries. False if the
    /// in-memory store differs from that of a majority of the members. This selects the message
    /// with which the server exits if it cannot repair itself.
    pub(in crate::server) is_on_disk: bool,
    /// A description of the corruption, logged if the server repairs itself by copying the data
    /// from the other members. It has no repair advice, because the operator need not act.
    pub(in crate::server) finding: String,
    /// A description of the corruption with any repair advice for the operator, logged when the
    /// server restarts or exits because of it.
    pub(in crate::server) text: String,
}

impl DetectedCorruption {
    /// Describes corruption of the log or a snapshot on disk. `finding` says what is wrong, and
    /// also serves as the error message.
    pub(in crate::server) fn on_disk(finding: String) -> DetectedCorruption {
        DetectedCorruption { is_on_disk: true, text: finding.clone(), finding }
    }

    /// Describes an in-memory store whose contents differ from those of a majority of the members.
    /// `finding` says what is wrong, and also serves as the error message.
    pub(in crate::server) fn in_memory(finding: String) -> DetectedCorruption {
        DetectedCorruption { is_on_disk: false, text: finding.clone(), finding }
    }

    pub(in crate::server) fn from_file_error(error: &RecoveryError) -> DetectedCorruption {
        DetectedCorruption {
            is_on_disk: true,
            finding: error.without_advice(),
            text: error.to_string(),
        }
    }

    /// Returns the corruption that made this process restart itself in order to copy the data from
    /// the other members. Returns `None` after a normal start, or a restart for another reason.
    pub(in crate::server) fn inherited() -> Option<DetectedCorruption> {
        let value = inherited_var(CORRUPTION_ENV)?;
        let (kind, text) = value.split_once(' ')?;
        let finding = inherited_var(FINDING_ENV)?;
        Some(DetectedCorruption { is_on_disk: kind.parse().ok()?, finding, text: text.to_owned() })
    }

    /// Logs this corruption and ends the process, without trying to replace the data with a copy
    /// from the other members.
    pub(in crate::server) fn stop(&self) -> ! {
        if self.is_on_disk {
            fail_stop::disk_failed(&self.text)
        } else {
            fail_stop::store_diverged(&self.text)
        }
    }
}

/// Returns the id and the addresses of the cluster to join, if this process has restarted itself
/// because that cluster removed it for being unreachable too long.
pub(in crate::server) fn inherited_rejoin() -> Option<RejoinPlan> {
    let value = inherited_var(REJOIN_ENV)?;
    let mut lines = value.lines();
    let cluster = ClusterId(lines.next()?.parse().ok()?);
    let quarantines =
        inherited_var(QUARANTINES_ENV).unwrap_or_default().lines().map(str::to_owned).collect();
    Some(RejoinPlan { cluster, seeds: lines.map(str::to_owned).collect(), quarantines })
}

/// Returns the request of `mokv recover`, if this process has restarted to execute one.
pub(in crate::server) fn inherited_recovery() -> Option<RecoveryOrder> {
    serde_json::from_str(&inherited_var(RECOVERY_ENV)?).ok()
}

/// Returns the client connections that this process has kept open across its restart. Later calls
/// return none.
#[allow(unsafe_code, reason = "only a number passes to the new program")]
pub(in crate::server) fn inherited_connections() -> Vec<DetachedSocket> {
    static IS_TAKEN: AtomicBool = AtomicBool::new(false);
    let list = inherited_var(CONNECTIONS_ENV).filter(|_| !IS_TAKEN.swap(true, Ordering::Relaxed));
    let Some(list) = list.and_then(|fd| fd.parse().ok()) else { return Vec::new() };
    // SAFETY: `list` must be the unused descriptor that this process created before its restart.
    // Only this module's `exec` function sets `CONNECTIONS_ENV` with the id of this process, and it
    // sets or removes the variable at each restart. `IS_TAKEN` prevents a second use.
    unsafe { runtime::inherited::inherit(list) }
}

/// Returns a value that this process has passed to itself in the environment variable `name` when
/// it restarted by `exec`. Such a value begins with the process id, which `exec` preserves, so a
/// variable inherited from another process is ignored.
fn inherited_var(name: &str) -> Option<String> {
    env::var(name).ok()?.strip_prefix(&format!("{} ", process::id())).map(str::to_owned)
}

/// Restarts the server by `exec`. If `corruption` is passed, the restarted server tries to replace
/// its data with a copy from the other members. Nothing is shut down first, so for the peers and
/// the disk this is the same as a crash. Returns only if the `exec` fails.
pub(in crate::server) fn restart(corruption: Option<&DetectedCorruption>) {
    exec(corruption.into_iter().flat_map(|DetectedCorruption { is_on_disk, finding, text }| {
        [(CORRUPTION_ENV, format!("{is_on_disk} {text}")), (FINDING_ENV, finding.clone())]
    }));
}

/// Restarts a server that its cluster has removed for being unreachable too long, so that it joins
/// that cluster again as a new member. Returns only if the `exec` fails.
pub(in crate::server) fn restart_to_rejoin(
    RejoinPlan { cluster, seeds, quarantines }: &RejoinPlan,
) {
    exec([
        (REJOIN_ENV, format!("{}\n{}", cluster.0, seeds.join("\n"))),
        (QUARANTINES_ENV, quarantines.join("\n")),
    ]);
}

/// Restarts the server so that its startup code forces a new cluster from this member's data, as
/// `mokv recover` has requested in `order`. Returns only if the `exec` fails.
pub(in crate::server) fn restart_to_recover(order: &RecoveryOrder) {
    exec([(RECOVERY_ENV, serde_json::to_string(order).expect("these are plain values"))]);
}

/// Replaces the process with a new run of the same command line. `variables` are the environment
/// variables that tell the new program why it was restarted. Those of an earlier restart are
/// removed, so that their action is not repeated. Client connections that must stay open are passed
/// on too. Logs the error and returns if the `exec` fails.
fn exec(variables: impl IntoIterator<Item = (&'static str, String)>) {
    logging::flush();
    runtime::unpin();

    let mut args = env::args_os();
    let name = args.next().unwrap_or_default();
    // Prefer the program's path, but fall back to `/proc/self/exe`: an upgrade may have replaced
    // the file, and the reported path then does not exist.
    let paths = env::current_exe().into_iter().chain([PathBuf::from("/proc/self/exe")]);
    let program = paths.into_iter().find(|path| path.exists());

    let with_pid = |text| format!("{} {text}", process::id());
    let mut command = Command::new(program.unwrap_or_else(|| name.clone().into()));
    command
        .arg0(name)
        .args(args)
        .env_remove(CORRUPTION_ENV)
        .env_remove(FINDING_ENV)
        .env_remove(REJOIN_ENV)
        .env_remove(QUARANTINES_ENV)
        .env_remove(RECOVERY_ENV)
        .env_remove(CONNECTIONS_ENV)
        .envs(variables.into_iter().map(|(name, text)| (name, with_pid(text))));

    let error = runtime::inherited::pass_through_exec(|list| {
        command.envs(list.map(|fd| (CONNECTIONS_ENV, with_pid(fd.to_string())))).exec()
    });
    tracing::error!(%error, "cannot restart");
}
