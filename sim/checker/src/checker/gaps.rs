//! Checks that every gap in the reconstructed log can be explained by an indeterminate write.
//!
//! A response with revision 5 proves that every earlier revision exists. A *gap* is such a revision
//! whose write is not known. It must belong to an *indeterminate* write: one whose response was
//! lost and whose value no read returned. Such a write fits a gap unless it was invoked after that
//! revision already existed, or a read shows that its key did not change at that revision. Each
//! write can fill only one gap.
//!
//! ```text
//!   revision    4         5         6         7
//!            | k1=20 |   gap   | k2=8  |   gap   | ...
//!                ^         \              |
//!   read of k1 = 20 at      \             |   indeterminate: set k1=21   fits neither: k1 stayed 20
//!   point 8 ----+            +------------+-- indeterminate: set k3=5    fits the first gap
//! ```
//!
//! This check detects a write that took effect twice, even with the same value: the duplicate
//! occupies a second revision, for which no write is left. Filling all gaps at once is a matching
//! problem in a bipartite graph, which is solved with augmenting paths (Kuhn 1955).

use std::collections::BTreeMap;

use crate::history::{CallResult, ClientCall, ClientHistory, WorkloadKey};
use mokv::types::Revision;

use super::log::{WriteLog, effect};
use super::revisions::LinearizationPoints;
use super::{AnomalyKind, HistoryAnomaly};

/// Upper limit for the number of gaps times the number of indeterminate writes. Above it, the check
/// is skipped because it would take too long. A run in which a tenth of 5,000 writes are
/// indeterminate stays below this limit.
const MAX_PAIRS: usize = 1_000_000;

/// Checks that each gap can be assigned its own indeterminate write.
pub(super) fn check(
    history: &ClientHistory,
    log: &WriteLog,
    points: &LinearizationPoints,
) -> Result<(), HistoryAnomaly> {
    let gaps: Vec<_> = log.gaps().collect();
    let indeterminate = indeterminate_writes(history, log, points);
    let indeterminate_count = indeterminate.values().map(Vec::len).sum();
    if gaps.len() * indeterminate_count > MAX_PAIRS {
        return Ok(());
    }

    let observed = LastObserved::of(history, log, points, &indeterminate);
    let fitting = gaps.iter().map(|gap| {
        fitting_writes(*gap, *gap < history.upgraded_at, &indeterminate, log, &observed)
    });
    let mut matching = GapMatching::new(fitting.collect(), indeterminate_count);

    for (at, gap) in gaps.iter().enumerate() {
        if !matching.fill(at) {
            let what = format!(
                "revision {gap} exists, but no write of unknown outcome can have it without \
                 leaving an earlier revision without a write"
            );
            let witness = first_at_or_after(history, points, *gap);
            let adjacent_writes =
                [gap.0 - 1, gap.0 + 1].into_iter().filter_map(|at| log.write_of(Revision(at)));
            let ids = witness.into_iter().chain(adjacent_writes).collect();
            return Err(HistoryAnomaly::new(AnomalyKind::Numbering, what, history, ids));
        }
    }
    Ok(())
}

/// The indeterminate writes, grouped by key. Transactions have no single key and are under `None`.
type IndeterminateWrites = BTreeMap<Option<WorkloadKey>, Vec<IndeterminateWrite>>;

/// A write that may have taken effect, but is not known to have.
struct IndeterminateWrite {
    /// The index of this write among all indeterminate writes.
    number: usize,
    /// The highest revision that was known to exist when the write was invoked. The write can only
    /// have a higher one.
    floor: Revision,
    invoked_us: u64,
    is_delete: bool,
}

/// Returns the indeterminate writes of each key in invocation order, which also sorts them by
/// `floor`.
fn indeterminate_writes(
    history: &ClientHistory,
    log: &WriteLog,
    points: &LinearizationPoints,
) -> IndeterminateWrites {
    let mut indeterminate = IndeterminateWrites::new();
    let mut number = 0;
    for (id, operation) in history.operations.iter().enumerate() {
        let effect = effect(&operation.call);
        let is_delete = effect.is_some_and(|(_, after)| after.is_none());
        if operation.may_have_written() && log.revision_of(id).is_none() {
            let floor = points.floors[id];
            let invoked_us = operation.invoked_us;
            let write = IndeterminateWrite { number, floor, invoked_us, is_delete };
            indeterminate.entry(effect.map(|(key, _)| key)).or_default().push(write);
            number += 1;
        }
    }
    indeterminate
}

