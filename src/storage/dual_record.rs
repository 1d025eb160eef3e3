//! Stores a small record in two copies in one file, so that neither a crash nor a bad sector loses
//! it.
//!
//! ```text
//!  0                             4096                            8192
//!  +------------------------------+------------------------------+
//!  | copy 0                       | copy 1                       |
//!  +------------------------------+------------------------------+
//!
//!  a copy:
//!  0        4       8      10      12               20
//!  +--------+-------+-------+-------+----------------+------------+
//!  | crc32  | magic | kind  | length| sequence       | payload    |
//!  +--------+-------+-------+-------+----------------+------------+
//!     u32      u32     u16     u16     u64              length bytes
//! ```
//!
//! The checksum covers the bytes from 4 to the payload's end. An update writes copy 0, waits until
//! it is durable, then writes copy 1. The update is complete when copy 1 is durable. Let `n` be the
//! last complete update and `n + 1` one in progress. A crash leaves:
//!
//! | crash                    | copy 0          | copy 1          | read back |
//! |--------------------------|-----------------|-----------------|-----------|
//! | before copy 0 is durable | n, torn or n+1  | n               | n or n+1  |
//! | between the two          | n+1             | n, torn or n+1  | n+1       |
//! | after copy 1 is durable  | n+1             | n+1             | n+1       |
//!
//! A complete update is thus never lost. Corruption of one copy never brings an older value back,
//! because both copies hold the last complete update. An update in progress may or may not survive.
//! Recovery therefore makes the value that it has read durable in both copies before anything
//! depends on it.

use bytes::{BufMut, Bytes, BytesMut};

use super::op::{BLOCK_BYTES, BlockWrite, DiskOp, FileName};

/// The length of a record's file.
pub(super) const DUAL_RECORD_BYTES: u64 = 2 * BLOCK_BYTES as u64;

const MAGIC: u32 = 0x6e77_746b; // "ktwn"
const HEADER_BYTES: usize = 20;
/// A copy fits into a sector of 512 bytes, which most disks write atomically.
const MAX_PAYLOAD_BYTES: usize = 512 - HEADER_BYTES;

/// The kind of a record. It is stored in the header, so that one record cannot be mistaken for
/// another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordKind {
    Identity = 1,
    HardState = 2,
    LogEnd = 3,
}

/// Writes a small record as two copies in one file, and numbers its updates.
#[derive(Clone, Copy, Debug)]
pub(super) struct DualRecord {
    file: FileName,
    kind: RecordKind,
    /// The sequence number of the newest copy. The next update increments it.
    sequence: u64,
}

/// The result of reading both copies.
#[derive(Debug)]
pub(super) struct RecordRead {
    pub(super) record: DualRecord,
    pub(super) payload: Bytes,
    /// The operations that make both copies durable and equal to the newest one. They must run
    /// before anything depends on the payload.
    pub(super) repairs: Vec<DiskOp>,
    /// True if one copy was older than the other, or corrupt.
    pub(super) copies_differed: bool,
}

impl DualRecord {
    /// Creates a record that was never written.
    pub(super) fn new(file: FileName, kind: RecordKind) -> DualRecord {
        DualRecord { file, kind, sequence: 0 }
    }

    /// Returns this writer for use after its file was renamed to `file`.
    pub(super) fn renamed(self, file: FileName) -> DualRecord {
        DualRecord { file, ..self }
    }

    /// Returns the operations that replace the payload in both copies. The new payload is durable
    /// when they are done.
    pub(super) fn update(&mut self, payload: &[u8]) -> Vec<DiskOp> {
        self.sequence += 1;
        let copy = self.encode(payload);
        [0, BLOCK_BYTES as u64]
            .into_iter()
            .map(|at| DiskOp::WriteDurable(BlockWrite::new(self.file, at, vec![copy.clone()])))
            .collect()
    }

    /// Reads a record from its file's bytes. Returns `None` if neither copy is valid.
    pub(super) fn read(file: FileName, kind: RecordKind, bytes: &[u8]) -> Option<RecordRead> {
        let copies = [0, BLOCK_BYTES].map(|at| bytes.get(at..).and_then(|b| decode(kind, b)));
        let copies_differed = copies[0] != copies[1];
        let newest = copies.iter().flatten().max_by_key(|(sequence, _)| *sequence)?.clone();
        let (sequence, payload) = newest.clone();
        let record = DualRecord { file, kind, sequence };

        // Sync the file first, because a valid copy may have been read from the page cache and not
        // be durable.
        let mut repairs = vec![DiskOp::Sync { file }];
        // If the file was truncated, writing both copies in order restores its length.
        let is_truncated = (bytes.len() as u64) < DUAL_RECORD_BYTES;
        for (copy, at) in copies.iter().zip([0, BLOCK_BYTES as u64]) {
            if is_truncated || copy.as_ref() != Some(&newest) {
                let bytes = record.encode(&payload);
                repairs.push(DiskOp::WriteDurable(BlockWrite::new(file, at, vec![bytes])));
            }
        }

        Some(RecordRead { record, payload, repairs, copies_differed })
    }

