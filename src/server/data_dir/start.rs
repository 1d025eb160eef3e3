//! Drives the startup state machine until the replica can run: executes its file operations, sends its requests to other servers, and logs its events.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::announcer::Announcer;
use super::files::StdFiles;
use crate::replica::startup::{Foreign, Launch, Note, Refusal, Startup};
use crate::replica::{SPENT_FORCE_REMEDY, Seeds};
use crate::rpc::lookup;
use crate::rpc::peer::{PeerConfig, PeerEvents, PeerTransport};
use crate::runtime::{self, Io, Timer, wait};
use crate::server::error::ServeError;
use crate::server::names::{self, Hosts};
use crate::server::readiness::TimeoutExtension;
use crate::server::settings::Settings;
use crate::server::shared::{Phase, Shared};

/// The timeout for resolving the names of the seeds and the other members.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why a start has ended without a replica. It deliberately does not implement `Error`, so that `?` cannot box it and every caller must handle each case.
#[derive(Debug)]
pub(in crate::server) enum NotStarted {
    /// A signal has ended the start.
    Stopped,
    /// The server must not run with this directory.
    Refused(Refusal),
    /// The runtime or the peer port has failed.
    Failed(ServeError),
}

impl NotStarted {
    fn failed(error: impl Into<ServeError>) -> NotStarted {
        NotStarted::Failed(error.into())
    }
}

/// Blocks until the replica can run. Opens the peer port in the meantime if the start has to query other servers. After a forced recovery, the returned announcer still holds that port.
pub(in crate::server) fn start(
    startup: Startup,
    settings: &Settings,
    peers: &PeerConfig,
    hosts: Rc<Hosts>,
    shared: &Shared,
) -> Result<(Launch, Option<Announcer>), NotStarted> {
    let peers = PeerConfig { node: startup.asker(), ..peers.clone() };
    let starting =
        Rc::new(Starting { startup: RefCell::new(startup), hosts, began: Instant::now() });
    let mut files = StdFiles::new(settings);

    loop {
        // Once a forced recovery is decided, the next step may take minutes. A thread answers the peers meanwhile.
        let announcement = starting.startup.borrow().announcement();
        let announcer = announcement.map(|it| Announcer::start(peers.clone(), it));
        let announcer = announcer.transpose().map_err(NotStarted::failed)?;
        if let Some(launch) = starting.advance(&mut files)? {
            return Ok((launch, announcer));
        }
        drop(announcer);

        // The start needs replies from other servers to continue.
        peers.tls.iter().for_each(|tls| tls.set_members(starting.startup.borrow().names()));
        let launch = runtime::block_on(Io::Epoll, async {
            let transport = PeerTransport::start(peers.clone(), Rc::clone(&starting) as _)
                .map_err(NotStarted::failed)?;
            let launch = starting.ask(&mut files, &transport, settings, shared).await;
            transport.shutdown().await;
            launch
        })
        .map_err(NotStarted::failed)??;
        if let Some(launch) = launch {
            return Ok((launch, None));
        }
    }
}

/// Wraps the startup state machine, and passes the events of the peer transport to it.
struct Starting {
    startup: RefCell<Startup>,
    hosts: Rc<Hosts>,
    began: Instant,
}

impl Starting {
    /// Advances the start as far as it can go without other servers, and logs its events. Returns the replica's initial state once the start is complete.
    fn advance(&self, files: &mut StdFiles) -> Result<Option<Launch>, NotStarted> {
        let _extension = TimeoutExtension::begin(Duration::ZERO);
        let mut startup = self.startup.borrow_mut();
        let launch = startup.advance(files, &|host| self.hosts.local(host), self.now_ms());
        std::iter::from_fn(|| startup.poll()).for_each(|note| log(note, files));
        launch.map_err(NotStarted::Refused)
    }

