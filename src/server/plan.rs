//! Prepares a server before any executor runs: its identity, configuration and recovered data.
//!
//! ```text
//!   lock ──> observe and decide (`Start::decide`) ──> checks ──> act (`prepare`) ──> Plan
//! ```

use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use super::data_dir::{self, Announcer, Damage, Lock, StdFiles};
use super::disk::StdDisk;
use super::error::{ServeError, cannot_open};
use super::host::machine::{self, random_u64};
use super::names::{Hosts, gossip_hint};
use super::network::listable;
use super::settings::Settings;
use super::shared::{Phase, Shared};
use crate::replica::Bootstrap;
use crate::replica::startup::{
    Advertised, Decision, Home, Intent, Launch, PeerSettings, Refusal, Remedy, Startup, find_home,
};
use crate::rpc::Scheme;
use crate::rpc::peer::PeerConfig;
use crate::rpc::tls::Tls;
use crate::runtime::Address;
use crate::storage::{DiskOp, Storage};
use crate::types::{ClusterId, Format, Profile, Seat, Timing};
use crate::{gossip, raft, replica};

/// The least number of versions that the store frees at once. That takes a fraction of a
/// millisecond.
const TRIM_STEPS: usize = 128;
/// The work after which apply pauses. That takes a few milliseconds.
const APPLY_WORK: u64 = 4 << 10;

/// Everything that a server needs to run.
pub(super) struct Plan {
    pub(super) files: StdFiles,
    pub(super) home: Home,
    pub(super) storage: Storage,
    /// Must be durable before the server sends any message.
    pub(super) first_ops: Vec<DiskOp>,
    pub(super) config: replica::Config,
    pub(super) recovered: raft::Recovered,
    pub(super) seeds: Vec<String>,
    pub(super) peers: PeerConfig,
    /// The advertised address, and the settings from which it was chosen.
    pub(super) address: (Advertised, PeerSettings),
    /// Has the peer port of a forced server, until its data is loaded.
    pub(super) announcer: Option<Announcer>,
}

/// A start that has changed nothing yet.
pub(super) struct Start {
    pub(super) decision: Decision,
    intent: Intent,
    hosts: Rc<Hosts>,
}

impl Start {
    /// Observes the directory and the machine, and decides on the first step and the address.
    pub(super) fn decide(settings: &Settings) -> std::io::Result<Start> {
        let (intent, hosts) = (data_dir::intent(settings), Rc::new(Hosts::default()));
        let decision = Decision::read(&StdFiles::new(settings), &intent, &|it| hosts.local(it))?;
        Ok(Start { decision, intent, hosts })
    }
}

/// Locks the data directory, and waits for the writes of a process that was just killed there. Returns `None`
/// if a signal ends the wait.
pub(super) fn lock(settings: &Settings, shared: &Shared) -> Result<Option<Lock>, ServeError> {
    let files = StdFiles::new(settings);
    let home = find_home(&files, data_dir::intent(settings).home).map_err(cannot_open)?;
    let home = files.path(home.dir());
    let lock = data_dir::lock(&settings.data_dir, &home)?;
    let settled = StdDisk::new(&home).settle(|| shared.has_reached(Phase::Draining));
    Ok(settled.map_err(cannot_open)?.then_some(lock))
}

