//! Turns each event of the replica into a log line for operators.

use tracing::{debug, error, info, warn};

use crate::raft::StepDownReason;
use crate::replica::{
    CapacityAlarms, FlagNames, IntegrityEvent, LOST_MAJORITY_REMEDY, NotReadyReason, ReplicaEvent,
    SnapshotRejection,
};
use crate::types::{
    ClusterId, Configuration, CorruptionAlarm, Index, LogSpace, NodeId, Revision, StoreFormat,
    outdated_advice,
};

/// Logs `event` as one line.
pub(super) fn log_event(event: &ReplicaEvent, flags: &FlagNames) {
    match event {
        ReplicaEvent::LeaderChanged { term, leader } => log_leader(*term, *leader),
        ReplicaEvent::SteppedDown(reason) => log_step_down(*reason),
        ReplicaEvent::DiskOverloaded { successor } => log_overload_transfer(*successor),
        ReplicaEvent::PriorityTransfer { successor } => log_priority_transfer(*successor),
        ReplicaEvent::MemberChangeProposed { reason, .. } => log_proposed_change(reason),
        ReplicaEvent::ConfigurationCommitted(configuration) => log_members(configuration),
        ReplicaEvent::Removed => log_removal(),
        ReplicaEvent::RemovedAsDead => log_removal_as_dead(),
        ReplicaEvent::SmallNonVoter { name, max_memory_bytes } => {
            log_small_non_voter(name, *max_memory_bytes)
        }
        ReplicaEvent::BadMessage { from, cause } => log_bad_message(*from, cause),
        ReplicaEvent::GossipMemberChanged { name, id, state } => info!(name, %id, ?state, "gossip"),
        ReplicaEvent::BadGossip { from, cause } => debug!(%from, cause, "refused a gossip message"),
        ReplicaEvent::NoCluster(waiting) => {
            warn!("waiting for a cluster: {}", waiting.advice(flags))
        }
        ReplicaEvent::SnapshotTaken { index, len_bytes, .. } => {
            info!(index = index.0, bytes = len_bytes, "took a snapshot");
        }
        ReplicaEvent::SnapshotAbandoned(index) => log_abandoned_snapshot(*index),
        ReplicaEvent::SnapshotInstalled(meta) => log_installed_snapshot(meta.index),
        ReplicaEvent::SnapshotRejected(rejection) => log_snapshot_rejection(rejection),
        ReplicaEvent::RemovalRequested(member) => {
            info!(?member, "asking for the removal of a member")
        }
        ReplicaEvent::ChangeRequested(change, id) => {
            info!(?change, member = format!("{id:x}"), "asking for a change of the members")
        }
        ReplicaEvent::RemovedAddress(name) => log_join_at_removed_address(name),
        ReplicaEvent::JoinRejected { name, reason } => warn!(name, reason, "a server cannot join"),
        ReplicaEvent::AddressChangeBlocked(name) => log_blocked_address_change(name),
        ReplicaEvent::FormerMember { id, host } => log_former_member(*id, host),
        ReplicaEvent::ForeignMember { name, at, cluster } => log_foreign_member(name, at, *cluster),
        ReplicaEvent::RemovalUnfinished => log_unfinished_removal(),
        ReplicaEvent::CorruptSnapshot(error) => warn!(error, "a received snapshot is damaged"),
        ReplicaEvent::Alarms { alarms, max_memory_bytes } => log_alarms(*alarms, *max_memory_bytes),
        ReplicaEvent::Oversized { key_bytes, history_bytes, max_memory_bytes } => {
            log_oversized(*key_bytes, *history_bytes, *max_memory_bytes)
        }
        ReplicaEvent::HistoryDropped(before) => log_dropped_history(*before),
        ReplicaEvent::BackupLacksQuotas => log_lost_quotas(),
        ReplicaEvent::RejectsCalls(reason) => log_call_rejection(*reason),
        ReplicaEvent::NoMajority(missing) => log_lost_majority(missing),
        ReplicaEvent::AdviceNote(note) => warn!("on this server: {}", note.advice(flags)),
        ReplicaEvent::PromotionBlocked { name, voter } => log_blocked_promotion(name, voter),
        ReplicaEvent::SlowDisk(took_ms) => log_disk_speed(*took_ms),
        ReplicaEvent::SlowLink(link) => log_link_speed(*link),
        ReplicaEvent::ClockSkew(peer, ahead_ms) => log_clock_skew(peer, *ahead_ms),
        ReplicaEvent::UdpBlocked { name, addr } => log_blocked_udp(name, addr),
        ReplicaEvent::Integrity(event) => log_integrity(*event),
        ReplicaEvent::LogSpace(space) => log_disk_space(*space),
        ReplicaEvent::OutdatedPeer(name) => {
            error!("{}", outdated_advice(std::slice::from_ref(name)))
        }
        ReplicaEvent::TooOld { name, known, required } => log_too_old(name, *known, *required),
        ReplicaEvent::UpgradeNotFinalized { after_ms } => log_upgrade_not_finalized(*after_ms),
        ReplicaEvent::FinalizingUpgrade(to) => info!(format = to.0, "finishing the upgrade"),
        ReplicaEvent::DuplicateName { name, at } => log_duplicate_name(name, at, flags),
        ReplicaEvent::NameTaken { name, id } => log_taken_name(name, *id, flags),
    }
}

