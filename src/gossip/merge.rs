//! Merges membership updates into the member table, and refutes wrong updates about this node.
//! Updates come from other members or from this node's own failure detector.
//!
//! An update reports the state of one member at an *incarnation*, a number that only that member
//! raises. The update with the greater incarnation takes *precedence*; at equal incarnations, the
//! order is alive, suspect, dead, left. A node *refutes* an update about itself by broadcasting its
//! own entry with a greater incarnation.

use std::cmp::Ordering;

use super::member::{
    GossipState, MAX_INCARNATION, MemberUpdate, ReportedStatus, are_clusters_compatible,
};
use super::message::PacketBody;
use super::node::Gossip;
use super::table::MergeOutcome;

impl Gossip {
    /// Merges the updates of one message.
    pub(super) fn merge_all(&mut self, updates: Vec<MemberUpdate>, now_ms: u64) {
        for update in updates {
            self.merge(update, now_ms);
        }
    }

    /// Merges one update, and queues it for broadcast if it changed the member table.
    pub(super) fn merge(&mut self, update: MemberUpdate, now_ms: u64) {
        let id = update.id;

        // A member refutes a suspicion by sending an alive update with a greater SWIM incarnation
        // number. So an alive update may exceed `MAX_INCARNATION` by one; otherwise a suspicion at
        // exactly that limit could never be refuted.
        let is_refutation = update.status == ReportedStatus::Alive;
        let max_incarnation = if is_refutation { MAX_INCARNATION + 1 } else { MAX_INCARNATION };
        if update.incarnation > max_incarnation {
            self.rejected_update_count += 1;
            return;
        }

        if id == self.table.own().id {
            return self.refute_if_needed(&update, now_ms);
        }
        if !are_clusters_compatible(update.metadata.cluster, self.table.own().cluster) {
            self.rejected_update_count += 1;
            return;
        }

        let is_live = update.status.state().is_live();
        let known_addr = self
            .table
            .get(id)
            .filter(|member| member.state == GossipState::Alive)
            .map(|member| &member.peer_addr);
        let old_addr = known_addr.filter(|addr| **addr != update.metadata.peer_addr).cloned();

        match self.table.merge(update, now_ms, &self.config) {
            MergeOutcome::Changed => {
                self.outbox.queue_changed(id);
                self.broadcasts.push(id);

                // The member's address has changed, so later packets go only to the new address.
                // Send one packet to the old address: if a process still runs there, the update
                // lets it detect that its identity is used twice.
                if let Some(addr) = old_addr {
                    self.send(addr, id, PacketBody::Gossip, now_ms);
                }

                if is_live {
                    self.prober.insert(id, &mut self.prng);
                }
            }
            MergeOutcome::Confirmed => self.broadcasts.push(id),
            MergeOutcome::Full => self.rejected_update_count += 1,
            MergeOutcome::Stale => {}
        }
    }

    /// Handles an update about this node itself. If the update would override this node's own
    /// entry, or contradicts it at equal precedence, this node refutes it with a greater
    /// incarnation (SWIM §4.2). That also covers a restart after the clock was set back, when the
    /// first incarnation is too small.
    fn refute_if_needed(&mut self, update: &MemberUpdate, now_ms: u64) {
        let own = self.table.own();
        match update.precedence().cmp(&own.precedence()) {
            // The sender has missed this node's last refutation. Broadcast it again, or the
            // sender's suspicion would time out and mark this node dead.
            Ordering::Less => self.broadcasts.push(update.id),
            Ordering::Equal if update.metadata == own.metadata() => {}
            Ordering::Equal | Ordering::Greater => {
                // An alive update with this node's id but another address may come from a second
                // process with a copy of the data directory.
                if update.status == ReportedStatus::Alive
                    && let Some(other_addr) = self.conflicting_addr(update)
                {
                    self.query_duplicate(other_addr, now_ms);
                }

                self.counters.refutations += 1;
                if update.status.state() == GossipState::Suspect {
                    // Lifeguard §IV-A: this node may itself be the reason that the probes failed.
                    self.health.worsen();
                }

                let latest = update.incarnation.max(self.table.own().incarnation);
                self.table.modify_own(|own| own.incarnation = latest.saturating_add(1));
                self.broadcast_self();
            }
        }
    }
}