/// Returns the numbers of the indeterminate writes that could have the revision `gap`.
///
/// `every_delete_has_revision` is true for gaps before the format upgrade, where even a delete of a
/// missing key consumed a revision.
fn fitting_writes(
    gap: Revision,
    every_delete_has_revision: bool,
    indeterminate: &IndeterminateWrites,
    log: &WriteLog,
    observed: &LastObserved,
) -> Vec<usize> {
    let mut fitting = Vec::new();
    for (key, writes) in indeterminate {
        let invoked_before = writes.iter().take_while(|write| write.floor < gap);
        let Some(key) = key else {
            fitting.extend(invoked_before.map(|write| write.number));
            continue;
        };

        let before = (*key, log.last_write(*key, gap).unwrap_or_default());
        let is_observed_after_gap =
            |until: &BTreeMap<_, _>| until.get(&before).is_some_and(|at| *at >= gap);
        let has_value = is_observed_after_gap(&observed.present);
        let is_absent = is_observed_after_gap(&observed.absent);

        // A delete consumes a revision only if the key exists, which requires that the last known
        // write of the key was a set, or that an indeterminate set came before.
        let is_indeterminate_set =
            |write: &IndeterminateWrite| !write.is_delete && write.floor < gap;
        let may_exist = log.is_set_before(*key, gap) || writes.iter().any(is_indeterminate_set);
        let free = invoked_before.filter(|write| match write.is_delete {
            true => !has_value && (every_delete_has_revision || may_exist && !is_absent),
            false => !has_value && !is_absent,
        });
        fitting.extend(free.map(|write| write.number));
    }
    fitting
}

/// Records how long each known write stayed visible: maps its key and revision to the latest
/// linearization point at which a read still observed its effect. No other write of that key can
/// lie in between. Revision 0 stands for the initial, empty map.
#[derive(Default)]
struct LastObserved {
    /// The last point at which a read returned the value of a `Set`.
    present: BTreeMap<(WorkloadKey, Revision), Revision>,
    /// The last point at which a read found the key missing after a delete, or since the start.
    /// Reads that another delete could explain are left out.
    absent: BTreeMap<(WorkloadKey, Revision), Revision>,
}

impl LastObserved {
    fn of(
        history: &ClientHistory,
        log: &WriteLog,
        points: &LinearizationPoints,
        indeterminate: &IndeterminateWrites,
    ) -> LastObserved {
        let mut observed = LastObserved::default();
        let ceilings = PointUpperBounds::of(history, log);
        for (id, operation) in history.operations.iter().enumerate() {
            let (Some(point), Some((completed_us, answer))) =
                (points.earliest[id], operation.completion())
            else {
                continue;
            };
            let mut observe = |key: WorkloadKey, found: Option<Revision>| match found {
                Some(set) => extend_observation(&mut observed.present, (key, set), point),
                None => {
                    let by_indeterminate_delete =
                        indeterminate.get(&Some(key)).is_some_and(|writes| {
                            writes
                                .iter()
                                .any(|write| write.is_delete && write.invoked_us <= completed_us)
                        });
                    let next = log.next_write(key, point);
                    let by_later_write =
                        next.is_some_and(|next| next < ceilings.for_completion(completed_us));
                    if !by_indeterminate_delete && !by_later_write {
                        let since = log.last_write(key, Revision(point.0 + 1)).unwrap_or_default();
                        extend_observation(&mut observed.absent, (key, since), point);
                    }
                }
            };

            if let CallResult::Listed(listed) = answer {
                log.keys().for_each(|key| observe(key, listed.get(&key).map(|(_, set)| *set)));
            } else if let (ClientCall::Get { key }, CallResult::Read(found)) =
                (&operation.call, answer)
            {
                observe(*key, found.map(|(_, set)| set));
            }
        }
        observed
    }
}

