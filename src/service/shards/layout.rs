//! Divides connections and keys among the executors, which are the server's threads.
//!
//! The first executor runs the *service*, which has the store and executes the calls. The others
//! are *workers*. Each key has one *owner*, which looks it up for reads of single keys. A worker
//! keeps a copy of the keys that it owns, called its *shard*.

use std::hash::BuildHasher;
use std::ops::Range;

use foldhash::quality::FixedState;

use crate::service::call_id::SERVICE_EXECUTOR;

/// With at least this many executors (threads), the first one, which has the store, handles no
/// client connections and no share of the single-key reads. That leaves it free to order and apply
/// writes. With fewer executors, such a dedicated thread would be underused.
const DEDICATED_FROM: usize = 4;

/// The roles of a server's executors.
#[derive(Clone, Copy, Debug)]
pub struct ExecutorLayout {
    /// The number of executors, at least one.
    pub executors: usize,
}

impl ExecutorLayout {
    /// Returns the executors other than the service's.
    #[must_use]
    pub fn workers(self) -> Range<usize> {
        SERVICE_EXECUTOR + 1..self.executors
    }

    /// Returns the indexes of the threads that handle client connections and look up single-key
    /// reads. With enough threads, the first is left out, so that it is free to apply writes.
    #[must_use]
    pub fn serving(self) -> Range<usize> {
        if self.executors < DEDICATED_FROM { 0..self.executors } else { self.workers() }
    }

    /// Returns the executor that looks up `key` for reads of single keys.
    #[must_use]
    pub fn owner(self, key: &[u8]) -> usize {
        let owners = self.serving();
        let hash = FixedState::default().hash_one(key) as u32;
        owners.start + hash as usize % owners.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_spread_evenly_and_the_first_of_four_executors_has_none() {
        let percentages = |executors| {
            let mut counts = vec![0; executors];
            for number in 0..100_000 {
                counts[ExecutorLayout { executors }
                    .owner(format!("/pods/{number:09}").as_bytes())] += 1;
            }
            Vec::from_iter(counts.iter().map(|count| (count + 2_500) / 5_000 * 5))
        };

        assert_eq!(percentages(3), [35, 35, 35]);
        assert_eq!(percentages(4), [0, 35, 35, 35]);
        assert_eq!(percentages(5), [0, 25, 25, 25, 25]);
    }
}
