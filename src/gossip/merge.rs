//! Merges updates into the table, both received ones and this node's own verdicts.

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

    /// Merges one update, and forwards it if it changed the table.
    pub(super) fn merge(&mut self, update: Update, now_ms: u64) {
        let id = update.id;
        let is_refutation = update.verdict == Verdict::Alive;
        if update.incarnation > MAX_INCARNATION + u64::from(is_refutation) {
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
                // If the member still runs there, it finds its copy. No later packet would go to it.
                former.into_iter().for_each(|addr| self.send(addr, id, Body::Gossip, now_ms));
                if is_live {
                    self.prober.insert(id, &mut self.prng);
                }
            }
            Merged::Confirmed => self.rumours.push(id),
            Merged::Full => self.refused_updates += 1,
            Merged::Stale => {}
        }
    }

    /// Handles an update about this node itself. If the update differs from this node's own state,
    /// this node refutes it with a greater incarnation (SWIM §4.2). That also covers a restart with
    /// a clock set back, whose first incarnation is too small.
    fn defend(&mut self, update: &Update, now_ms: u64) {
        let own = self.table.own();
        match update.precedence().cmp(&own.precedence()) {
            // The sender has missed this node's last refutation. Send it again soon: otherwise the
            // suspicion would still expire at the sender.
            Ordering::Less => self.rumours.push(update.id),
            Ordering::Equal if update.metadata == own.metadata() => {}
            Ordering::Equal | Ordering::Greater => {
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
