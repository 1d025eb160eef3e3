//! Finds the names (clients, prefixes or keys) with the highest load, in a table of fixed size, for
//! the command `mokv top`. The table has a *row* for each name, with its load and one call as an
//! example.
//!
//! Load has four metrics: calls, bytes, time and errors. When the table is full, only the top rows
//! by each metric are kept. Hundreds of new names arrive between two such evictions, so a name with
//! a hundredth of any metric's total stays in the table.

use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use smallvec::SmallVec;

use super::ended::ClientIdentity;
use crate::service::methods::Method;
use crate::types::UserId;

/// The maximum number of rows in a table.
const MAX_ROWS: usize = 1024;
/// When a table of `mokv top` is full, it keeps this many of the highest rows for each metric
/// (calls, bytes, time and errors), and drops the others.
const KEPT_ROWS: usize = 64;
/// When choosing a row's example call, this many bytes weigh as much as one call.
const CALL_BYTES: f64 = 1024.0;
/// A decaying amount below this value becomes zero. Otherwise the last error would forever account
/// for 100% of all errors.
const MIN_AMOUNT: f64 = 0.05;

/// The four metrics of load: calls, bytes, milliseconds and errors.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(in crate::service) struct CallLoad(pub(in crate::service) [f64; 4]);

/// The client, user, method and key of one call. `mokv top` shows such a call with each of its
/// rows, as an example of what causes that load.
#[derive(Clone, Copy)]
pub(in crate::service) struct CallSample<'a> {
    pub(in crate::service) identity: &'a Arc<ClientIdentity>,
    pub(in crate::service) user: UserId,
    pub(in crate::service) method: Method,
    pub(in crate::service) key: &'a [u8],
    pub(in crate::service) range_end: &'a [u8],
}

#[derive(Default)]
pub(super) struct LoadTable(HashTable<LoadRow>);

/// The load of one name, with an example of the calls that cause it.
pub(super) struct LoadRow {
    pub(super) name: SmallVec<u8, 32>,
    pub(super) load: CallLoad,
    identity: Arc<ClientIdentity>,
    user: UserId,
    method: Method,
    key: Vec<u8>,
    range_end: Vec<u8>,
    /// The weight by which the example call leads over all other calls of this row, as in the
    /// Boyer-Moore majority vote. The example is replaced when this becomes negative.
    example_margin: f64,
}

impl CallLoad {
    pub(super) fn add(&mut self, other: CallLoad) {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own += other);
    }

    pub(super) fn scaled(self, factor: f64) -> CallLoad {
        CallLoad(self.0.map(|amount| amount * factor))
    }

    pub(super) fn decayed(self, factor: f64) -> CallLoad {
        CallLoad(self.scaled(factor).0.map(|amount| if amount < MIN_AMOUNT { 0.0 } else { amount }))
    }

    /// Returns the calls and the bytes as one number, measured in calls.
    fn weight(self) -> f64 {
        let [calls, bytes, ..] = self.0;
        calls + bytes / CALL_BYTES
    }
}

impl LoadTable {
    pub(super) fn add(&mut self, name: &[u8], load: CallLoad, sample: CallSample<'_>) {
        if let Some(row) = self.0.find_mut(hash(name), |row| *row.name == *name) {
            return row.add(load, sample);
        }
        if self.0.len() == MAX_ROWS {
            let mut rows = Vec::from_iter(self.0.drain());
            keep_top_rows(&mut rows, KEPT_ROWS, |row| row.load);
            rows.into_iter().for_each(|row| self.insert(row));
        }
        let CallSample { identity, user, method, key, range_end } = sample;
        let identity = Arc::clone(identity);
        let key = key.to_vec();
        let range_end = range_end.to_vec();
        let name = SmallVec::from(name);
        let example_margin = load.weight();
        self.insert(LoadRow { name, load, identity, user, method, key, range_end, example_margin });
    }

    /// Multiplies all amounts by a factor below 1, and removes the rows whose load has become
    /// negligible.
    pub(super) fn decay(&mut self, factor: f64) {
        self.0.retain(|row| {
            row.load = row.load.decayed(factor);
            row.example_margin *= factor;
            row.load.weight() >= MIN_AMOUNT
        });
    }

