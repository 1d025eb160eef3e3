//! Starts a server again in its own process: to heal, or because its cluster has changed.
//!
//! So every change of a member has one path, through the start. It needs no supervisor, and keeps no
//! damaged memory. A finding of damage is passed on in the environment.

use std::env;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{self, Command};

use crate::server::{fail_stop, logging};

/// The variable with the process id, the kind and the text of the damage.
const DAMAGE_ENV: &str = "_MOKV_DAMAGE";

/// Damage that a server has found after its recovery.
#[derive(Debug)]
pub(in crate::server) struct Damage {
    /// True for a snapshot that does not load or a log that lost its end, and false for a store that differs.
    pub(in crate::server) is_on_disk: bool,
    pub(in crate::server) text: String,
}

impl Damage {
    /// Returns the damage for which this process has started again.
    pub(in crate::server) fn inherited() -> Option<Damage> {
        let value = env::var(DAMAGE_ENV).ok()?;
        let (kind, text) = value.strip_prefix(&format!("{} ", process::id()))?.split_once(' ')?;
        Some(Damage { is_on_disk: kind.parse().ok()?, text: text.to_owned() })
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

/// Replaces this program by a new start of it. To the peers and the disk, that is a crash. Returns only if
/// that fails.
pub(in crate::server) fn restart(damage: Option<&Damage>) {
    logging::flush();
    crate::runtime::unpin();
    let mut args = env::args_os();
    let name = args.next().unwrap_or_default();
    // An upgrade may have replaced the file.
    let paths = env::current_exe().into_iter().chain([PathBuf::from("/proc/self/exe")]);
    let program = paths.into_iter().find(|path| path.exists());
    let finding = |it: &Damage| format!("{} {} {}", process::id(), it.is_on_disk, it.text);
    let error = Command::new(program.unwrap_or_else(|| name.clone().into()))
        .arg0(name)
        .args(args)
        .env_remove(DAMAGE_ENV)
        .envs(damage.map(|damage| (DAMAGE_ENV, finding(damage))))
        .exec();
    tracing::error!(%error, "cannot restart");
}
