//! Proves from an archive how long deleted keys with a TTL would still have lived, so that
//! `mokv undo` can give them that time after a compaction has dropped their leases.
//!
//! An expired key must never return, so the proof is the earliest time at which the key's lease
//! ends. If that time has not come, the key was deleted by a client, or by a revoke, which an
//! archive cannot tell from a delete.
//!
//! The TTL and the time of a put do not give that time, because a put may keep its lease without
//! renewing it, or may shorten it with `remaining_ttl`. The log has the time that the archiver found
//! after each put, and a base backup has the time that each lease had left. A renewal is in neither,
//! but only makes the lease end later.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::catalog::TimelineCatalog;
use super::layout::BaseBackup;
use super::log::SegmentSlice;
use super::reader::ArchiveReaderHost;
use super::restore_point::UnrestorablePoint;
use crate::backup::leases::left_ms;
use crate::backup::undo::ProvenTtl;
use crate::storage::SnapshotPart;
use crate::types::{Lease, LeaseKind};

/// The margin by which the remaining times in a base backup may be older than the backup's time.
/// They date from the last tick of the lease clock, which is at most a few seconds earlier.
const BASE_MARGIN_MS: u64 = 60_000;

/// Collects the evidence about the leases of some keys, in the order of the revisions.
struct KeyTtlProof<'a> {
    /// The lease that each key had.
    keys: &'a BTreeMap<Bytes, i64>,
    leases: BTreeMap<i64, LeaseEvidence>,
}

#[derive(Clone, Copy, Default)]
struct LeaseEvidence {
    /// `None` if the end of the lease is unknown.
    ttl: Option<ProvenTtl>,
    has_lost_key: bool,
}

impl TimelineCatalog {
    /// Returns the TTLs that the archive proves, by lease id. `keys` has the lease that each key
    /// had at `revision`. The times are those of the bucket's clock, and may have passed.
    ///
    /// # Errors
    /// When the base backup for `revision`, or any part of the log after it, cannot be read.
    pub fn prove_key_ttls(
        &self,
        revision: u64,
        keys: &BTreeMap<Bytes, i64>,
        host: &impl ArchiveReaderHost,
    ) -> Result<BTreeMap<i64, ProvenTtl>, UnrestorablePoint> {
        let earlier = self.bases.iter().rfind(|base| self.can_reach(base, revision));
        let base = earlier.or_else(|| self.bases.iter().find(|base| base.revision > revision));
        let base = base.ok_or_else(|| self.outside_spans_error(revision))?;
        let unreadable = |error| self.unreadable_error(base.revision, error);
        let corrupt = |error| unreadable(self.base_error(base, error));

        let mut proof = KeyTtlProof::new(keys);
        let mut backup = self.open_base(base, host).map_err(unreadable)?;
        for part in backup.parts(host.progress()).map_err(corrupt)? {
            if let SnapshotPart::Leases(leases) = part.map_err(corrupt)? {
                leases.iter().for_each(|lease| proof.add_base_lease(base, lease));
            }
        }

        let (_, last) = self.revisions();
        for slice in self.changes(base.revision + 1, last) {
            proof.add_changes(&slice?);
        }
        Ok(proof.finish())
    }
}

