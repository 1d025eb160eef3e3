//! Executes a restore plan: returns the *snapshot parts* of a backup (its header, batches of key
//! versions, leases, users and footer), compacted to the plan's first revision F.
//!
//! ```text
//!   one pass up to F   finds the version of each key that is live at F
//!   the last pass      returns those, and all changes from F on
//! ```
//!
//! A store assumes that each loaded version from before F is a live key, and never trims it. So
//! deletes and overwritten versions from before F must be filtered out here.

use super::error::BackupError;
use super::limits::fits_limits;
use super::plan::RestorePlan;
use super::scan::LiveKeys;
use super::source::PartReader;
use crate::proto::mvccpb::KeyValue;
use crate::storage::SnapshotPart;
use crate::store::Store;
use crate::types::{HistoryStart, Revision, StoreFormat};

/// An iterator over the parts of a snapshot, from its header to its footer. The caller must read it
/// to the end, because an error may still follow the footer.
pub type SnapshotParts = Box<dyn Iterator<Item = Result<SnapshotPart, BackupError>> + Send>;

/// Filters and adjusts the parts of a source as a restore plan requires.
struct PartSelector {
    source: Box<dyn PartReader + Send>,
    plan: RestorePlan,
    /// The ordinals of the backup's versions that are current at the oldest revision that the
    /// restore keeps. All other versions from before that revision are dropped. The order is
    /// descending, so that each is popped when its version is read.
    live: Vec<u64>,
    /// The number of versions that were read from the source so far.
    position: u64,
}

/// Returns the parts that a plan keeps. Calls `progress` with the number of bytes read so far.
pub(super) fn select(
    mut source: Box<dyn PartReader + Send>,
    plan: RestorePlan,
    progress: impl Fn(u64) + Send + 'static,
) -> Result<SnapshotParts, BackupError> {
    let mut live = Vec::new();
    if plan.compacts {
        live.extend(
            LiveKeys::at(&mut *source, plan.first_revision)?.iter().map(|key| key.position),
        );
        live.sort_unstable_by(|one, other| other.cmp(one));
    }
    source.rewind()?;
    let mut selection = PartSelector { source, plan, live, position: 0 };
    let parts = std::iter::from_fn(move || {
        progress(selection.source.read_bytes());
        selection.next_part().transpose()
    });
    Ok(Box::new(parts.fuse()))
}

impl PartSelector {
    fn next_part(&mut self) -> Result<Option<SnapshotPart>, BackupError> {
        let RestorePlan {
            first_revision: first,
            last_revision: last,
            format,
            compacts,
            drops_claims,
            ..
        } = self.plan;
        while let Some(mut part) = self.source.next_part()? {
            match &mut part {
                SnapshotPart::Header { meta, compacted, keys, .. } => {
                    let start = HistoryStart { format, revision: Revision(first) };
                    // The first store format has no history, so its header has no separate
                    // compacted revision.
                    *compacted = (format > StoreFormat::FIRST).then_some(start);
                    meta.revision = Revision(last);
                    *keys = self.plan.key_count.unwrap_or(*keys);
                }
                SnapshotPart::Items(items) if compacts => self.compact(items)?,
                SnapshotPart::Leases(leases) => leases.retain(|lease| self.plan.keeps_lease(lease)),
                SnapshotPart::Claims(_) if drops_claims => continue,
                SnapshotPart::Footer if !self.live.is_empty() => {
                    return Err(BackupError::FileChanged);
                }
                _ => {}
            }
            return Ok(Some(part));
        }
        Ok(None)
    }

    /// Removes the versions that the plan does not keep. Fails if a version contradicts the earlier
    /// scan, which means that the file has changed since.
    fn compact(&mut self, items: &mut Vec<KeyValue>) -> Result<(), BackupError> {
        let RestorePlan { first_revision: first, last_revision: last, keeps_oversized, .. } =
            self.plan;
        let mut matches_scan = true;
        items.retain(|item| {
            self.position += 1;
            let revision = item.mod_revision.cast_unsigned();
            let is_live = self.live.pop_if(|next| *next == self.position).is_some();

            let is_allowed = keeps_oversized || fits_limits(item);
            matches_scan &= revision <= last && (is_allowed || revision <= first);
            is_allowed && (is_live || revision >= first)
        });
        matches_scan.ok_or(BackupError::FileChanged)
    }
}

/// Returns the store of a member that is restored with these parts.
///
/// # Errors
/// When the source cannot be read again.
pub fn load(parts: SnapshotParts) -> Result<Store, BackupError> {
    let mut store = Store::new(0, usize::MAX);
    for part in parts {
        match part? {
            SnapshotPart::Header { meta, compacted, .. } => {
                store.begin_load(meta.revision, compacted)
            }
            SnapshotPart::Items(items) => store.load(&items),
            SnapshotPart::Leases(leases) => store.load_leases(&leases),
            SnapshotPart::Auth(part) => store.load_auth(part),
            SnapshotPart::Claims(part) => store.load_claims(&part),
            SnapshotPart::Section(part) => store.load_section(part),
            SnapshotPart::Footer => store.finish_load(),
        }
    }
    Ok(store)
}
