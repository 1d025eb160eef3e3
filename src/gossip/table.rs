//! Stores the member table: this node's entry for every known member, with the timer that expires a suspicion or removes a dead member.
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
use super::member::{Member, State, Update, Verdict, may_mix};
use super::probe::Target;
use super::suspicion::Suspicion;

/// The member table. It always contains this node's own entry.
#[derive(Clone, Debug)]
pub(super) struct Table {
    own: NodeId,
    /// At most [`MAX_MEMBERS`].
    entries: BTreeMap<NodeId, Entry>,
}

#[derive(Clone, Debug)]
struct Entry {
    /// The member's public entry. Its `state` always matches the variant of the field below.
    member: Member,
    standing: Standing,
}

/// The state of a member, with the timer for its next transition: from suspect to dead, or from dead or left to removed.
#[derive(Clone, Debug)]
enum Standing {
    Alive,
    Suspect(Suspicion),
    Dead { forget_at_ms: u64 },
    Left { forget_at_ms: u64 },
}

/// The effect of an update on the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Merged {
    /// No change: the table has the same or newer information.
    Stale,
    /// Another member has confirmed an existing suspicion.
    Confirmed,
    /// The member is new or has changed.
    News,
    /// No change: the table is full.
    Full,
}

impl Table {
    /// Creates a table that contains only this node.
    pub(super) fn new(own: Member) -> Table {
        let id = own.id;
        let entry = Entry { member: own, standing: Standing::Alive };
        Table { own: id, entries: BTreeMap::from([(id, entry)]) }
    }

    pub(super) fn own(&self) -> &Member {
        &self.entries.get(&self.own).expect("a node is in its own table").member
    }

    pub(super) fn get(&self, id: NodeId) -> Option<&Member> {
        self.entries.get(&id).map(|entry| &entry.member)
    }

    /// Returns all members by id, including this node.
    pub(super) fn members(&self) -> impl Iterator<Item = &Member> {
        self.entries.values().map(|entry| &entry.member)
    }

    /// Returns the ids of the members, except this node, whose state satisfies the predicate.
    pub(super) fn others(&self, chosen: impl Fn(State) -> bool) -> Vec<NodeId> {
        let others = self.members().filter(|member| member.id != self.own && chosen(member.state));
        others.map(|member| member.id).collect()
    }

    /// Returns the number of live members, including this node: n in the formulas of SWIM and Lifeguard.
    pub(super) fn live_count(&self) -> usize {
        self.members().filter(|member| member.state.is_live()).count()
    }

    /// Returns true if another live member has the address of `id`.
    pub(super) fn is_address_taken_over(&self, id: NodeId) -> bool {
        let addr = self.get(id).map(|member| &member.peer_addr);
        let mut live = self.members().filter(|member| member.state.is_live() && member.id != id);
        live.any(|member| Some(&member.peer_addr) == addr)
    }

    /// Builds the update to send about member `id`. Returns `None` if the member is unknown, or is dead or left and has expired.
    pub(super) fn update(&self, id: NodeId, now_ms: u64) -> Option<Update> {
        let Entry { member, standing } = self.entries.get(&id)?;
        let left_ms = |at_ms: u64| at_ms.saturating_sub(now_ms).min(u64::from(u32::MAX)) as u32;

        let verdict = match standing {
            Standing::Alive => Verdict::Alive,
            Standing::Suspect(suspicion) => {
                Verdict::Suspect { accusers: suspicion.accusers().clone() }
            }
            Standing::Dead { forget_at_ms } => {
                Verdict::Dead { forget_in_ms: left_ms(*forget_at_ms) }
            }
            Standing::Left { forget_at_ms } => {
                Verdict::Left { forget_in_ms: left_ms(*forget_at_ms) }
            }
        };

        let update =
            Update { id, incarnation: member.incarnation, verdict, metadata: member.metadata() };
        (!update.is_expired()).then_some(update)
    }

    /// Merges an update about another member.
    pub(super) fn merge(&mut self, update: Update, now_ms: u64, config: &Config) -> Merged {
        assert!(update.id != self.own, "an update about this node must be refuted");
        let Some(entry) = self.entries.get_mut(&update.id) else {
            return self.admit(update, now_ms, config);
        };

        match update.precedence().cmp(&entry.member.precedence()) {
            Ordering::Less => Merged::Stale,
            Ordering::Equal => entry.confirm(&update.verdict),
            Ordering::Greater => {
                let known = entry.member.clone();
                self.replace(update, now_ms, config);
                let entry = self.entries.get_mut(&known.id).expect("it was just replaced");
                if entry.member.state == known.state {
                    entry.member.since_ms = known.since_ms;
                }
                Merged::News
            }
        }
    }