fn log_leader(term: u64, leader: Option<NodeId>) {
    match leader {
        Some(leader) => info!(term, %leader, "a leader is known"),
        None => info!(term, "no leader is known"),
    }
}

fn log_overload_transfer(successor: NodeId) {
    warn!(%successor, "transferring leadership: the disk cannot keep up with the writes");
}

fn log_priority_transfer(successor: NodeId) {
    info!(%successor, "transferring leadership by priority");
}

fn log_members(configuration: &Configuration) {
    let members = describe_members(configuration);
    info!(members, joint = configuration.is_joint(), "the members changed");
}

fn log_bad_message(from: NodeId, cause: &str) {
    warn!(%from, cause, "refused a peer's message");
}

fn log_abandoned_snapshot(index: Index) {
    warn!(index = index.0, "disk full: dropped a snapshot; it is tried again");
}

fn log_installed_snapshot(index: Index) {
    info!(index = index.0, "installed a snapshot from the leader");
}

fn log_unfinished_removal() {
    info!("removal not finished in time; it may still complete");
}

fn log_proposed_change(reason: &str) {
    info!(reason, "proposing a change of the members");
}

fn log_duplicate_name(name: &str, at: impl std::fmt::Display, flags: &FlagNames) {
    warn!(
        name, %at,
        "another server has this server's name; unless this one replaces it, give each its own {}",
        flags.name
    );
}

fn log_taken_name(name: &str, id: NodeId, flags: &FlagNames) {
    error!(
        name, %id,
        "a server wants to join with the name of a living member; give it another {}",
        flags.name
    );
}

fn log_join_at_removed_address(name: &str) {
    warn!(
        name,
        "a server wants to join at the URL of a removed member; stop it, or run `etcdctl member add`"
    );
}

fn log_blocked_promotion(name: &str, voter: &str) {
    info!(
        name,
        voter,
        "a learner has caught up, and gets its vote once this voter returns, is replaced or is removed"
    );
}

fn log_small_non_voter(name: &str, max_memory_bytes: usize) {
    warn!(
        name,
        max_memory_bytes, "the memory limit of this non-voter shortens the history of all members"
    );
}

fn log_removal_as_dead() {
    warn!(
        "this server was removed from its cluster after dead-server-timeout-ms; it sets its data \
         aside, and joins again as a new member"
    );
}

