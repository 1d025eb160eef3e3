//! Stores the Raft log and the configurations that it contains. Only recent entries are kept in
//! memory.
//!
//! ```text
//!            base     snapshot                  applying   commit  submitted  last
//!  compacted  |          |                          |        |         |       |
//!  -----------+----------+---------------+----------+--------+---------+-------+
//!             |      only on disk        |              in memory              |
//! ```
//!
//! A *Ready* is a batch of Raft's outputs, which the *driver* (the calling code) executes. Entries
//! up to *applying* were returned in a Ready to be applied, as in etcd/raft. Entries up to
//! *submitted* were returned in a Ready to be written to disk. The *base* is the last compacted
//! entry.
//!
//! After a restart all entries are only on disk, so they are read back from there to be applied.
//!
//! The durable index (see `durability`) lies between the first entry in memory and *submitted*. On
//! a slow disk it can be below *applying*, because a majority can commit entries without this
//! server.

use std::collections::VecDeque;

use super::fetched::{FetchedEntries, take_up_to_bytes};
use super::message::LogPosition;
use super::ready::ApplyLimit;
use crate::types::{
    Configuration, Entry, EntryKind, Index, NodeId, SnapshotMeta, StoredLogSummary,
};

/// The number of entries in memory above which old ones are evicted. Entries that are not yet
/// durable or not yet returned to be applied always stay. The count is limited as well as the size,
/// because a small entry may keep a larger shared buffer allocated.
const MAX_ENTRIES_IN_MEMORY: usize = 512;

/// The log of one server.
#[derive(Clone, Debug)]
pub(super) struct RaftLog {
    /// The index and term of the last entry that compaction has dropped; the log begins right after
    /// it. All entries up to it are committed and covered by the snapshot.
    base: LogPosition,
    /// The terms and configurations of the older entries, which are on disk but no longer in
    /// memory. They lie between `base` (the last compacted entry) and `in_memory`.
    disk_only: StoredLogSummary,
    /// The newest entries, which follow those that are only on disk. The whole log is contiguous,
    /// and its terms never decrease.
    in_memory: VecDeque<Entry>,
    in_memory_bytes: usize,
    /// Committed entries that were read back from the disk and wait to be applied.
    fetched: FetchedEntries,
    /// The newest durable snapshot. It covers all compacted entries, and may also cover entries
    /// that the log retains for slow followers. It never covers an entry that was not yet handed
    /// out to be applied.
    snapshot: SnapshotMeta,
    /// The commit index: a majority has stored the entries up to it, and they never change. It
    /// never falls and never exceeds the last index.
    commit: Index,
    /// Entries up to this index were returned in a Ready to be applied. It never falls, so each
    /// entry is returned once. It never exceeds the commit index or the last index submitted to the
    /// disk.
    applying: Index,
    /// The last entry that was handed to the caller to be written to disk; the write may not have
    /// finished. The next Ready contains the entries after it. Truncation lowers it.
    submitted: Index,
    /// The configurations with their indexes, oldest first. The first is committed, so truncation
    /// never removes it. The last is active, because a configuration takes effect when it is
    /// appended (§6).
    configurations: Vec<(Index, Configuration)>,
}

impl RaftLog {
    /// Builds the log from the state recovered from the disk.
    ///
    /// # Panics
    /// When entries between the snapshot and the log are missing.
    pub(super) fn recover(
        snapshot: SnapshotMeta,
        disk_only: StoredLogSummary,
        entries: Vec<Entry>,
    ) -> RaftLog {
        assert!(
            disk_only.first().is_none_or(|first| first == snapshot.index.next()),
            "the stored entries do not follow the snapshot at {}",
            snapshot.index
        );

        let mut configurations = vec![(snapshot.index, snapshot.configuration.clone())];
        configurations.extend(disk_only.configurations().iter().map(decode_configuration));
        let mut log = RaftLog {
            base: LogPosition { index: snapshot.index, term: snapshot.term },
            disk_only,
            in_memory: VecDeque::new(),
            in_memory_bytes: 0,
            fetched: FetchedEntries::default(),
            commit: snapshot.index,
            applying: snapshot.index,
            submitted: snapshot.index,
            configurations,
            snapshot,
        };

        let base_index = log.base.index;
        let at_base = entries.iter().find(|entry| entry.index() == base_index);
        if at_base.is_some_and(|entry| entry.term() != log.base.term) {
            // The server crashed after it installed the snapshot, but before it deleted the old log
            // that conflicts with the snapshot. Discard those entries now (§7).
            return log;
        }

        for entry in entries.into_iter().skip_while(|entry| entry.index() <= base_index) {
            log.append(entry);
        }
        log.submitted = log.last_index();
        log
    }

