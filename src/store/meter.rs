//! Counts the work of the store where it is done.
//!
//! The count differs between members, because each frees old versions at its own pace. It decides
//! when a command or a read pauses, and never what they return.
//!
//! The log has requests, so a costly one would stall all members at once, and again at each replay.
//! Iterators and comparisons therefore charge the meter. Apply pauses by it, also within the compares,
//! reads and deletes of a transaction, and readers see the last whole revision meanwhile. Calls outside
//! the log pause in the same way, and a stream frees a large state over several turns.
//! `service/tests/cost.rs` compares the meter with the real steps.
//!
//! A few steps are bounded by a limit instead: decoding a request, encoding the response to a
//! transaction or a list of leases, and the check of rights (`auth/rights.rs`).

use std::cell::Cell;
use std::cmp::Ordering;

/// Copying this many bytes counts as visiting a key.
pub(super) const VISIT_BYTES: usize = 512;
/// Testing this many keys of a request against a range takes about as long as visiting a key.
pub(super) const TESTED_KEYS: usize = 16;
/// Comparing this many bytes counts as visiting a key.
pub(super) const COMPARED_BYTES: usize = 4 << 10;

/// The work so far. A unit is the visit of a key.
#[derive(Debug, Default)]
pub(super) struct Meter(Cell<u64>);

impl Meter {
    pub(super) fn total(&self) -> u64 {
        self.0.get()
    }

    pub(super) fn charge(&self, units: usize) {
        self.0.set(self.total() + units as u64);
    }

    /// Returns the total after `units` more.
    pub(super) fn after(&self, units: usize) -> u64 {
        self.total().saturating_add(units as u64)
    }

    /// Returns the work that is left before the total reaches `until`.
    pub(super) fn left(&self, until: u64) -> usize {
        until.saturating_sub(self.total()) as usize
    }

    /// Compares two byte strings, and charges for their common prefix.
    pub(super) fn compare(&self, one: &[u8], other: &[u8]) -> Ordering {
        let pairs =
            one.as_chunks::<COMPARED_BYTES>().0.iter().zip(other.as_chunks::<COMPARED_BYTES>().0);
        let equal = pairs.take_while(|(one, other)| one == other).count();
        self.charge(equal);
        one[equal * COMPARED_BYTES..].cmp(&other[equal * COMPARED_BYTES..])
    }

    /// Visits elements for a unit each, until `visit` returns false. Once the total has reached
    /// `until`, it pauses and returns the next element. It always visits the first one.
    pub(super) fn walk<T>(
        &self,
        elements: impl Iterator<Item = T>,
        until: u64,
        mut visit: impl FnMut(T) -> bool,
    ) -> Option<T> {
        for (visited, element) in elements.enumerate() {
            if visited > 0 && self.total() >= until {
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
