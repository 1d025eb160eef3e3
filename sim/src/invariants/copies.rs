//! Only the operator deletes the last copy of acknowledged data, and a restore is never ignored.
//!
//! A server cannot know what other disks will hold. So it may delete a log only if another folder of its
//! own disk durably has all committed entries of that log.

use super::{Point, Records, Seen, Watch, of_copy};
use crate::disk::{Deletion, Holding};
use crate::violation::Property;
use mokv::storage::Identity;
use mokv::types::{Index, NodeId};

impl Watch {
    /// Returns the state of a log, unless no server of its cluster has run.
    pub(crate) fn point(&self, Holding { cluster, index, term }: Holding) -> Option<Point> {
        Some(Point { cluster: self.find(cluster).or(self.find(of_copy(cluster)))?, index, term })
    }

    /// Checks a deletion by a program on a machine.
    pub(crate) fn deletes(&mut self, at: usize, Deletion { path, lost, kept }: &Deletion) {
        let Some(lost) = self.point(*lost) else { return };
        let committed = self.committed_in(lost);
        let source = self.source_of(lost.cluster);
        let covers = |kept: Point| match kept.cluster == lost.cluster {
            true => self.committed_in(kept) >= committed,
            // Restored copies have the same state.
            false => {
                committed == Index(1) && source.is_some() && self.source_of(kept.cluster) == source
            }
        };
        if committed == Index(0) || kept.iter().filter_map(|it| self.point(*it)).any(covers) {
            return self.counts.add(Seen::DeletedCopy);
        }
        let detail =
            format!("n{} deletes {path} with {committed} entries, and keeps {kept:?}", at + 1);
        self.report(Property::LastCopy, detail);
    }

    /// Checks a member that stops for another cluster. Only one that was forced from its own has its acknowledged
    /// writes, up to those that the operator has given up.
    pub(crate) fn is_fenced(&mut self, id: NodeId) {
        self.counts.add(Seen::Superseded);
        if !self.records(self.home_of(id)).id.is_some_and(|it| self.forced.contains(&it)) {
            let detail = format!("{id} is fenced by a cluster that lacks its acknowledged writes");
            self.report(Property::Succession, detail);
        }
    }

    /// Checks a server that starts in a directory with the restore `genesis`.
    pub(crate) fn uses_restore(&mut self, Identity { node, cluster }: Identity, genesis: usize) {
        let mut sources = std::iter::successors(self.source_of(self.home_of(node)), |point| {
            self.source_of(point.cluster)
        });
        // It may be forced in the same start.
        if cluster.is_none() || !sources.any(|it| Some(it) == self.geneses[genesis].source) {
            self.report(Property::Restore, format!("{node} starts without its restored data"));
        }
    }

    /// Notes that the directory of server `id` is copied, to be forced on another machine.
    pub(crate) fn copies(&mut self, id: NodeId) {
        self.copied.insert(id, self.records(self.home_of(id)).durability.last_of(id));
    }

    /// Checks that a cluster which was forced from `point` has all entries that server `id` had stored.
    pub(super) fn check_forced(&mut self, id: NodeId, point: Point) {
        let stored = self.records(point.cluster).durability.last_of(id);
        let stored = self.copied.get(&id).map_or(stored, |copied| stored.min(*copied));
        if point.index < stored {
            let detail = format!("{id} had {stored} entries, and is forced with {}", point.index);
            self.report(Property::Durability, detail);
        }
    }

    fn source_of(&self, cluster: usize) -> Option<Point> {
        self.geneses[self.records(cluster).genesis].source
    }

    /// Returns the last committed entry of a log.
    fn committed_in(&self, Point { cluster, index, term }: Point) -> Index {
        let Records { log_matching, state_machine, .. } = self.records(cluster);
        let logged = log_matching.up_to(index, term).into_iter().map(|it| (it.index(), it.term()));
        let first = self.source_of(cluster).map_or(Index(0), |_| Index(1));
        let committed = logged.chain([(index, term)]).filter(|it| state_machine.has(it.0, it.1));
        committed.map(|(index, _)| index).max().unwrap_or(first)
    }
}
