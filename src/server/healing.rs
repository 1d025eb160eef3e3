//! Asks the cluster whether a server with damaged data may copy it from the others
//! (`replica/healing.rs`).
//!
//! A server asks before it starts its executors. One that finds damage later starts again in its own
//! process, and passes the finding on in the environment. So it needs no supervisor, and keeps none of
//! its memory.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::env;
use std::fmt::Display;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{self, Command};
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use nix::sched::{sched_getaffinity, sched_setaffinity};
use nix::unistd::Pid;

use super::disk::{StdDisk, free_bytes};
use super::shared::{Phase, Shared};
use super::{Settings, fail_stop, logging, names};
use crate::gossip;
use crate::replica::HealRequester;
use crate::rpc::lookup;
use crate::rpc::peer::{PeerConfig, PeerEvents, PeerTransport};
use crate::runtime::{self, Io, Timer, wait};
use crate::storage::{Identity, remains};
use crate::types::{ClusterId, Format, NodeId};

/// The variable with the process id, the kind and the text of the damage.
const DAMAGE_ENV: &str = "_MOKV_DAMAGE";
/// The longest wait for the addresses of the members.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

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
    peers: PeerConfig,
    settings: &Settings,
    shared: &Shared,
) -> Option<Grant> {
    let ask = || {
        let dir = &settings.data_dir;
        let remains = remains(&StdDisk::new(dir)).map_err(|error| error.to_string())?;
        let (free_bytes, timeout_ms) =
            (free_bytes(dir).unwrap_or(u64::MAX), settings.heal_timeout_ms);
        let requester =
            RefCell::new(HealRequester::new(server, remains, free_bytes, timeout_ms, 0));
        let asking = Rc::new(Asking { requester, started: Instant::now() });
        let seeds = Vec::from_iter(
            settings.start_join_addrs.iter().filter(|it| **it != settings.bind_addr).cloned(),
        );
        let asked = asking.run(peers, &seeds, shared);
        runtime::block_on(Io::Epoll, asked).map_err(|error| error.to_string())?
    };
    let damage = damage.to_string();
    // The advice that follows the first sentence is for a server that cannot heal.
    let finding = damage.split(". ").next();
    tracing::warn!(
        finding,
        "the data is damaged; asking the leader to confirm a majority without it"
    );
    ask().inspect_err(|reason| tracing::error!(reason, "cannot heal")).ok()
}

/// Passes the events of the transport to the requester.
struct Asking {
    requester: RefCell<HealRequester>,
    started: Instant,
}

impl Asking {
    async fn run(
        self: Rc<Self>,
        peers: PeerConfig,
        seeds: &[String],
        shared: &Shared,
    ) -> Result<Grant, String> {
        let transport = PeerTransport::start(peers, Rc::clone(&self) as _);
        let transport = transport.map_err(|error| error.to_string())?;
        let mut unresolved = BTreeSet::new();
        let outcome = loop {
            // A liveness probe must not end the wait.
            shared.note_running();
            if shared.has_reached(Phase::Draining) {
                break Err("this server was told to stop".to_owned());
            } else if let Some(outcome) = self.requester.borrow().outcome(self.now_ms()) {
                break outcome;
            }
            let names = [seeds.to_vec(), self.requester.borrow().members()].concat();
            let reported = unresolved.clone();
            let lookup = lookup::on_a_thread(move || names::resolve_seeds(&names, &reported));
            if let Some((found, failed)) = wait::within(LOOKUP_TIMEOUT, lookup).await.flatten() {
                unresolved = failed;
                let requests = self.requester.borrow_mut().requests(&found);
                requests.into_iter().for_each(|(to, bytes)| transport.push_pull(to, bytes));
            }
            Timer::new(Duration::from_millis(HealRequester::INTERVAL_MS)).await;
        };
        transport.shutdown().await;
        outcome.map(|identity| Grant { identity, members: self.requester.borrow().members() })
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }
}

/// A server without a cluster has no links, and this one declines gossip.
impl PeerEvents for Asking {
    fn message(&self, _: NodeId, _: Bytes) {}

    fn receiving(&self, _: NodeId, _: Duration) {}

    fn dial_refused(&self, _: NodeId) {}

    fn link_up(&self, _: NodeId) {}

    fn link_down(&self, _: NodeId) {}

    fn peer_linked(&self, _: NodeId, _: Format) {}

    fn named_by(&self, _: ClusterId) {}

    fn packet(&self, from: &str, _: &[u8]) {
        self.requester.borrow_mut().heard_from(from.to_owned());
    }

    fn push_pull_request(&self, _: &str, _: Bytes) -> Option<Bytes> {
        None
    }

    fn push_pull_reply(&self, to: &str, result: Result<Bytes, String>) {
        self.requester.borrow_mut().replied(to, result.ok(), self.now_ms());
    }
}