impl<'a> KeyTtlProof<'a> {
    fn new(keys: &'a BTreeMap<Bytes, i64>) -> KeyTtlProof<'a> {
        let leases = keys.values().map(|id| (*id, LeaseEvidence::default())).collect();
        KeyTtlProof { keys, leases }
    }

    fn add_base_lease(&mut self, base: &BaseBackup, lease: &Lease) {
        let Some(evidence) = self.leases.get_mut(&lease.id) else { return };
        let ends_ms = base.time_ms.saturating_add(left_ms(lease));
        let ttl = ProvenTtl { ttl_s: lease.ttl_s, ends_ms: ends_ms.saturating_sub(BASE_MARGIN_MS) };

        evidence.ttl = lease.belongs_to_key().then_some(ttl);
        evidence.has_lost_key = matches!(lease.kind, LeaseKind::Orphaned { .. });
    }

    fn add_changes(&mut self, slice: &SegmentSlice) {
        for change in &slice.changes {
            for event in change.events() {
                if let Some(id) = self.keys.get(&event.key)
                    && let Some(evidence) = self.leases.get_mut(id)
                {
                    evidence.has_lost_key = true;
                }

                // A put with the lease gives it a key, and may have changed its remaining time.
                if let Some(evidence) = self.leases.get_mut(&event.lease) {
                    let ttl_s = slice.leases.get(&event.lease);
                    let ends_ms = slice.key_lease_ends_ms.get(&event.lease);
                    let ttl =
                        ttl_s.zip(ends_ms).map(|(&ttl_s, &ends_ms)| ProvenTtl { ttl_s, ends_ms });
                    *evidence = LeaseEvidence { ttl, has_lost_key: false };
                }
            }
        }
    }

    fn finish(self) -> BTreeMap<i64, ProvenTtl> {
        let orphaned = self.leases.into_iter().filter(|(_, evidence)| evidence.has_lost_key);
        orphaned.filter_map(|(id, evidence)| Some((id, evidence.ttl?))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::archive::{
        ArchiveSegment, ArchiveSegmentHeader, ArchivedRevision, EncodedEvents, KeyValue,
        SegmentContent,
    };
    use crate::types::Revision;

    const ID: i64 = 7;
    const TTL_S: u64 = 600;
    /// The end of the lease according to the base backup.
    const BASE_END_MS: u64 = 1_000_000 + 300_000 - BASE_MARGIN_MS;
    /// The end of the lease according to the log.
    const LOGGED_END_MS: u64 = 2_000_000;

    /// Returns a segment with one revision. Its events are joined by `+`. `-KEY` is a delete, and
    /// `KEY` a put without the lease. `KEY!` is a put with the lease and with its end, and `KEY?`
    /// one whose end the archiver has not recorded.
    fn slice(revision: &str) -> SegmentSlice {
        let event = |text: &str| KeyValue {
            key: text.trim_matches(['-', '!', '?']).to_owned().into(),
            version: (!text.starts_with('-')).into(),
            lease: if text.ends_with(['!', '?']) { ID } else { 0 },
            ..KeyValue::default()
        };
        let encoded = EncodedEvents::from_iter(revision.split('+').map(event)).0;
        let end = revision.contains('!').then_some((ID, LOGGED_END_MS));
        SegmentSlice {
            segment: ArchiveSegment::new(
                ArchiveSegmentHeader::default(),
                &SegmentContent::default(),
            ),
            first_revision: 0,
            changes: vec![ArchivedRevision { time_ms: 0, is_late: false, encoded }],
            leases: BTreeMap::from([(ID, TTL_S)]),
            key_lease_ends_ms: BTreeMap::from_iter(end),
        }
    }

    #[test]
    fn a_ttl_is_proven_only_if_its_lease_has_lost_its_key_and_has_a_known_end() {
        let orphaned = LeaseKind::Orphaned { revision: Revision(3), key_hash: 0 };
        for (in_base, log, expected) in [
            (None, "k! -j+-k", Some(LOGGED_END_MS)),
            (None, "k! -k", Some(LOGGED_END_MS)),
            (None, "k! k", Some(LOGGED_END_MS)),
            (None, "-k k! -j+-k -j", Some(LOGGED_END_MS)),
            (Some(LeaseKind::Key), "-j+-k", Some(BASE_END_MS)),
            (Some(orphaned), "j", Some(BASE_END_MS)),
            // The key was not deleted in the archive.
            (None, "k!", None),
            (Some(orphaned), "k!", None),
            // The end of the lease is unknown.
            (None, "-j+-k", None),
            (Some(LeaseKind::Key), "k? -j+-k", None),
            (Some(LeaseKind::Ordinary), "-j+-k", None),
        ] {
            let keys = BTreeMap::from([(Bytes::from("k"), ID)]);
            let mut proof = KeyTtlProof::new(&keys);
            if let Some(kind) = in_base {
                let base = BaseBackup { time_ms: 1_000_000, ..BaseBackup::default() };
                let lease = Lease { left_ms: Some(300_000), kind, ..Lease::new(ID, TTL_S) };
                proof.add_base_lease(&base, &lease);
            }
            log.split(' ').for_each(|revision| proof.add_changes(&slice(revision)));

            let expected = expected.map(|ends_ms| ProvenTtl { ttl_s: TTL_S, ends_ms });
            assert_eq!(proof.finish().remove(&ID), expected, "{in_base:?} {log}");
        }
    }
}
