//! Encodes the header of a segment, which has the first block of the file to itself.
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
//! name, so a segment without a sound header is damaged, not unfinished.
//!
//! The header holds the sequence number of the first block, not its first index. After a crash
//! between the two writes, the next append has the same number, but maybe another first index.

use bytes::{BufMut, Bytes, BytesMut};

use super::first_version;
use crate::types::{Format, NodeId};

/// The id of a segment. Ids are consecutive and never reused, but files are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentId(pub u64);

const MAGIC: u32 = 0x6773_6b6d; // "mksg"
/// The version of new segments, until the log has an upgrade beyond [`PACKED_FORMAT`].
pub(super) const PACKED_VERSION: u32 = 2;
/// The latest format of the store in a log of that version.
const PACKED_FORMAT: Format = Format(3);
/// The latest version.
pub const VERSION: u32 = version_for(Format::LATEST);
const HEADER_BYTES: usize = 48;

/// The header of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// The layout of its blocks.
    pub(super) version: u32,
    /// The server that wrote it.
    pub(super) node: NodeId,
    pub(super) id: SegmentId,
    /// The file's length in bytes.
    pub(super) file_bytes: u64,
    /// The sequence number of its first block. All earlier blocks are durable in other segments.
    pub(super) first_sequence: u64,
}

/// The reason why a header cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    Damaged,
    Version(u32),
}

impl SegmentId {
    pub(super) fn next(self) -> SegmentId {
        SegmentId(self.0 + 1)
    }
}

/// Returns the version of a log that has had an upgrade to `format`.
///
/// Each format beyond [`PACKED_FORMAT`] has its own version, with the same layout. A release refuses a log with an
/// unknown upgrade, even an uncommitted one, and the version lets the status say so.
pub(super) const fn version_for(format: Format) -> u32 {
    PACKED_VERSION + format.0.saturating_sub(PACKED_FORMAT.0) as u32
}

impl SegmentHeader {
    /// Returns the format that a reader must know, if the version names one.
    pub(super) fn format(&self) -> Option<Format> {
        let later = self.version.saturating_sub(PACKED_VERSION) as u8;
        (later > 0).then_some(Format(PACKED_FORMAT.0 + later))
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

    pub(super) fn decode(block: &[u8]) -> Result<SegmentHeader, HeaderError> {
        let header = block.first_chunk::<HEADER_BYTES>().ok_or(HeaderError::Damaged)?;
        let u32_at = |at: usize| u32::from_le_bytes(*header[at..].first_chunk().expect("inside"));
        let u64_at = |at: usize| u64::from_le_bytes(*header[at..].first_chunk().expect("inside"));
        if u32_at(0) != crc32fast::hash(&header[4..]) || u32_at(4) != MAGIC {
            return Err(HeaderError::Damaged);
        }
        if !(first_version::VERSION..=VERSION).contains(&u32_at(8)) {
            return Err(HeaderError::Version(u32_at(8)));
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

/// Returns the version of the segment that begins with `front`, unless its header is damaged.
pub(in crate::storage) fn version_of(front: &[u8]) -> Option<u32> {
    match SegmentHeader::decode(front) {
        Ok(SegmentHeader { version, .. }) | Err(HeaderError::Version(version)) => Some(version),
        Err(HeaderError::Damaged) => None,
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
            assert_eq!(SegmentHeader::decode(&bytes), Err(HeaderError::Damaged), "bit {bit}");
        }
    }

    #[test]
    fn an_unknown_version_is_reported() {
        let mut bytes = HEADER.encode().to_vec();
        bytes[8] = 9;
        let crc = crc32fast::hash(&bytes[4..]);
        bytes[0..4].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(SegmentHeader::decode(&bytes), Err(HeaderError::Version(9)));
    }

    proptest! {
        #[test]
        fn garbage_is_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..96)) {
            prop_assert_eq!(SegmentHeader::decode(&bytes), Err(HeaderError::Damaged));
        }
    }
}
