//! Asks the cluster whether a server with damaged data may copy it from the others
//! (`replica/healing.rs`).
//!
//! A server asks before it starts its executors. One that finds damage later starts again in its own
//! process, and passes the finding on in the environment. So it needs no supervisor, and keeps none of
//! its memory.

use std::env;
use std::fmt::Display;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{self, Command};

use bytes::Bytes;
use nix::sched::{sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use super::disk::{StdDisk, free_bytes};
use super::inquiry::{Inquirer, Inquiry};
use super::{ServeError, fail_stop, logging};
use crate::gossip;
use crate::replica::{HealRequester, Seeds};
use crate::storage::{Identity, remains};

/// The variable with the process id, the kind and the text of the damage.
const DAMAGE_ENV: &str = "_MOKV_DAMAGE";

/// Damage that a server has found after its recovery.
#[derive(Debug)]
pub(super) struct Damage {
    /// True for a snapshot that does not load or a log that lost its end, and false for a store that differs.
    pub(super) is_on_disk: bool,
    pub(super) text: String,
}

impl Damage {
    /// Returns the damage for which this process has started again.
    pub(super) fn inherited() -> Option<Damage> {
        let value = env::var(DAMAGE_ENV).ok()?;
        let (kind, text) = value.strip_prefix(&format!("{} ", process::id()))?.split_once(' ')?;
        Some(Damage { is_on_disk: kind.parse().ok()?, text: text.to_owned() })
    }

    /// Ends the process without healing.
    pub(super) fn stop(&self) -> ! {
        if self.is_on_disk {
            fail_stop::disk_failed(&self.text)
        } else {
            fail_stop::differs(&self.text)
        }
    }

    /// Replaces this program by a new start of it. To the peers and the disk, that is a crash.
    pub(super) fn restart(&self) -> ! {
        tracing::error!(error = self.text, "the data is damaged; restarting to heal");
        logging::flush();
        // The new program inherits the cores of this thread, which may be pinned.
        let _ =
            sched_getaffinity(Pid::this()).and_then(|it| sched_setaffinity(Pid::from_raw(0), &it));
        let mut args = env::args_os();
        let name = args.next().unwrap_or_default();
        // An upgrade may have replaced the file.
        let paths = env::current_exe().into_iter().chain([PathBuf::from("/proc/self/exe")]);
        let program = paths.into_iter().find(|path| path.exists());
        let error = Command::new(program.unwrap_or_else(|| name.clone().into()))
            .arg0(name)
            .args(args)
            .env(DAMAGE_ENV, format!("{} {} {}", process::id(), self.is_on_disk, self.text))
            .exec();
        tracing::error!(%error, "cannot restart");
        self.stop()
    }
}

/// A leader's permission to set the data aside.
pub(super) struct Grant {
    pub(super) identity: Identity,
    /// `host:port` of the members.
    pub(super) members: Vec<String>,
}

/// Asks for the return as `server`, and blocks until that is decided. Writes nothing. Logs the reason
/// if it returns `None`.
pub(super) fn ask(
    damage: &dyn Display,
    server: &gossip::Identity,
    inquirer: &Inquirer<'_>,
) -> Option<Grant> {
    let ask = || -> Result<Grant, ServeError> {
        let (dir, timeout_ms) = (&inquirer.settings.data_dir, inquirer.settings.heal_timeout_ms);
        let (remains, free_bytes) =
            (remains(&StdDisk::new(dir))?, free_bytes(dir).unwrap_or(u64::MAX));
        Ok(inquirer
            .run(server.id, HealRequester::new(server, remains, free_bytes, timeout_ms, 0))??)
    };
    let damage = damage.to_string();
    // The advice that follows the first sentence is for a server that cannot heal.
    let finding = damage.split(". ").next();
    tracing::warn!(
        finding,
        "the data is damaged; asking the leader to confirm a majority without it"
    );
    ask().inspect_err(|reason| tracing::error!(%reason, "cannot heal")).ok()
}

impl Inquiry for HealRequester {
    type Outcome = Result<Grant, String>;

    const INTERVAL_MS: u64 = HealRequester::INTERVAL_MS;

    fn names(&self) -> Vec<String> {
        self.members()
    }

    fn requests(&mut self, found: &Seeds, _: u64) -> Vec<(String, Bytes)> {
        HealRequester::requests(self, found)
    }

    fn replied(&mut self, from: &str, reply: Option<Bytes>, now_ms: u64) {
        HealRequester::replied(self, from, reply, now_ms);
    }

    fn outcome(&mut self, now_ms: u64) -> Option<Self::Outcome> {
        let outcome = HealRequester::outcome(self, now_ms)?;
        Some(outcome.map(|identity| Grant { identity, members: self.members() }))
    }

    fn heard_from(&mut self, addr: &str) {
        HealRequester::heard_from(self, addr.to_owned());
    }
}
