//! Finds the names (clients, prefixes or keys) with the highest load, in a table of fixed size.
//!
//! Load has four metrics: calls, bytes, time and errors. When the table is full, only the top rows by each metric are kept. Hundreds of new names arrive between two such evictions, so a name with a hundredth of any metric's total stays in the table.

use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::fast::FixedState;
use hashbrown::HashTable;
use smallvec::SmallVec;

use super::ended::Source;
use crate::service::methods::Method;
use crate::types::UserId;

/// The maximum number of rows in a table.
const MAX_ROWS: usize = 1024;
/// The number of top rows for each metric that survive an eviction.
const KEPT_ROWS: usize = 64;
/// When choosing a row's example call, this many bytes weigh as much as one call.
const CALL_BYTES: f64 = 1024.0;
/// A decaying amount below this value becomes zero. Otherwise the last error would forever account for 100% of all errors.
const MIN_AMOUNT: f64 = 0.05;

/// The four metrics of load: calls, bytes, milliseconds and errors.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(in crate::service) struct Usage(pub(in crate::service) [f64; 4]);

/// The properties of a call that a row can keep as its example.
#[derive(Clone, Copy)]
pub(in crate::service) struct Sample<'a> {
    pub(in crate::service) source: &'a Arc<Source>,
    pub(in crate::service) user: UserId,
    pub(in crate::service) method: Method,
    pub(in crate::service) key: &'a [u8],
    pub(in crate::service) range_end: &'a [u8],
}

#[derive(Default)]
pub(super) struct Table(HashTable<Row>);

/// The load of one name, with an example of the calls that cause it.
pub(super) struct Row {
    pub(super) name: SmallVec<u8, 32>,
    pub(super) usage: Usage,
    source: Arc<Source>,
    user: UserId,
    method: Method,
    key: Vec<u8>,
    range_end: Vec<u8>,
    /// The weight by which the example call leads over all other calls of this row, as in the Boyer-Moore majority vote. The example is replaced when this becomes negative.
    lead: f64,
}

impl Usage {
    pub(super) fn add(&mut self, other: Usage) {
        self.0.iter_mut().zip(other.0).for_each(|(own, other)| *own += other);
    }

    pub(super) fn times(self, factor: f64) -> Usage {
        Usage(self.0.map(|amount| amount * factor))
    }

    pub(super) fn faded(self, factor: f64) -> Usage {
        Usage(self.times(factor).0.map(|amount| if amount < MIN_AMOUNT { 0.0 } else { amount }))
    }

    fn weight(self) -> f64 {
        self.0[0] + self.0[1] / CALL_BYTES
    }
}

impl Table {
    pub(super) fn add(&mut self, name: &[u8], usage: Usage, sample: Sample<'_>) {
        if let Some(row) = self.0.find_mut(hash(name), |row| *row.name == *name) {
            return row.add(usage, sample);
        }
        if self.0.len() == MAX_ROWS {
            let mut rows = Vec::from_iter(self.0.drain());
            keep_leaders(&mut rows, KEPT_ROWS, |row| row.usage);
            rows.into_iter().for_each(|row| self.insert(row));
        }
        let Sample { source, user, method, key, range_end } = sample;
        let source = Arc::clone(source);
        let key = key.to_vec();
        let range_end = range_end.to_vec();
        let name = SmallVec::from(name);
        let lead = usage.weight();
        self.insert(Row { name, usage, source, user, method, key, range_end, lead });
    }

    /// Multiplies all amounts by a factor below 1, and removes the rows whose load has become negligible.
    pub(super) fn fade(&mut self, factor: f64) {
        self.0.retain(|row| {
            row.usage = row.usage.faded(factor);
            row.lead = row.lead * factor;
            row.usage.weight() >= MIN_AMOUNT
        });
    }

    /// Returns a set of rows that includes the top `count` rows by each metric.
    pub(super) fn leaders(&self, count: usize) -> Vec<&Row> {
        let mut rows = Vec::from_iter(&self.0);
        keep_leaders(&mut rows, count, |row| row.usage);
        rows
    }

    fn insert(&mut self, row: Row) {
        self.0.insert_unique(hash(&row.name), row, |row| hash(&row.name));
    }
}

impl Row {
    pub(super) fn example(&self) -> Sample<'_> {
        let Row { source, user, method, key, range_end, .. } = self;
        Sample { source, user: *user, method: *method, key, range_end }
    }

    fn add(&mut self, usage: Usage, sample: Sample<'_>) {
        self.usage.add(usage);
        let is_alike = Arc::ptr_eq(&self.source, sample.source)
            && (self.user, self.method) == (sample.user, sample.method)
            && self.key == sample.key;
        self.lead += if is_alike { usage.weight() } else { -usage.weight() };
        if self.lead < 0.0 {
            self.source = Arc::clone(sample.source);
            self.user = sample.user;
            self.method = sample.method;
            self.lead = -self.lead;
            sample.key.clone_into(&mut self.key);
            sample.range_end.clone_into(&mut self.range_end);
        }
    }
}

/// Hashes a name with a fixed seed. No secret is needed, because collisions cost little in a table of this size.
fn hash(name: &[u8]) -> u64 {
    FixedState::default().hash_one(name)
}

fn keep_leaders<T>(rows: &mut Vec<T>, count: usize, usage: impl Fn(&T) -> Usage) {
    let mut kept = 0;
    for amount in 0..Usage::default().0.len() {
        let rest = &mut rows[kept..];
        if rest.len() > count {
            rest.select_nth_unstable_by(count, |a, b| {
                usage(b).0[amount].total_cmp(&usage(a).0[amount])
            });
        }
        kept += count.min(rest.len());
    }
    rows.truncate(kept);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample<'a>(source: &'a Arc<Source>, key: &'a [u8]) -> Sample<'a> {
        Sample { source, user: UserId::NOBODY, method: Method::Range, key, range_end: &[] }
    }

    #[test]
    fn the_leader_of_each_amount_outlasts_any_number_of_other_names() {
        let mut table = Table::default();
        let source = Arc::default();
        let mut add = |name: &[u8], usage| table.add(name, Usage(usage), sample(&source, &[]));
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
        let leaders = table.leaders(1);
        let names = Vec::from_iter(leaders.iter().map(|row| &row.name[..]));
        assert_eq!(names, [&b"hot"[..], b"large", b"slow", b"failing"]);
        assert_eq!(leaders[0].usage.0[0], 1000.0);
    }

    #[test]
    fn the_example_is_the_call_with_most_of_the_load_and_an_idle_row_fades() {
        let mut table = Table::default();
        let source = Arc::default();
        for number in 0..1000u32 {
            if number % 100 == 0 {
                table.add(b"row", Usage([1.0, 1e6, 0.0, 0.0]), sample(&source, b"large"));
            }
            table.add(b"row", Usage([1.0, 10.0, 0.0, 0.0]), sample(&source, &number.to_le_bytes()));
        }
        assert_eq!(table.leaders(1)[0].example().key, b"large");
        table.fade(1e-9);
        assert!(table.leaders(1).is_empty());
    }
}
