//! Prepares a server before any executor runs: its identity, configuration and recovered data.

use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::rand::{GetRandomFlags, getrandom};

use super::disk::StdDisk;
use super::healing::{self, Damage, Grant};
use super::host::machine;
use super::inquiry::Inquirer;
use super::shared::Shared;
use super::{ServeError, Settings, backup, cannot_open, decommission, forced, marks, restored};
use crate::replica::Bootstrap;
use crate::rpc::Scheme;
use crate::rpc::peer::PeerConfig;
use crate::rpc::tls::Tls;
use crate::runtime::Address;
use crate::storage::{DiskOp, Identity, Recovered, SEGMENT_BYTES, Storage};
use crate::types::{
    ClusterId, Configuration, Format, MAX_URLS, NodeId, Profile, Seat, StoredLog, Timing, are_urls,
};
use crate::{gossip, raft, replica};

/// The least number of versions that the store frees at once. That takes a fraction of a
/// millisecond.
const TRIM_STEPS: usize = 128;
/// The work after which apply pauses. That takes a few milliseconds.
const APPLY_WORK: u64 = 4 << 10;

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
}

/// Recovers the data directory, or plans a new one if it is empty or may heal. `addr` is the hint for gossip.
pub(super) fn prepare(
    settings: &Settings,
    addr: SocketAddr,
    listeners: Vec<(Address, Scheme)>,
    tls: Option<Arc<Tls>>,
    shared: &Shared,
) -> Result<Startup, ServeError> {
    let (mut settings, mut new) =
        (settings.clone(), Identity { node: NodeId(random_u64()), cluster: None });
    let tunnel_from = settings.network.tunnels_gossip.then(|| (settings.bind_addr.clone(), addr));
    let mut peers = PeerConfig { listeners, node: new.node, seed: random_u64(), tls, tunnel_from };
    let (dir, mut seeds) = (settings.data_dir.clone(), settings.start_join_addrs.clone());
    let inquirer = Inquirer { settings: &settings, shared, peers: &peers };
    seeds.extend(choose_data(&inquirer)?);
    let (found, grant) = recover(&inquirer, &member(&settings, new, addr))?;
    if let Some(Grant { identity, members }) = grant {
        let archive = decommission::set_damaged_aside(&dir, identity.node).map_err(cannot_open)?;
        tracing::warn!(archive = %archive.display(), "set the damaged data aside; healing");
        if seeds.is_empty() {
            seeds = members;
        }
        new = identity;
    }
    let (storage, first_ops, recovered) = open(found, new);
    let identity = storage.identity();
    if let Some(moved) = moved_to(&recovered, identity.node, &profile(&settings)) {
        tracing::info!(addr = moved, "advertising the address that `member update` has set");
        peers.tunnel_from.iter_mut().for_each(|(from, _)| from.clone_from(&moved));
        settings.bind_addr = moved;
    }
    let is_former_member =
        identity.cluster.is_none() && decommission::is_former_member(&dir).map_err(cannot_open)?;
    let damaged = decommission::damaged_archives(&dir).map_err(cannot_open)?;
    let config = config(&settings, identity, is_former_member, !damaged.is_empty(), addr);
    peers.node = identity.node;
    Ok(Startup { data_dir: dir, storage, first_ops, config, recovered, seeds, peers })
}

/// Acts on what an operator has done to the data directory. Returns a further seed, if there is one.
fn choose_data(inquirer: &Inquirer<'_>) -> Result<Option<String>, ServeError> {
    let dir = &inquirer.settings.data_dir;
    decommission::finish(dir).map_err(cannot_open)?;
    // This compares the times of files, which the next step changes.
    backup::take_over(inquirer.settings)?;
    StdDisk::new(dir).settle().map_err(cannot_open)?;
    if dir.join(marks::EXPELLED).exists() {
        let dir = dir.display();
        return Err(format!(
            "the member has been permanently removed from the cluster; to return, run `etcdctl member \
             add` and empty {dir}"
        )
        .into());
    }
    forced::apply(inquirer)?;
    restored::settle(inquirer)
}