    /// Returns the index and term of the last entry. If the log is empty, returns those of the last
    /// compacted entry.
    pub(super) fn last(&self) -> LogPosition {
        self.in_memory.back().map_or(self.last_disk_only(), LogPosition::from)
    }

    /// Returns whether the entry at `index` is in the log but not in memory, so that it must be
    /// read from the disk before it can be sent or applied.
    pub(super) fn is_disk_only(&self, index: Index) -> bool {
        index > self.base.index && index <= self.last_disk_only().index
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
        self.in_memory_bytes
    }

    /// Returns the commit index.
    pub(super) fn commit(&self) -> Index {
        self.commit
    }

    pub(super) fn applying(&self) -> Index {
        self.applying
    }

    /// Returns the newest durable snapshot.
    pub(super) fn snapshot(&self) -> &SnapshotMeta {
        &self.snapshot
    }

    /// Returns the active configuration: the latest one, committed or not.
    pub(super) fn configuration(&self) -> &Configuration {
        let (_, configuration) = self.latest_configuration();
        configuration
    }

    /// Returns the index of the active configuration.
    pub(super) fn configuration_index(&self) -> Index {
        let (index, _) = self.latest_configuration();
        *index
    }

    /// Returns the index of the latest committed configuration.
    pub(super) fn committed_configuration_index(&self) -> Index {
        let (index, _) = self.committed_configuration();
        *index
    }

    /// Returns whether `id` is a voter in the latest committed configuration or in a later one.
    pub(super) fn may_be_voter(&self, id: NodeId) -> bool {
        let committed = self.committed_configuration_index();
        let possible = self.configurations.iter().filter(|(index, _)| *index >= committed);
        possible.map(|(_, configuration)| configuration).any(|known| known.is_voter(id))
    }

    /// Returns the position of the entry at `index`, or `None` if the log does not hold it.
    pub(super) fn position(&self, index: Index) -> Option<LogPosition> {
        if index == self.base.index {
            return Some(self.base);
        }
        let term = self.get(index).map(Entry::term).or_else(|| self.disk_only.term(index))?;
        Some(LogPosition { index, term })
    }

    /// Returns whether the log has an entry with the index and term of `position`.
    pub(super) fn contains(&self, position: LogPosition) -> bool {
        self.position(position.index) == Some(position)
    }

    /// Returns the last entry whose index and term are both at most those of `limit`, or the last
    /// compacted entry if there is none. When their logs conflict, leader and follower use it to
    /// skip back over whole terms instead of single entries (§5.3).
    pub(super) fn find_conflict_by_term(&self, limit: LogPosition) -> LogPosition {
        // Terms never decrease along the log, so a binary search finds the last entry whose term is
        // at most `limit.term`.
        let position = |index| self.position(Index(index)).expect("it lies in the log");
        let mut low = self.base.index.0;
        let mut high = limit.index.min(self.last_index()).0 + 1;
        while low + 1 < high {
            let middle = low.midpoint(high);
            if position(middle).term <= limit.term { low = middle } else { high = middle }
        }
        position(low)
    }

