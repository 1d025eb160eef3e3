//! Turns each event of the replica into a log line for operators.

use tracing::{debug, error, info, warn};

use crate::raft::StepDown;
use crate::replica::{
    Alarms, Event, FlagNames, Integrity, LOST_MAJORITY_REMEDY, Rejection, Unready,
};
use crate::types::{
    ClusterId, Configuration, Corruption, Format, LogRoom, NodeId, Revision, outdated_advice,
};

/// Logs `event` as one line.
pub(super) fn record(event: &Event, flags: &FlagNames) {
    match event {
        Event::Leader { term, leader: Some(leader) } => info!(term, %leader, "a leader is known"),
        Event::Leader { term, leader: None } => info!(term, "no leader is known"),
        Event::SteppedDown(reason) => record_step_down(*reason),
        Event::DiskOverloaded { successor } => {
            warn!(%successor, "transferring leadership: the disk cannot keep up with the writes")
        }
        Event::Preferred { successor } => info!(%successor, "transferring leadership by priority"),
        Event::Proposed { reason, .. } => info!(reason, "proposing a change of the members"),
        Event::Configured(configuration) => {
            let members = describe(configuration);
            info!(members, joint = configuration.is_joint(), "the members changed");
        }
        Event::Removed => record_removal(),
        Event::TimedOut => record_timeout(),
        Event::SmallNonVoter { name, max_memory_bytes } => record_small(name, *max_memory_bytes),
        Event::BadMessage { from, cause } => {
            warn!(%from, cause, "refused a peer's message")
        }
        Event::Member { name, id, state } => info!(name, %id, ?state, "gossip"),
        Event::BadGossip { from, cause } => debug!(%from, cause, "refused a gossip message"),
        Event::NoCluster(waiting) => {
            warn!("waiting for a cluster: {}", waiting.advice(flags))
        }
        Event::SnapshotTaken { index, len_bytes, .. } => {
            info!(index = index.0, bytes = len_bytes, "took a snapshot");
        }
        Event::SnapshotAbandoned(index) => {
            warn!(index = index.0, "disk full: dropped a snapshot; it is tried again");
        }
        Event::SnapshotInstalled(meta) => {
            info!(index = meta.index.0, "installed a snapshot from the leader");
        }
        Event::SnapshotRejected(rejection) => record_rejection(rejection),
        Event::RemovalAsked(member) => info!(?member, "asking for the removal of a member"),
        Event::ChangeAsked(change, id) => {
            info!(?change, member = format!("{id:x}"), "asking for a change of the members")
        }
        Event::Barred(name) => record_barred(name),
        Event::JoinRefused { name, reason } => warn!(name, reason, "a server cannot join"),
        Event::MoveAwaits(name) => record_awaited_member(name),
        Event::FormerMember { id, host } => record_former_member(*id, host),
        Event::Neighbour { name, at, cluster } => record_neighbour(name, at, *cluster),
        Event::RemovalUnfinished => info!("removal not finished in time; it may still complete"),
        Event::DamagedSnapshot(error) => warn!(error, "a received snapshot is damaged"),
        Event::Alarms { alarms, max_memory_bytes } => record_alarms(*alarms, *max_memory_bytes),
        Event::Oversized { key_bytes, history_bytes, max_memory_bytes } => {
            record_oversized(*key_bytes, *history_bytes, *max_memory_bytes)
        }
        Event::HistoryDropped(before) => record_dropped_history(*before),
        Event::BackupLacksQuotas => record_lost_quotas(),
        Event::SendsAway(reason) => record_serving(*reason),
        Event::NoMajority(missing) => record_lost_majority(missing),
        Event::Caveat(caveat) => warn!("on this server: {}", caveat.advice(flags)),
        Event::LearnerWaits { name, voter } => record_waiting_learner(name, voter),
        Event::SlowDisk(took_ms) => record_disk(*took_ms),
        Event::SlowLink(link) => record_link(*link),
        Event::ClockSkew(peer, ahead_ms) => record_clock(peer, *ahead_ms),
        Event::UdpBlocked { name, addr } => record_blocked_udp(name, addr),
        Event::Integrity(event) => record_integrity(*event),
        Event::LogRoom(room) => record_room(*room),
        Event::Outdated(name) => error!("{}", outdated_advice(std::slice::from_ref(name))),
        Event::TooOld { name, known, required } => record_too_old(name, *known, *required),
        Event::UnfinishedUpgrade { after_ms } => record_unfinished_upgrade(*after_ms),
        Event::FinishingUpgrade(to) => info!(format = to.0, "finishing the upgrade"),
        Event::Namesake { name, at } => record_namesake(name, at, flags),
        Event::NameTaken { name, id } => record_taken_name(name, *id, flags),
    }
}

