//! Detects two outages that Raft's heartbeats hide: committed entries do not reach this follower,
//! or its forwarded writes do not reach the leader.
//!
//! Heartbeats do not show that a follower is behind, because their commit index never exceeds the
//! follower's log. So a follower whose log is idle asks the leader for a read index from time to
//! time.
//!
//! In both outages, the follower rejects calls, so that clients try another member. The times below
//! grow with the *call timeout*, the time for which a client's call waits for a leader:
//!
//! - *Stalled*: a follower lacks committed entries, and has stored none for 5 s. If its disk is
//!   known to be stalled, one election timeout is enough.
//! - *Undelivered*: its link to the leader broke with writes overdue, although heartbeats still
//!   came. That counts for 10 s. The follower also asks for another leader, but at most once a
//!   minute: the fault may be at its own end, and each transfer pauses the writes of all members.

use super::PendingRequests;
use super::majority::MajorityTracker;
use crate::raft::Raft;
use crate::replica::action::ReplicaEvent;
use crate::replica::context::{LeadershipView, ReplicaContext};
use crate::replica::failure::NotReadyReason;
use crate::replica::output::ReplicaOutput;
use crate::types::{AdaptiveTiming, Index, NodeId};

/// The time for which a follower rejects calls after it has found that its forwarded writes do not
/// reach the leader, in multiples of the call timeout. It then accepts calls again, because only
/// another write can show whether the link works.
const UNDELIVERED_TIMEOUTS: u64 = 2;
/// The least interval between two requests for another leader, in multiples of the call timeout.
const TRANSFER_REQUEST_TIMEOUTS: u64 = 12;

/// The observations from which this server decides whether it can serve clients.
#[derive(Debug, Default)]
pub(super) struct ServingState {
    /// The highest index that a ReadIndex round has returned. The log is committed at least up to
    /// it, so a follower that lacks this entry knows that it is behind.
    committed: Index,
    /// The last time when log data arrived or was stored, or a ReadIndex round was confirmed. After
    /// half a call timeout without any of these, a follower starts a ReadIndex round to check
    /// whether it is missing committed entries.
    informed_ms: u64,
    /// The last committed entry that was applied or durable here at the previous check. If that
    /// index has risen since, the server is making progress, and is not stalled.
    available: Index,
    /// The last time when this server stored or applied entries, or had all committed ones. If that
    /// is too long ago, it counts as stalled, and as a follower rejects calls so that clients try
    /// another member.
    progress_ms: u64,
    is_stalled: bool,
    /// The time until which this follower assumes that its forwarded writes do not reach the
    /// leader. It rejects calls meanwhile, so that clients try another member.
    undelivered_until_ms: Option<u64>,
    /// On a server that has just created its cluster, the time until which calls wait for the
    /// cluster's first entry. They are not rejected, because no other server could serve them
    /// sooner.
    bootstrap_until_ms: Option<u64>,
    /// The earliest time at which this server may ask for another leader again.
    request_transfer_at_ms: u64,
    /// The reason for rejecting calls that was last logged.
    logged: Option<NotReadyReason>,
    majority: MajorityTracker,
}

impl ServingState {
    /// Records the read index of a confirmed ReadIndex round.
    pub(super) fn confirmed(&mut self, index: Index, now_ms: u64) {
        self.committed = self.committed.max(index);
        self.informed_ms = now_ms;
    }

    /// Excludes a pause of the process from the time without progress.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        self.progress_ms += by_ms;
    }

    /// Stops assuming that forwarded writes do not reach the leader, because a new term may have
    /// another leader, whose link works.
    pub(super) fn term_changed(&mut self) {
        self.undelivered_until_ms = None;
    }
}

impl<R> PendingRequests<R> {
    /// Records that log data has reached the disk, or is arriving from the leader.
    pub(crate) fn log_progressed(&mut self, now_ms: u64) {
        self.serving.informed_ms = now_ms;
        self.serving.progress_ms = now_ms;
    }

    /// Returns whether committed entries reach neither this server's disk nor its store.
    pub(crate) fn is_stalled(&self) -> bool {
        self.serving.is_stalled
    }

    /// Returns whether this follower assumes that its forwarded writes do not reach the leader,
    /// because the link broke while they were overdue. It then rejects calls, so that clients try
    /// another member.
    pub(crate) fn is_undelivered(&self) -> bool {
        self.serving.undelivered_until_ms.is_some()
    }

    /// Returns whether a majority of the voters has been unreachable for longer than it takes to
    /// dial them.
    pub(crate) fn lacks_majority(&self) -> bool {
        self.serving.majority.is_lost()
    }

    /// Returns the time since which a majority of the voters has been unreachable.
    pub(crate) fn majority_missing_since_ms(&self) -> Option<u64> {
        self.serving.majority.missing_since_ms()
    }

    /// Returns whether a majority of the voters has been unreachable for the whole call timeout.
    /// Calls are then rejected at once, instead of waiting for a leader.
    pub(crate) fn is_majority_wait_over(&self) -> bool {
        self.serving.majority.is_lost_past_call_timeout()
    }

    /// Returns whether this server has just created a cluster, and is still writing that cluster's
    /// first log entry. Calls then wait instead of being rejected, because no other server could
    /// serve them sooner.
    pub(crate) fn awaits_first_entry(&self) -> bool {
        self.serving.bootstrap_until_ms.is_some()
    }

