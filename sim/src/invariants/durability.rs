//! Durable before acknowledged: a vote or an entry is on disk before its server acknowledges it,
//! and an entry is committed only when a majority has it on disk (Raft §5.2, §5.3, figure 2
//! "updated on stable storage before responding to RPCs").
//!
//! The check relies on the completed disk operations, not on what servers report. It also requires that every recovery returns all data that was durable. Non-voters never count towards a quorum.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Stamp;
use mokv::raft::ReadyNumber;
use mokv::replica::Persist;
use mokv::types::{Configuration, Entry, HardState, Index, NodeId, SnapshotMeta, Term};

/// The durable state of every server. Lost disks stay included, because their copies counted when entries were committed.
#[derive(Clone, Debug, Default)]
pub(super) struct Durability {
    disks: BTreeMap<NodeId, Kept>,
    /// The state that each restarting server has recovered, but not yet made durable by its repairs.
    found: BTreeMap<NodeId, Kept>,
}

/// The durable state of one disk, and the writes in flight.
#[derive(Clone, Debug, Default)]
struct Kept {
    hard_state: HardState,
    /// Entries up to this index are in a snapshot or were dropped.
    base: Index,
    /// The entries after `base`.
    entries: VecDeque<Stamp>,
    pending: VecDeque<Pending>,
}

#[derive(Clone, Debug)]
struct Pending {
    number: ReadyNumber,
    hard_state: Option<HardState>,
    entries: Vec<(Index, Stamp)>,
}

impl Durability {
    /// Records a write that server `id` has submitted to its disk.
    pub(super) fn hands_over(&mut self, id: NodeId, persist: &Persist) {
        let entries = persist.entries.iter().map(|entry| (entry.index(), Stamp::of(entry)));
        let pending = Pending {
            number: persist.number,
            hard_state: persist.hard_state,
            entries: entries.collect(),
        };
        self.disks.entry(id).or_default().pending.push_back(pending);
    }

    pub(super) fn persisted(&mut self, id: NodeId, number: ReadyNumber) {
        let kept = self.disks.entry(id).or_default();
        while kept.pending.front().is_some_and(|pending| pending.number <= number) {
            let pending = kept.pending.pop_front().expect("there is a front");
            kept.hard_state = pending.hard_state.unwrap_or(kept.hard_state);
            pending.entries.into_iter().for_each(|(index, stamp)| kept.write(index, stamp));
        }
    }

    pub(super) fn founds(&mut self, id: NodeId, hard_state: HardState, entry: &Entry) {
        let kept = self.disks.entry(id).or_default();
        *kept = Kept { hard_state, ..Kept::default() };
        kept.write(entry.index(), Stamp::of(entry));
    }

    pub(super) fn installs(&mut self, id: NodeId, index: Index) {
        let kept = self.disks.entry(id).or_default();
        kept.base = index;
        kept.entries.clear();
    }

    /// Checks that a follower's log is durable up to `index` when it acknowledges that index to the leader of `term`. `entry_term` is the term of the follower's entry at `index`, if it is known.
    ///
    /// The entry may already have been replaced by one of a later term. A server that was paused handles the entries of two leaders at once, and writes only the resulting log. Its responses are sent after that write, so the effect is the same as if both logs had been written.
    pub(super) fn acknowledges(
        &self,
        id: NodeId,
        term: Term,
        index: Index,
        entry_term: Option<Term>,
    ) -> Result<(), String> {
        let Some(kept) = self.disks.get(&id) else {
            return Err(format!("{id} acknowledges entry {index} but has written nothing"));
        };

        let held = kept.get(index).is_some_and(|stamp| entry_term.is_none_or(|t| stamp.term == t));
        let newest = kept.get(index.min(kept.last()));
        let is_replaced = newest.is_some_and(|stamp| stamp.term > term);
        if index <= kept.base || held || is_replaced {
            return Ok(());
        }
        Err(format!(
            "{id} acknowledges entry {index}; its disk holds entries up to {}",
            kept.last()
        ))
    }

    /// Checks that a server that acknowledges entries in `term` would recover with at least that term after a crash.
    pub(super) fn is_in(&self, id: NodeId, term: Term) -> Result<(), String> {
        let Some(kept) = self.disks.get(&id) else {
            return Err(format!("{id} answers in term {term} but has written nothing"));
        };
        let last = kept.entries.back().map_or(Term(0), |stamp| stamp.term);
        if kept.hard_state.term.max(last) >= term {
            return Ok(());
        }
        Err(format!("{id} answers in term {term}; its disk has {:?}", kept.hard_state))
    }

    /// Checks that a server that grants its vote to `candidate` in `term` has stored the vote.
    pub(super) fn votes(&self, id: NodeId, term: Term, candidate: NodeId) -> Result<(), String> {
        let found = self.disks.get(&id).map_or_default(|kept| kept.hard_state);
        let vote = HardState { term, vote: Some(candidate) };
        // A later term on disk is also fine: the vote is then outdated, and the candidate rejects it.
        if found == vote || found.term > term {
            Ok(())
        } else {
            Err(format!("{id} votes for {candidate} in term {term}; its disk has {found:?}"))
        }
    }

    /// Checks that a majority had the entry on disk, under one of the configurations that may have
    /// committed it.
    pub(super) fn is_committed(
        &self,
        index: Index,
        stamp: Stamp,
        configurations: &[Configuration],
    ) -> Result<(), String> {
        let holds = |id: &NodeId| self.holds(*id, index, stamp);
        if is_majority(configurations, holds) {
            return Ok(());
        }
        let holders: Vec<&NodeId> = self.disks.keys().filter(|id| holds(id)).collect();
        Err(format!("entry {index} of term {} is committed; only {holders:?} hold it", stamp.term))
    }

