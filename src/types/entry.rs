//! Defines the log entry and its only encoding: the same bytes in memory, on the network and on
//! disk.
//!
//! The leader encodes a batch once. Followers verify the leader's checksum and store the bytes
//! unchanged, so every disk has the checksum that the leader computed.
//!
//! ```text
//!  0        4        8                16               24      28   29    32
//!  +--------+--------+----------------+----------------+-------+----+-----+----------------+
//!  | crc32  | length | index          | term           | count |kind|  0  | body ...       |
//!  +--------+--------+----------------+----------------+-------+----+-----+----------------+
//!     u32      u32      u64              u64              u32    u8          length - 32 bytes
//! ```
//!
//! These bytes are the entry's *record*. All integers are little-endian. `length` is that of the
//! whole record. The CRC-32 covers the bytes from 4 to `length`. `count` is the number of commands,
//! from which revisions are computed.

use bytes::{BufMut, Bytes, BytesMut};
use thiserror::Error;

use super::{Index, Term};

/// The size of the header of an encoded entry.
pub const HEADER_BYTES: usize = 32;

/// The maximum size of an encoded entry from a peer or a disk, including its header.
pub const MAX_ENTRY_BYTES: usize = 8 << 20;

/// The maximum overhead of an entry in the log on disk. Each write has one block header, and may
/// contain just one entry.
pub const LOG_HEADER_BYTES: usize = 40;

/// The content of an entry's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EntryKind {
    /// Empty: the first entry of a new leader, which commits those of earlier terms (Raft §8).
    Noop,
    /// A batch of [`Command`](super::Command)s.
    Commands,
    /// A [`Configuration`](super::Configuration).
    Configuration,
}

/// An entry of the replicated log. Clones share its encoded bytes (the record).
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Entry {
    /// The whole record, with a valid header.
    record: Bytes,
}

/// A batch under construction. It becomes an [`Entry`] when the leader assigns its index and term.
#[derive(Debug)]
pub struct EntryBuilder {
    kind: EntryKind,
    count: u32,
    record: BytesMut,
}

/// The reason why bytes are not an entry.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum EntryError {
    /// There are fewer bytes than a header has, or than the header requires.
    #[error("the record is cut short: {have} bytes of {need}")]
    Short {
        /// The number of bytes present.
        have: usize,
        /// The number of bytes required.
        need: usize,
    },
    /// The length is outside the limits.
    #[error("the record has the invalid length {0}, expected 32 to 8388608")]
    Length(u32),
    /// The checksum does not match.
    #[error("the record has the checksum {found:08x}, expected {computed:08x}")]
    Checksum {
        /// The checksum in the record.
        found: u32,
        /// The checksum computed from its bytes.
        computed: u32,
    },
    /// The kind is unknown to this version.
    #[error("the record has the unknown kind {0}")]
    Kind(u8),
}

impl EntryKind {
    fn from_byte(byte: u8) -> Option<EntryKind> {
        match byte {
            0 => Some(EntryKind::Noop),
            1 => Some(EntryKind::Commands),
            2 => Some(EntryKind::Configuration),
            _ => None,
        }
    }
}

impl EntryBuilder {
    /// Creates an empty entry of `kind`, with capacity for `capacity_bytes` of body.
    #[must_use]
    pub fn new(kind: EntryKind, capacity_bytes: usize) -> EntryBuilder {
        let mut record = BytesMut::with_capacity(HEADER_BYTES + capacity_bytes);
        record.put_bytes(0, HEADER_BYTES);
        EntryBuilder { kind, count: 0, record }
    }

    /// Returns the buffer to append the body to. Callers must not change the bytes that it already
    /// contains.
    pub(super) fn body_mut(&mut self) -> &mut BytesMut {
        &mut self.record
    }

    /// Adds `count` to the command count that will be stored in the header.
    pub(super) fn count_commands(&mut self, count: u32) {
        self.count += count;
    }

    /// Returns the body written so far.
    #[must_use]
    pub fn body(&self) -> &[u8] {
        &self.record[HEADER_BYTES..]
    }

    /// Returns the number of commands in the body.
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the size of the record so far, including its header.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.record.len()
    }

    /// Sets the index and term of the entry, and computes its checksum.
    #[must_use]
    pub fn seal(mut self, index: Index, term: Term) -> Entry {
        let len = self.record.len();
        assert!(len <= MAX_ENTRY_BYTES, "an entry of {len} bytes is over the limit");

        self.record[4..8].copy_from_slice(&(len as u32).to_le_bytes());
        self.record[8..16].copy_from_slice(&index.0.to_le_bytes());
        self.record[16..24].copy_from_slice(&term.0.to_le_bytes());
        self.record[24..28].copy_from_slice(&self.count.to_le_bytes());
        self.record[28] = self.kind as u8;

        let crc = crc32fast::hash(&self.record[4..]);
        self.record[0..4].copy_from_slice(&crc.to_le_bytes());
        Entry { record: self.record.freeze() }
    }
}

impl Entry {
    /// Creates the empty first entry of a leader.
    #[must_use]
    pub fn noop(index: Index, term: Term) -> Entry {
        EntryBuilder::new(EntryKind::Noop, 0).seal(index, term)
    }