/// Returns the data of the directory, or the permission for `new` to replace it if it is damaged.
fn recover(
    inquirer: &Inquirer<'_>,
    new: &gossip::Identity,
) -> Result<(Option<Recovered<StoredLog>>, Option<Grant>), ServeError> {
    let ask = |damage: &dyn Display| healing::ask(damage, new, inquirer);
    if let Some(damage) = Damage::inherited() {
        return Ok((None, Some(ask(&damage.text).unwrap_or_else(|| damage.stop()))));
    }
    match Storage::open(&StdDisk::new(&inquirer.settings.data_dir), SEGMENT_BYTES) {
        Err(error) if error.is_damage() && inquirer.settings.heal_timeout_ms > 0 => {
            Ok((None, Some(ask(&error).ok_or(error)?)))
        }
        recovered => Ok((recovered?, None)),
    }
}

/// Returns the storage of the data that was found or of the server `new`, its first ops, and its log.
fn open(
    found: Option<Recovered<StoredLog>>,
    new: Identity,
) -> (Storage, Vec<DiskOp>, raft::Recovered) {
    let Some(Recovered { storage, identity, hard_state, snapshot, entries, repairs, report }) =
        found
    else {
        tracing::info!(node = %new.node, "the data directory is empty: this is a new server");
        let (storage, first_ops) = Storage::create(new, SEGMENT_BYTES);
        return (storage, first_ops, raft::Recovered::default());
    };
    if let Some((file, offset)) = report.torn_block {
        tracing::info!(%file, offset, "dropped a write that a crash had cut short");
    }
    let snapshot = snapshot.unwrap_or_default();
    tracing::info!(node = %identity.node, entries = entries.count(), snapshot = snapshot.index.0, "recovered");
    (
        storage,
        repairs,
        raft::Recovered { hard_state, snapshot, stored: entries, entries: Vec::new() },
    )
}

/// Returns the address that a tool has given this member, unless its settings have changed since.
fn moved_to(recovered: &raft::Recovered, node: NodeId, profile: &Profile) -> Option<String> {
    let entry = recovered.stored.configurations().last();
    let logged = entry.and_then(|entry| Configuration::decode(entry.body()).ok());
    let seat = logged.as_ref().unwrap_or(&recovered.snapshot.configuration).roster.seat_of(node)?;
    seat.moved_to().filter(|_| seat.advertised == profile.peer_urls)
}

fn profile(settings: &Settings) -> Profile {
    let (peer_urls, client_urls) =
        (listable(&settings.network.peer_urls), listable(&settings.network.client_urls));
    Profile { peer_urls, client_urls, is_managed: settings.is_managed }
}

/// Returns those of the URLs that the member list can hold.
pub(super) fn listable(urls: &[String]) -> Vec<String> {
    urls.iter().filter(|url| are_urls(std::slice::from_ref(url))).take(MAX_URLS).cloned().collect()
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
        gossip: gossip::Config::lan(member, random_u64()),
        bootstrap: match settings.bootstrap_expect {
            0 if settings.bootstrap => Bootstrap::Alone,
            0 => Bootstrap::Never,
            expected if settings.listed.is_empty() => Bootstrap::Together(expected),
            listed => Bootstrap::Majority(listed),
        },
        listed: settings.listed.iter().map(seat).collect(),
        profile: profile(settings),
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
        quota_bytes: Some(settings.quota_bytes).filter(|bytes| *bytes > 0),
        was_quota_enforced: super::quota::was_enforced(&settings.data_dir),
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

/// Returns an unpredictable random number, never 0.
pub(super) fn random_u64() -> u64 {
    let mut bytes = [0; 8];
    let read = getrandom(&mut bytes, GetRandomFlags::empty());
    assert_eq!(read, Ok(8), "the system has no randomness");
    u64::from_le_bytes(bytes).max(1)
}