    /// Applies `change` to this node's own entry. This is the only way in which a node raises its own incarnation.
    pub(super) fn declare(&mut self, change: impl FnOnce(&mut Member)) {
        let own = self.entries.get_mut(&self.own).expect("a node is in its own table");
        let incarnation = own.member.incarnation;
        change(&mut own.member);
        assert!(own.member.incarnation >= incarnation, "an incarnation never falls");
    }

    /// Marks this node's own entry as having left the cluster permanently.
    pub(super) fn declare_left(&mut self, now_ms: u64, config: &Config) {
        let own = self.entries.get_mut(&self.own).expect("a node is in its own table");
        own.standing = Standing::Left { forget_at_ms: now_ms + config.forget_after_ms };
        own.member.state = State::Left;
        own.member.since_ms = now_ms;
    }

    /// Returns the suspects whose suspicion timeout has expired.
    pub(super) fn expired_suspects(&self, now_ms: u64) -> Vec<Target> {
        let is_over = |entry: &&Entry| match &entry.standing {
            Standing::Suspect(suspicion) => suspicion.deadline_ms() <= now_ms,
            Standing::Alive | Standing::Dead { .. } | Standing::Left { .. } => false,
        };
        let as_target = |Entry { member, .. }: &Entry| Target {
            id: member.id,
            incarnation: member.incarnation,
        };
        self.entries.values().filter(is_over).map(as_target).collect()
    }

    /// Removes the dead and left members whose retention time has run out. Never removes this node.
    pub(super) fn forget(&mut self, now_ms: u64) {
        let own = self.own;
        self.entries.retain(|id, entry| {
            *id == own || entry.forget_at_ms().is_none_or(|forget_at_ms| forget_at_ms > now_ms)
        });
    }

    /// Removes all members of clusters other than `cluster`.
    pub(super) fn drop_foreign(&mut self, cluster: ClusterId) {
        self.entries.retain(|_, entry| may_mix(entry.member.cluster, Some(cluster)));
    }

    /// Returns the time at which the next suspicion times out or the next dead or left member is removed.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        let others = self.entries.values().filter(|entry| entry.member.id != self.own);
        others.filter_map(Entry::deadline_ms).min()
    }

    /// Postpones the end of every suspicion.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        for entry in self.entries.values_mut() {
            if let Standing::Suspect(suspicion) = &mut entry.standing {
                suspicion.postpone(by_ms);
            }
        }
    }

    /// Inserts a member that is not in the table. If the table is full, a live member evicts the dead or left member that is closest to expiry.
    fn admit(&mut self, update: Update, now_ms: u64, config: &Config) -> Merged {
        if update.is_expired() {
            return Merged::Stale;
        }
        if self.entries.len() >= MAX_MEMBERS {
            let next_forgotten = self.next_forgotten();
            let Some(evicted) = next_forgotten.filter(|_| update.verdict.state().is_live()) else {
                return Merged::Full;
            };
            self.entries.remove(&evicted);
        }

        self.replace(update, now_ms, config);
        Merged::News
    }

    fn replace(&mut self, update: Update, now_ms: u64, config: &Config) {
        let forget_at_ms =
            |forget_in_ms: u32| now_ms + u64::from(forget_in_ms).min(config.forget_after_ms);
        let standing = match &update.verdict {
            Verdict::Alive => Standing::Alive,
            Verdict::Suspect { accusers } => Standing::Suspect(Suspicion::new(
                accusers.clone(),
                now_ms,
                self.live_count(),
                config,
            )),
            Verdict::Dead { forget_in_ms } => {
                Standing::Dead { forget_at_ms: forget_at_ms(*forget_in_ms) }
            }
            Verdict::Left { forget_in_ms } => {
                Standing::Left { forget_at_ms: forget_at_ms(*forget_in_ms) }
            }
        };

        self.entries.insert(update.id, Entry { member: update.into_member(now_ms), standing });
    }

    /// Returns the dead or left member whose entry would be removed next.
    fn next_forgotten(&self) -> Option<NodeId> {
        let others = self.entries.values().filter(|entry| entry.member.id != self.own);
        let dates = others.filter_map(|entry| Some((entry.forget_at_ms()?, entry.member.id)));
        dates.min().map(|(_, id)| id)
    }
}

impl Entry {
    /// Merges an update that has the same incarnation and state as this entry. Such an update can only add confirmations to a suspicion.
    fn confirm(&mut self, verdict: &Verdict) -> Merged {
        if let (Standing::Suspect(suspicion), Verdict::Suspect { accusers }) =
            (&mut self.standing, verdict)
            && suspicion.accuse(accusers)
        {
            return Merged::Confirmed;
        }
        Merged::Stale
    }

    fn forget_at_ms(&self) -> Option<u64> {
        match self.standing {
            Standing::Alive | Standing::Suspect(_) => None,
            Standing::Dead { forget_at_ms } | Standing::Left { forget_at_ms } => Some(forget_at_ms),
        }
    }

