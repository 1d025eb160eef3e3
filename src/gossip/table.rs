//! Stores the member table: this node's entry for every known member, with the timer that expires a
//! suspicion or removes a dead member.
//!
//! An *update* reports the state of one member at an *incarnation*, a number that only that member
//! raises. It replaces the entry if it has a greater incarnation, or the same incarnation and a
//! later state in the order alive, suspect, dead, left. A *probe* is a ping that tests whether a
//! member is alive.
//!
//! ```text
//!                 probe fails, or another member reports it
//!        +-------+ ------------------------------------> +---------+
//!   ---> | Alive |                                       | Suspect |
//!        +-------+ <------------------------------------ +---------+
//!          |   ^     refutes with a greater incarnation          |
//!          |   |                                                 | timeout expires, or
//!          |   |     returns with a greater incarnation          | another member reports it
//!          |   +-----------------------------+                   v
//!          |                                 |           +---------+
//!          | leaves                          +-----------|  Dead   |---+
//!          |   +-------+                     |           +---------+   | after
//!          +-> | Left  |---------------------+                         | forget_after_ms
//!              +-------+-----------------------------------------------+---> forgotten
//! ```

use std::cmp::Ordering;
use std::collections::BTreeMap;

use crate::types::{ClusterId, NodeId};

use super::config::Config;
use super::limits::MAX_MEMBERS;
use super::member::{
    GossipMember, GossipState, MemberUpdate, ReportedStatus, are_clusters_compatible,
};
use super::probe::ProbeTarget;
use super::suspicion::SuspicionTimer;

/// The member table. It always contains this node's own entry.
#[derive(Clone, Debug)]
pub(super) struct MemberTable {
    own_id: NodeId,
    /// All known members by node id, including dead and left ones; at most [`MAX_MEMBERS`].
    entries: BTreeMap<NodeId, MemberRecord>,
}

#[derive(Clone, Debug)]
struct MemberRecord {
    /// The member's public entry. Its `state` always matches the variant of `timed_state`.
    member: GossipMember,
    timed_state: TimedState,
}

/// The state of a member, with the timer for its next transition: from suspect to dead, or from
/// dead or left to removed.
#[derive(Clone, Debug)]
enum TimedState {
    Alive,
    Suspect(SuspicionTimer),
    Dead { forget_at_ms: u64 },
    Left { forget_at_ms: u64 },
}

/// The effect of an update on the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeOutcome {
    /// No change: the table has the same or newer information.
    Stale,
    /// The member was already suspected of being dead, and the update names further members whose
    /// probes of it failed. That can shorten the time until it is declared dead.
    Confirmed,
    /// The update added the member or replaced its entry, so it must be gossiped on.
    Changed,
    /// No change: the table is full.
    Full,
}

impl MemberTable {
    /// Creates a table that contains only this node.
    pub(super) fn new(own: GossipMember) -> MemberTable {
        let id = own.id;
        let entry = MemberRecord { member: own, timed_state: TimedState::Alive };
        MemberTable { own_id: id, entries: BTreeMap::from([(id, entry)]) }
    }

