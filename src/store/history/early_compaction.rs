//! Compacts the history early during recovery, when it would not fit into memory, without changing
//! the outcome of any log entry that is yet to be replayed.
//!
//! Only a transaction that reads at an explicit revision depends on the history (`planner.rs`), in
//! two ways:
//!
//! - It fails if that revision is compacted.
//! - It is rejected if its *charge*, the number of keys that it visits, exceeds a limit. The charge
//!   of a range read includes the keys that were deleted since the compaction. Compacting those
//!   deletes early could therefore accept a transaction that other members have rejected.

use crate::proto::etcdserverpb::TxnRequest;
use crate::proto::etcdserverpb::request_op::Request;
use crate::store::{Store, Version};
use crate::types::{Entry, Index, Revision};

/// Summarizes the reads at explicit revisions in a log, which limit how far the history may be
/// compacted before the log is replayed.
#[derive(Debug, Default)]
pub struct HistoricalReads {
    /// The log index and the revision of each read whose revision is lower than that of all later
    /// reads. Both numbers ascend. So for any log index, the first element after it has the oldest
    /// revision that the remaining entries read.
    floors: Vec<(Index, Revision)>,
    /// The index of the last log entry that reads a range of keys at an explicit revision. Until it
    /// is replayed, no delete may be compacted early, because uncompacted deletes count toward such
    /// a read's cost limit.
    last_range: Index,
}

impl HistoricalReads {
    /// Records the reads of the next log entry.
    pub fn push(&mut self, entry: &Entry) {
        for command in entry.commands().map_while(Result::ok) {
            if let Some(txn) = command.txn() {
                self.add(entry.index(), txn);
            }
        }
    }

    fn add(&mut self, index: Index, txn: &TxnRequest) {
        for operation in txn.success.iter().chain(&txn.failure) {
            match &operation.request {
                Some(Request::RequestTxn(txn)) => self.add(index, txn),
                Some(Request::RequestRange(range)) if range.revision > 0 => {
                    let revision = Revision(range.revision.cast_unsigned());
                    self.floors
                        .truncate(self.floors.partition_point(|(_, floor)| *floor < revision));
                    if self.floors.last().is_none_or(|(last, _)| *last < index) {
                        self.floors.push((index, revision));
                    }
                    if !range.range_end.is_empty() {
                        self.last_range = index;
                    }
                }
                _ => {}
            }
        }
    }
}

impl Store {
    /// Compacts and frees all but about `bytes` of the history, so that recovery fits into memory.
    /// Keeps the history that the log entries after `applied` will read, which `reads` describes.
    /// May be called while a snapshot is partly loaded. Returns true if it compacted. Only this
    /// member has compacted then, so the caller must later get a compaction into the Raft log.
    pub fn drop_history(&mut self, bytes: usize, reads: &HistoricalReads, applied: Index) -> bool {
        let loaded = self.events.back().map_or(self.retention.compacted, Version::revision);
        let floor = reads.floors.get(reads.floors.partition_point(|(index, _)| *index <= applied));
        let mut target = self.compaction_target(bytes).min(loaded.prev());
        target = floor.map_or(target, |(_, revision)| target.min(*revision));

        // A transaction that reads a range at a past revision is rejected if it visits too many
        // keys, including keys deleted since the compacted revision. If one is yet to be replayed,
        // stop before the first delete. Otherwise this member could accept a transaction that the
        // others have rejected.
        if reads.last_range > applied {
            let mut dropped = self
                .events_after(self.retention.compacted)
                .take_while(|event| event.revision() <= target);
            target = dropped
                .find(|event| event.is_deleted())
                .map_or(target, |delete| delete.revision().prev());
        }

        let is_compacted = self.compact(target).is_ok();
        while self.trim() {}
        is_compacted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::{RangeRequest, RequestOp};
    use crate::types::{Command, StoreFormat};

    fn txn(request: Request) -> TxnRequest {
        TxnRequest { failure: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() }
    }

    #[test]
    fn history_stays_until_the_last_entry_that_depends_on_it_is_applied() {
        let mut store = Store::new(0, 1);
        store.apply(&Command::Upgrade(StoreFormat::LATEST));
        for revision in 2..=20 {
            store.apply(&match revision {
                8 => Command::Delete { key: "k".into() },
                _ => Command::Set { key: "k".into(), value: "v".into() },
            });
        }
        let mut reads = HistoricalReads::default();
        for (index, revision, end) in
            [(1, 6, ""), (2, 4, ""), (3, 15, "l"), (4, 12, ""), (5, 0, "l")]
        {
            let range = RangeRequest { revision, range_end: end.into(), ..RangeRequest::default() };
            reads.add(Index(index), &txn(Request::RequestTxn(txn(Request::RequestRange(range)))));
        }
        let compacted = [0, 1, 2, 3, 4].map(|applied| {
            store.drop_history(0, &reads, Index(applied));
            store.compacted().0
        });
        assert_eq!(compacted, [4, 4, 7, 12, 19]);
    }
}
