//! Merges membership updates into the member table, and refutes wrong updates about this node. Updates come from other members or from this node's own failure detector.

use std::cmp::Ordering;

use super::member::{MAX_INCARNATION, State, Update, Verdict, may_mix};
use super::message::Body;
use super::node::Gossip;
use super::table::Merged;

impl Gossip {
    /// Merges the updates of one message.
    pub(super) fn merge_all(&mut self, updates: Vec<Update>, now_ms: u64) {
        for update in updates {
            self.merge(update, now_ms);
        }
    }

    /// Merges one update, and queues it for broadcast if it changed the member table.
    pub(super) fn merge(&mut self, update: Update, now_ms: u64) {
        let id = update.id;

        // A refutation must be able to exceed the highest incarnation that it refutes.
        let is_refutation = update.verdict == Verdict::Alive;
        let max_incarnation = if is_refutation { MAX_INCARNATION + 1 } else { MAX_INCARNATION };
        if update.incarnation > max_incarnation {
            self.refused_updates += 1;
            return;
        }

        if id == self.table.own().id {
            return self.defend(&update, now_ms);
        }
        if !may_mix(update.metadata.cluster, self.table.own().cluster) {
            self.refused_updates += 1;
            return;
        }

        let is_live = update.verdict.state().is_live();
        let known =
            self.table.get(id).filter(|it| it.state == State::Alive).map(|it| &it.peer_addr);
        let former = known.filter(|addr| **addr != update.metadata.peer_addr).cloned();

        match self.table.merge(update, now_ms, &self.config) {
            Merged::News => {
                self.outbox.changed(id);
                self.rumours.push(id);

                // The member's address has changed, so later packets go only to the new address. Send one packet to the old address: if a process still runs there, the update lets it detect that its identity is used twice.
                if let Some(addr) = former {
                    self.send(addr, id, Body::Gossip, now_ms);
                }

                if is_live {
                    self.prober.insert(id, &mut self.prng);
                }
            }
            Merged::Confirmed => self.rumours.push(id),
            Merged::Full => self.refused_updates += 1,
            Merged::Stale => {}
        }
    }

    /// Handles an update about this node itself. If the update would override this node's own entry, or contradicts it at equal precedence, this node refutes it with a greater incarnation (SWIM §4.2). That also covers a restart after the clock was set back, when the first incarnation is too small.
    fn defend(&mut self, update: &Update, now_ms: u64) {
        let own = self.table.own();
        match update.precedence().cmp(&own.precedence()) {
            // The sender has missed this node's last refutation. Broadcast it again, or the sender's suspicion would time out and mark this node dead.
            Ordering::Less => self.rumours.push(update.id),
            Ordering::Equal if update.metadata == own.metadata() => {}
            Ordering::Equal | Ordering::Greater => {
                // An alive update with this node's id but another address may come from a second process with a copy of the data directory.
                if let Some(at) =
                    self.elsewhere(update).filter(|_| update.verdict == Verdict::Alive)
                {
                    self.ask_duplicate(at, now_ms);
                }

                self.counts.refutations += 1;
                if update.verdict.state() == State::Suspect {
                    // Lifeguard §IV-A: this node may itself be the reason that the probes failed.
                    self.health.worsen();
                }

                let latest = update.incarnation.max(self.table.own().incarnation);
                self.table.declare(|own| own.incarnation = latest.saturating_add(1));
                self.spread_own();
            }
        }
    }
}