    /// Returns the entries in memory from `index` on.
    pub(super) fn entries_from(&self, index: Index) -> impl Iterator<Item = &Entry> {
        let skipped = index.0.saturating_sub(self.last_disk_only().index.next().0) as usize;
        self.in_memory.range(skipped.min(self.in_memory.len())..)
    }

    /// Returns the size of the entries in memory that follow `after`, up to `last`.
    pub(super) fn bytes_between(&self, after: Index, last: Index) -> usize {
        let entries = self.entries_from(after.next()).take_while(|entry| entry.index() <= last);
        entries.map(Entry::len_bytes).sum()
    }

    /// Asserts the invariants between the log's indexes. `durable` is the index up to which the log
    /// is on disk.
    pub(super) fn assert_order(&self, durable: Index) {
        assert!(self.applying <= self.commit, "only committed entries are applied");
        assert!(self.commit <= self.last_index(), "committed entries are in the log");
        assert!(self.applying <= self.submitted, "applied entries are on their way to the disk");
        assert!(durable <= self.submitted, "durable entries were passed to the disk");
        assert!(self.snapshot.index <= durable, "no snapshot is ahead of the log");
        assert!(self.last_disk_only().index <= durable, "only durable entries leave the memory");
    }

    /// Appends an entry. A configuration becomes active at once.
    pub(super) fn append(&mut self, entry: Entry) {
        let last = self.last();
        assert!(
            entry.index() == last.index.next() && entry.term() >= last.term,
            "entry {entry:?} does not follow {last}: the log would have a gap"
        );
        if entry.kind() == EntryKind::Configuration {
            self.configurations.push(decode_configuration(&entry));
        }
        self.in_memory_bytes += entry.len_bytes();
        self.in_memory.push_back(entry);
    }

