//! Prepares a server before any executor runs: its identity, configuration and recovered data.
//!
//! ```text
//!   lock ──> observe and decide (`Start::decide`) ──> checks ──> act (`prepare`) ──> `Plan`
//! ```

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use super::data_dir::{self, Announcer, Damage, Lock, NotStarted, StdFiles};
use super::disk::StdDisk;
use super::error::{ServeError, cannot_open};
use super::host::machine::{random_u64, unix_ms};
use super::names::{Hosts, gossip_hint};
use super::settings::Settings;
use super::shared::{Phase, Shared};
use crate::replica::startup::{
    Advertised, Decision, Home, Intent, Launch, PeerSettings, Startup, find_home,
};
use crate::rpc::Scheme;
use crate::rpc::peer::PeerConfig;
use crate::rpc::tls::Tls;
use crate::runtime::Address;
use crate::storage::{DiskOp, Storage};
use crate::{raft, replica};

/// Everything that a server needs to run.
pub(super) struct Plan {
    pub(super) files: StdFiles,
    pub(super) home: Home,
    pub(super) storage: Storage,
    /// The disk ops that must be durable before the server sends any message.
    pub(super) first_ops: Vec<DiskOp>,
    pub(super) config: replica::Config,
    pub(super) recovered: raft::Recovered,
    pub(super) seeds: Vec<String>,
    pub(super) peers: PeerConfig,
    /// The advertised address, and the settings from which it was chosen.
    pub(super) address: (Advertised, PeerSettings),
    /// After a forced recovery, holds the peer port and responds to peers until the data is loaded.
    pub(super) announcer: Option<Announcer>,
}

/// A start that has inspected the data directory and decided what to do, but has changed nothing yet.
pub(super) struct Start {
    pub(super) decision: Decision,
    intent: Intent,
    hosts: Rc<Hosts>,
}

impl Start {
    /// Inspects the data directory and the machine, and decides on the first startup step and the address to advertise.
    pub(super) fn decide(
        settings: &Settings,
        recovery: Option<replica::RecoveryOrder>,
    ) -> std::io::Result<Start> {
        let intent = Intent { recovery, ..settings.effective().intent() };
        let hosts = Rc::new(Hosts::default());
        let decision = Decision::read(&StdFiles::new(settings), &intent, &|it| hosts.local(it))?;
        Ok(Start { decision, intent, hosts })
    }
}

/// Locks the data directory, and waits for any in-flight writes of a killed process that used it before. Returns `None` if a signal ends the wait.
pub(super) fn lock(settings: &Settings, shared: &Shared) -> Result<Option<Lock>, ServeError> {
    let files = StdFiles::new(settings);
    let home = find_home(&files, settings.effective().intent().home()).map_err(cannot_open)?;
    let home = files.path(home.dir());
    let lock = data_dir::lock(&settings.data_dir, &home)?;
    files.exclude_others();
    let settled = StdDisk::new(&home).settle(|| shared.has_reached(Phase::Draining));
    Ok(settled.map_err(cannot_open)?.then_some(lock))
}

/// Executes a decided start in the locked data directory, and returns everything that the server needs to run. `own` is the primary IP address of the server's host, if it listens there.
pub(super) fn prepare(
    settings: &Settings,
    Start { decision, intent, hosts }: Start,
    own: Option<IpAddr>,
    listeners: Vec<(Address, Scheme)>,
    tls: Option<Arc<Tls>>,
    shared: &Shared,
) -> Result<Plan, NotStarted> {
    let given = intent.peers.clone();
    let finding = Damage::inherited().map(|damage| damage.finding);
    let sender = |it: &Advertised| (it.addr.clone(), gossip_hint(&it.addr, own, &hosts));
    let (name, addr) = sender(&decision.advertised);
    let startup = Startup::new(
        Intent { addr, damage: finding, rejoin: data_dir::inherited_rejoin(), ..intent },
        random_u64(),
        unix_ms(),
    )
    .after(decision);

    let tunnel_from = settings.network.tunnels_gossip.then_some(name);
    let node = startup.asker();
    let host = shared.own_addresses.clone();
    let mut peers = PeerConfig { listeners, host, node, seed: random_u64(), tls, tunnel_from };
    let (launch, announcer) =
        data_dir::start(startup, settings, &peers, Rc::clone(&hosts), shared)?;

    if let Some(outcome) = launch.recovery.clone()
        && let Err(reason) = shared.recovery.outcome.get_or_init(|| outcome)
    {
        tracing::warn!(reason, "`mokv recover` has changed nothing");
    }

    peers.node = launch.storage.identity().node;
    let (name, addr) = sender(&launch.advertised);
    if name != given.addr && given.is_implied {
        tracing::info!(addr = name, "advertising the stored address");
    } else if name != given.addr {
        tracing::info!(addr = name, "advertising the address that `member update` has set");
    }
    peers.tunnel_from = peers.tunnel_from.and(Some(name));
    let config = settings.effective().config(&launch, addr, unix_ms(), random_u64);

    let files = StdFiles::new(settings);
    if let Some(copies) = data_dir::describe_quarantine(&files, launch.home) {
        tracing::info!(copies, "the data directory has quarantined data");
    }
    if launch.home == Home::Member
        && let Err(error) = files.guard_wal_dir()
    {
        tracing::warn!(%error, "cannot keep etcd from starting with this --wal-dir");
    }

    let Launch { home, storage, first_ops, recovered, seeds, advertised, .. } = launch;
    let seeds = [settings.member.start_join_addrs.clone(), seeds].concat();
    let address = (advertised, given);
    Ok(Plan {
        files,
        home,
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
