//! Prepares a server before any executor (event loop) runs: its identity, configuration and
//! recovered data.
//!
//! ```text
//!   lock ──> observe and decide (`PendingStart::decide`) ──> checks ──> act (`prepare`) ──> `ServerPlan`
//! ```

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use super::data_dir::{
    self, DataDirLock, DetectedCorruption, NotStarted, RecoveryAnnouncer, StdFiles,
};
use super::disk::StdDisk;
use super::error::{ServeError, cannot_open};
use super::host::machine::{random_u64, unix_ms};
use super::names::{HostCache, gossip_hint};
use super::settings::ServerSettings;
use super::shared::{ServerPhase, SharedServerState};
use crate::replica::lifecycle::startup::{
    AdvertisedAddress, MemberDir, PeerSettings, ReplicaStart, StartDecision, StartOptions,
    StartSequence, find_member_dir,
};
use crate::rpc::ListenerScheme;
use crate::rpc::peer::PeerConfig;
use crate::rpc::tls::TlsContext;
use crate::runtime::StreamAddress;
use crate::storage::{DiskOp, DurableStorage};
use crate::{raft, replica};

/// Everything that a server needs to run.
pub(super) struct ServerPlan {
    pub(super) files: StdFiles,
    pub(super) member_dir: MemberDir,
    pub(super) storage: DurableStorage,
    /// The disk ops that must be durable before the server sends any message.
    pub(super) first_ops: Vec<DiskOp>,
    pub(super) config: replica::ReplicaConfig,
    pub(super) recovered: raft::RecoveredRaftState,
    pub(super) seeds: Vec<String>,
    pub(super) peers: PeerConfig,
    /// The peer address that this server advertises, and the settings from which it was chosen. The
    /// running server uses both to detect that `member update` has given it a better address.
    pub(super) address: (AdvertisedAddress, PeerSettings),
    /// The thread that holds the peer port and answers peers while the data loads, if this start
    /// has forced a new cluster from the member's data. It must be dropped before the replica opens
    /// that port.
    pub(super) announcer: Option<RecoveryAnnouncer>,
}

/// The result of inspecting the data directory at startup: the first step to take, such as opening
/// the data or importing etcd's, and the peer address to advertise. Nothing on disk has changed
/// yet, so the preflight checks can still reject the start.
pub(super) struct PendingStart {
    pub(super) decision: StartDecision,
    start_options: StartOptions,
    hosts: Rc<HostCache>,
}

impl PendingStart {
    /// Inspects the data directory and this machine's addresses, without changing anything. Decides
    /// which peer address to advertise, and what the startup does first, such as opening the data
    /// or importing etcd's. `recovery` is a pending request of `mokv recover` to force a new
    /// cluster.
    pub(super) fn decide(
        settings: &ServerSettings,
        recovery: Option<replica::RecoveryOrder>,
    ) -> std::io::Result<PendingStart> {
        let start_options = StartOptions { recovery, ..settings.effective().start_options() };
        let hosts = Rc::new(HostCache::default());
        let decision = StartDecision::read(&StdFiles::new(settings), &start_options, &|host| {
            hosts.local_ips(host)
        })?;
        Ok(PendingStart { decision, start_options, hosts })
    }
}

/// Locks the data directory, and waits for any in-flight writes of a killed process that used it
/// before. Returns `None` if a signal ends the wait.
pub(super) fn lock(
    settings: &ServerSettings,
    shared: &SharedServerState,
) -> Result<Option<DataDirLock>, ServeError> {
    let files = StdFiles::new(settings);
    let member_dir =
        find_member_dir(&files, settings.effective().start_options().preferred_member_dir())
            .map_err(cannot_open)?;
    let member_path = files.path(member_dir.relative_path());
    let lock = data_dir::lock(&settings.data_dir, &member_path)?;
    files.exclude_others();
    let is_ready = StdDisk::new(&member_path)
        .wait_for_pending_writes(|| shared.has_reached(ServerPhase::Draining));
    Ok(is_ready.map_err(cannot_open)?.then_some(lock))
}