    fn deadline_ms(&self) -> Option<u64> {
        match &self.standing {
            Standing::Alive => None,
            Standing::Suspect(suspicion) => Some(suspicion.deadline_ms()),
            Standing::Dead { forget_at_ms } | Standing::Left { forget_at_ms } => {
                Some(*forget_at_ms)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::super::member::Precedence;
    use super::super::testing::identity;
    use super::*;

    fn config() -> Config {
        Config::lan(identity(1), 0)
    }

    fn table() -> Table {
        Table::new(Member::starting(identity(1), 0))
    }

    fn update(id: u64, incarnation: u64, verdict: Verdict) -> Update {
        let metadata = Member::starting(identity(id), 0).metadata();
        Update { id: NodeId(id), incarnation, verdict, metadata }
    }

    fn dead(forget_in_ms: u32) -> Verdict {
        Verdict::Dead { forget_in_ms }
    }

    fn suspect(accuser: u64) -> Verdict {
        Verdict::Suspect { accusers: [NodeId(accuser)].into() }
    }

    #[test]
    fn a_state_keeps_its_time_when_only_the_incarnation_changes() {
        let mut table = table();
        for (now_ms, incarnation) in [(10, 1), (20, 2)] {
            let update = update(2, incarnation, Verdict::Alive);
            assert_eq!(table.merge(update, now_ms, &config()), Merged::News);
        }
        assert_eq!(table.get(NodeId(2)).map(|member| member.since_ms), Some(10));
        assert_eq!(table.merge(update(2, 2, suspect(3)), 30, &config()), Merged::News);
        assert_eq!(table.get(NodeId(2)).map(|member| member.since_ms), Some(30));
    }

    #[test]
    fn a_new_accuser_is_forwarded_and_a_known_one_is_not() {
        let mut table = table();
        let mut merge = |accuser| table.merge(update(2, 1, suspect(accuser)), 0, &config());
        assert_eq!(merge(3), Merged::News);
        assert_eq!(merge(4), Merged::Confirmed);
        assert_eq!(merge(4), Merged::Stale);
    }

    #[test]
    fn an_expired_death_is_neither_sent_nor_accepted() {
        let mut table = table();
        assert_eq!(table.merge(update(2, 1, dead(0)), 0, &config()), Merged::Stale);
        assert_eq!(table.merge(update(2, 1, dead(100)), 0, &config()), Merged::News);
        let told = table.update(NodeId(2), 60).map(|update| update.verdict);
        assert_eq!(told, Some(dead(40)), "forwarding does not extend the time");
        assert_eq!(table.update(NodeId(2), 100), None);
        table.forget(100);
        assert_eq!(table.get(NodeId(2)), None);
    }

    #[test]
    fn a_full_table_replaces_the_dead_member_that_is_forgotten_next() {
        let mut table = table();
        for id in 2..=MAX_MEMBERS as u64 {
            assert_eq!(table.merge(update(id, 1, Verdict::Alive), 0, &config()), Merged::News);
        }
        assert_eq!(table.merge(update(900, 1, Verdict::Alive), 0, &config()), Merged::Full);
        table.merge(update(7, 1, dead(500)), 0, &config());
        table.merge(update(8, 1, dead(400)), 0, &config());
        assert_eq!(table.merge(update(900, 1, dead(500)), 0, &config()), Merged::Full);
        assert_eq!(table.merge(update(900, 1, Verdict::Alive), 0, &config()), Merged::News);
        assert_eq!(table.get(NodeId(8)), None);
        assert_eq!(table.members().count(), MAX_MEMBERS);
    }

    fn arb_claim() -> impl Strategy<Value = Update> {
        let verdict = prop_oneof![
            Just(Verdict::Alive),
            (1..9u64).prop_map(suspect),
            Just(dead(1000)),
            Just(Verdict::Left { forget_in_ms: 1000 }),
        ];
        (2..5u64, 0..4u64, verdict).prop_map(|(id, inc, verdict)| update(id, inc, verdict))
    }

    fn holds(updates: &[Update]) -> Vec<(NodeId, Precedence)> {
        let mut table = table();
        for update in updates {
            table.merge(update.clone(), 0, &config());
        }
        table.members().map(|member| (member.id, member.precedence())).collect()
    }

    proptest! {
        #[test]
        fn tables_with_the_same_updates_agree_in_any_order_and_with_repeats(
            (updates, shuffled) in vec(arb_claim(), 0..12)
                .prop_flat_map(|updates| (Just(updates.clone()), Just(updates).prop_shuffle())),
        ) {
            let twice = [shuffled.clone(), shuffled].concat();
            prop_assert_eq!(holds(&updates), holds(&twice));
        }
    }
}
