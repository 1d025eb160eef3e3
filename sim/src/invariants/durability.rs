//! Durable before acknowledged: a vote or an entry is on disk before its server acknowledges it,
//! and an entry is committed only when a majority has it on disk (Raft §5.2, §5.3, figure 2
//! "updated on stable storage before responding to RPCs").
//!
//! The check relies on the completed disk operations, not on what servers report. It also requires
//! that every recovery returns all data that was durable. Non-voters never count towards a quorum.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::EntryStamp;
use mokv::raft::ReadyNumber;
use mokv::replica::PersistRequest;
use mokv::types::{Configuration, Entry, HardState, Index, NodeId, SnapshotMeta, Term};

/// The durable state of every server. Lost disks stay included, because their copies counted when
/// entries were committed.
#[derive(Clone, Debug, Default)]
pub(super) struct DurabilityChecker {
    disks: BTreeMap<NodeId, DurableState>,
    /// The state that each restarting server has recovered, but not yet made durable by its
    /// repairs.
    recovered: BTreeMap<NodeId, DurableState>,
}

/// The durable state of one disk, and the writes in flight.
#[derive(Clone, Debug, Default)]
struct DurableState {
    hard_state: HardState,
    /// Entries up to this index are in a snapshot or were dropped.
    base: Index,
    /// The entries after `base`.
    entries: VecDeque<EntryStamp>,
    pending: VecDeque<InFlightWrite>,
}

#[derive(Clone, Debug)]
struct InFlightWrite {
    number: ReadyNumber,
    hard_state: Option<HardState>,
    entries: Vec<(Index, EntryStamp)>,
}

impl DurabilityChecker {
    /// Records a write that server `id` has submitted to its disk.
    pub(super) fn on_submitted(&mut self, id: NodeId, persist: &PersistRequest) {
        let entries = persist.entries.iter().map(|entry| (entry.index(), EntryStamp::of(entry)));
        let pending = InFlightWrite {
            number: persist.number,
            hard_state: persist.hard_state,
            entries: entries.collect(),
        };
        self.disks.entry(id).or_default().pending.push_back(pending);
    }

    pub(super) fn on_persisted(&mut self, id: NodeId, number: ReadyNumber) {
        let durable = self.disks.entry(id).or_default();
        while durable.pending.front().is_some_and(|pending| pending.number <= number) {
            let pending = durable.pending.pop_front().expect("there is a front");
            durable.hard_state = pending.hard_state.unwrap_or(durable.hard_state);
            pending.entries.into_iter().for_each(|(index, stamp)| durable.write(index, stamp));
        }
    }

    pub(super) fn on_bootstrap(&mut self, id: NodeId, hard_state: HardState, entry: &Entry) {
        let durable = self.disks.entry(id).or_default();
        *durable = DurableState { hard_state, ..DurableState::default() };
        durable.write(entry.index(), EntryStamp::of(entry));
    }

    pub(super) fn on_snapshot_installed(&mut self, id: NodeId, index: Index) {
        let durable = self.disks.entry(id).or_default();
        durable.base = index;
        durable.entries.clear();
    }

    /// Checks that a follower's log is durable up to `index` when it acknowledges that index to the
    /// leader of `term`. `entry_term` is the term of the follower's entry at `index`, if it is
    /// known.
    ///
    /// The entry may already have been replaced by one of a later term. A server that was paused
    /// handles the entries of two leaders at once, and writes only the resulting log. Its responses
    /// are sent after that write, so the effect is the same as if both logs had been written.
    pub(super) fn check_append_ack(
        &self,
        id: NodeId,
        term: Term,
        index: Index,
        entry_term: Option<Term>,
    ) -> Result<(), String> {
        let Some(durable) = self.disks.get(&id) else {
            return Err(format!("{id} acknowledges entry {index} but has written nothing"));
        };

        let held =
            durable.get(index).is_some_and(|stamp| entry_term.is_none_or(|t| stamp.term == t));
        let newest = durable.get(index.min(durable.last()));
        let is_replaced = newest.is_some_and(|stamp| stamp.term > term);
        if index <= durable.base || held || is_replaced {
            return Ok(());
        }
        Err(format!(
            "{id} acknowledges entry {index}; its disk holds entries up to {}",
            durable.last()
        ))
    }

    /// Checks that a server that acknowledges entries in `term` would recover with at least that
    /// term after a crash.
    pub(super) fn check_term_is_durable(&self, id: NodeId, term: Term) -> Result<(), String> {
        let Some(durable) = self.disks.get(&id) else {
            return Err(format!("{id} answers in term {term} but has written nothing"));
        };
        let last = durable.entries.back().map_or(Term(0), |stamp| stamp.term);
        if durable.hard_state.term.max(last) >= term {
            return Ok(());
        }
        Err(format!("{id} answers in term {term}; its disk has {:?}", durable.hard_state))
    }

    /// Checks that a server that grants its vote to `candidate` in `term` has stored the vote.
    pub(super) fn check_vote_is_durable(
        &self,
        id: NodeId,
        term: Term,
        candidate: NodeId,
    ) -> Result<(), String> {
        let stored = self.disks.get(&id).map_or_default(|durable| durable.hard_state);
        let vote = HardState { term, vote: Some(candidate) };
        // A later term on disk is also fine: the vote is then outdated, and the candidate rejects
        // it.
        if stored == vote || stored.term > term {
            Ok(())
        } else {
            Err(format!("{id} votes for {candidate} in term {term}; its disk has {stored:?}"))
        }
    }