    /// Returns the length of the record at the front of `bytes`, from its header.
    ///
    /// # Errors
    /// [`EntryError::Short`] when the header is incomplete, [`EntryError::Length`] when the length
    /// is outside the limits. The checksum is not verified.
    pub fn peek_len(bytes: &[u8]) -> Result<usize, EntryError> {
        if bytes.len() < HEADER_BYTES {
            return Err(EntryError::Short { have: bytes.len(), need: HEADER_BYTES });
        }
        let len = u32_at(bytes, 4);
        if (len as usize) < HEADER_BYTES || len as usize > MAX_ENTRY_BYTES {
            return Err(EntryError::Length(len));
        }
        Ok(len as usize)
    }

    /// Decodes the entry at the front of `bytes`, and splits off its record.
    ///
    /// # Errors
    /// When the record is incomplete, has an invalid length or kind, or fails its checksum. `bytes`
    /// is then unchanged.
    pub fn decode(bytes: &mut Bytes) -> Result<Entry, EntryError> {
        let len = Entry::peek_len(bytes)?;
        if bytes.len() < len {
            return Err(EntryError::Short { have: bytes.len(), need: len });
        }

        let stored = u32_at(bytes, 0);
        let computed = crc32fast::hash(&bytes[4..len]);
        if stored != computed {
            return Err(EntryError::Checksum { found: stored, computed });
        }

        EntryKind::from_byte(bytes[28]).ok_or(EntryError::Kind(bytes[28]))?;
        Ok(Entry { record: bytes.split_to(len) })
    }

    /// Creates an entry from a byte-for-byte copy of an existing entry's encoding. Those bytes are
    /// known to be valid, so the checksum is not verified again.
    #[must_use]
    pub fn from_copy(record: Bytes) -> Entry {
        assert!(Entry::peek_len(&record) == Ok(record.len()), "the copy has the wrong length");
        Entry { record }
    }

    /// Returns the entry's position in the log.
    #[must_use]
    pub fn index(&self) -> Index {
        Index(u64_at(&self.record, 8))
    }

    /// Returns the term of the leader that created the entry.
    #[must_use]
    pub fn term(&self) -> Term {
        Term(u64_at(&self.record, 16))
    }

    /// Returns the kind of the body.
    #[must_use]
    pub fn kind(&self) -> EntryKind {
        EntryKind::from_byte(self.record[28]).expect("the header is valid")
    }

    /// Returns the number of commands in the body.
    #[must_use]
    pub fn count(&self) -> u32 {
        u32_at(&self.record, 24)
    }

    /// Returns the whole record, including its header, as sent to peers and written to disk.
    #[must_use]
    pub fn record(&self) -> &Bytes {
        &self.record
    }

    /// Feeds the whole record into `checksum`. The result is derived from the record's own CRC,
    /// which is faster than hashing the bytes again for records above a few KiB.
    pub fn extend_checksum(&self, checksum: &mut crc32fast::Hasher) {
        let covered_bytes = self.record.len() as u64 - 4;
        checksum.update(&self.record[..4]);
        checksum.combine(&crc32fast::Hasher::new_with_initial_len(
            u32_at(&self.record, 0),
            covered_bytes,
        ));
    }

    /// Returns the record without its header.
    #[must_use]
    pub fn body(&self) -> Bytes {
        self.record.slice(HEADER_BYTES..)
    }

    /// Returns the size of the record, including its header.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.record.len()
    }

    /// Returns the maximum size of the entry in the log on disk.
    #[must_use]
    pub fn log_bytes(&self) -> usize {
        LOG_HEADER_BYTES + self.record.len()
    }
}

impl std::fmt::Debug for Entry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{} {:?} {}B", self.index(), self.term(), self.kind(), self.record.len())
    }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_noop_is_a_bare_header() {
        let entry = Entry::noop(Index(7), Term(3));
        assert_eq!(entry.record().len(), HEADER_BYTES);
        let mut bytes = entry.record().clone();
        assert_eq!(Entry::decode(&mut bytes), Ok(entry));
        assert!(bytes.is_empty());
    }

    proptest! {
        #[test]
        fn any_flipped_bit_is_detected(body in proptest::collection::vec(any::<u8>(), 0..64), bit in 0usize..768) {
            let mut builder = EntryBuilder::new(EntryKind::Commands, body.len());
            builder.body_mut().put_slice(&body);
            let entry = builder.seal(Index(1), Term(1));
            let mut corrupted = entry.record().to_vec();
            let bit = bit % (corrupted.len() * 8);
            corrupted[bit / 8] ^= 1 << (bit % 8);
            prop_assert!(Entry::decode(&mut Bytes::from(corrupted)).is_err());
        }

        #[test]
        fn garbage_with_a_valid_checksum_needs_a_known_kind(
            mut record in proptest::collection::vec(any::<u8>(), HEADER_BYTES..128),
            kind in 0u8..8,
        ) {
            let len = record.len() as u32;
            record[4..8].copy_from_slice(&len.to_le_bytes());
            record[28] = kind;
            let checksum = crc32fast::hash(&record[4..]);
            record[..4].copy_from_slice(&checksum.to_le_bytes());
            let decoded = Entry::decode(&mut Bytes::from(record)).map(|entry| entry.kind());
            prop_assert_eq!(decoded, EntryKind::from_byte(kind).ok_or(EntryError::Kind(kind)));
        }
    }
}