    pub(super) fn own(&self) -> &GossipMember {
        &self.entries.get(&self.own_id).expect("a node is in its own table").member
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&GossipMember> {
        self.entries.get(&id).map(|entry| &entry.member)
    }

    /// Returns all members by id, including this node.
    pub(super) fn members(&self) -> impl Iterator<Item = &GossipMember> {
        self.entries.values().map(|entry| &entry.member)
    }

    /// Returns the ids of the members, except this node, whose state satisfies the predicate.
    pub(super) fn other_ids(&self, matches_state: impl Fn(GossipState) -> bool) -> Vec<NodeId> {
        let others =
            self.members().filter(|member| member.id != self.own_id && matches_state(member.state));
        others.map(|member| member.id).collect()
    }

    /// Returns the number of live members, including this node: n in the formulas of SWIM and
    /// Lifeguard.
    pub(super) fn live_count(&self) -> usize {
        self.members().filter(|member| member.state.is_live()).count()
    }

    /// Returns true if another live member has the address of `id`.
    pub(super) fn is_address_taken_over(&self, id: NodeId) -> bool {
        let addr = self.get(id).map(|member| &member.peer_addr);
        let mut live = self.members().filter(|member| member.state.is_live() && member.id != id);
        live.any(|member| Some(&member.peer_addr) == addr)
    }

    /// Builds the update to send about member `id`. Returns `None` if the member is unknown, or is
    /// dead or left and has expired.
    pub(super) fn update_for(&self, id: NodeId, now_ms: u64) -> Option<MemberUpdate> {
        let MemberRecord { member, timed_state } = self.entries.get(&id)?;
        let remaining_ms =
            |at_ms: u64| at_ms.saturating_sub(now_ms).min(u64::from(u32::MAX)) as u32;

        let status = match timed_state {
            TimedState::Alive => ReportedStatus::Alive,
            TimedState::Suspect(suspicion) => {
                ReportedStatus::Suspect { confirmers: suspicion.confirmers().clone() }
            }
            TimedState::Dead { forget_at_ms } => {
                ReportedStatus::Dead { forget_in_ms: remaining_ms(*forget_at_ms) }
            }
            TimedState::Left { forget_at_ms } => {
                ReportedStatus::Left { forget_in_ms: remaining_ms(*forget_at_ms) }
            }
        };

        let update = MemberUpdate {
            id,
            incarnation: member.incarnation,
            status,
            metadata: member.metadata(),
        };
        (!update.is_expired()).then_some(update)
    }

    /// Merges an update about another member.
    pub(super) fn merge(
        &mut self,
        update: MemberUpdate,
        now_ms: u64,
        config: &Config,
    ) -> MergeOutcome {
        assert!(update.id != self.own_id, "an update about this node must be refuted");
        let Some(entry) = self.entries.get_mut(&update.id) else {
            return self.insert_new(update, now_ms, config);
        };

        match update.precedence().cmp(&entry.member.precedence()) {
            Ordering::Less => MergeOutcome::Stale,
            Ordering::Equal => entry.confirm(&update.status),
            Ordering::Greater => {
                let previous = entry.member.clone();
                self.replace(update, now_ms, config);
                let entry = self.entries.get_mut(&previous.id).expect("it was just replaced");
                if entry.member.state == previous.state {
                    entry.member.since_ms = previous.since_ms;
                }
                MergeOutcome::Changed
            }
        }
    }

    /// Applies `change` to this node's own entry. This is the only way in which a node raises its
    /// own incarnation.
    pub(super) fn modify_own(&mut self, change: impl FnOnce(&mut GossipMember)) {
        let own = self.entries.get_mut(&self.own_id).expect("a node is in its own table");
        let incarnation = own.member.incarnation;
        change(&mut own.member);
        assert!(own.member.incarnation >= incarnation, "an incarnation never falls");
    }

    /// Marks this node's own entry as having left the cluster permanently.
    pub(super) fn mark_self_left(&mut self, now_ms: u64, config: &Config) {
        let own = self.entries.get_mut(&self.own_id).expect("a node is in its own table");
        own.timed_state = TimedState::Left { forget_at_ms: now_ms + config.forget_after_ms };
        own.member.state = GossipState::Left;
        own.member.since_ms = now_ms;
    }

    /// Returns the suspects whose suspicion timeout has expired.
    pub(super) fn expired_suspects(&self, now_ms: u64) -> Vec<ProbeTarget> {
        let is_over = |entry: &&MemberRecord| match &entry.timed_state {
            TimedState::Suspect(suspicion) => suspicion.deadline_ms() <= now_ms,
            TimedState::Alive | TimedState::Dead { .. } | TimedState::Left { .. } => false,
        };
        let as_target = |MemberRecord { member, .. }: &MemberRecord| ProbeTarget {
            id: member.id,
            incarnation: member.incarnation,
        };
        self.entries.values().filter(is_over).map(as_target).collect()
    }

    /// Removes the dead and left members whose retention time has run out. Never removes this node.
    pub(super) fn remove_expired(&mut self, now_ms: u64) {
        let own_id = self.own_id;
        self.entries.retain(|id, entry| {
            *id == own_id || entry.forget_at_ms().is_none_or(|forget_at_ms| forget_at_ms > now_ms)
        });
    }

    /// Removes all members of clusters other than `cluster`.
    pub(super) fn remove_foreign_members(&mut self, cluster: ClusterId) {
        self.entries
            .retain(|_, entry| are_clusters_compatible(entry.member.cluster, Some(cluster)));
    }

    /// Returns the time at which the next suspicion times out or the next dead or left member is
    /// removed.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        let others = self.entries.values().filter(|entry| entry.member.id != self.own_id);
        others.filter_map(MemberRecord::deadline_ms).min()
    }