/// Carries out the startup that `PendingStart::decide` has chosen, such as opening the data or
/// importing etcd's, and returns everything that the server needs to run. The data directory must
/// be locked. `own_ip` is the primary listen address, if it was found by resolving the host name in
/// `bind-addr`.
pub(super) fn prepare(
    settings: &ServerSettings,
    PendingStart { decision, start_options, hosts }: PendingStart,
    own_ip: Option<IpAddr>,
    listeners: Vec<(StreamAddress, ListenerScheme)>,
    tls: Option<Arc<TlsContext>>,
    shared: &SharedServerState,
) -> Result<ServerPlan, NotStarted> {
    let configured = start_options.peers.clone();
    let finding = DetectedCorruption::inherited().map(|corruption| corruption.finding);
    let name_and_hint = |chosen: &AdvertisedAddress| {
        (chosen.addr.clone(), gossip_hint(&chosen.addr, own_ip, &hosts))
    };
    let (name, addr) = name_and_hint(&decision.advertised);
    let startup = StartSequence::new(
        StartOptions {
            addr,
            corruption: finding,
            rejoin: data_dir::inherited_rejoin(),
            ..start_options
        },
        random_u64(),
        unix_ms(),
    )
    .with_decision(decision);

    let tunnel_from = settings.network.tunnels_gossip.then_some(name);
    let node = startup.requester_id();
    let host = shared.own_addresses.clone();
    let mut peers = PeerConfig { listeners, host, node, seed: random_u64(), tls, tunnel_from };
    let (replica_start, announcer) =
        data_dir::start(startup, settings, &peers, Rc::clone(&hosts), shared)?;

    if let Some(outcome) = replica_start.recovery.clone()
        && let Err(reason) = shared.recovery.outcome.get_or_init(|| outcome)
    {
        tracing::warn!(reason, "`mokv recover` has changed nothing");
    }

    peers.node = replica_start.storage.identity().node;
    let (name, addr) = name_and_hint(&replica_start.advertised);
    log_address_override(&name, &configured);
    peers.tunnel_from = peers.tunnel_from.and(Some(name));
    let config = settings.effective().config(&replica_start, addr, unix_ms(), random_u64);

    let files = StdFiles::new(settings);
    report_and_guard_files(&files, replica_start.member_dir);

    let ReplicaStart { member_dir, storage, first_ops, recovered, seeds, advertised, .. } =
        replica_start;
    let seeds = [settings.member.start_join_addrs.clone(), seeds].concat();
    let address = (advertised, configured);
    Ok(ServerPlan {
        files,
        member_dir,
        storage,
        first_ops,
        config,
        recovered,
        seeds,
        peers,
        address,
        announcer,
    })
}

/// Logs that the server advertises the peer address `name` from its data directory instead of the
/// one in its settings, so that the operator sees why the setting has no effect. Logs nothing if
/// the two are equal.
fn log_address_override(name: &str, configured: &PeerSettings) {
    if name != configured.addr && configured.is_derived {
        tracing::info!(addr = name, "advertising the stored address");
    } else if name != configured.addr {
        tracing::info!(addr = name, "advertising the address that `member update` has set");
    }
}

/// Logs the size of any old data that was moved aside in the data directory, so that the operator
/// can delete it. If the directory has etcd's layout, also copies the file that keeps etcd from
/// starting on it into etcd's `--wal-dir`, if there is one.
fn report_and_guard_files(files: &StdFiles, member_dir: MemberDir) {
    if let Some(copies) = data_dir::describe_quarantine(files, member_dir) {
        tracing::info!(copies, "the data directory has quarantined data");
    }
    if member_dir == MemberDir::EtcdSubdir
        && let Err(error) = files.guard_wal_dir()
    {
        tracing::warn!(%error, "cannot keep etcd from starting with this --wal-dir");
    }
}