    /// Returns a set of rows that includes the top `count` rows by each metric.
    pub(super) fn top_rows(&self, count: usize) -> Vec<&LoadRow> {
        let mut rows = Vec::from_iter(&self.0);
        keep_top_rows(&mut rows, count, |row| row.load);
        rows
    }

    fn insert(&mut self, row: LoadRow) {
        self.0.insert_unique(hash(&row.name), row, |row| hash(&row.name));
    }
}

impl LoadRow {
    pub(super) fn example(&self) -> CallSample<'_> {
        let LoadRow { identity, user, method, key, range_end, .. } = self;
        CallSample { identity, user: *user, method: *method, key, range_end }
    }

    /// Adds a call's load to this row of `mokv top`. The row also shows one example call, which
    /// should stand for most of its load. So `sample` replaces that example once calls unlike the
    /// example outweigh those like it (a Boyer-Moore majority vote).
    fn add(&mut self, load: CallLoad, sample: CallSample<'_>) {
        self.load.add(load);
        let is_alike = Arc::ptr_eq(&self.identity, sample.identity)
            && (self.user, self.method) == (sample.user, sample.method)
            && self.key == sample.key;
        self.example_margin += if is_alike { load.weight() } else { -load.weight() };
        if self.example_margin < 0.0 {
            self.identity = Arc::clone(sample.identity);
            self.user = sample.user;
            self.method = sample.method;
            self.example_margin = -self.example_margin;
            sample.key.clone_into(&mut self.key);
            sample.range_end.clone_into(&mut self.range_end);
        }
    }
}

/// Hashes a name with a fixed seed. No secret is needed, because collisions cost little in a table
/// of this size.
fn hash(name: &[u8]) -> u64 {
    FixedState::default().hash_one(name)
}

/// Keeps the top `count` rows by the first metric, then the top `count` of the remaining rows by
/// the second metric, and so on. Drops all other rows.
fn keep_top_rows<T>(rows: &mut Vec<T>, count: usize, load: impl Fn(&T) -> CallLoad) {
    let mut kept = 0;
    for amount in 0..CallLoad::default().0.len() {
        let rest = &mut rows[kept..];
        if rest.len() > count {
            rest.select_nth_unstable_by(count, |a, b| {
                load(b).0[amount].total_cmp(&load(a).0[amount])
            });
        }
        kept += count.min(rest.len());
    }
    rows.truncate(kept);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample<'a>(identity: &'a Arc<ClientIdentity>, key: &'a [u8]) -> CallSample<'a> {
        CallSample { identity, user: UserId::NOBODY, method: Method::Range, key, range_end: &[] }
    }

    #[test]
    fn the_top_row_of_each_metric_outlasts_any_number_of_other_names() {
        let mut table = LoadTable::default();
        let identity = Arc::default();
        let mut add = |name: &[u8], load| table.add(name, CallLoad(load), sample(&identity, &[]));
        add(b"large", [1.0, 1e6, 1.0, 0.0]);
        add(b"slow", [1.0, 10.0, 900.0, 0.0]);
        add(b"failing", [1.0, 10.0, 1.0, 1.0]);
        for number in 0..100_000u32 {
            add(&number.to_le_bytes(), [1.0, 10.0, 1.0, 0.0]);
            if number % 100 == 0 {
                add(b"hot", [1.0, 10.0, 1.0, 0.0]);
            }
        }
        assert!(table.0.len() <= MAX_ROWS);
        let top_rows = table.top_rows(1);
        let names = Vec::from_iter(top_rows.iter().map(|row| &row.name[..]));
        assert_eq!(names, [&b"hot"[..], b"large", b"slow", b"failing"]);
        assert_eq!(top_rows[0].load.0[0], 1000.0);
    }

    #[test]
    fn the_example_is_the_call_with_most_of_the_load_and_an_idle_row_decays() {
        let mut table = LoadTable::default();
        let identity = Arc::default();
        for number in 0..1000u32 {
            if number % 100 == 0 {
                table.add(b"row", CallLoad([1.0, 1e6, 0.0, 0.0]), sample(&identity, b"large"));
            }
            table.add(
                b"row",
                CallLoad([1.0, 10.0, 0.0, 0.0]),
                sample(&identity, &number.to_le_bytes()),
            );
        }
        assert_eq!(table.top_rows(1)[0].example().key, b"large");
        table.decay(1e-9);
        assert!(table.top_rows(1).is_empty());
    }
}