    /// Checks that a majority had the entry on disk, under one of the configurations that may have
    /// committed it.
    pub(super) fn check_commit(
        &self,
        index: Index,
        stamp: EntryStamp,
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
        stamp: EntryStamp,
        configurations: &[Configuration],
    ) -> bool {
        is_majority(configurations, |id| *id != absent && self.holds(*id, index, stamp))
    }

    /// Returns the index of the last durable entry of server `id` that no write in flight will
    /// overwrite.
    pub(super) fn last_durable_index(&self, id: NodeId) -> Index {
        let Some(durable) = self.disks.get(&id) else { return Index(0) };
        let replaced = durable
            .pending
            .iter()
            .flat_map(|pending| &pending.entries)
            .map(|(index, _)| index.prev());
        replaced.fold(durable.last(), Index::min)
    }

    fn holds(&self, id: NodeId, index: Index, stamp: EntryStamp) -> bool {
        let durable = self.disks.get(&id);
        durable.is_some_and(|durable| index <= durable.base || durable.get(index) == Some(stamp))
    }

    /// Checks that the recovery of server `id` returned everything that was durable. Writes that
    /// were in flight may be present or not.
    pub(super) fn check_recovery(
        &mut self,
        id: NodeId,
        hard_state: HardState,
        snapshot: &SnapshotMeta,
        entries: &[Entry],
    ) -> Result<(), String> {
        let known = self.disks.get(&id);
        let result = known
            .map_or(Ok(()), |durable| durable.check_recovered(id, hard_state, snapshot, entries));
        let entries = entries.iter().map(EntryStamp::of).collect();
        let recovered =
            DurableState { hard_state, base: snapshot.index, entries, pending: VecDeque::new() };
        self.recovered.insert(id, recovered);
        result
    }

    /// Records that server `id` has completed its repairs after recovery, so the recovered state is
    /// now durable. Until then, another crash may still lose the writes that were in flight.
    pub(super) fn on_repaired(&mut self, id: NodeId) {
        if let Some(recovered) = self.recovered.remove(&id) {
            self.disks.insert(id, recovered);
        }
    }
}

/// Returns whether the servers for which `holds` is true form a quorum in at least one of
/// `configurations`.
fn is_majority(configurations: &[Configuration], holds: impl Fn(&NodeId) -> bool) -> bool {
    let majority = |voters: &BTreeSet<NodeId>| {
        voters.is_empty() || voters.iter().filter(|id| holds(id)).count() > voters.len() / 2
    };
    configurations.iter().any(|known| majority(&known.voters) && majority(&known.outgoing))
}

impl DurableState {
    fn last(&self) -> Index {
        Index(self.base.0 + self.entries.len() as u64)
    }

    fn get(&self, index: Index) -> Option<EntryStamp> {
        let at = index.0.checked_sub(self.base.0 + 1)?;
        self.entries.get(at as usize).copied()
    }

    /// Writes an entry and drops those after it.
    fn write(&mut self, index: Index, stamp: EntryStamp) {
        if index <= self.base {
            return;
        }
        self.entries.truncate((index.0 - self.base.0 - 1) as usize);
        self.entries.push_back(stamp);
    }

    /// Checks the state that server `id` recovered against this durable state.
    fn check_recovered(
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

        // A snapshot that conflicts with the log replaces the whole log (Raft §7), and may be
        // durable before its completion is reported. The old entries after it must then be gone.
        let covered = self.get(snapshot.index);
        if covered.is_some_and(|stamp| stamp.term != snapshot.term) {
            let durable = self.get(snapshot.index.next());
            return match entries.first().map(EntryStamp::of) {
                Some(found) if Some(found) == durable => {
                    Err(format!("{id} recovered {found:?} after a snapshot of another history"))
                }
                Some(_) | None => Ok(()),
            };
        }

        for index in (self.base.0 + 1..=self.last().0).map(Index) {
            if index <= snapshot.index {
                continue;
            }
            let found = entries.get((index.0 - snapshot.index.0 - 1) as usize).map(EntryStamp::of);
            let in_flight = self.pending.iter().flat_map(|pending| &pending.entries);
            let is_overwritten = in_flight.clone().any(|(from, _)| *from <= index);
            if found != self.get(index) && !is_overwritten {
                let durable = self.get(index);
                return Err(format!("{id} stored {durable:?} at {index} and recovered {found:?}"));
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
        let mut durability = DurabilityChecker::default();
        let mut write = |number, index, term| {
            let number = ReadyNumber(number);
            let term = Term(term);
            let entries = vec![(Index(index), EntryStamp { term, crc: 0 })];
            let pending = InFlightWrite { number, hard_state: None, entries };
            durability.disks.entry(id).or_default().pending.push_back(pending);
            durability.on_persisted(id, number);
            durability.check_append_ack(id, Term(3), three, None)
        };
        assert!(write(1, 1, 3).is_err(), "entry 3 is not durable");
        assert_eq!(write(2, 2, 4), Ok(()));
        assert!(durability.check_append_ack(id, Term(4), three, None).is_err());
    }
}