    /// Drops the entry at the given index and all later entries. Configurations among them are no
    /// longer active (§6).
    pub(super) fn truncate(&mut self, from: Index) {
        assert!(
            from > self.commit,
            "entry {from} conflicts with the leader's, but entries up to {} are committed",
            self.commit
        );

        while let Some(entry) = self.in_memory.pop_back_if(|entry| entry.index() >= from) {
            self.in_memory_bytes -= entry.len_bytes();
        }
        self.disk_only.truncate(from);
        self.fetched.clear();
        self.submitted = self.submitted.min(from.prev());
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

    /// Returns the entries that were not yet submitted to the disk, and marks them as submitted.
    pub(super) fn take_unsubmitted(&mut self) -> Vec<Entry> {
        let entries = self.entries_from(self.submitted.next()).cloned().collect();
        self.submitted = self.last_index();
        entries
    }

    /// Returns the next committed entries to apply, up to `max_bytes`; each entry is returned only
    /// once. `limit` decides whether they may go beyond `durable`, the index up to which this
    /// server's own log is on disk.
    pub(super) fn take_committed(
        &mut self,
        limit: ApplyLimit,
        durable: Index,
        max_bytes: usize,
    ) -> Vec<Entry> {
        let first = self.applying.next();
        let last = match limit {
            ApplyLimit::Nothing => return Vec::new(),
            ApplyLimit::Durable => self.commit.min(durable),
            ApplyLimit::Committed => self.commit.min(self.submitted),
        };

        let is_due = |entry: &&Entry| {
            entry.index() <= last && (entry.index() <= durable || !must_be_durable_to_apply(entry))
        };

        let entries = if self.is_disk_only(first) {
            take_up_to_bytes(self.fetched.entries_from(first).take_while(is_due), max_bytes)
        } else {
            self.fetched.clear();
            take_up_to_bytes(self.entries_from(first).take_while(is_due), max_bytes)
        };

        debug_assert!(
            entries.first().is_none_or(|entry| entry.index() == first),
            "entries are applied without a gap"
        );
        self.applying = entries.last().map_or(self.applying, Entry::index);
        entries
    }

    /// Returns the index from which the caller must read log entries from the disk, if the next
    /// entry to apply is not in memory. Returns `None` if no read is needed or one is already in
    /// progress.
    pub(super) fn begin_read(&mut self) -> Option<Index> {
        let next = self.applying.next();
        (self.is_disk_only(next) && self.fetched.begin_read(next)).then_some(next)
    }

    /// Buffers the entries that the driver has read from the disk to be applied.
    pub(super) fn end_read(&mut self, entries: Vec<Entry>) {
        self.fetched.finish_read(entries);
    }

    /// Evicts the oldest entries from memory while the entries there exceed `max_bytes` or
    /// [`MAX_ENTRIES_IN_MEMORY`]. An entry is only evicted once it is durable and was returned to
    /// be applied.
    pub(super) fn evict(&mut self, durable: Index, max_bytes: usize) {
        let first_kept = self.applying.min(durable).next();
        while (self.in_memory_bytes > max_bytes || self.in_memory.len() > MAX_ENTRIES_IN_MEMORY)
            && self.evict_before(first_kept)
        {}
    }

    /// Evicts the oldest entry from memory if its index is before `end`. Returns whether an entry
    /// was evicted.
    fn evict_before(&mut self, end: Index) -> bool {
        let Some(entry) = self.in_memory.pop_front_if(|entry| entry.index() < end) else {
            return false;
        };
        self.in_memory_bytes -= entry.len_bytes();
        self.disk_only.push(&entry);
        true
    }

    /// Records a durable snapshot of the applied state and drops the entries before `first_kept`.
    pub(super) fn compact(&mut self, meta: SnapshotMeta, first_kept: Index) {
        assert!(
            meta.index <= self.applying,
            "a snapshot at {} cannot hold more than the entries up to {} that were applied",
            meta.index,
            self.applying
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
            while self.evict_before(first_kept) {}
            self.disk_only.drop_before(first_kept);
            self.base = base;
        }

        debug_assert!(
            self.base.index <= self.snapshot.index,
            "the snapshot covers all compacted entries"
        );

        // Of the configurations in compacted entries, keep only the latest: it is still in effect
        // at the first kept entry.
        let compacted_count =
            self.configurations.partition_point(|(index, _)| *index <= first_kept.prev());
        self.configurations.drain(..compacted_count.saturating_sub(1));
    }

    /// Restarts the log, empty, after an installed snapshot (§7).
    pub(super) fn restart(&mut self, meta: SnapshotMeta) {
        assert!(
            meta.index > self.commit,
            "the snapshot at {} would undo entries up to {} that are committed",
            meta.index,
            self.commit
        );
        *self = RaftLog::recover(meta, StoredLogSummary::default(), Vec::new());
    }

    fn committed_configuration(&self) -> &(Index, Configuration) {
        let committed = self.configurations.iter().rev().find(|(index, _)| *index <= self.commit);
        committed.expect("the first configuration is always committed")
    }

    fn latest_configuration(&self) -> &(Index, Configuration) {
        self.configurations.last().expect("the first configuration is never dropped")
    }

    /// Returns the index and term of the entry just before the first one in memory: the last entry
    /// that is only on disk, or else the last compacted entry.
    fn last_disk_only(&self) -> LogPosition {
        self.disk_only.last().map_or(self.base, |(index, term)| LogPosition { index, term })
    }

    /// Returns the entry at `index` if it is in memory.
    pub(super) fn get(&self, index: Index) -> Option<&Entry> {
        self.entries_from(index).next().filter(|entry| entry.index() == index)
    }
}

/// Returns whether an entry must be durable on this server before it is applied: a configuration
/// change or a format upgrade. Applying these has effects outside the log, such as deleting files,
/// so a crash must not lose the entry afterwards.
fn must_be_durable_to_apply(entry: &Entry) -> bool {
    entry.kind() == EntryKind::Configuration || entry.upgrade().is_some()
}

fn decode_configuration(entry: &Entry) -> (Index, Configuration) {
    let configuration = Configuration::decode(entry.body())
        .expect("a configuration is checked when it is received, proposed or recovered");
    (entry.index(), configuration)
}
