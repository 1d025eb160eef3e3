//! The log in memory, and the configurations that it contains.
//!
//! ```text
//!            base                                commit          handed   last
//!  compacted  |  kept for slow followers            |               |      |
//!  -----------+----------------------+--------------+---------------+------+
//!             first        ^         ^ emitted            passed to the disk
//!                       snapshot
//! ```

use super::entries::Entries;
use super::message::Position;
use crate::types::{Configuration, Entry, EntryKind, Index, NodeId, SnapshotMeta};

/// The log of one server.
#[derive(Clone, Debug)]
pub(super) struct Log {
    /// The position before the first entry kept. Everything up to it is committed and in the
    /// snapshot.
    base: Position,
    /// The entries after `base`: contiguous, with terms that never decrease.
    entries: Entries,
    /// The newest durable snapshot. Its index is at least `base.index` and at most `emitted`.
    snapshot: SnapshotMeta,
    /// The commit index: a majority has stored the entries up to it, and they never change. It
    /// never falls and never exceeds the last index.
    commit: Index,
    /// Entries up to this index were returned to be applied. It never falls, so each entry is
    /// returned once. It never exceeds `commit` or the durable index: the state must not be ahead
    /// of its own log, or a snapshot could be taken that the log on disk does not reach.
    emitted: Index,
    /// Entries up to this index were returned to be written to disk. Truncation lowers it.
    handed: Index,
    /// Configurations by rising index. The first one can no longer be truncated. The last one is
    /// active: a configuration takes effect when it is appended (§6).
    configurations: Vec<(Index, Configuration)>,
}

impl Log {
    /// Builds the log from the state recovered from the disk.
    ///
    /// # Panics
    /// When entries between the snapshot and the log are missing.
    pub(super) fn recover(snapshot: SnapshotMeta, entries: Vec<Entry>) -> Log {
        let mut log = Log {
            base: Position { index: snapshot.index, term: snapshot.term },
            entries: Entries::default(),
            commit: snapshot.index,
            emitted: snapshot.index,
            handed: snapshot.index,
            configurations: vec![(snapshot.index, snapshot.configuration.clone())],
            snapshot,
        };
        let base_index = log.base.index;
        let at_base = entries.iter().find(|entry| entry.index() == base_index);
        if at_base.is_some_and(|entry| entry.term() != log.base.term) {
            // The server crashed after it installed the snapshot and before it dropped the log that
            // conflicts with it (§7).
            return log;
        }
        for entry in entries.into_iter().skip_while(|entry| entry.index() <= base_index) {
            log.append(entry);
        }
        // The last entries would keep their whole segment in memory.
        log.entries.pack();
        log.handed = log.last_index();
        log
    }

    /// Returns the position of the last entry, or of the base if the log is empty.
    pub(super) fn last(&self) -> Position {
        self.entries.last().unwrap_or(self.base)
    }

    pub(super) fn last_index(&self) -> Index {
        self.last().index
    }

    /// Returns the index of the first entry kept, or of the next entry if the log is empty.
    pub(super) fn first_index(&self) -> Index {
        self.base.index.next()
    }

    /// Returns the size of the entries in memory.
    pub(super) fn memory_bytes(&self) -> usize {
        self.entries.memory_bytes()
    }

    /// Returns the commit index.
    pub(super) fn commit(&self) -> Index {
        self.commit
    }

    /// Returns the newest durable snapshot.
    pub(super) fn snapshot(&self) -> &SnapshotMeta {
        &self.snapshot
    }

    /// Returns the active configuration: the latest one, committed or not.
    pub(super) fn configuration(&self) -> &Configuration {
        &self.latest_configuration().1
    }

    /// Returns the index of the active configuration.
    pub(super) fn configuration_index(&self) -> Index {
        self.latest_configuration().0
    }

    /// Returns the index of the latest committed configuration.
    pub(super) fn committed_configuration_index(&self) -> Index {
        self.committed_configuration().0
    }

    /// Returns whether `id` is a voter in the latest committed configuration or in a later one.
    pub(super) fn may_be_voter(&self, id: NodeId) -> bool {
        let committed = self.committed_configuration_index();
        let possible = self.configurations.iter().filter(|(index, _)| *index >= committed);
        possible.map(|(_, configuration)| configuration).any(|known| known.is_voter(id))
    }

    /// Returns the position of the entry at `index`, or `None` if the log does not hold it.
    pub(super) fn position(&self, index: Index) -> Option<Position> {
        if index == self.base.index {
            return Some(self.base);
        }
        self.get(index).as_ref().map(Position::from)
    }

    /// Returns whether the log holds the entry at `position`.
    pub(super) fn holds(&self, position: Position) -> bool {
        self.position(position.index) == Some(position)
    }

    /// Returns the last position at or before `limit` whose term is at most that of `limit`, or the
    /// base. Leader and follower use it to skip whole terms when their logs conflict (§5.3).
    pub(super) fn last_not_above(&self, limit: Position) -> Position {
        // Terms and indexes never decrease along the log, so a binary search works.
        let position = |index| self.position(Index(index)).expect("it lies in the log");
        let (mut within, mut beyond) =
            (self.base.index.0, limit.index.min(self.last_index()).0 + 1);
        while within + 1 < beyond {
            let middle = within.midpoint(beyond);
            if position(middle).term <= limit.term { within = middle } else { beyond = middle }
        }
        position(within)
    }

