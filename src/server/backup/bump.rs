//! Raises the revision of a backup, and compacts it to the new revision.
//!
//! A store takes the versions from before its compacted revision for present keys, and never trims
//! them. So deletes and overwritten versions must not reach the new snapshot.

use std::collections::HashMap;

use super::Backup;
use crate::server::ServeError;
use crate::storage::SnapshotPart;

/// Changes the parts of a backup, in their order.
pub(super) struct Bump {
    revisions: u64,
    /// For each remaining version, true if it is the present value of its key.
    is_present: std::vec::IntoIter<bool>,
}

impl Bump {
    pub(super) fn plan(mut backup: Backup, revisions: u64) -> Result<Bump, ServeError> {
        assert!(revisions > 0, "the new revision has no events");
        let (mut positions, mut is_present) = (HashMap::new(), Vec::new());
        while let Some(part) = backup.next_part()? {
            let SnapshotPart::Items(items) = part else { continue };
            for item in items {
                // A shared key would keep its frame in memory.
                if let Some(older) = positions.insert(item.key.to_vec(), is_present.len()) {
                    is_present[older] = false;
                }
                is_present.push(item.version > 0);
            }
        }
        Ok(Bump { revisions, is_present: is_present.into_iter() })
    }

    pub(super) fn apply(&mut self, part: &mut SnapshotPart) {
        match part {
            SnapshotPart::Header { meta, compacted, .. } => {
                meta.revision.0 += self.revisions;
                // The first format is always compacted to its revision.
                if let Some(compacted) = compacted {
                    compacted.revision = meta.revision;
                }
            }
            SnapshotPart::Items(items) => items.retain(|_| self.is_present.next() == Some(true)),
            SnapshotPart::Leases(_)
            | SnapshotPart::Auth(_)
            | SnapshotPart::Claims(_)
            | SnapshotPart::Footer => {}
        }
    }
}
