//! Drives the startup state machine until the replica can run: executes its file operations, sends
//! its requests to other servers, and logs its events.
//!
//! A *seed* is a configured address at which the server looks for its cluster. A *forced recovery*
//! makes a new cluster from this member's data, without a quorum of the old one.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::announcer::RecoveryAnnouncer;
use super::files::StdFiles;
use crate::replica::lifecycle::startup::{
    ForeignData, ReplicaStart, StartError, StartEvent, StartSequence,
};
use crate::replica::{ResolvedSeeds, SPENT_FORCE_REMEDY};
use crate::rpc::lookup;
use crate::rpc::peer::{PeerConfig, PeerEvents, PeerTransport};
use crate::runtime::{self, AsyncTimer, IoBackend, wait};
use crate::server::error::ServeError;
use crate::server::names::{self, HostCache};
use crate::server::readiness::TimeoutExtension;
use crate::server::settings::ServerSettings;
use crate::server::shared::{ServerPhase, SharedServerState};

/// The timeout for resolving the names of the seeds and the other members.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason why the server's startup has ended before Raft could run. It deliberately does not
/// implement `Error`, so that `?` cannot box it and every caller must handle each case.
#[derive(Debug)]
pub(in crate::server) enum NotStarted {
    /// A signal has ended the start.
    Stopped,
    /// The state of the data directory forbids a start, for example because its files are corrupt
    /// or need a later release. The error says what the operator must do.
    Rejected(StartError),
    /// The runtime or the peer port has failed.
    Failed(ServeError),
}

impl NotStarted {
    fn failed(error: impl Into<ServeError>) -> NotStarted {
        NotStarted::Failed(error.into())
    }
}

/// Runs the startup state machine, and blocks until it yields the initial state of the replica.
/// Opens the peer port in the meantime if the startup has to query other servers.
///
/// If the startup has forced a new cluster from this member's data, also returns the thread that
/// reports this to the peers. That thread holds the peer port until it is dropped.
pub(in crate::server) fn start(
    startup: StartSequence,
    settings: &ServerSettings,
    peers: &PeerConfig,
    hosts: Rc<HostCache>,
    shared: &SharedServerState,
) -> Result<(ReplicaStart, Option<RecoveryAnnouncer>), NotStarted> {
    let peers = PeerConfig { node: startup.requester_id(), ..peers.clone() };
    let driver = Rc::new(StartupDriver {
        startup: RefCell::new(startup),
        hosts,
        started_at: Instant::now(),
    });
    let mut files = StdFiles::new(settings);

    loop {
        // If the startup has decided to force a new cluster from this member's data, the next
        // `advance` may block for minutes. Meanwhile, a separate thread tells the peers that the
        // recovery is in progress.
        let announcement = driver.startup.borrow().fixed_response();
        let announcer = announcement.map(|reply| RecoveryAnnouncer::start(peers.clone(), reply));
        let announcer = announcer.transpose().map_err(NotStarted::failed)?;
        if let Some(replica_start) = driver.advance(&mut files)? {
            return Ok((replica_start, announcer));
        }
        drop(announcer);

        // `advance` cannot continue without replies from other servers, so open the peer port and
        // query them.
        if let Some(tls) = &peers.tls {
            tls.set_members(driver.startup.borrow().extra_addrs());
        }
        let replica_start = runtime::block_on(IoBackend::Epoll, async {
            let transport = PeerTransport::start(peers.clone(), Rc::clone(&driver) as _)
                .map_err(NotStarted::failed)?;
            let replica_start = driver.poll_peers(&mut files, &transport, settings, shared).await;
            transport.shutdown().await;
            replica_start
        })
        .map_err(NotStarted::failed)??;
        if let Some(replica_start) = replica_start {
            return Ok((replica_start, None));
        }
    }
}

/// Connects the startup state machine, which does no network I/O itself, to the peer port: sends
/// its queries to other servers, and passes it their requests and replies.
struct StartupDriver {
    startup: RefCell<StartSequence>,
    hosts: Rc<HostCache>,
    started_at: Instant,
}

impl StartupDriver {
    /// Runs the startup state machine until it completes or needs a reply from another server, and
    /// logs its events. Returns the replica's initial state if the startup is complete, and `None`
    /// otherwise.
    fn advance(&self, files: &mut StdFiles) -> Result<Option<ReplicaStart>, NotStarted> {
        let _extension = TimeoutExtension::begin(Duration::ZERO);
        let mut startup = self.startup.borrow_mut();
        let replica_start =
            startup.advance(files, &|host| self.hosts.local_ips(host), self.now_ms());
        while let Some(event) = startup.next_event() {
            log_event(event, files);
        }
        replica_start.map_err(NotStarted::Rejected)
    }