    /// Returns the number of updates so far.
    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Encodes one copy of the record with the current sequence number.
    pub(super) fn encode(&self, payload: &[u8]) -> Bytes {
        assert!(payload.len() <= MAX_PAYLOAD_BYTES, "a record of {} bytes", payload.len());
        let mut copy = BytesMut::with_capacity(HEADER_BYTES + payload.len());
        copy.put_u32_le(0);
        copy.put_u32_le(MAGIC);
        copy.put_u16_le(self.kind as u16);
        copy.put_u16_le(payload.len() as u16);
        copy.put_u64_le(self.sequence);
        copy.put_slice(payload);
        let crc = crc32fast::hash(&copy[4..]);
        copy[0..4].copy_from_slice(&crc.to_le_bytes());
        copy.freeze()
    }
}

/// Decodes one copy into its sequence number and payload. Returns `None` if it is corrupt or of
/// another kind.
pub(super) fn decode(kind: RecordKind, copy: &[u8]) -> Option<(u64, Bytes)> {
    let header = copy.first_chunk::<HEADER_BYTES>()?;
    let u32_at = |at: usize| u32::from_le_bytes(*header[at..].first_chunk().expect("in header"));
    let u16_at = |at: usize| u16::from_le_bytes(*header[at..].first_chunk().expect("in header"));
    let len = usize::from(u16_at(10));
    let is_header_valid =
        u32_at(4) == MAGIC && u16_at(8) == kind as u16 && len <= MAX_PAYLOAD_BYTES;
    let covered = copy.get(4..HEADER_BYTES + len)?;
    if !is_header_valid || crc32fast::hash(covered) != u32_at(0) {
        return None;
    }
    let sequence = u64::from_le_bytes(*header[12..].first_chunk().expect("in header"));
    Some((sequence, Bytes::copy_from_slice(&copy[HEADER_BYTES..HEADER_BYTES + len])))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILE: FileName = FileName::HardState;

    /// Applies the writes among `ops` to the bytes of a file.
    fn after(mut bytes: Vec<u8>, ops: &[DiskOp]) -> Vec<u8> {
        for op in ops {
            let DiskOp::WriteDurable(write) = op else { continue };
            let mut at = write.offset as usize;
            for part in &write.parts {
                bytes[at..at + part.len()].copy_from_slice(part);
                at += part.len();
            }
        }
        bytes
    }

    fn read(bytes: &[u8]) -> Option<RecordRead> {
        DualRecord::read(FILE, RecordKind::HardState, bytes)
    }

    #[test]
    fn a_half_written_update_is_read_and_repaired() {
        let mut record = DualRecord::new(FILE, RecordKind::HardState);
        let old = after(vec![0; DUAL_RECORD_BYTES as usize], &record.update(b"old"));
        let ops = record.update(b"new");
        let half = after(old.clone(), &ops[..1]);
        let found = read(&half).expect("two sound copies");
        assert_eq!((&found.payload[..], found.copies_differed), (&b"new"[..], true));
        let repaired = after(half, &found.repairs);
        assert_eq!(repaired, after(old, &ops));
        assert!(!read(&repaired).expect("two sound copies").copies_differed);
    }

    #[test]
    fn a_record_survives_one_corrupt_copy_but_not_two() {
        let mut record = DualRecord::new(FILE, RecordKind::HardState);
        let mut bytes = after(vec![0; DUAL_RECORD_BYTES as usize], &record.update(b"old"));
        bytes = after(bytes, &record.update(b"new"));
        bytes[BLOCK_BYTES + 13] ^= 1;
        assert_eq!(&read(&bytes).expect("copy 0 is sound").payload[..], b"new");
        bytes[21] ^= 1;
        assert!(read(&bytes).is_none());
        assert!(read(&[]).is_none());
    }

    #[test]
    fn a_record_of_another_kind_is_rejected() {
        let mut record = DualRecord::new(FILE, RecordKind::Identity);
        let bytes = after(vec![0; DUAL_RECORD_BYTES as usize], &record.update(b"id"));
        assert!(read(&bytes).is_none());
    }

    proptest! {
        #[test]
        fn any_flipped_bit_is_detected(
            payload in proptest::collection::vec(any::<u8>(), 0..MAX_PAYLOAD_BYTES), bit: usize,
        ) {
            let record = DualRecord { file: FILE, kind: RecordKind::HardState, sequence: 9 };
            let mut copy = record.encode(&payload).to_vec();
            prop_assert_eq!(decode(RecordKind::HardState, &copy), Some((9, Bytes::from(payload))));
            let bit = bit % (copy.len() * 8);
            copy[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(decode(RecordKind::HardState, &copy), None);
        }

        #[test]
        fn garbage_is_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            prop_assert_eq!(decode(RecordKind::HardState, &bytes), None);
        }
    }
}