    /// Polls the other servers until the replica can run. Returns `None` if a forced recovery is decided before that.
    async fn ask(
        &self,
        files: &mut StdFiles,
        transport: &PeerTransport,
        settings: &Settings,
        shared: &Shared,
    ) -> Result<Option<Launch>, NotStarted> {
        let mut found = Seeds::pending();
        let mut unresolved = BTreeSet::new();
        while !shared.has_reached(Phase::Draining) {
            // Report the server as alive, or a failing liveness probe would kill it while it waits.
            shared.note_running();

            let mut names =
                [settings.member.start_join_addrs.clone(), self.startup.borrow().names()].concat();
            names.retain(|name| *name != settings.bind_addr);
            let reported = unresolved.clone();
            let lookup = lookup::on_a_thread(move || names::resolve_seeds(&names, &reported));
            if let Some(result) = wait::within(LOOKUP_TIMEOUT, lookup).await.flatten() {
                (found, unresolved) = result;
            }

            let requests = self.startup.borrow_mut().requests(&found, self.now_ms());
            requests.into_iter().for_each(|(to, bytes)| transport.push_pull(to, bytes));
            Timer::new(Duration::from_millis(Startup::INTERVAL_MS)).await;

            let launch = self.advance(files)?;
            if launch.is_some() || self.startup.borrow().announcement().is_some() {
                return Ok(launch);
            }
        }
        Err(NotStarted::Stopped)
    }

    fn now_ms(&self) -> u64 {
        self.began.elapsed().as_millis() as u64
    }
}

impl PeerEvents for Starting {
    fn packet(&self, from: &str, _: &[u8]) {
        self.startup.borrow_mut().heard_from(from.to_owned());
    }

    fn push_pull_request(&self, _: &str, request: Bytes) -> Option<Bytes> {
        self.startup.borrow_mut().asked(&request)
    }

    fn push_pull_reply(&self, to: &str, result: Result<Bytes, String>) {
        self.startup.borrow_mut().replied(to, result.ok(), self.now_ms());
    }
}

fn log(note: Note, files: &StdFiles) {
    use tracing::{error, info, warn};
    let path = |quarantine: String| files.path(&quarantine).display().to_string();
    match note {
        Note::Imported(revision, listed) => info!(
            revision = revision.0,
            listed, "took the restored data over; the files of etcd stay in `member`"
        ),
        Note::Seated(cluster) => {
            info!(%cluster, "the other members have moved from etcd; copying their data");
        }
        Note::RestoreIgnored => warn!(
            "ignoring the restore in `member`, which is older than the last start; to use it, restore \
             it again"
        ),
        Note::Forced(revision) => warn!(
            revision = revision.0,
            "forced a new cluster; add the other members again, with empty data directories"
        ),
        Note::ForceIgnored => warn!("{SPENT_FORCE_REMEDY}"),
        Note::Adopted(cluster, true) => {
            info!(%cluster, "the restored data is that of a new cluster")
        }
        Note::Adopted(cluster, false) => {
            info!(%cluster, "other servers have founded the restored cluster; joining it");
        }
        Note::Quarantined(quarantine) => {
            warn!(archive = path(quarantine), "set the earlier data aside")
        }
        Note::Damaged(finding) => warn!(
            finding,
            "the data is damaged; asking the leader to confirm a majority without it"
        ),
        Note::CannotHeal(reason) => error!(%reason, "cannot heal"),
        Note::Healing(quarantine) => {
            warn!(archive = path(quarantine), "set the damaged data aside; healing");
        }
        Note::New(node) if Foreign::find(files).is_some() => {
            info!(%node, "the data directory has only data of another program: this is a new server");
        }
        Note::New(node) => info!(%node, "the data directory is empty: this is a new server"),
        Note::Torn(file, offset) => {
            info!(%file, offset, "dropped a write that a crash had cut short");
        }
        Note::Recovered(node, entries, snapshot) => {
            info!(%node, entries, snapshot = snapshot.0, "recovered");
        }
        Note::Unmarked(error) => warn!(error, "cannot record which files of etcd are known"),
    }
}
