//! Starts a server again in its own process: to heal, to rejoin, to recover, or because its cluster has changed.
//!
//! So every change of a member has one path, through the start. It needs no supervisor, and keeps no
//! damaged memory. The reason is passed on in the environment.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{self, Command};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::replica::RecoveryOrder;
use crate::replica::startup::Rejoin;
use crate::runtime::{self, Detached};
use crate::server::{fail_stop, logging};
use crate::storage::RecoveryError;
use crate::types::ClusterId;

/// The variable with the process id, the kind and the text of the damage.
const DAMAGE_ENV: &str = "_MOKV_DAMAGE";
/// The variable with the process id and the finding.
const FINDING_ENV: &str = "_MOKV_FINDING";
/// The variable with the process id, the cluster to join again, and a line for each seed.
const REJOIN_ENV: &str = "_MOKV_REJOIN";
/// The variable with the process id and a line for each quarantine of that rejoin.
const QUARANTINES_ENV: &str = "_MOKV_ARCHIVES";
/// The variable with the process id and the order of `mokv recover`, in JSON.
const RECOVERY_ENV: &str = "_MOKV_RECOVERY";
/// The variable with the process id and the descriptor of a file, which lists the clients that wait for a first leader.
const CONNECTIONS_ENV: &str = "_MOKV_CONNECTIONS";

/// Damage that a server has found after its recovery.
#[derive(Debug)]
pub(in crate::server) struct Damage {
    /// True for a snapshot that does not load or a log that lost its end, and false for a store that differs.
    pub(in crate::server) is_on_disk: bool,
    /// The damage alone, for a server that heals.
    pub(in crate::server) finding: String,
    /// The finding with any advice, for a server that cannot heal.
    pub(in crate::server) text: String,
}

impl Damage {
    /// Describes damage that has no advice of its own.
    pub(in crate::server) fn new(is_on_disk: bool, finding: String) -> Damage {
        Damage { is_on_disk, text: finding.clone(), finding }
    }

    pub(in crate::server) fn of_file(error: &RecoveryError) -> Damage {
        Damage { is_on_disk: true, finding: error.without_advice(), text: error.to_string() }
    }

    /// Returns the damage for which this process has started again.
    pub(in crate::server) fn inherited() -> Option<Damage> {
        let value = inherited(DAMAGE_ENV)?;
        let (kind, text) = value.split_once(' ')?;
        let finding = inherited(FINDING_ENV)?;
        Some(Damage { is_on_disk: kind.parse().ok()?, finding, text: text.to_owned() })
    }

    /// Ends the process without healing.
    pub(in crate::server) fn stop(&self) -> ! {
        if self.is_on_disk {
            fail_stop::disk_failed(&self.text)
        } else {
            fail_stop::differs(&self.text)
        }
    }
}

/// Returns the cluster that this process has started again to join.
pub(in crate::server) fn inherited_rejoin() -> Option<Rejoin> {
    let value = inherited(REJOIN_ENV)?;
    let mut lines = value.lines();
    let cluster = ClusterId(lines.next()?.parse().ok()?);
    let quarantines =
        inherited(QUARANTINES_ENV).unwrap_or_default().lines().map(str::to_owned).collect();
    Some(Rejoin { cluster, seeds: lines.map(str::to_owned).collect(), quarantines })
}

/// Returns the order for which this process has started again.
pub(in crate::server) fn inherited_recovery() -> Option<RecoveryOrder> {
    serde_json::from_str(&inherited(RECOVERY_ENV)?).ok()
}

/// Returns the connections that this process has held before it started again. Only the first call has them.
#[allow(unsafe_code, reason = "only a number passes to the new program")]
pub(in crate::server) fn inherited_connections() -> Vec<Detached> {
    static IS_TAKEN: AtomicBool = AtomicBool::new(false);
    let list = inherited(CONNECTIONS_ENV).filter(|_| !IS_TAKEN.swap(true, Ordering::Relaxed));
    let Some(list) = list.and_then(|fd| fd.parse().ok()) else { return Vec::new() };
    // SAFETY: only `exec` sets the variable, with the id of this process, and it sets or removes it at each restart.
    unsafe { runtime::inherited::inherit(list) }
}

/// Returns a variable that this process has set before it started again.
fn inherited(name: &str) -> Option<String> {
    env::var(name).ok()?.strip_prefix(&format!("{} ", process::id())).map(str::to_owned)
}

/// Replaces this program by a new start of it. To the peers and the disk, that is a crash. Returns only if
/// that fails.
pub(in crate::server) fn restart(damage: Option<&Damage>) {
    exec(damage.into_iter().flat_map(|Damage { is_on_disk, finding, text }| {
        [(DAMAGE_ENV, format!("{is_on_disk} {text}")), (FINDING_ENV, finding.clone())]
    }));
}

/// Does the same for a server that was removed for its silence.
pub(in crate::server) fn restart_to_rejoin(Rejoin { cluster, seeds, quarantines }: &Rejoin) {
    exec([
        (REJOIN_ENV, format!("{}\n{}", cluster.0, seeds.join("\n"))),
        (QUARANTINES_ENV, quarantines.join("\n")),
    ]);
}

/// Does the same for `mokv recover`.
pub(in crate::server) fn restart_to_recover(order: &RecoveryOrder) {
    exec([(RECOVERY_ENV, serde_json::to_string(order).expect("these are plain values"))]);
}

fn exec(variables: impl IntoIterator<Item = (&'static str, String)>) {
    logging::flush();
    runtime::unpin();
    let mut args = env::args_os();
    let name = args.next().unwrap_or_default();
    // An upgrade may have replaced the file.
    let paths = env::current_exe().into_iter().chain([PathBuf::from("/proc/self/exe")]);
    let program = paths.into_iter().find(|path| path.exists());
    let own = |text| format!("{} {text}", process::id());
    let mut command = Command::new(program.unwrap_or_else(|| name.clone().into()));
    command
        .arg0(name)
        .args(args)
        .env_remove(DAMAGE_ENV)
        .env_remove(FINDING_ENV)
        .env_remove(REJOIN_ENV)
        .env_remove(QUARANTINES_ENV)
        .env_remove(RECOVERY_ENV)
        .env_remove(CONNECTIONS_ENV)
        .envs(variables.into_iter().map(|(name, text)| (name, own(text))));
    let error = runtime::inherited::bequeath(|list| {
        command.envs(list.map(|fd| (CONNECTIONS_ENV, own(fd.to_string())))).exec()
    });
    tracing::error!(%error, "cannot restart");
}