    /// Gives every suspected member `by_ms` more time before it is declared dead. Called after a
    /// pause of this process, during which it could not receive refutations.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        for entry in self.entries.values_mut() {
            if let TimedState::Suspect(suspicion) = &mut entry.timed_state {
                suspicion.postpone(by_ms);
            }
        }
    }

    /// Inserts a member that is not in the table. If the table is full, a live member evicts the
    /// dead or left member that is closest to expiry.
    fn insert_new(&mut self, update: MemberUpdate, now_ms: u64, config: &Config) -> MergeOutcome {
        if update.is_expired() {
            return MergeOutcome::Stale;
        }
        if self.entries.len() >= MAX_MEMBERS {
            if !update.status.state().is_live() {
                return MergeOutcome::Full;
            }
            let Some(evicted) = self.next_to_expire() else {
                return MergeOutcome::Full;
            };
            self.entries.remove(&evicted);
        }

        self.replace(update, now_ms, config);
        MergeOutcome::Changed
    }

    /// Stores `update` as the entry of its member, and starts the timer of the reported state.
    fn replace(&mut self, update: MemberUpdate, now_ms: u64, config: &Config) {
        let forget_at_ms =
            |forget_in_ms: u32| now_ms + u64::from(forget_in_ms).min(config.forget_after_ms);
        let timed_state = match &update.status {
            ReportedStatus::Alive => TimedState::Alive,
            ReportedStatus::Suspect { confirmers } => TimedState::Suspect(SuspicionTimer::new(
                confirmers.clone(),
                now_ms,
                self.live_count(),
                config,
            )),
            ReportedStatus::Dead { forget_in_ms } => {
                TimedState::Dead { forget_at_ms: forget_at_ms(*forget_in_ms) }
            }
            ReportedStatus::Left { forget_in_ms } => {
                TimedState::Left { forget_at_ms: forget_at_ms(*forget_in_ms) }
            }
        };

        self.entries
            .insert(update.id, MemberRecord { member: update.into_member(now_ms), timed_state });
    }

    /// Returns the dead or left member whose entry would be removed next.
    fn next_to_expire(&self) -> Option<NodeId> {
        let others = self.entries.values().filter(|entry| entry.member.id != self.own_id);
        let expiry_times =
            others.filter_map(|entry| Some((entry.forget_at_ms()?, entry.member.id)));
        expiry_times.min().map(|(_, id)| id)
    }
}

impl MemberRecord {
    /// Merges an update that has the same incarnation and state as this entry. Such an update can
    /// only add confirmations to a suspicion.
    fn confirm(&mut self, status: &ReportedStatus) -> MergeOutcome {
        if let (TimedState::Suspect(suspicion), ReportedStatus::Suspect { confirmers }) =
            (&mut self.timed_state, status)
            && suspicion.confirm(confirmers)
        {
            return MergeOutcome::Confirmed;
        }
        MergeOutcome::Stale
    }

    fn forget_at_ms(&self) -> Option<u64> {
        match self.timed_state {
            TimedState::Alive | TimedState::Suspect(_) => None,
            TimedState::Dead { forget_at_ms } | TimedState::Left { forget_at_ms } => {
                Some(forget_at_ms)
            }
        }
    }

