//! Visits the keys of a range in steps, for callers that sum or search them and keep no versions.

use super::meter::VISIT_BYTES;
use super::range::upper_bound;
use super::{Store, StoreError, Version};
use crate::types::Revision;

/// The keys that are left to visit. A scan pins nothing, so it needs no end.
#[derive(Debug)]
pub struct Scan {
    /// The first key that was not visited.
    pub next: Vec<u8>,
    /// The end of the range, or a zero byte if it has none.
    pub range_end: Vec<u8>,
    /// With `None`, each step reads the present of its own time.
    pub revision: Option<Revision>,
    /// The most times that the visitor reads each byte of a key.
    pub passes: usize,
}

impl Store {
    /// Passes the next keys to `visit`, for about `max_work`. Returns true at the end of the range. If
    /// `visit` returns false, the step ends, and that key stays the next one.
    ///
    /// # Errors
    /// When the revision is not kept or does not exist yet.
    pub fn scan(
        &self,
        scan: &mut Scan,
        max_work: usize,
        mut visit: impl FnMut(&Version) -> bool,
    ) -> Result<bool, StoreError> {
        scan.revision.map(|revision| self.check_revision(revision)).transpose()?;
        let revision = scan.revision.unwrap_or(self.revision);
        // A comparison with the end loads the version, so it comes after the prefetch.
        let end = upper_bound(&scan.range_end);
        let keys = self
            .prefetched(self.order().range_at(&scan.next, None, revision), revision)
            .take_while(|newest| end.is_none_or(|end| newest.key() < end));
        let mut declined = None;
        let paused = self.work.walk(keys, self.work.after(max_work), |newest| {
            self.work.charge(newest.key().len() * scan.passes / VISIT_BYTES);
            declined = self.at(newest, revision).filter(|version| !visit(version));
            declined.is_none()
        });
        let Some(next) = paused.or(declined).map(|it| it.key().to_vec()) else { return Ok(true) };
        scan.next = next;
        Ok(false)
    }
}