    /// Returns whether the servers other than `absent` that have the entry on disk are a majority.
    pub(super) fn is_held_without(
        &self,
        absent: NodeId,
        index: Index,
        stamp: Stamp,
        configurations: &[Configuration],
    ) -> bool {
        is_majority(configurations, |id| *id != absent && self.holds(*id, index, stamp))
    }

    /// Returns the index of the last durable entry of server `id` that no write in flight will overwrite.
    pub(super) fn last_of(&self, id: NodeId) -> Index {
        let Some(kept) = self.disks.get(&id) else { return Index(0) };
        let replaced =
            kept.pending.iter().flat_map(|it| &it.entries).map(|(index, _)| index.prev());
        replaced.fold(kept.last(), Index::min)
    }

    fn holds(&self, id: NodeId, index: Index, stamp: Stamp) -> bool {
        let kept = self.disks.get(&id);
        kept.is_some_and(|kept| index <= kept.base || kept.get(index) == Some(stamp))
    }

    /// Checks that the recovery of server `id` returned everything that was durable. Writes that were in flight may be present or not.
    pub(super) fn recovers(
        &mut self,
        id: NodeId,
        hard_state: HardState,
        snapshot: &SnapshotMeta,
        entries: &[Entry],
    ) -> Result<(), String> {
        let known = self.disks.get(&id);
        let result = known.map_or(Ok(()), |kept| kept.compare(id, hard_state, snapshot, entries));
        let entries = entries.iter().map(Stamp::of).collect();
        let found = Kept { hard_state, base: snapshot.index, entries, pending: VecDeque::new() };
        self.found.insert(id, found);
        result
    }

    /// Records that server `id` has completed its repairs after recovery, so the recovered state is now durable. Until then, another crash may still lose the writes that were in flight.
    pub(super) fn repaired(&mut self, id: NodeId) {
        if let Some(found) = self.found.remove(&id) {
            self.disks.insert(id, found);
        }
    }
}

/// Returns whether the servers for which `holds` is true form a quorum in at least one of `configurations`.
fn is_majority(configurations: &[Configuration], holds: impl Fn(&NodeId) -> bool) -> bool {
    let majority = |voters: &BTreeSet<NodeId>| {
        voters.is_empty() || voters.iter().filter(|id| holds(id)).count() > voters.len() / 2
    };
    configurations.iter().any(|known| majority(&known.voters) && majority(&known.outgoing))
}

impl Kept {
    fn last(&self) -> Index {
        Index(self.base.0 + self.entries.len() as u64)
    }

    fn get(&self, index: Index) -> Option<Stamp> {
        let at = index.0.checked_sub(self.base.0 + 1)?;
        self.entries.get(at as usize).copied()
    }

    /// Writes an entry and drops those after it.
    fn write(&mut self, index: Index, stamp: Stamp) {
        if index <= self.base {
            return;
        }
        self.entries.truncate((index.0 - self.base.0 - 1) as usize);
        self.entries.push_back(stamp);
    }

    /// Checks the state that server `id` recovered against this durable state.
    fn compare(
        &self,
        id: NodeId,
        hard_state: HardState,
        snapshot: &SnapshotMeta,
        entries: &[Entry],
    ) -> Result<(), String> {
        let pending = self.pending.iter().filter_map(|pending| pending.hard_state);
        let known = pending.chain([self.hard_state]).any(|known| known == hard_state);
        if !known {
            return Err(format!("{id} stored {:?} and recovered {hard_state:?}", self.hard_state));
        }

        // A snapshot that conflicts with the log replaces the whole log (Raft §7), and may be durable before its completion is reported. The old entries after it must then be gone.
        let covered = self.get(snapshot.index);
        if covered.is_some_and(|stamp| stamp.term != snapshot.term) {
            let kept = self.get(snapshot.index.next());
            return match entries.first().map(Stamp::of) {
                Some(found) if Some(found) == kept => {
                    Err(format!("{id} recovered {found:?} after a snapshot of another history"))
                }
                Some(_) | None => Ok(()),
            };
        }

        for index in (self.base.0 + 1..=self.last().0).map(Index) {
            if index <= snapshot.index {
                continue;
            }
            let found = entries.get((index.0 - snapshot.index.0 - 1) as usize).map(Stamp::of);
            let superseded = self.pending.iter().flat_map(|pending| &pending.entries);
            let is_superseded = superseded.clone().any(|(from, _)| *from <= index);
            if found != self.get(index) && !is_superseded {
                let kept = self.get(index);
                return Err(format!("{id} stored {kept:?} at {index} and recovered {found:?}"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_may_acknowledge_entries_that_the_next_leader_replaced() {
        let id = NodeId(1);
        let three = Index(3);
        let mut durability = Durability::default();
        let mut write = |number, index, term| {
            let number = ReadyNumber(number);
            let term = Term(term);
            let entries = vec![(Index(index), Stamp { term, crc: 0 })];
            let pending = Pending { number, hard_state: None, entries };
            durability.disks.entry(id).or_default().pending.push_back(pending);
            durability.persisted(id, number);
            durability.acknowledges(id, Term(3), three, None)
        };
        assert!(write(1, 1, 3).is_err(), "entry 3 is not durable");
        assert_eq!(write(2, 2, 4), Ok(()));
        assert!(durability.acknowledges(id, Term(4), three, None).is_err());
    }
}
