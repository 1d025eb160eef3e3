//! Rejects writes while disks are full, and reports a follower's full disk to the leader.
//!
//! ```text
//!   storage ── LogSpace ──> follower ── PeerMessage::LogSpace ──> leader: the free space of a majority
//! ```
//!
//! [`LogSpace`] grades the free space of one log. From most to least, it is `Enough`, `Low` (all
//! writes still fit), `DeletesOnly`, or `ReserveOnly` (only the reserve is left).
//!
//! All members append the same entries, so equal disks fill up together. The leader accepts only
//! writes that fit on its own disk and on those of a majority. One full follower does not block the
//! others: its log waits for free space, and catches up later. Until then it rejects calls, so that
//! clients try another member (`node/serving.rs`), and passes deletes to the leader
//! (`requests/delegate.rs`).
//!
//! If only the leader's disk fills up, it transfers leadership. If its space runs out before the
//! transfer, it rejects the puts of its own clients, and the followers keep theirs queued for the
//! next leader.
//!
//! The log consists of segment files, and continues in a preallocated *spare* segment. Without a
//! spare, the leader rejects puts once half of the last segment is used, and deletes once only a
//! sixteenth is left. That last sixteenth is the *reserve*.
//!
//! Deletes of single keys can use up the space for deletes. The delete of a large range may then
//! use the reserve, so that a full cluster can always be emptied.

use super::{CapacityMonitor, REPORT_INTERVAL_MS, REPORT_TTL_MS};
use crate::raft::{LeaderHealth, Raft};
use crate::replica::action::ReplicaEvent;
use crate::replica::context::{LeadershipView, ReplicaContext};
use crate::replica::message::PeerMessage;
use crate::replica::peers::PeerTable;
use crate::store::{Store, has_puts};
use crate::types::{Command, CommandIter, LeaseCommand, LogSpace, NodeId};

/// On a full disk, the last sixteenth of the last log segment is reserved for large range deletes,
/// so that the store can always be emptied. A delete qualifies if it removes more than the store's
/// key count divided by this number. About a thousand such deletes empty any store.
const RESERVE_SHARE: usize = 64;
/// The largest encoded size of a range delete that may use the last bytes of the log on a full
/// disk, which are reserved for emptying the store. It also limits the other writes that may be in
/// flight at that time.
const RESERVE_BYTES: usize = 1 << 10;

/// A view of the free log space of the members: this server's own, and what its peers have
/// reported.
#[derive(Debug)]
pub(crate) struct ClusterLogSpace<'a> {
    own: LogSpace,
    pub(super) leadership: &'a LeadershipView,
    raft: &'a Raft,
    peers: &'a PeerTable,
}

impl<'a> ClusterLogSpace<'a> {
    pub(crate) fn new(
        own: LogSpace,
        leadership: &'a LeadershipView,
        raft: &'a Raft,
        peers: &'a PeerTable,
    ) -> ClusterLogSpace<'a> {
        ClusterLogSpace { own, leadership, raft, peers }
    }

    /// Returns whether a write that needs the level of free space `needed` must be rejected.
    /// `pending_bytes` is the size of the uncommitted writes.
    pub(crate) fn must_reject(&self, needed: LogSpace, pending_bytes: usize) -> bool {
        match needed {
            // On a full disk, the last bytes of the log are reserved for deletes of large key
            // ranges. Accept such a delete only while few other writes are in flight. Those writes
            // may delete the same keys, and the reserved bytes would then be wasted.
            LogSpace::ReserveOnly => {
                self.lacks(LogSpace::DeletesOnly) && pending_bytes > RESERVE_BYTES
            }
            _ => self.lacks(needed),
        }
    }

    /// Returns whether there is less free space than `needed` in a log that a write depends on.
    ///
    /// This server's own log always counts, because a server responds to a write when it applies
    /// it. The leader also checks a quorum of the voters. A follower also checks the leader's log,
    /// and so rejects puts once the leader has. Otherwise puts would share batches with deletes,
    /// and the leader would have to reject both.
    pub(crate) fn lacks(&self, needed: LogSpace) -> bool {
        self.own < needed
            || match self.leadership.is_local() {
                true => self.quorum_lacks(needed),
                false => {
                    self.leadership.leader.is_some_and(|leader| self.space_of(leader) < needed)
                }
            }
    }

    /// Returns whether full disks block a commit: every reachable majority has a voter with less
    /// free space than `needed`.
    pub(crate) fn quorum_lacks(&self, needed: LogSpace) -> bool {
        let voters = &self.raft.configuration().voters;
        let is_full = |id: &NodeId| self.space_of(*id) < needed;
        let is_disconnected =
            |id: &NodeId| *id != self.leadership.local && !self.peers.is_connected(*id);
        voters.iter().any(is_full)
            && 2 * voters.iter().filter(|id| is_full(id) || is_disconnected(id)).count()
                >= voters.len()
    }

    /// Returns whether a reachable voter has enough free space to lead, and a majority has space
    /// for puts.
    fn has_successor(&self) -> bool {
        let may_lead =
            |id: &NodeId| self.peers.is_connected(*id) && self.space_of(*id) == LogSpace::Enough;
        self.raft.configuration().voters.iter().any(may_lead) && !self.quorum_lacks(LogSpace::Low)
    }

    fn space_of(&self, id: NodeId) -> LogSpace {
        if id == self.leadership.local { self.own } else { self.peers.log_space_of(id) }
    }
}