/// Runs the start in a locked directory, and returns its result. `own` is the address of its host, if it listens there.
pub(super) fn prepare(
    settings: &Settings,
    Start { decision, intent, hosts }: Start,
    own: Option<IpAddr>,
    listeners: Vec<(Address, Scheme)>,
    tls: Option<Arc<Tls>>,
    shared: &Shared,
) -> Result<Plan, ServeError> {
    let (damage, given) = (Damage::inherited(), intent.peers.clone());
    let finding = damage.as_ref().map(|damage| damage.text.clone());
    let sender = |it: &Advertised| (it.addr.clone(), gossip_hint(&it.addr, own, &hosts));
    let (name, addr) = sender(&decision.advertised);
    let startup =
        Startup::new(Intent { addr, damage: finding, ..intent }, random_u64()).after(decision);
    let tunnel_from = settings.network.tunnels_gossip.then_some((name, addr));
    let mut peers =
        PeerConfig { listeners, node: startup.asker(), seed: random_u64(), tls, tunnel_from };
    let (launch, announcer) = data_dir::start(startup, settings, &peers, Rc::clone(&hosts), shared)
        .inspect_err(|error| {
            if let Some(Refusal { remedy: Remedy::Salvage(_), .. }) = error.downcast_ref() {
                damage.inspect(|damage| damage.stop());
            }
        })?;
    peers.node = launch.storage.identity().node;
    let (name, addr) = sender(&launch.advertised);
    if name != given.addr && given.is_implied {
        tracing::info!(addr = name, "advertising the stored address");
    } else if name != given.addr {
        tracing::info!(addr = name, "advertising the address that `member update` has set");
    }
    peers.tunnel_from = peers.tunnel_from.and(Some((name, addr)));
    let (files, config) = (StdFiles::new(settings), config(settings, &launch, addr));
    if let Err(error) = files.keep_downgrade_open() {
        tracing::warn!(%error, "cannot touch `identity`; do that before a downgrade to 0.3.0");
    }
    if launch.home == Home::Member
        && let Err(error) = files.guard_wal_dir()
    {
        tracing::warn!(%error, "cannot keep etcd from starting with this --wal-dir");
    }
    let Launch { home, storage, first_ops, recovered, seeds, advertised, .. } = launch;
    let (seeds, address) =
        ([settings.start_join_addrs.clone(), seeds].concat(), (advertised, given));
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

/// Returns whether a start was refused because the directory still belongs to etcd.
pub(super) fn is_left_to_etcd(error: &ServeError) -> bool {
    matches!(error.downcast_ref(), Some(Refusal { remedy: Remedy::Import, .. }))
}

fn profile(settings: &Settings, launch: &Launch) -> Profile {
    let (peer_urls, client_urls) =
        (launch.advertised.urls.clone(), listable(&settings.network.client_urls));
    Profile {
        peer_urls,
        client_urls,
        is_managed: settings.is_managed,
        is_non_voter: settings.non_voter,
        leader_priority: settings.leader_priority as u64,
        generation: Profile::GENERATION,
        ..Profile::default()
    }
}

fn member(settings: &Settings, launch: &Launch, addr: SocketAddr) -> gossip::Identity {
    let identity = launch.storage.identity();
    gossip::Identity {
        id: identity.node,
        name: settings.node_name.clone(),
        cluster: identity.cluster,
        addr,
        peer_addr: launch.advertised.addr.clone(),
        rpc_addr: settings.advertise_rpc_addr.clone(),
        incarnation: unix_ms(),
    }
}

fn config(settings: &Settings, launch: &Launch, addr: SocketAddr) -> replica::Config {
    let identity = launch.storage.identity();
    let member = member(settings, launch, addr);
    let max_memory_bytes = machine::memory_limit_bytes(settings.max_memory_bytes);
    let seat = |(name, urls): &(String, Vec<String>)| Seat {
        name: name.clone(),
        peer_urls: listable(urls),
        ..Seat::default()
    };
    let retention = settings.retention;
    replica::Config {
        raft: raft::Config {
            timing: Timing::new(settings.heartbeat_interval_ms, settings.election_timeout_ms),
            ..raft::Config::lan(identity.node, random_u64())
        },
        gossip: gossip::Config {
            is_tunnelled: settings.network.tunnels_gossip,
            ..gossip::Config::lan(member, random_u64())
        },
        bootstrap: match settings.bootstrap_expect {
            _ if launch.restored.is_some() && settings.restore_expect > 0 => {
                Bootstrap::Together(settings.restore_expect)
            }
            0 if settings.bootstrap => Bootstrap::Alone,
            0 => Bootstrap::Never,
            expected if settings.listed.is_empty() => Bootstrap::Together(expected),
            listed => Bootstrap::Majority(listed),
        },
        cluster_name: settings.cluster_name.clone(),
        flag_names: settings.flag_names,
        listed: settings.listed.iter().map(seat).collect(),
        profile: profile(settings, launch),
        presence: launch.advertised.presence,
        is_former_member: launch.is_former_member,
        is_force_spent: settings.force_new_cluster
            && !launch.restored.as_ref().is_some_and(|it| it.is_forced),
        is_healing: launch.is_healing,
        restored: launch.restored.clone(),
        check_interval_ms: settings.corrupt_check_ms,
        fresh_cluster: ClusterId(random_u64()),
        snapshots: replica::SnapshotPolicy::default(),
        membership: replica::MembershipPolicy {
            dead_after_ms: settings.dead_server_timeout_ms,
            min_voters: settings.min_voters,
            confirms_moves: settings.confirm_moves,
            confirms_joins: settings.confirm_joins,
        },
        max_memory_bytes,
        quota_bytes: Some(settings.quota_bytes).filter(|bytes| *bytes > 0),
        was_quota_enforced: launch.was_quota_enforced,
        is_in_member_dir: launch.home == Home::Member,
        history_bytes: settings.history_bytes.unwrap_or(retention.min_bytes),
        history_ms: if settings.history_bytes.is_some() { 0 } else { retention.ms },
        history_revisions: retention.revisions,
        spare_history_bytes: retention.spare_bytes,
        apply_work: APPLY_WORK,
        trim_steps: TRIM_STEPS,
        latest_format: Format::LATEST,
        finish_after_ms: settings.finish_upgrade_after_ms,
        hash_seed: random_u64(),
        publishes_changes: settings.executor_count() > 1,
        traces: false,
    }
    .scaled_to_memory()
}

/// Returns the wall-clock time. As an incarnation it exceeds those of earlier runs (SWIM §4.2).
fn unix_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(0))
}