fn log_removal() {
    warn!(
        "this server was removed from its cluster without a pending request to leave; its data \
         is set aside, and it joins as a new member when it is started again"
    );
}

fn log_blocked_address_change(name: &str) {
    warn!(name, "new addresses are not recorded until this member answers or is removed");
}

fn log_former_member(id: NodeId, host: &str) {
    warn!(
        %id,
        host,
        "a member of the cluster that this one has replaced still runs, and may serve clients; stop it"
    );
}

fn log_foreign_member(name: &str, at: &str, cluster: ClusterId) {
    warn!(
        name,
        at,
        %cluster,
        "a second cluster answers at the address of a seed or a member, and both go on; correct the address, \
         or save the data of both and stop one (docs/runbook.md#mokvsecondcluster)"
    );
}

fn log_disk_space(space: LogSpace) {
    match space {
        LogSpace::Enough => info!("the disk has room for the log again"),
        _ => warn!(room = ?space, "disk full: the log cannot grow much more"),
    }
}

fn log_snapshot_rejection(rejection: &SnapshotRejection) {
    match rejection {
        // Logged at debug level, because after one rejected part every later part is rejected too.
        SnapshotRejection::BadChunk(_) => debug!(%rejection, "dropped a part of a snapshot"),
        _ => warn!(%rejection, "dropped a snapshot from the leader; it starts over"),
    }
}

fn log_step_down(reason: StepDownReason) {
    match reason {
        StepDownReason::NoMajority => warn!(
            "stopped leading: no majority of the voters has answered within the election timeout"
        ),
        StepDownReason::StalledDisk => warn!(
            "stopped leading: the disk is several election timeouts behind those of \
             the others; check what else uses it"
        ),
        StepDownReason::Undelivered => warn!(
            "stopped leading: heartbeats reach a majority, but entries do not; check the MTU of the \
             paths to the other members"
        ),
    }
}

/// Logs that this member has begun to reject client calls for `rejection_reason`, such as a full
/// disk, so that clients try another member. With `None`, logs that it accepts calls again.
fn log_call_rejection(rejection_reason: Option<NotReadyReason>) {
    let Some(reason) = rejection_reason else { return info!("no longer sending clients away") };
    let advice = match reason {
        NotReadyReason::DiskFull => "free some space, or enlarge the volume",
        NotReadyReason::Stalled => "check the disk, and the MTU of the path from the leader",
        NotReadyReason::Outdated => "see docs/upgrade.md",
        _ => "check the MTU of the path to the leader",
    };
    warn!("sending the clients of this member to the others, because {reason}; {advice}");
}

fn log_lost_majority(missing: &[String]) {
    let missing = missing.join(", ");
    warn!(
        missing,
        "no leader, and a majority of the voters is out of reach; {LOST_MAJORITY_REMEDY}"
    );
}

/// Logs that the disk has become slow or, for `None`, that it is fast again.
fn log_disk_speed(took_ms: Option<u64>) {
    match took_ms {
        Some(took_ms) => {
            warn!(took_ms, "slow disk: writes may wait for it; check what else uses it")
        }
        None => info!("the disk is fast again"),
    }
}

/// Logs a slow link, given as its delay in milliseconds and its peer. `None` means that all links
/// are fast again.
fn log_link_speed(link: Option<(u64, NodeId)>) {
    match link {
        Some((took_ms, peer)) => warn!(%peer, took_ms, "slow link to a peer; check the network"),
        None => info!("the links to the peers are fast again"),
    }
}

/// Logs how far the clock of `peer` is ahead of this server's or, for `None`, that the clocks agree
/// again.
fn log_clock_skew(peer: &str, ahead_ms: Option<i64>) {
    let Some(ahead_ms) = ahead_ms else { return info!(peer, "the clock of a peer agrees again") };
    warn!(peer, ahead_ms, "clock skew: tokens may expire early or late; synchronize the clocks");
}