impl CapacityMonitor {
    /// Returns whether this server's disk has no space for puts, while other members may still
    /// accept them.
    pub(crate) fn is_only_local_disk_full(&self, cluster_space: &ClusterLogSpace<'_>) -> bool {
        cluster_space.own < LogSpace::Low
            && match cluster_space.leadership.leader {
                Some(_) if cluster_space.leadership.is_local() => cluster_space.has_successor(),
                Some(leader) => {
                    cluster_space.space_of(leader) >= LogSpace::Low
                        && !self.leader_alarms(cluster_space.leadership).disk
                }
                // Without a leader, this server cannot tell how full the other members' disks are.
                // Assume that they have space, so that clients try them.
                None => true,
            }
    }

    /// Logs a change of the log's free space, and acts on a full disk. A follower reports it to the
    /// leader. A leader transfers leadership to a voter that has space.
    pub(crate) fn report_space<R>(
        &mut self,
        log_space: LogSpace,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        // Report a full disk to a new leader at once. If the leader's own disk is full too, it
        // needs the followers' reports to choose a successor.
        let is_new_leader_uninformed = !cx.leadership.is_local()
            && self.report_space_at_ms <= cx.leadership.since_ms + REPORT_INTERVAL_MS;
        if std::mem::replace(&mut self.last_event_space, log_space) != log_space {
            cx.output.event(ReplicaEvent::LogSpace(log_space));
        } else if now_ms < self.report_space_at_ms && !is_new_leader_uninformed {
            return;
        }

        self.report_space_at_ms = now_ms + REPORT_INTERVAL_MS;
        // A leader normally transfers leadership as soon as its disk is low on space. A new leader
        // has no disk reports from its followers yet, so it transfers only if its log has no space
        // for puts at all. Otherwise members with equally full disks would pass the leadership
        // around.
        let has_reports = now_ms >= cx.leadership.since_ms + 2 * REPORT_INTERVAL_MS;
        let wanted = if has_reports { LogSpace::Enough } else { LogSpace::Low };
        match cx.leadership.leader {
            Some(leader) if !cx.leadership.is_local() && log_space < LogSpace::Enough => {
                cx.output.send(leader, PeerMessage::LogSpace(log_space));
            }
            Some(_) if cx.leadership.is_local() && log_space < wanted => {
                // The leadership transfer fails if another is in progress, or if no other voter has
                // disk space. Ignore that, because it is retried after `REPORT_INTERVAL_MS`.
                let _ = cx.raft.transfer_leadership(None, LeaderHealth::SlowDisk, now_ms);
            }
            Some(_) | None => {}
        }
    }
}

/// Records that the log of a peer is short of space. The record expires unless the peer repeats its
/// report.
pub(crate) fn log_space_received(
    peers: &mut PeerTable,
    from: NodeId,
    log_space: LogSpace,
    now_ms: u64,
) {
    peers.set_log_space(from, log_space, now_ms + REPORT_TTL_MS);
}

/// Returns whether a command counts as a put, which a full store rejects: it adds keys or leases,
/// or upgrades the format.
pub(crate) fn adds_values(command: &Command) -> bool {
    match command {
        Command::Txn(request) => has_puts(request),
        Command::AsUser(_, command) => adds_values(command),
        Command::Set { .. } | Command::SetAsUser { .. } | Command::Upgrade(_) => true,
        Command::Lease(LeaseCommand::Grant { .. }) | Command::Claim(_) => true,
        // These commands must pass on a full store, so that an operator can still log in, revoke a
        // permission, or set a quota.
        Command::Compact(_) | Command::Lease(_) | Command::Auth(_) | Command::Withdraw(_) => false,
        Command::Quota(_) | Command::Delete { .. } | Command::Batch(_) => false,
    }
}

/// Returns the level of free log space that a command needs. Puts need [`LogSpace::Low`], the
/// delete of a large range only [`LogSpace::ReserveOnly`], and all other commands
/// [`LogSpace::DeletesOnly`].
pub(crate) fn needed_space(store: &Store, command: &Command) -> LogSpace {
    let deleted = match command {
        Command::AsUser(_, command) => return needed_space(store, command),
        _ if adds_values(command) => return LogSpace::Low,
        Command::Txn(request) => store.plain_delete_key_count(request),
        Command::Delete { key } => usize::from(store.get(key).is_some()),
        _ => 0,
    };
    let is_large = deleted > store.len() / RESERVE_SHARE && command.len_bytes() <= RESERVE_BYTES;
    if is_large { LogSpace::ReserveOnly } else { LogSpace::DeletesOnly }
}

/// Returns the highest level of free log space that any command of an encoded batch needs.
pub(crate) fn needed_space_of_batch(store: &Store, commands: &bytes::Bytes) -> LogSpace {
    let mut most = LogSpace::ReserveOnly;
    let mut commands = CommandIter::decode(commands.clone());
    while most < LogSpace::Low
        && let Some(command) = commands.next()
    {
        most = most.max(command.map_or(LogSpace::Low, |command| needed_space(store, &command)));
    }
    most
}
