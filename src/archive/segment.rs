//! Encodes one object of the log.
//!
//! ```text
//!  0          8         12      16       24
//!  +----------+---------+-------+--------+---------------------------------+
//!  | MOKVARCH | version | crc32 | length | a `Segment`, compressed (DEFLATE) |
//!  +----------+---------+-------+--------+---------------------------------+
//!                 u32      u32     u64
//! ```
//!
//! `crc32` covers all bytes after it. `length` is that of the message before compression. The numbers
//! are little-endian, and the message's field numbers are a format on disk.

use std::collections::BTreeMap;
use std::io::{Read, Write};

use bytes::{Buf, BufMut, Bytes};
use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use prost::Message;
use thiserror::Error;

use crate::proto::mvccpb::KeyValue;

/// The format of the segments that this release writes, and the latest that it reads.
pub const VERSION: u32 = 1;

const MAGIC: &[u8; 8] = b"MOKVARCH";
const CHECKED_FROM: usize = 16;
/// The longest message: a full segment, and one revision as large as a response of gRPC can be.
const MAX_MESSAGE_BYTES: u64 = 3 << 30;
/// Revisions have 48 bits in a store.
const MAX_REVISION: u64 = (1 << 48) - 1;

/// The revisions from `first` to `last`, or the record that they are missing.
#[derive(Clone, PartialEq, Message)]
pub struct Segment {
    /// The id of the source, as in the headers of its responses.
    #[prost(uint64, tag = "1")]
    pub cluster: u64,
    /// The first revision.
    #[prost(uint64, tag = "2")]
    pub first: u64,
    /// The last revision.
    #[prost(uint64, tag = "3")]
    pub last: u64,
    /// The last revision of the newest hole so far. Only a base from there on leads to this segment.
    #[prost(uint64, tag = "4")]
    pub since: u64,
    /// The arrival of the last revision, or the discovery of a hole, in milliseconds since 1970.
    #[prost(uint64, tag = "5")]
    pub time_ms: u64,
    /// One for each revision, or none in a hole.
    #[prost(message, repeated, tag = "6")]
    pub changes: Vec<Change>,
    /// The time to live of each lease that the events name, in seconds. It is 0 if the lease was gone.
    #[prost(btree_map = "int64, uint64", tag = "7")]
    pub leases: BTreeMap<i64, u64>,
}

/// One revision.
#[derive(Clone, PartialEq, Message)]
pub struct Change {
    /// The arrival at the archiver, in milliseconds since 1970.
    #[prost(uint64, tag = "1")]
    pub time_ms: u64,
    /// True if the archiver had no watch when the revision was committed. It may be much older then.
    #[prost(bool, tag = "2")]
    pub is_late: bool,
    /// The new versions, in order. A delete has version 0.
    #[prost(message, repeated, tag = "3")]
    pub events: Vec<KeyValue>,
}

/// The reason why bytes are not a segment.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum DecodeError {
    /// The bytes are cut, changed, or something else.
    #[error("{0}")]
    Damaged(&'static str),
    /// A later release wrote the segment.
    #[error("it has format {0}, and this mokv reads up to {VERSION}; use a later release")]
    Newer(u32),
}

impl Segment {
    /// Returns true if the revisions are missing.
    #[must_use]
    pub fn is_hole(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns a revision, if this segment has it.
    #[must_use]
    pub fn change(&self, revision: u64) -> Option<&Change> {
        self.changes.get(usize::try_from(revision.checked_sub(self.first)?).ok()?)
    }

    /// Returns the bytes of the object.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let (message, mut bytes) = (self.encode_to_vec(), MAGIC.to_vec());
        bytes.put_u32_le(VERSION);
        bytes.put_u32_le(0);
        bytes.put_u64_le(message.len() as u64);
        let mut encoder = DeflateEncoder::new(bytes, Compression::fast());
        let written = encoder.write_all(&message).and_then(|()| encoder.finish());
        let mut bytes = written.expect("a vector grows");
        let (header, checked) = bytes.split_at_mut(CHECKED_FROM);
        header[CHECKED_FROM - 4..].copy_from_slice(&crc32fast::hash(checked).to_le_bytes());
        bytes.into()
    }

    /// Verifies the bytes of an object, and returns its segment.
    ///
    /// # Errors
    /// When they are damaged, or have a later format.
    pub fn decode(bytes: &[u8]) -> Result<Segment, DecodeError> {
        use DecodeError::Damaged;
        let rest = bytes.strip_prefix(MAGIC).filter(|_| bytes.len() >= CHECKED_FROM + 8);
        let mut rest = rest.ok_or(Damaged("it does not begin as a segment"))?;
        let (version, crc) = (rest.get_u32_le(), rest.get_u32_le());
        if version > VERSION {
            return Err(DecodeError::Newer(version));
        }
        if version == 0 || crc != crc32fast::hash(rest) {
            return Err(Damaged("its checksum is wrong"));
        }
        let (len_bytes, mut message) = (rest.get_u64_le(), Vec::new());
        let mut inflated = DeflateDecoder::new(rest).take(len_bytes.min(MAX_MESSAGE_BYTES));
        let is_whole = inflated.read_to_end(&mut message).is_ok_and(|it| it as u64 == len_bytes);
        let segment = is_whole.then(|| <Segment as Message>::decode(Bytes::from(message)).ok());
        segment.flatten().filter(Segment::is_valid).ok_or(Damaged("its content is invalid"))
    }

    fn is_valid(&self) -> bool {
        let Segment { first, last, since, .. } = *self;
        if first > last || last > MAX_REVISION || self.is_hole() {
            return first <= last && last <= MAX_REVISION && since == last;
        }
        let is_version = |revision: i64, event: &KeyValue| {
            let is_put = event.version > 0 && (1..=revision).contains(&event.create_revision);
            let is_delete = event.version == 0 && event.value.is_empty() && event.lease == 0;
            event.mod_revision == revision && !event.key.is_empty() && (is_put || is_delete)
        };
        since < first
            && self.changes.len() as u64 == last - first + 1
            && (first.cast_signed()..).zip(&self.changes).all(|(revision, change)| {
                !change.events.is_empty() && change.events.iter().all(|it| is_version(revision, it))
            })
    }
}
