//! Checks that restores and forced recoveries lose no data unintentionally: only the operator
//! deletes the last copy of acknowledged data, and a restore is never ignored.
//!
//! A server cannot rely on what other machines will keep. So it may delete a log only if another
//! directory on its own disk durably has all committed entries of that log.

use super::{ClusterPoint, ClusterRecords, CoveragePoint, InvariantChecker, id_of_copy};
use crate::disk::{LogDeletion, LogTip};
use crate::violation::CheckedProperty;
use mokv::storage::ServerIdentity;
use mokv::types::{Index, NodeId};

impl InvariantChecker {
    /// Returns the point in its cluster's history at which a log on disk ends, or `None` if no
    /// server of that cluster has run.
    pub(crate) fn point(&self, LogTip { cluster, index, term }: LogTip) -> Option<ClusterPoint> {
        Some(ClusterPoint {
            cluster: self.find(cluster).or(self.find(id_of_copy(cluster)))?,
            index,
            term,
        })
    }

    /// Checks the deletion of a log or snapshot file on host `at`: another directory on that disk
    /// must still have all of its committed entries.
    pub(crate) fn on_deletion(
        &mut self,
        at: usize,
        LogDeletion { path, lost, kept }: &LogDeletion,
    ) {
        let Some(lost) = self.point(*lost) else { return };
        let committed = self.committed_in(lost);
        let source = self.source_of(lost.cluster);
        let covers = |kept: ClusterPoint| match kept.cluster == lost.cluster {
            true => self.committed_in(kept) >= committed,
            // A restored copy that has nothing beyond its initial snapshot is covered by any other
            // copy of the same source.
            false => {
                committed == Index(1) && source.is_some() && self.source_of(kept.cluster) == source
            }
        };

        if committed == Index(0) || kept.iter().filter_map(|log| self.point(*log)).any(covers) {
            return self.counts.add(CoveragePoint::DeletedCopy);
        }
        let detail =
            format!("n{} deletes {path} with {committed} entries, and keeps {kept:?}", at + 1);
        self.report(CheckedProperty::LastCopy, detail);
    }

    /// Checks that member `id` is fenced only after a forced recovery of its own cluster. Only the
    /// cluster that results from such a recovery has the member's acknowledged writes, except those
    /// that the operator chose to lose.
    pub(crate) fn on_fenced(&mut self, id: NodeId) {
        self.counts.add(CoveragePoint::Fenced);
        if !self
            .records(self.cluster_index_of(id))
            .id
            .is_some_and(|cluster| self.forced.contains(&cluster))
        {
            let detail = format!("{id} is fenced by a cluster that lacks its acknowledged writes");
            self.report(CheckedProperty::Fencing, detail);
        }
    }

    /// Checks that a server that starts in a directory with the restore `origin` actually uses the
    /// restored data.
    pub(crate) fn check_restore_is_used(
        &mut self,
        ServerIdentity { node, cluster }: ServerIdentity,
        origin: usize,
    ) {
        let mut sources =
            std::iter::successors(self.source_of(self.cluster_index_of(node)), |point| {
                self.source_of(point.cluster)
            });
        // Search the whole chain of sources, because the same start may also run a forced recovery
        // on the restored data.
        if cluster.is_none() || !sources.any(|source| Some(source) == self.origins[origin].source) {
            self.report(
                CheckedProperty::Restore,
                format!("{node} starts without its restored data"),
            );
        }
    }

    /// Records that the data directory of server `id` is copied, for a forced recovery on another
    /// machine.
    pub(crate) fn on_directory_copied(&mut self, id: NodeId) {
        self.copied
            .insert(id, self.records(self.cluster_index_of(id)).durability.last_durable_index(id));
    }

    /// Checks that a forced recovery from `point` keeps all entries that server `id` had stored.
    pub(super) fn check_forced(&mut self, id: NodeId, point: ClusterPoint) {
        let stored = self.records(point.cluster).durability.last_durable_index(id);
        let stored = self.copied.get(&id).map_or(stored, |copied| stored.min(*copied));
        if point.index < stored {
            let detail = format!("{id} had {stored} entries, and is forced with {}", point.index);
            self.report(CheckedProperty::Durability, detail);
        }
    }

    fn source_of(&self, cluster: usize) -> Option<ClusterPoint> {
        self.origins[self.records(cluster).origin].source
    }

    /// Returns the index of the last committed entry in the log that ends at the given point.
    fn committed_in(&self, ClusterPoint { cluster, index, term }: ClusterPoint) -> Index {
        let ClusterRecords { log_matching, state_machine, .. } = self.records(cluster);
        let logged =
            log_matching.up_to(index, term).into_iter().map(|entry| (entry.index(), entry.term()));
        let first = self.source_of(cluster).map_or(Index(0), |_| Index(1));
        let committed = logged
            .chain([(index, term)])
            .filter(|position| state_machine.was_applied(position.0, position.1));
        committed.map(|(index, _)| index).max().unwrap_or(first)
    }
}
