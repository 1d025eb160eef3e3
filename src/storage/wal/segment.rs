//! Encodes the header of a segment, which is one file of the log. The header occupies the first 4
//! KiB. It is followed by *blocks*, which are batches of entries with consecutive sequence numbers.
//!
//! ```text
//!  0        4       8         12     16       24           32          40               48    4096
//!  +--------+-------+---------+------+--------+------------+-----------+----------------+------+
//!  | crc32  | magic | version |  0   | node   | segment id | file bytes| first sequence | 0... |
//!  +--------+-------+---------+------+--------+------------+-----------+----------------+------+
//!     u32      u32     u32      u32     u64       u64          u64           u64
//! ```
//!
//! The checksum covers bytes 4 to 48. The header is durable before the file gets its segment's
//! name, so an invalid header always means corruption rather than an interrupted write.
//!
//! The header holds the sequence number of the first block rather than its first log index, because
//! the index is not certain when the header is written. If the server crashes between writing the
//! header and the block, the block that it writes after the restart has the same sequence number,
//! but may start at another index.
//!
//! The segment version also reflects the *store format*, the version of the replicated data, which
//! an upgrade entry in the log raises. See [`version_for`].

use bytes::{BufMut, Bytes, BytesMut};

use super::first_version;
use crate::types::{NodeId, StoreFormat};

/// The id of a log segment. Ids are consecutive and never reused, although files are recycled under
/// new ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentId(pub u64);

const MAGIC: u32 = 0x6773_6b6d; // "mksg"
/// The segment version in which blocks are packed instead of aligned to 4 KiB. New segments get it
/// until the log contains an upgrade beyond [`PACKED_FORMAT`].
pub(super) const PACKED_VERSION: u32 = 2;
/// The latest store format that a segment of [`PACKED_VERSION`] may contain.
const PACKED_FORMAT: StoreFormat = StoreFormat(3);
/// The latest segment version that this release supports.
pub const VERSION: u32 = version_for(StoreFormat::LATEST);
const HEADER_BYTES: usize = 48;

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// The segment version, which determines the layout of the blocks.
    pub(super) version: u32,
    /// The server that wrote the segment.
    pub(super) node: NodeId,
    pub(super) id: SegmentId,
    /// The file's length in bytes.
    pub(super) file_bytes: u64,
    /// The sequence number of the segment's first block. All earlier blocks are durable in other
    /// segments.
    pub(super) first_sequence: u64,
}

/// The reason why a header cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SegmentHeaderError {
    Corrupt,
    Version(u32),
}

impl SegmentId {
    pub(super) fn next(self) -> SegmentId {
        SegmentId(self.0 + 1)
    }
}

/// Returns the version to write in a segment's header once the log contains an entry that upgrades
/// the store to `format`.
///
/// Each store format beyond [`PACKED_FORMAT`] has its own version, although the segment's layout is
/// the same. A release cannot open a log that contains an upgrade to a format that it does not
/// know, even an uncommitted one. With the version in the header, the server's status can report
/// which releases can still open the log.
pub(super) const fn version_for(format: StoreFormat) -> u32 {
    PACKED_VERSION + format.0.saturating_sub(PACKED_FORMAT.0) as u32
}

impl SegmentHeader {
    /// Returns the store format (the version of the replicated data) that a release must support to
    /// read this segment. Returns `None` for segment versions up to [`PACKED_VERSION`], which do
    /// not identify a format.
    pub(super) fn format(&self) -> Option<StoreFormat> {
        let formats_beyond = self.version.saturating_sub(PACKED_VERSION) as u8;
        (formats_beyond > 0).then_some(StoreFormat(PACKED_FORMAT.0 + formats_beyond))
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut header = BytesMut::with_capacity(HEADER_BYTES);
        header.put_u32_le(0);
        header.put_u32_le(MAGIC);
        header.put_u32_le(self.version);
        header.put_u32_le(0);
        header.put_u64_le(self.node.0);
        header.put_u64_le(self.id.0);
        header.put_u64_le(self.file_bytes);
        header.put_u64_le(self.first_sequence);
        let crc = crc32fast::hash(&header[4..]);
        header[0..4].copy_from_slice(&crc.to_le_bytes());
        header.freeze()
    }

    pub(super) fn decode(block: &[u8]) -> Result<SegmentHeader, SegmentHeaderError> {
        let header = block.first_chunk::<HEADER_BYTES>().ok_or(SegmentHeaderError::Corrupt)?;
        let u32_at = |at: usize| u32::from_le_bytes(*header[at..].first_chunk().expect("inside"));
        let u64_at = |at: usize| u64::from_le_bytes(*header[at..].first_chunk().expect("inside"));
        if u32_at(0) != crc32fast::hash(&header[4..]) || u32_at(4) != MAGIC {
            return Err(SegmentHeaderError::Corrupt);
        }
        if !(first_version::VERSION..=VERSION).contains(&u32_at(8)) {
            return Err(SegmentHeaderError::Version(u32_at(8)));
        }
        Ok(SegmentHeader {
            version: u32_at(8),
            node: NodeId(u64_at(16)),
            id: SegmentId(u64_at(24)),
            file_bytes: u64_at(32),
            first_sequence: u64_at(40),
        })
    }
}

/// Returns the version of the segment whose first bytes are `prefix`, or `None` if its header is
/// corrupt.
pub(in crate::storage) fn version_of(prefix: &[u8]) -> Option<u32> {
    match SegmentHeader::decode(prefix) {
        Ok(SegmentHeader { version, .. }) | Err(SegmentHeaderError::Version(version)) => {
            Some(version)
        }
        Err(SegmentHeaderError::Corrupt) => None,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HEADER: SegmentHeader = SegmentHeader {
        version: VERSION,
        node: NodeId(5),
        id: SegmentId(2),
        file_bytes: 1 << 20,
        first_sequence: 77,
    };

    #[test]
    fn reads_back_as_it_was_written() {
        assert_eq!(SegmentHeader::decode(&HEADER.encode()), Ok(HEADER));
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        for bit in 0..HEADER_BYTES * 8 {
            let mut bytes = HEADER.encode().to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(
                SegmentHeader::decode(&bytes),
                Err(SegmentHeaderError::Corrupt),
                "bit {bit}"
            );
        }
    }

    #[test]
    fn an_unknown_version_is_reported() {
        let mut bytes = HEADER.encode().to_vec();
        bytes[8] = 9;
        let crc = crc32fast::hash(&bytes[4..]);
        bytes[0..4].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(SegmentHeader::decode(&bytes), Err(SegmentHeaderError::Version(9)));
    }

    proptest! {
        #[test]
        fn garbage_is_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..96)) {
            prop_assert_eq!(SegmentHeader::decode(&bytes), Err(SegmentHeaderError::Corrupt));
        }
    }
}
