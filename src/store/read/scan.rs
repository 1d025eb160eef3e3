//! Visits the keys of a range incrementally, for callers that aggregate or search them and do not
//! keep the versions.
//!
//! Each call does a limited amount of *work*, whose unit is one visited key, so that writes can
//! continue between the calls.

use super::range::upper_bound;
use crate::store::work_meter::VISIT_BYTES;
use crate::store::{Store, StoreError, Version};
use crate::types::Revision;

/// The position of an incremental scan over a range. A scan does not keep old versions from being
/// freed, so it needs no cleanup and can simply be dropped.
#[derive(Debug)]
pub struct RangeScan {
    /// The first key that was not visited.
    pub next: Vec<u8>,
    /// The end of the range, or a zero byte if it has none.
    pub range_end: Vec<u8>,
    /// The revision to read at. With `None`, each step reads the revision that is current at that
    /// step.
    pub revision: Option<Revision>,
    /// The maximum number of times that the `visit` callback reads each byte of a key. The scan
    /// estimates the callback's cost from it, so that one step stays within its work limit even
    /// with long keys.
    pub passes: usize,
}

impl Store {
    /// Calls `visit` for the next keys, for about `max_work`. Returns true at the end of the range.
    /// If `visit` returns false, this step ends, and the next step begins with the same key.
    ///
    /// # Errors
    /// When the revision is compacted or does not exist yet.
    pub fn scan(
        &self,
        scan: &mut RangeScan,
        max_work: usize,
        mut visit: impl FnMut(&Version) -> bool,
    ) -> Result<bool, StoreError> {
        if let Some(revision) = scan.revision {
            self.check_revision(revision)?;
        }
        let revision = scan.revision.unwrap_or(self.revision);

        // Test for the end of the range only after `prefetched`, and not in the index. The
        // comparison loads the version from memory, which would be a cache miss before the
        // prefetch.
        let end = upper_bound(&scan.range_end);
        let keys = self
            .prefetched(self.sorted_index().range_at(&scan.next, None, revision), revision)
            .take_while(|newest| end.is_none_or(|end| newest.key() < end));

        let mut declined = None;
        let paused = self.work.walk(keys, self.work.after(max_work), |newest| {
            self.work.charge(newest.key().len() * scan.passes / VISIT_BYTES);
            declined = self.version_at(newest, revision).filter(|version| !visit(version));
            declined.is_none()
        });

        let Some(next) = paused.or(declined).map(|version| version.key().to_vec()) else {
            return Ok(true);
        };
        scan.next = next;
        Ok(false)
    }
}
