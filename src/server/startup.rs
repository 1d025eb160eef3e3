//! Prepares a server before any executor runs: its identity, configuration and recovered data.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::rand::{GetRandomFlags, getrandom};

use super::disk::StdDisk;
use super::healing::{self, Damage, Grant};
use super::shared::Shared;
use super::{ServeError, Settings, cannot_open, decommission, machine};
use crate::replica::Bootstrap;
use crate::rpc::Scheme;
use crate::rpc::peer::PeerConfig;
use crate::rpc::tls::Tls;
use crate::runtime::Address;
use crate::storage::{DiskOp, Identity, SEGMENT_BYTES, Storage};
use crate::types::{ClusterId, Format, NodeId, Timing};
use crate::{gossip, raft, replica};

/// The least number of versions that the store frees at once. That takes a fraction of a
/// millisecond.
const TRIM_STEPS: usize = 128;
/// The work after which apply pauses. That takes a few milliseconds.
const APPLY_WORK: u64 = 4 << 10;
/// The history that is kept at any age, unless `history-bytes` is set.
const HISTORY_BYTES: usize = 64 << 20;

/// Everything that a server needs to run.
pub(super) struct Startup {
    pub(super) data_dir: PathBuf,
    pub(super) storage: Storage,
    /// Must be durable before the server sends any message.
    pub(super) first_ops: Vec<DiskOp>,
    pub(super) config: replica::Config,
    pub(super) recovered: raft::Recovered,
    pub(super) seeds: Vec<String>,
    pub(super) peers: PeerConfig,
    /// See [`Config`](crate::service::Config).
    pub(super) has_tls: (bool, bool),
}

/// Recovers the data directory, or plans a new one if it is empty or may heal. `addr` is the hint for gossip.
pub(super) fn prepare(
    settings: &Settings,
    addr: SocketAddr,
    listeners: Vec<(Address, Scheme)>,
    tls: Option<Arc<Tls>>,
    shared: &Shared,
) -> Result<Startup, ServeError> {
    decommission::finish(&settings.data_dir).map_err(cannot_open)?;
    let disk = StdDisk::new(&settings.data_dir);
    disk.settle().map_err(cannot_open)?;
    let mut new = Identity { node: NodeId(random_u64()), cluster: None };
    let peers = |node| PeerConfig {
        listeners: listeners.clone(),
        node,
        seed: random_u64(),
        tls: tls.clone(),
        tunnel_from: settings.network.tunnels_gossip.then(|| (settings.bind_addr.clone(), addr)),
    };
    let ask = |damage: &dyn Display| {
        healing::ask(damage, &member(settings, new, addr), peers(new.node), settings, shared)
    };
    let (found, grant) = match Damage::inherited() {
        Some(damage) => (None, Some(ask(&damage.text).unwrap_or_else(|| damage.stop()))),
        None => match Storage::recover(&disk, SEGMENT_BYTES) {
            Err(error) if error.is_damage() && settings.heal_timeout_ms > 0 => {
                (None, Some(ask(&error).ok_or(error)?))
            }
            recovered => (recovered?, None),
        },
    };
    let mut seeds = settings.start_join_addrs.clone();
    if let Some(Grant { identity, members }) = grant {
        let archive = decommission::set_damaged_aside(&settings.data_dir, identity.node);
        let archive = archive.map_err(cannot_open)?;
        tracing::warn!(archive = %archive.display(), "set the damaged data aside; healing");
        if seeds.is_empty() {
            seeds = members;
        }
        new = identity;
    }
    let (identity, storage, first_ops, recovered) = match found {
        Some(found) => {
            if let Some((file, offset)) = found.report.torn_block {
                tracing::info!(%file, offset, "dropped a write that a crash had cut short");
            }
            tracing::info!(
                node = %found.identity.node,
                entries = found.entries.len(),
                snapshot = found.snapshot.as_ref().map_or(0, |meta| meta.index.0),
                "recovered"
            );
            let recovered = raft::Recovered {
                hard_state: found.hard_state,
                snapshot: found.snapshot.unwrap_or_default(),
                entries: found.entries,
            };
            (found.identity, found.storage, found.repairs, recovered)
        }
        None => {
            tracing::info!(node = %new.node, "the data directory is empty: this is a new server");
            let (storage, first_ops) = Storage::create(new, SEGMENT_BYTES);
            (new, storage, first_ops, raft::Recovered::default())
        }
    };
    let is_former_member = identity.cluster.is_none()
        && decommission::is_former_member(&settings.data_dir).map_err(cannot_open)?;
    let damaged = decommission::damaged_archives(&settings.data_dir).map_err(cannot_open)?;
    let config = config(settings, identity, is_former_member, !damaged.is_empty(), addr);
    let data_dir = settings.data_dir.clone();
    let is_tls = |urls: &[String]| urls[0].starts_with("https") || urls[0].starts_with("unixs");
    let has_tls = (is_tls(&settings.network.client_urls), is_tls(&settings.network.peer_urls));
    Ok(Startup {
        data_dir,
        storage,
        first_ops,
        config,
        recovered,
        seeds,
        peers: peers(identity.node),
        has_tls,
    })
}

fn member(settings: &Settings, identity: Identity, addr: SocketAddr) -> gossip::Identity {
    gossip::Identity {
        id: identity.node,
        name: settings.node_name.clone(),
        cluster: identity.cluster,
        addr,
        peer_addr: settings.bind_addr.clone(),
        rpc_addr: settings.advertise_rpc_addr.clone(),
        incarnation: unix_ms(),
    }
}

fn config(
    settings: &Settings,
    identity: Identity,
    is_former_member: bool,
    is_healing: bool,
    addr: SocketAddr,
) -> replica::Config {
    let member = member(settings, identity, addr);
    let max_memory_bytes = machine::memory_limit_bytes(settings.max_memory_bytes);
    replica::Config {
        raft: raft::Config {
            timing: Timing::new(settings.heartbeat_interval_ms, settings.election_timeout_ms),
            ..raft::Config::lan(identity.node, random_u64())
        },
        gossip: gossip::Config::lan(member, random_u64()),
        bootstrap: match settings.bootstrap_expect {
            0 if settings.bootstrap => Bootstrap::Alone,
            0 => Bootstrap::Never,
            expected => Bootstrap::Together(expected),
        },
        is_former_member,
        is_healing,
        check_interval_ms: settings.corrupt_check_ms,
        fresh_cluster: ClusterId(random_u64()),
        snapshots: replica::SnapshotPolicy::default(),
        membership: replica::MembershipPolicy {
            dead_after_ms: settings.dead_server_timeout_ms,
            min_voters: settings.min_voters,
        },
        max_memory_bytes,
        history_bytes: settings.history_bytes.unwrap_or(HISTORY_BYTES),
        history_ms: if settings.history_bytes.is_some() { 0 } else { settings.history_ms },
        apply_work: APPLY_WORK,
        trim_steps: TRIM_STEPS,
        latest_format: Format::LATEST,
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

/// Returns an unpredictable random number, never 0.
pub(super) fn random_u64() -> u64 {
    let mut bytes = [0; 8];
    let read = getrandom(&mut bytes, GetRandomFlags::empty());
    assert_eq!(read, Ok(8), "the system has no randomness");
    u64::from_le_bytes(bytes).max(1)
}
