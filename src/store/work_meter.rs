//! Counts the work that the store does, so that long commands and reads can pause and let other
//! tasks run.
//!
//! The count differs between members, because each frees old versions at its own pace. It may
//! therefore decide when a command or a read pauses, but never what it returns.
//!
//! The log contains requests, not their effects, so one expensive request would stall all members
//! at once, and again on every replay. To prevent that, iterators and comparisons *charge* this
//! meter, which means that they add their cost to its total. The caller passes the total at which
//! to pause as `pause_at`. A command then pauses even within the compares, reads and deletes of a
//! transaction. Readers see the last complete revision in the meantime.
//!
//! Reads outside the log pause in the same way, and a client's stream also frees a large state in
//! several steps. `service/tests/cost.rs` compares the meter with the work actually done.
//!
//! A few steps cannot pause, and are bounded by size limits instead: decoding a request, encoding
//! the response to a transaction or a list of leases, and checking permissions
//! (`auth/permissions.rs`).

use std::cell::Cell;
use std::cmp::Ordering;

/// Copying this many bytes costs one work unit, the same as visiting a key.
pub(super) const VISIT_BYTES: usize = 512;
/// Testing this many keys or ranges against a range costs one work unit, the same as visiting a
/// key.
pub(super) const KEY_TESTS_PER_UNIT: usize = 16;
/// Comparing this many bytes costs one work unit, the same as visiting a key.
pub(super) const COMPARED_BYTES_PER_UNIT: usize = 4 << 10;

/// A running total of the work that the store has done. One unit is the cost of visiting one key.
#[derive(Debug, Default)]
pub(super) struct WorkMeter(Cell<u64>);

impl WorkMeter {
    pub(super) fn total(&self) -> u64 {
        self.0.get()
    }

    pub(super) fn charge(&self, units: usize) {
        self.0.set(self.total() + units as u64);
    }

    /// Returns what the total will be after `units` more work. Callers use it as the point at which
    /// to pause.
    pub(super) fn after(&self, units: usize) -> u64 {
        self.total().saturating_add(units as u64)
    }

    /// Returns the work that is left before the total reaches `pause_at`.
    pub(super) fn remaining(&self, pause_at: u64) -> usize {
        pause_at.saturating_sub(self.total()) as usize
    }

    /// Compares two byte strings, and charges the meter for the length of their common prefix.
    pub(super) fn compare(&self, one: &[u8], other: &[u8]) -> Ordering {
        let pairs = one
            .as_chunks::<COMPARED_BYTES_PER_UNIT>()
            .0
            .iter()
            .zip(other.as_chunks::<COMPARED_BYTES_PER_UNIT>().0);
        let equal = pairs.take_while(|(one, other)| one == other).count();
        self.charge(equal);
        one[equal * COMPARED_BYTES_PER_UNIT..].cmp(&other[equal * COMPARED_BYTES_PER_UNIT..])
    }

    /// Calls `visit` on each element until it returns false, and adds one unit of work per element.
    /// If the total work reaches `pause_at` first, returns the first unvisited element, so that the
    /// caller can yield and continue there later. The first element is always visited, which
    /// guarantees progress.
    pub(super) fn walk<T>(
        &self,
        elements: impl Iterator<Item = T>,
        pause_at: u64,
        mut visit: impl FnMut(T) -> bool,
    ) -> Option<T> {
        for (visited, element) in elements.enumerate() {
            if visited > 0 && self.total() >= pause_at {
                return Some(element);
            }
            self.charge(1);
            if !visit(element) {
                break;
            }
        }
        None
    }
}
