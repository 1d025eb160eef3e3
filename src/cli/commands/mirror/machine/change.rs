//! Defines a change that the mirror has read from the source, and recognizes the *candidates* of
//! locks and elections among them.

use std::hash::{DefaultHasher, Hasher};

use bytes::Bytes;
use mokv_client::{Event, KeyValue};

use super::settings::MirrorPrefixes;

/// The estimated bytes that a change takes in a request or in memory, in addition to its key and
/// its value.
const OVERHEAD_BYTES: usize = 96;

/// A put or a delete of the source, with the key that it has in the target.
#[derive(Clone, Debug, Default)]
pub(super) struct MirroredChange {
    pub(super) key: Bytes,
    /// `None` deletes the key.
    pub(super) value: Option<Bytes>,
    pub(super) version: i64,
    /// The id of the lease in the source, or 0.
    pub(super) lease: i64,
    /// The source's revision of the event, or of the list that had the key.
    pub(super) revision: u64,
    /// The time at which the event arrived, or `None` for a change from a list.
    pub(super) arrived_ms: Option<u64>,
    /// Set if this put creates a candidate, and so must keep its place in a queue.
    pub(super) rank: Option<CandidateRank>,
}

/// The place of a candidate among those with the same parent.
#[derive(Clone, Copy, Debug)]
pub(super) struct CandidateRank {
    /// The length of the parent, which is the key up to the last slash before the lease id.
    pub(super) parent_bytes: usize,
    pub(super) create_revision: i64,
}

/// Returns a hash of a key's value and version. The ledger stores it instead of the value.
pub(super) fn digest_of(value: &[u8], version: i64) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write_i64(version);
    hasher.write(value);
    hasher.finish()
}

impl MirroredChange {
    /// Converts a key that the source has at `revision`. Returns `None` for a checkpoint.
    pub(super) fn of_pair(
        pair: KeyValue,
        revision: u64,
        prefixes: &MirrorPrefixes,
    ) -> Option<MirroredChange> {
        let KeyValue { key, value, version, lease, create_revision, .. } = pair;
        let key = prefixes.to_target(key)?;
        let rank = candidate_parent_bytes(&key, lease)
            .map(|parent_bytes| CandidateRank { parent_bytes, create_revision });
        let value = Some(value);
        Some(MirroredChange { key, value, version, lease, revision, arrived_ms: None, rank })
    }

    /// Converts an event of the source. Returns `None` for a checkpoint.
    pub(super) fn of_event(
        event: Event,
        now_ms: u64,
        prefixes: &MirrorPrefixes,
    ) -> Option<MirroredChange> {
        let revision = event.revision();
        let is_delete = event.is_delete();
        let put = MirroredChange::of_pair(event.kv?, revision, prefixes)?;

        let change = if is_delete { MirroredChange::delete(put.key) } else { put };
        let rank = change.rank.filter(|rank| rank.create_revision.cast_unsigned() == revision);
        Some(MirroredChange { revision, arrived_ms: Some(now_ms), rank, ..change })
    }

    pub(super) fn delete(key: Bytes) -> MirroredChange {
        MirroredChange { key, ..MirroredChange::default() }
    }

    /// Returns the revision of an event. The changes of one such revision belong in one
    /// transaction.
    pub(super) fn event_revision(&self) -> Option<u64> {
        self.arrived_ms.map(|_| self.revision)
    }

    pub(super) fn digest(&self) -> Option<u64> {
        self.value.as_ref().map(|value| digest_of(value, self.version))
    }

    pub(super) fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Estimates the bytes that this change adds to a transaction. Its key counts twice, because a
    /// compare guards each write.
    pub(super) fn estimated_bytes(&self) -> usize {
        2 * self.key.len() + self.value_bytes() + OVERHEAD_BYTES
    }

    /// Returns the parent and the source's creation revision, if this put creates a candidate.
    pub(super) fn place(&self) -> Option<(&[u8], i64)> {
        self.rank.map(|rank| (&self.key[..rank.parent_bytes], rank.create_revision))
    }
}

/// Returns the length of the parent of `key`, if the key is a candidate. The name of a candidate
/// ends in the id of its own lease, in hex or decimal.
fn candidate_parent_bytes(key: &[u8], lease: i64) -> Option<usize> {
    if lease == 0 {
        return None;
    }

    // Go prints a negative id with a sign, and Java and Rust print its two's complement.
    let magnitude = lease.unsigned_abs();
    let spellings = [format!("{magnitude:x}"), format!("{lease:x}"), magnitude.to_string()];
    let start = spellings.iter().find_map(|id| key.strip_suffix(id.as_bytes()))?;
    Some(start.iter().rposition(|byte| *byte == b'/').unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_candidate_ends_in_the_id_of_its_lease() {
        for (key, lease, parent) in [
            ("shop/leader/2a", 42, Some("shop/leader")),
            ("shop/leader/000000000000002a", 42, Some("shop/leader")),
            ("shop/leader/42", 42, Some("shop/leader")),
            ("shop/leader/-2a", -42, Some("shop/leader")),
            ("shop/leader/ffffffffffffffd6", -42, Some("shop/leader")),
            ("shop/leader/2a", 43, None),
            ("shop/leader/0", 0, None),
        ] {
            let found = candidate_parent_bytes(key.as_bytes(), lease).map(|bytes| &key[..bytes]);
            assert_eq!(found, parent, "{key} {lease}");
        }
    }
}