    /// Makes calls wait, for up to half of the call timeout, while this server writes the first log
    /// entry of a cluster that it has just created. Otherwise they would be rejected, because the
    /// server is not a member until that entry exists.
    pub(crate) fn await_first_entry(&mut self, timing: &AdaptiveTiming, now_ms: u64) {
        self.serving.bootstrap_until_ms = Some(now_ms + timing.call_ms() / 2);
    }

    /// Returns whether this follower has heard nothing about the log for so long that it should ask
    /// the leader for a read index. Heartbeats cannot show that it is behind, because their commit
    /// index never exceeds the follower's log.
    pub(super) fn needs_commit_check(
        &self,
        leadership: &LeadershipView,
        raft: &Raft,
        now_ms: u64,
    ) -> bool {
        !leadership.is_local() && now_ms >= self.serving.informed_ms + raft.timing().call_ms() / 2
    }

    /// Handles a broken link to `peer`. Returns true if this follower now assumes that its
    /// forwarded writes do not reach the leader, and rejects calls so that clients try another
    /// member.
    ///
    /// A link that is merely slow does not break. So if the link to the leader breaks while
    /// heartbeats still arrive and forwarded writes have long been unacknowledged, the network is
    /// dropping those writes. The assumption expires after a fixed time, because only another large
    /// write could show that the link works again.
    pub(crate) fn link_ended(
        &mut self,
        peer: NodeId,
        leadership: &LeadershipView,
        raft: &Raft,
        now_ms: u64,
    ) -> bool {
        let timing = raft.timing();
        let is_overdue = |sent_ms| now_ms >= sent_ms + timing.link_ms() / 2;
        let has_dropped = leadership.leader == Some(peer)
            && self.writes.take_undelivered_ms().is_some_and(is_overdue)
            && raft.has_recent_leader_contact();
        if has_dropped {
            self.serving.undelivered_until_ms =
                Some(now_ms + UNDELIVERED_TIMEOUTS * timing.call_ms());
        }
        has_dropped
    }

    /// Returns whether this server may ask for another leader again.
    pub(crate) fn may_request_transfer(&self, now_ms: u64) -> bool {
        now_ms >= self.serving.request_transfer_at_ms
    }

    /// Records that this follower has asked for a leadership transfer, because its writes do not
    /// reach the leader. It does not ask again soon: the fault may be at its own end, and each
    /// transfer pauses the writes of all members.
    pub(crate) fn transfer_requested(&mut self, timing: &AdaptiveTiming, now_ms: u64) {
        self.serving.request_transfer_at_ms = now_ms + TRANSFER_REQUEST_TIMEOUTS * timing.call_ms();
    }

    /// Re-evaluates the three outages in which this server rejects calls: a majority of the voters
    /// is unreachable, committed entries do not reach this server, or its forwarded writes do not
    /// reach the leader. `is_dead` returns whether gossip considers a member dead.
    pub(crate) fn update_outage_state(
        &mut self,
        is_dead: impl Fn(NodeId) -> bool,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        let serving = &mut self.serving;
        let leadership = cx.leadership;
        let raft = &*cx.raft;

        let is_reachable = |id| id == leadership.local || cx.peers.is_connected(id) && !is_dead(id);
        let configuration = raft.configuration();
        let has_leader = leadership.leader.is_some();
        if let Some(missing) =
            serving.majority.observe(configuration, is_reachable, has_leader, raft.timing(), now_ms)
            // Do not log the advice to force a recovery while members with an outdated release run.
            // Following it would create a second cluster beside theirs.
            && !cx.peers.outdated().any(|id| configuration.contains(id))
        {
            cx.output.event(ReplicaEvent::NoMajority(missing));
        }

        // A server whose disk is stuck may still apply committed entries from memory. That counts
        // as progress, because it can still serve clients, so it is not reported as stalled.
        let available = raft.available_index();
        let has_advanced = std::mem::replace(&mut serving.available, available) < available;
        if has_advanced
            || !has_leader && !serving.is_stalled
            || !raft.is_missing_committed(serving.committed)
        {
            serving.progress_ms = now_ms;
        }
        let timing = raft.timing();
        let has_stalled_disk = raft.is_hung() || raft.is_stalled_for(timing.call_ms());
        let timeout_ms = if has_stalled_disk { timing.reply_ms() } else { timing.call_ms() };
        serving.is_stalled = now_ms >= serving.progress_ms + timeout_ms;

        serving.undelivered_until_ms.take_if(|until_ms| now_ms >= *until_ms);
        serving.bootstrap_until_ms.take_if(|until_ms| now_ms >= *until_ms);
    }

    /// Logs a change of the reason why this server rejects calls.
    pub(crate) fn report_outage(
        &mut self,
        reason: Option<NotReadyReason>,
        output: &mut ReplicaOutput<R>,
    ) {
        // Every new server rejects calls until it has a cluster (`NotAdmitted`, `Restored`), so
        // those are not outages. A lost majority has its own event.
        let unlogged =
            [NotReadyReason::NotAdmitted, NotReadyReason::Restored, NotReadyReason::NoMajority];
        let reason = reason.filter(|cause| !unlogged.contains(cause));
        if std::mem::replace(&mut self.serving.logged, reason) != reason {
            output.event(ReplicaEvent::RejectsCalls(reason));
        }
    }
}