fn record_namesake(name: &str, at: impl std::fmt::Display, flags: &FlagNames) {
    warn!(
        name, %at,
        "another server has this server's name; unless this one replaces it, give each its own {}",
        flags.name
    );
}

fn record_taken_name(name: &str, id: NodeId, flags: &FlagNames) {
    error!(
        name, %id,
        "a server wants to join with the name of a living member; give it another {}",
        flags.name
    );
}

fn record_barred(name: &str) {
    warn!(
        name,
        "a server wants to join at the URL of a removed member; stop it, or run `etcdctl member add`"
    );
}

fn record_waiting_learner(name: &str, voter: &str) {
    info!(
        name,
        voter,
        "a learner has caught up, and gets its vote once this voter returns, is replaced or is removed"
    );
}

fn record_small(name: &str, max_memory_bytes: usize) {
    warn!(
        name,
        max_memory_bytes, "the memory limit of this non-voter shortens the history of all members"
    );
}

fn record_timeout() {
    warn!(
        "this server was removed from its cluster after dead-server-timeout-ms; it sets its data \
         aside, and joins again as a new member"
    );
}

fn record_removal() {
    warn!(
        "this server was removed from its cluster without a pending request to leave; its data \
         is set aside, and it joins as a new member when it is started again"
    );
}

fn record_awaited_member(name: &str) {
    warn!(name, "new addresses are not recorded until this member answers or is removed");
}

fn record_former_member(id: NodeId, host: &str) {
    warn!(
        %id,
        host,
        "a member of the cluster that this one has replaced still runs, and may serve clients; stop it"
    );
}

fn record_neighbour(name: &str, at: &str, cluster: ClusterId) {
    warn!(
        name,
        at,
        %cluster,
        "a second cluster answers at the address of a seed or a member, and both go on; correct the address, \
         or save the data of both and stop one (docs/runbook.md#mokvsecondcluster)"
    );
}

fn record_room(room: LogRoom) {
    match room {
        LogRoom::Enough => info!("the disk has room for the log again"),
        _ => warn!(?room, "disk full: the log cannot grow much more"),
    }
}

fn record_rejection(rejection: &Rejection) {
    match rejection {
        // Logged at debug level, because after one rejected part every later part is rejected too.
        Rejection::Part(_) => debug!(%rejection, "dropped a part of a snapshot"),
        _ => warn!(%rejection, "dropped a snapshot from the leader; it starts over"),
    }
}

fn record_step_down(reason: StepDown) {
    match reason {
        StepDown::NoMajority => warn!(
            "stopped leading: no majority of the voters has answered within the election timeout"
        ),
        StepDown::StalledDisk => warn!(
            "stopped leading: the disk is several election timeouts behind those of \
             the others; check what else uses it"
        ),
        StepDown::Undelivered => warn!(
            "stopped leading: heartbeats reach a majority, but entries do not; check the MTU of the \
             paths to the other members"
        ),
    }
}

fn record_serving(sent_away: Option<Unready>) {
    let Some(reason) = sent_away else { return info!("no longer sending clients away") };
    let advice = match reason {
        Unready::DiskFull => "free some space, or enlarge the volume",
        Unready::Stalled => "check the disk, and the MTU of the path from the leader",
        Unready::Outdated => "see docs/upgrade.md",
        _ => "check the MTU of the path to the leader",
    };
    warn!("sending the clients of this member to the others, because {reason}; {advice}");
}