/// Records that the effect of `write` was still visible at `point`.
fn extend_observation(
    until: &mut BTreeMap<(WorkloadKey, Revision), Revision>,
    write: (WorkloadKey, Revision),
    point: Revision,
) {
    let until = until.entry(write).or_insert(point);
    *until = point.max(*until);
}

/// Upper bounds for linearization points: an operation must take effect before every write that was
/// invoked after the operation completed.
struct PointUpperBounds {
    /// One element for each write with a known revision, sorted by time: its invocation time, and
    /// the lowest revision among all writes invoked at that time or later.
    least_from: Vec<(u64, Revision)>,
}

impl PointUpperBounds {
    fn of(history: &ClientHistory, log: &WriteLog) -> PointUpperBounds {
        let operations = history.operations.iter().enumerate();
        let known = operations.filter_map(|(id, op)| Some((op.invoked_us, log.revision_of(id)?)));
        let mut least_from: Vec<_> = known.collect();
        for at in (1..least_from.len()).rev() {
            least_from[at - 1].1 = least_from[at - 1].1.min(least_from[at].1);
        }
        PointUpperBounds { least_from }
    }

    /// Returns the lowest revision among the writes that were invoked after `completed_us`.
    fn for_completion(&self, completed_us: u64) -> Revision {
        let after = self.least_from.partition_point(|(invoked_us, _)| *invoked_us <= completed_us);
        self.least_from.get(after).map_or(Revision(u64::MAX), |(_, revision)| *revision)
    }
}

/// Returns the operation with the earliest linearization point at or after `gap`. That operation
/// proves that the revision exists.
fn first_at_or_after(
    history: &ClientHistory,
    points: &LinearizationPoints,
    gap: Revision,
) -> Option<usize> {
    let candidates =
        (0..history.operations.len()).filter_map(|id| Some((points.earliest[id]?, id)));
    candidates.filter(|(point, _)| *point >= gap).min().map(|(_, id)| id)
}

/// A bipartite matching that assigns indeterminate writes to gaps.
struct GapMatching {
    /// For every gap, the writes that fit it.
    fitting: Vec<Vec<usize>>,
    /// For every write, the gap that it fills.
    filled: Vec<Option<usize>>,
    /// For every gap, the write that fills it.
    filler: Vec<Option<usize>>,
}

impl GapMatching {
    fn new(fitting: Vec<Vec<usize>>, writes: usize) -> GapMatching {
        let filler = vec![None; fitting.len()];
        GapMatching { fitting, filled: vec![None; writes], filler }
    }

    /// Assigns a write to `gap`, and reassigns the writes of other gaps if necessary. Returns false
    /// if no assignment exists.
    fn fill(&mut self, gap: usize) -> bool {
        // Breadth-first search for an augmenting path. Maps each visited write to the gap that it
        // would move to.
        let mut would_fill: BTreeMap<usize, usize> = BTreeMap::new();
        let mut waiting = vec![gap];
        let mut next = 0;
        while let Some(&unfilled) = waiting.get(next) {
            next += 1;
            for &write in &self.fitting[unfilled] {
                if would_fill.contains_key(&write) {
                    continue;
                }
                would_fill.insert(write, unfilled);
                match self.filled[write] {
                    Some(other) => waiting.push(other),
                    None => {
                        self.reassign(write, &would_fill);
                        return true;
                    }
                }
            }
        }
        false
    }

    /// Applies the augmenting path that ends in the unassigned `write`. Each write on the path
    /// moves to its gap in `would_fill`, which frees the previous write of that gap for the next
    /// move.
    fn reassign(&mut self, mut write: usize, would_fill: &BTreeMap<usize, usize>) {
        loop {
            let gap = would_fill[&write];
            self.filled[write] = Some(gap);
            match self.filler[gap].replace(write) {
                Some(other) => write = other,
                None => return,
            }
        }
    }
}