    fn deadline_ms(&self) -> Option<u64> {
        match &self.timed_state {
            TimedState::Alive => None,
            TimedState::Suspect(suspicion) => Some(suspicion.deadline_ms()),
            TimedState::Dead { forget_at_ms } | TimedState::Left { forget_at_ms } => {
                Some(*forget_at_ms)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::super::member::UpdatePrecedence;
    use super::super::testing::identity;
    use super::*;

    fn config() -> Config {
        Config::lan(identity(1), 0)
    }

    fn table() -> MemberTable {
        MemberTable::new(GossipMember::from_identity(identity(1), 0))
    }

    fn update(id: u64, incarnation: u64, status: ReportedStatus) -> MemberUpdate {
        let metadata = GossipMember::from_identity(identity(id), 0).metadata();
        MemberUpdate { id: NodeId(id), incarnation, status, metadata }
    }

    fn dead(forget_in_ms: u32) -> ReportedStatus {
        ReportedStatus::Dead { forget_in_ms }
    }

    fn suspect(confirmer: u64) -> ReportedStatus {
        ReportedStatus::Suspect { confirmers: [NodeId(confirmer)].into() }
    }

    #[test]
    fn a_state_keeps_its_time_when_only_the_incarnation_changes() {
        let mut table = table();
        for (now_ms, incarnation) in [(10, 1), (20, 2)] {
            let update = update(2, incarnation, ReportedStatus::Alive);
            assert_eq!(table.merge(update, now_ms, &config()), MergeOutcome::Changed);
        }
        assert_eq!(table.get(NodeId(2)).map(|member| member.since_ms), Some(10));
        assert_eq!(table.merge(update(2, 2, suspect(3)), 30, &config()), MergeOutcome::Changed);
        assert_eq!(table.get(NodeId(2)).map(|member| member.since_ms), Some(30));
    }

    #[test]
    fn a_new_confirmer_is_forwarded_and_a_known_one_is_not() {
        let mut table = table();
        let mut merge = |confirmer| table.merge(update(2, 1, suspect(confirmer)), 0, &config());
        assert_eq!(merge(3), MergeOutcome::Changed);
        assert_eq!(merge(4), MergeOutcome::Confirmed);
        assert_eq!(merge(4), MergeOutcome::Stale);
    }

    #[test]
    fn an_expired_death_is_neither_sent_nor_accepted() {
        let mut table = table();
        assert_eq!(table.merge(update(2, 1, dead(0)), 0, &config()), MergeOutcome::Stale);
        assert_eq!(table.merge(update(2, 1, dead(100)), 0, &config()), MergeOutcome::Changed);
        let sent = table.update_for(NodeId(2), 60).map(|update| update.status);
        assert_eq!(sent, Some(dead(40)), "forwarding does not extend the time");
        assert_eq!(table.update_for(NodeId(2), 100), None);
        table.remove_expired(100);
        assert_eq!(table.get(NodeId(2)), None);
    }

    #[test]
    fn a_full_table_replaces_the_dead_member_that_is_forgotten_next() {
        let mut table = table();
        for id in 2..=MAX_MEMBERS as u64 {
            assert_eq!(
                table.merge(update(id, 1, ReportedStatus::Alive), 0, &config()),
                MergeOutcome::Changed
            );
        }
        assert_eq!(
            table.merge(update(900, 1, ReportedStatus::Alive), 0, &config()),
            MergeOutcome::Full
        );
        table.merge(update(7, 1, dead(500)), 0, &config());
        table.merge(update(8, 1, dead(400)), 0, &config());
        assert_eq!(table.merge(update(900, 1, dead(500)), 0, &config()), MergeOutcome::Full);
        assert_eq!(
            table.merge(update(900, 1, ReportedStatus::Alive), 0, &config()),
            MergeOutcome::Changed
        );
        assert_eq!(table.get(NodeId(8)), None);
        assert_eq!(table.members().count(), MAX_MEMBERS);
    }

    fn arb_update() -> impl Strategy<Value = MemberUpdate> {
        let status = prop_oneof![
            Just(ReportedStatus::Alive),
            (1..9u64).prop_map(suspect),
            Just(dead(1000)),
            Just(ReportedStatus::Left { forget_in_ms: 1000 }),
        ];
        (2..5u64, 0..4u64, status).prop_map(|(id, inc, status)| update(id, inc, status))
    }

    fn merged_precedences(updates: &[MemberUpdate]) -> Vec<(NodeId, UpdatePrecedence)> {
        let mut table = table();
        for update in updates {
            table.merge(update.clone(), 0, &config());
        }
        table.members().map(|member| (member.id, member.precedence())).collect()
    }

    proptest! {
        #[test]
        fn tables_with_the_same_updates_agree_in_any_order_and_with_repeats(
            (updates, shuffled) in vec(arb_update(), 0..12)
                .prop_flat_map(|updates| (Just(updates.clone()), Just(updates).prop_shuffle())),
        ) {
            let twice = [shuffled.clone(), shuffled].concat();
            prop_assert_eq!(merged_precedences(&updates), merged_precedences(&twice));
        }
    }
}