    /// Queries the other servers repeatedly until the startup is complete, and returns the
    /// replica's initial state. Returns `None` if the startup decides to force a new cluster from
    /// this member's data. The caller must then hand the peer port to a thread, because that step
    /// may block for minutes.
    async fn poll_peers(
        &self,
        files: &mut StdFiles,
        transport: &PeerTransport,
        settings: &ServerSettings,
        shared: &SharedServerState,
    ) -> Result<Option<ReplicaStart>, NotStarted> {
        let mut seeds = ResolvedSeeds::pending();
        let mut unresolved = BTreeSet::new();
        while !shared.has_reached(ServerPhase::Draining) {
            // Keep the liveness probe passing. Otherwise a supervisor such as Kubernetes would kill
            // the server while it waits for the other servers.
            shared.note_running();

            let mut names =
                [settings.member.start_join_addrs.clone(), self.startup.borrow().extra_addrs()]
                    .concat();
            names.retain(|name| *name != settings.bind_addr);
            let reported = unresolved.clone();
            let lookup = lookup::on_a_thread(move || names::resolve_seeds(&names, &reported));
            if let Some(result) = wait::within(LOOKUP_TIMEOUT, lookup).await.flatten() {
                (seeds, unresolved) = result;
            }

            let requests = self.startup.borrow_mut().requests(&seeds, self.now_ms());
            for (to, bytes) in requests {
                transport.push_pull(to, bytes);
            }
            AsyncTimer::new(Duration::from_millis(StartSequence::INTERVAL_MS)).await;

            let replica_start = self.advance(files)?;
            if replica_start.is_some() || self.startup.borrow().fixed_response().is_some() {
                return Ok(replica_start);
            }
        }
        Err(NotStarted::Stopped)
    }

    fn now_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }
}

impl PeerEvents for StartupDriver {
    fn packet(&self, from: &str, _: &[u8]) {
        self.startup.borrow_mut().record_gossip_sender(from.to_owned());
    }

    fn push_pull_request(&self, _: &str, request: Bytes) -> Option<Bytes> {
        self.startup.borrow_mut().handle_request(&request)
    }

    fn push_pull_reply(&self, to: &str, result: Result<Bytes, String>) {
        self.startup.borrow_mut().handle_response(to, result.ok(), self.now_ms());
    }
}

fn log_event(event: StartEvent, files: &StdFiles) {
    use tracing::{error, info, warn};
    let path = |quarantine: String| files.path(&quarantine).display().to_string();
    match event {
        StartEvent::Imported(revision, listed) => info!(
            revision = revision.0,
            listed, "took the restored data over; the files of etcd stay in `member`"
        ),
        StartEvent::JoinedMigratedCluster(cluster) => {
            info!(%cluster, "the other members have moved from etcd; copying their data");
        }
        StartEvent::RestoreIgnored => warn!(
            "ignoring the restore in `member`, which is older than the last start; to use it, restore \
             it again"
        ),
        StartEvent::Forced(revision) => warn!(
            revision = revision.0,
            "forced a new cluster; add the other members again, with empty data directories"
        ),
        StartEvent::ForceIgnored => warn!("{SPENT_FORCE_REMEDY}"),
        StartEvent::Adopted(cluster, true) => {
            info!(%cluster, "the restored data is that of a new cluster")
        }
        StartEvent::Adopted(cluster, false) => {
            info!(%cluster, "other servers have founded the restored cluster; joining it");
        }
        StartEvent::Quarantined(quarantine) => {
            warn!(archive = path(quarantine), "set the earlier data aside")
        }
        StartEvent::Corrupt(finding) => warn!(
            finding,
            "the data is damaged; asking the leader to confirm a majority without it"
        ),
        StartEvent::CannotHeal(reason) => error!(%reason, "cannot heal"),
        StartEvent::Healing(quarantine) => {
            warn!(archive = path(quarantine), "set the damaged data aside; healing");
        }
        StartEvent::NewServer(node) if ForeignData::find(files).is_some() => {
            info!(%node, "the data directory has only data of another program: this is a new server");
        }
        StartEvent::NewServer(node) => {
            info!(%node, "the data directory is empty: this is a new server")
        }
        StartEvent::TornWrite(file, offset) => {
            info!(%file, offset, "dropped a write that a crash had cut short");
        }
        StartEvent::Recovered(node, entries, snapshot) => {
            info!(%node, entries, snapshot = snapshot.0, "recovered");
        }
        StartEvent::MarkerWriteFailed(error) => {
            warn!(error, "cannot record which files of etcd are known")
        }
    }
}