fn log_blocked_udp(peer: &str, addr: &str) {
    warn!(
        peer,
        addr,
        "a peer answers over TCP, but answers no gossip probe over UDP; allow UDP between the members' peer \
         ports in both directions. With TLS, also compare their gossip keys and clocks \
         (docs/runbook.md#udp-is-blocked)"
    );
}

fn log_alarms(alarms: CapacityAlarms, max_memory_bytes: usize) {
    if alarms.quota {
        warn!("quota exceeded: refusing new values; delete keys or raise the quota");
    } else if alarms.memory {
        warn!(
            max_memory_bytes,
            "memory full: refusing new values; delete keys or raise max-memory-bytes"
        );
    }
    if alarms.disk {
        warn!("disk full: refusing new values; delete keys or enlarge the volumes");
    }
    if !alarms.any() {
        info!("accepting new values again");
    }
}

fn log_too_old(name: &str, known: StoreFormat, required: StoreFormat) {
    error!(
        name,
        known_format = known.0,
        required_format = required.0,
        "refused a server that is too old for this cluster; upgrade it to the members' version"
    );
}

fn log_oversized(key_bytes: usize, history_bytes: usize, max_memory_bytes: usize) {
    warn!(
        key_bytes,
        history_bytes,
        max_memory_bytes,
        "the data exceeds the memory limit, and loading goes on; the leader compacts the history \
         afterwards. If the keys alone are too large, delete some or raise max-memory-bytes"
    );
}

fn log_lost_quotas() {
    warn!(
        "a client saves a backup in the format of etcd or of an earlier release, which has no quotas; \
         after its restore, set them again, or save backups with this release's `mokv snapshot save`"
    );
}

fn log_dropped_history(before: Revision) {
    warn!(revision = before.0, "compacted the history while loading, to keep max-memory-bytes");
}

fn log_integrity(event: IntegrityEvent) {
    match event {
        IntegrityEvent::FileCorrupt(file) => {
            warn!(%file, "found damage in a file; repairing it from memory. Check the disk");
        }
        IntegrityEvent::FilesRepaired => info!("repaired the damaged files"),
        IntegrityEvent::Agreed(index) => debug!(index = index.0, "the hashes of a majority agree"),
        IntegrityEvent::StoreDiverged(member) => {
            error!(%member, "the store of a member differs from a majority's; check its memory");
        }
        IntegrityEvent::MemoryCorrupt => error!(
            "alarm CORRUPT: the memory of this member is damaged, so it takes no snapshot. It heals \
             if a majority of the others agrees; otherwise restart it to load its files"
        ),
        IntegrityEvent::Alarm(CorruptionAlarm::ChecksumMismatch) => error!(
            "alarm CORRUPT: the memory of a member is damaged, and the others are no majority; \
             restart the member that logs its damage"
        ),
        IntegrityEvent::Alarm(CorruptionAlarm::NoMajorityHash) => error!(
            "alarm CORRUPT: the stores of the members differ, and none has a majority; nothing is \
             discarded. Start the missing members, or see docs/runbook.md"
        ),
        IntegrityEvent::Alarm(CorruptionAlarm::None) => info!("the alarm CORRUPT is cleared"),
    }
}

fn describe_members(configuration: &Configuration) -> String {
    let role = |id: &NodeId| {
        if configuration.voters.contains(id) {
            "voter"
        } else if configuration.learners.contains(id) {
            "learner"
        } else {
            "outgoing"
        }
    };
    let members = configuration.members.iter();
    let words: Vec<String> =
        members.map(|(id, member)| format!("{} {} ({id})", role(id), member.name)).collect();
    words.join(", ")
}

fn log_upgrade_not_finalized(after_ms: Option<u64>) {
    info!(
        finish_after_s = after_ms.map(|ms| ms / 1_000),
        "all members run this release; `mokv upgrade finish` closes the way back to the previous one"
    );
}