    /// Returns entries from `from` on: at least one if any, then as many as fit in `max_bytes`.
    pub(super) fn slice(&self, from: Index, max_bytes: usize) -> Vec<Entry> {
        self.bounded(from, self.last_index(), max_bytes)
    }

    /// Returns the size of the entry at `index` in bytes, or 0 if there is none.
    pub(super) fn len_bytes(&self, index: Index) -> usize {
        self.get(index).map_or(0, |entry| entry.len_bytes())
    }

    /// Returns the size in bytes of all entries that are uncommitted or after `durable`.
    pub(super) fn unsettled_bytes(&self, durable: Index) -> usize {
        let settled = self.commit.min(durable);
        self.entries.from(settled.next()).map(|entry| entry.len_bytes()).sum()
    }

    /// Appends an entry. A configuration becomes active at once.
    pub(super) fn append(&mut self, entry: Entry) {
        let last = self.last();
        assert!(
            entry.index() == last.index.next() && entry.term() >= last.term,
            "entry {entry:?} does not follow {last}: the log would have a gap"
        );
        if entry.kind() == EntryKind::Configuration {
            let configuration = Configuration::decode(entry.body())
                .expect("a configuration is checked when it is received, proposed or recovered");
            self.configurations.push((entry.index(), configuration));
        }
        self.entries.push(entry);
    }

    /// Drops the entries from `from` on. Configurations among them are no longer active (§6).
    pub(super) fn truncate(&mut self, from: Index) {
        assert!(
            from > self.commit,
            "entry {from} conflicts with the leader's, but entries up to {} are committed",
            self.commit
        );
        self.entries.truncate(from);
        self.handed = self.handed.min(from.prev());
        self.configurations.retain(|(index, _)| *index < from);
    }

    /// Advances the commit index to `index`. Does nothing if `index` is older.
    pub(super) fn commit_to(&mut self, index: Index) {
        assert!(
            index <= self.last_index(),
            "entries up to {index} are committed, but the log ends at {}: it lost entries that it \
             had acknowledged",
            self.last_index()
        );
        self.commit = self.commit.max(index);
    }

    /// Returns the entries that were not yet passed to the disk, and marks them as passed.
    pub(super) fn take_unhanded(&mut self) -> Vec<Entry> {
        let entries = self.bounded(self.handed.next(), self.last_index(), usize::MAX);
        self.handed = self.last_index();
        entries
    }

    /// Returns the next committed entries to apply: none after `durable`, and up to `max_bytes`.
    /// Each entry is returned once.
    pub(super) fn take_committed(&mut self, durable: Index, max_bytes: usize) -> Vec<Entry> {
        let entries = self.bounded(self.emitted.next(), self.commit.min(durable), max_bytes);
        self.emitted = entries.last().map_or(self.emitted, Entry::index);
        entries
    }

    /// Records a durable snapshot of the applied state and drops the entries before `first_kept`.
    pub(super) fn compact(&mut self, meta: SnapshotMeta, first_kept: Index) {
        assert!(
            meta.index <= self.emitted,
            "a snapshot at {} cannot hold more than the entries up to {} that were applied",
            meta.index,
            self.emitted
        );
        assert!(
            first_kept <= meta.index.next(),
            "entries before {first_kept} are in no snapshot, the newest is at {}",
            meta.index
        );
        assert!(
            self.position(meta.index).is_none_or(|position| position.term == meta.term),
            "the snapshot at {} is of term {}, the log says otherwise",
            meta.index,
            meta.term
        );
        if meta.index > self.snapshot.index {
            self.snapshot = meta;
        }
        if first_kept > self.first_index() {
            let base = self.position(first_kept.prev()).expect("applied entries are in the log");
            self.entries.drop_before(first_kept);
            self.base = base;
        }
        let in_force =
            self.configurations.partition_point(|(index, _)| *index <= first_kept.prev());
        self.configurations.drain(..in_force.saturating_sub(1));
    }

    /// Restarts the log, empty, after an installed snapshot (§7).
    pub(super) fn restart(&mut self, meta: SnapshotMeta) {
        assert!(
            meta.index > self.commit,
            "the snapshot at {} would undo entries up to {} that are committed",
            meta.index,
            self.commit
        );
        *self = Log::recover(meta, Vec::new());
    }

    fn committed_configuration(&self) -> &(Index, Configuration) {
        let committed = self.configurations.iter().rev().find(|(index, _)| *index <= self.commit);
        committed.expect("the first configuration is always committed")
    }

    fn latest_configuration(&self) -> &(Index, Configuration) {
        self.configurations.last().expect("the first configuration is never dropped")
    }

    fn get(&self, index: Index) -> Option<Entry> {
        if index > self.base.index { self.entries.from(index).next() } else { None }
    }

    /// Returns entries `from..=to`: at least one if it exists, then as many as fit in `max_bytes`.
    fn bounded(&self, from: Index, to: Index, max_bytes: usize) -> Vec<Entry> {
        assert!(from > self.base.index, "entry {from} was dropped");
        if from > to {
            return Vec::new();
        }
        let mut bytes = 0;
        let fits = |entry: &Entry| {
            let is_first = bytes == 0;
            bytes += entry.len_bytes();
            is_first || bytes <= max_bytes
        };
        self.entries.from(from).take_while(|entry| entry.index() <= to).take_while(fits).collect()
    }
}
