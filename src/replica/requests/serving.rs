//! Collects the evidence of whether this server gets the cluster's entries, and the leader its writes.
//!
//! Heartbeats do not show that a follower is behind: their commit index ends where its log does. So a
//! follower whose log is idle asks the leader for a read index from time to time.
//!
//! The evidence gives two reasons to send clients away. Their times grow with the timeout of a call:
//!
//! - *Stalled*: a follower lacks committed entries, and has stored none for 5 s. If its disk is known to
//!   be stalled, one election timeout is enough.
//! - *Undelivered*: its link to the leader broke with writes overdue, although heartbeats still came. That
//!   counts for 10 s. The follower also asks for another leader, but at most once a minute: the fault may
//!   be at its own end, and each transfer pauses the writes of all members.

use super::Requests;
use super::majority::Majority;
use crate::raft::Raft;
use crate::replica::action::Event;
use crate::replica::context::{Context, Leadership};
use crate::replica::failure::Unready;
use crate::replica::output::Output;
use crate::types::{Index, NodeId, Timing};

/// The time for which forwarded writes count as undeliverable, in timeouts of a call.
const UNDELIVERED_CALLS: u64 = 2;
/// The least interval between two requests for another leader, in timeouts of a call.
const ASK_CALLS: u64 = 12;

/// The evidence.
#[derive(Debug, Default)]
pub(super) struct Serving {
    /// The greatest read index so far. A majority has the entries up to it.
    committed: Index,
    /// The last time when the log took data, or a read round ended.
    informed_ms: u64,
    /// The last committed entry that the store has, or can get.
    available: Index,
    /// The last time when the log or the store took data, or lacked none.
    progress_ms: u64,
    is_stalled: bool,
    /// The time until which forwarded writes count as undeliverable.
    undelivered_until_ms: Option<u64>,
    /// The time until which a founder's calls wait for the first entry, because no other server does better.
    founding_until_ms: Option<u64>,
    /// The time before which this server asks for no other leader.
    ask_at_ms: u64,
    /// The reason for which clients were sent away at the last housekeeping.
    logged: Option<Unready>,
    majority: Majority,
}

impl Serving {
    /// Notes the result of a read round.
    pub(super) fn confirmed(&mut self, index: Index, now_ms: u64) {
        self.committed = self.committed.max(index);
        self.informed_ms = now_ms;
    }

    /// Leaves a pause of the process out of the time without progress.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        self.progress_ms += by_ms;
    }

    /// Forgets the evidence about the path to the former leader.
    pub(super) fn term_changed(&mut self) {
        self.undelivered_until_ms = None;
    }
}

impl<R> Requests<R> {
    /// Notes that data of the log has reached the disk, or is arriving.
    pub(crate) fn log_progressed(&mut self, now_ms: u64) {
        self.serving.informed_ms = now_ms;
        self.serving.progress_ms = now_ms;
    }

    /// Returns whether committed entries reach neither this server's disk nor its store.
    pub(crate) fn is_stalled(&self) -> bool {
        self.serving.is_stalled
    }

    /// Returns whether this server's writes do not reach the leader.
    pub(crate) fn is_undelivered(&self) -> bool {
        self.serving.undelivered_until_ms.is_some()
    }

    /// Returns whether too few voters have been reachable for longer than it takes to dial them.
    pub(crate) fn lacks_majority(&self) -> bool {
        self.serving.majority.is_lost()
    }

    /// Returns the time since which too few voters are reachable.
    pub(crate) fn majority_missing_since_ms(&self) -> Option<u64> {
        self.serving.majority.missing_since_ms()
    }

    /// Returns whether calls no longer wait for the majority to return.
    pub(crate) fn has_given_majority_up(&self) -> bool {
        self.serving.majority.stays_lost()
    }

    /// Returns whether calls wait for the first entry of a cluster that this server has founded.
    pub(crate) fn awaits_first_entry(&self) -> bool {
        self.serving.founding_until_ms.is_some()
    }

    /// Begins that wait.
    pub(crate) fn await_first_entry(&mut self, timing: &Timing, now_ms: u64) {
        self.serving.founding_until_ms = Some(now_ms + timing.call_ms() / 2);
    }

    /// Returns whether this follower should ask the leader how far the log is committed.
    pub(super) fn is_uninformed(&self, leadership: &Leadership, raft: &Raft, now_ms: u64) -> bool {
        !leadership.is_local() && now_ms >= self.serving.informed_ms + raft.timing().call_ms() / 2
    }

    /// Handles the end of the link to `peer`, and returns whether writes now count as undelivered. A slow
    /// link does not break, so one to a living leader that breaks with overdue writes has dropped them.
    /// That counts for a fixed time, because only a further large write could show that the path works again.
    pub(crate) fn link_ended(
        &mut self,
        peer: NodeId,
        leadership: &Leadership,
        raft: &Raft,
        now_ms: u64,
    ) -> bool {
        let timing = raft.timing();
        let is_overdue = |sent_ms| now_ms >= sent_ms + timing.link_ms() / 2;
        let has_dropped = leadership.leader == Some(peer)
            && self.writes.take_undelivered_ms().is_some_and(is_overdue)
            && raft.hears_a_leader();
        if has_dropped {
            self.serving.undelivered_until_ms = Some(now_ms + UNDELIVERED_CALLS * timing.call_ms());
        }
        has_dropped
    }

    /// Returns whether this server may ask for another leader again.
    pub(crate) fn may_ask_for_leader(&self, now_ms: u64) -> bool {
        now_ms >= self.serving.ask_at_ms
    }

    /// Notes that it has done so.
    pub(crate) fn asked_for_leader(&mut self, timing: &Timing, now_ms: u64) {
        self.serving.ask_at_ms = now_ms + ASK_CALLS * timing.call_ms();
    }

    /// Updates the evidence that depends on the time. `is_dead` is the opinion of gossip.
    pub(crate) fn update_evidence(
        &mut self,
        is_dead: impl Fn(NodeId) -> bool,
        cx: &mut Context<'_, R>,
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
            // The advice to recover would make a second cluster beside the outdated members.
            && !cx.peers.outdated().any(|id| configuration.contains(id))
        {
            cx.output.event(Event::NoMajority(missing));
        }

        // The store may run ahead of a stalled disk, and then serves.
        let available = raft.available_index();
        let has_advanced = std::mem::replace(&mut serving.available, available) < available;
        if has_advanced || !has_leader && !serving.is_stalled || !raft.lacks(serving.committed) {
            serving.progress_ms = now_ms;
        }
        let timing = raft.timing();
        let has_stalled_disk = raft.is_hung() || raft.is_stalled_for(timing.call_ms());
        let patience_ms = if has_stalled_disk { timing.reply_ms() } else { timing.call_ms() };
        serving.is_stalled = now_ms >= serving.progress_ms + patience_ms;

        serving.undelivered_until_ms.take_if(|until_ms| now_ms >= *until_ms);
        serving.founding_until_ms.take_if(|until_ms| now_ms >= *until_ms);
    }

    /// Logs a change of the reason for which clients are sent away.
    pub(crate) fn report_outage(&mut self, reason: Option<Unready>, output: &mut Output<R>) {
        // Every new server begins as one that is not admitted, or is restored. A lost majority has its own event.
        let unlogged = [Unready::NotAdmitted, Unready::Restored, Unready::NoMajority];
        let reason = reason.filter(|it| !unlogged.contains(it));
        if std::mem::replace(&mut self.serving.logged, reason) != reason {
            output.event(Event::SendsAway(reason));
        }
    }
}