fn record_lost_majority(missing: &[String]) {
    let missing = missing.join(", ");
    warn!(
        missing,
        "no leader, and a majority of the voters is out of reach; {LOST_MAJORITY_REMEDY}"
    );
}

fn record_disk(took_ms: Option<u64>) {
    match took_ms {
        Some(took_ms) => {
            warn!(took_ms, "slow disk: writes may wait for it; check what else uses it")
        }
        None => info!("the disk is fast again"),
    }
}

fn record_link(link: Option<(u64, NodeId)>) {
    match link {
        Some((took_ms, peer)) => warn!(%peer, took_ms, "slow link to a peer; check the network"),
        None => info!("the links to the peers are fast again"),
    }
}

fn record_clock(peer: &str, ahead_ms: Option<i64>) {
    let Some(ahead_ms) = ahead_ms else { return info!(peer, "the clock of a peer agrees again") };
    warn!(peer, ahead_ms, "clock skew: tokens may expire early or late; synchronize the clocks");
}

fn record_blocked_udp(peer: &str, addr: &str) {
    warn!(
        peer,
        addr,
        "a peer answers over TCP, but answers no gossip probe over UDP; allow UDP between the members' peer \
         ports in both directions. With TLS, also compare their gossip keys and clocks \
         (docs/runbook.md#udp-is-blocked)"
    );
}

fn record_alarms(alarms: Alarms, max_memory_bytes: usize) {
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

fn record_too_old(name: &str, known: Format, required: Format) {
    error!(
        name,
        known_format = known.0,
        required_format = required.0,
        "refused a server that is too old for this cluster; upgrade it to the members' version"
    );
}

fn record_oversized(key_bytes: usize, history_bytes: usize, max_memory_bytes: usize) {
    warn!(
        key_bytes,
        history_bytes,
        max_memory_bytes,
        "the data exceeds the memory limit, and loading goes on; the leader compacts the history \
         afterwards. If the keys alone are too large, delete some or raise max-memory-bytes"
    );
}

fn record_lost_quotas() {
    warn!(
        "a client saves a backup in the format of etcd or of an earlier release, which has no quotas; \
         after its restore, set them again, or save backups with this release's `mokv snapshot save`"
    );
}

fn record_dropped_history(before: Revision) {
    warn!(revision = before.0, "compacted the history while loading, to keep max-memory-bytes");
}

fn record_integrity(event: Integrity) {
    match event {
        Integrity::FileDamaged(file) => {
            warn!(%file, "found damage in a file; repairing it from memory. Check the disk");
        }
        Integrity::FilesRepaired => info!("repaired the damaged files"),
        Integrity::Agreed(index) => debug!(index = index.0, "the hashes of a majority agree"),
        Integrity::Differs(member) => {
            error!(%member, "the store of a member differs from a majority's; check its memory");
        }
        Integrity::MemoryDamaged => error!(
            "alarm CORRUPT: the memory of this member is damaged, so it takes no snapshot. It heals \
             if a majority of the others agrees; otherwise restart it to load its files"
        ),
        Integrity::Alarm(Corruption::Damaged) => error!(
            "alarm CORRUPT: the memory of a member is damaged, and the others are no majority; \
             restart the member that logs its damage"
        ),
        Integrity::Alarm(Corruption::Disputed) => error!(
            "alarm CORRUPT: the stores of the members differ, and none has a majority; nothing is \
             discarded. Start the missing members, or see docs/runbook.md"
        ),
        Integrity::Alarm(Corruption::None) => info!("the alarm CORRUPT is cleared"),
    }
}

fn describe(configuration: &Configuration) -> String {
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

fn record_unfinished_upgrade(after_ms: Option<u64>) {
    info!(
        finish_after_s = after_ms.map(|ms| ms / 1_000),
        "all members run this release; `mokv upgrade finish` closes the way back to the previous one"
    );
}
