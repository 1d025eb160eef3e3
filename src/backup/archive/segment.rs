//! Encodes and decodes the segments of an archive's log. An object holds one segment or, if it is a
//! *pack*, several in a row.
//!
//! A *segment* has consecutive revisions of the archived cluster, the *source*. It also has
//! *probes*, which are timed reads of the source's revision and let a restore resolve a time. A
//! segment without content records a *hole*: revisions that the source compacted before they were
//! archived. The log belongs to a *timeline*, the history of one cluster. This release writes
//! format 2, and also reads the older format 1.
//!
//! ```text
//!             0          8   12      16
//!             +----------+---+-------+-------------+--------+-------------------+
//!   format 2  | MOKVARCH | 2 | crc32 | length, u32 | header | content (DEFLATE) |
//!             +----------+---+-------+-------------+--------+-------------------+
//!   format 1  | MOKVARCH | 1 | crc32 | length, u64 | whole segment (DEFLATE)    |
//!             +----------+---+-------+-------------+----------------------------+
//! ```
//!
//! The messages are [`ArchiveSegmentHeader`] and [`SegmentContent`], or `Format1Segment`. `length`
//! is the uncompressed length of the message that follows it, and the CRC-32 covers both. A header
//! has the size and the checksum of its content, so the headers serve as the index of a pack.
//! Numbers are little-endian, and times are milliseconds since 1970. The protobuf field numbers are
//! part of the stored format, and must not change.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Read, Write};

use bytes::{Buf, BufMut, Bytes};
use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use thiserror::Error;

use super::events::{EncodedEvents, RevisionDigest};
use crate::backup::archive::segment::SegmentDecodeError::Corrupt;
use crate::proto::mvccpb::KeyValue;

/// The format that this release writes, and the latest that it reads.
pub const VERSION: u32 = 2;
/// The number of bytes at the start of an object that always include its first header.
pub(super) const HEADER_PREFIX_BYTES: u64 = 4096;
/// The limit for revisions, which have 48 bits in a store. Times and counts get the same limit, so
/// that adding them cannot overflow.
pub(super) const MAX_NUMBER: u64 = 1 << 48;

const MAGIC: &[u8; 8] = b"MOKVARCH";
/// The maximum size of a decompressed message: a full segment, plus one revision as large as the
/// largest gRPC response.
const MAX_MESSAGE_BYTES: u64 = 3 << 30;
const WRONG_CHECKSUM: SegmentDecodeError = Corrupt("its checksum is wrong");
const INVALID: SegmentDecodeError = Corrupt("its content is invalid");

/// A position in the log, between two segments.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct ArchivePosition {
    /// The first revision after this position.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// The number of segments since the last one that had a revision. An archiver also stores
    /// segments while its cluster is idle, and this count gives them distinct names.
    #[prost(uint64, tag = "2")]
    pub idle_count: u64,
}

/// The range of revisions and times that one segment of the archive's log covers, or several
/// consecutive ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct ArchiveExtent {
    /// The position at which the preceding segment ends.
    #[prost(message, required, tag = "1")]
    pub start: ArchivePosition,
    /// The position at which the next segment starts.
    #[prost(message, required, tag = "2")]
    pub end: ArchivePosition,
    /// The last revision of the most recent hole (a range of missed revisions), up to and including
    /// this extent.
    #[prost(uint64, tag = "3")]
    pub hole_end: u64,
    /// A number that rises at each reconnect point, where the archiver could not prove that the
    /// source's history stayed the same.
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
    /// The earliest time of a change or probe in the content. For a hole, it is the time at which
    /// the hole was detected.
    #[prost(uint64, tag = "5")]
    pub from_ms: u64,
    /// The latest time of a change or probe in the content, or for a hole the same as `from_ms`.
    #[prost(uint64, tag = "6")]
    pub to_ms: u64,
    /// The time at which the most recent probe (a linearizable read of the source's revision) was
    /// sent. The log up to here has every write that was acknowledged before that time.
    #[prost(uint64, tag = "7")]
    pub complete_until_ms: u64,
}

impl ArchiveExtent {
    /// Returns the last revision of the log up to the end of this extent.
    #[must_use]
    pub fn last_revision(&self) -> u64 {
        self.end.revision.saturating_sub(1)
    }

    /// Returns true if the extent begins with missing revisions. If it is a single segment, all its
    /// revisions are missing.
    #[must_use]
    pub fn is_hole(&self) -> bool {
        self.hole_end >= self.start.revision
    }

    /// Returns true if `next` follows directly, with no missed revisions and no reconnect at which
    /// the cluster may have been replaced. Only such neighbors may be merged into one object.
    pub(super) fn is_continued_by(&self, next: &ArchiveExtent) -> bool {
        (self.end, self.hole_end, self.epoch) == (next.start, next.hole_end, next.epoch)
    }

    /// Returns the extent that covers both this one and `next`.
    pub(super) fn join(self, next: ArchiveExtent) -> ArchiveExtent {
        let from_ms = self.from_ms.min(next.from_ms);
        let to_ms = self.to_ms.max(next.to_ms);
        ArchiveExtent { start: self.start, from_ms, to_ms, ..next }
    }

    /// Makes the extent begin at `start`, so that its segment can follow one that ends there. The
    /// last revision stays the same. If no revision is left in the extent, its end gets the next
    /// `idle_count`, so that the following segment still has a distinct name.
    pub(super) fn begin_at(&mut self, start: ArchivePosition) {
        self.start = start;
        self.end.idle_count =
            if self.end.revision == start.revision { start.idle_count + 1 } else { 0 };
    }

    pub(super) fn is_valid(&self) -> bool {
        let ArchiveExtent { start, end, hole_end, epoch, from_ms, to_ms, complete_until_ms } =
            *self;
        let numbers =
            [start.idle_count, end.revision, end.idle_count, epoch, to_ms, complete_until_ms];
        start < end
            && hole_end < end.revision
            && from_ms <= to_ms
            && numbers.iter().all(|number| *number <= MAX_NUMBER)
    }
}

/// The header of a segment of the archive's log. It repeats everything that an archiver needs to
/// continue the log, so a starting archiver can resume from the last header alone.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct ArchiveSegmentHeader {
    /// The range of revisions and times that the segment covers.
    #[prost(message, required, tag = "1")]
    pub extent: ArchiveExtent,
    /// The id of the source cluster, as in the headers of its responses.
    #[prost(uint64, tag = "2")]
    pub cluster: u64,
    /// The reading of the uptime clock, which advances only while an archiver runs, when the
    /// segment was stored. It is 0 in the older format 1.
    #[prost(uint64, tag = "3")]
    pub uptime_ms: u64,
    /// The period for which this cluster's backups and log are kept, if one is set. Pruning uses
    /// the value in the last segment, so that all archivers agree on it.
    #[prost(uint64, optional, tag = "4")]
    pub retention_ms: Option<u64>,
    /// A checksum of the events of the last archived revision. After a reconnect, the archiver
    /// watches from that revision again, and different events show that the cluster was replaced.
    /// `None` if the archiver missed that revision.
    #[prost(message, optional, tag = "5")]
    pub(super) digest: Option<RevisionDigest>,
    /// The size of the content before compression.
    #[prost(uint64, tag = "6")]
    pub(super) content_bytes: u64,
    #[prost(uint64, tag = "7")]
    deflated_bytes: u64,
    #[prost(fixed32, tag = "8")]
    deflated_crc: u32,
    /// The time at which archiving of this cluster began, or 0 if it began in the older format 1. A
    /// restore uses it to notice that two clusters were archived at the same time. Every header
    /// repeats it, because the first segments are pruned eventually.
    #[prost(uint64, tag = "9")]
    pub(super) begin_ms: u64,
}

/// The content of a segment. It has no revisions if the segment records a hole (a range of missed
/// revisions), or if the source was idle.
#[derive(Clone, PartialEq, Message)]
pub struct SegmentContent {
    /// One change for each revision, in order.
    #[prost(message, repeated, tag = "1")]
    pub changes: Vec<ArchivedRevision>,
    /// The TTL of each lease that the events refer to, in seconds. It is 0 if the lease had ended
    /// when the archiver looked it up.
    #[prost(btree_map = "int64, uint64", tag = "2")]
    pub leases: BTreeMap<i64, u64>,
    /// The archiver's timed reads of the cluster's revision, with which a restore maps a time to a
    /// revision. None of them is beyond the segment's last revision.
    #[prost(message, repeated, tag = "3")]
    pub probes: Vec<RevisionProbe>,
    /// The earliest time at which each key lease that the events refer to can expire, as of a
    /// lookup after its last put. It is 0 if the lease had ended, or had become an ordinary one.
    /// Only `mokv undo` needs it. Archivers of release 0.12.0 omit it, and drop it when they merge.
    #[prost(btree_map = "int64, uint64", tag = "4")]
    pub key_lease_ends_ms: BTreeMap<i64, u64>,
}

/// The events of one revision, and the time by which the source had committed it.
#[derive(Clone, PartialEq, Message)]
pub struct ArchivedRevision {
    /// The time at which the revision arrived at the archiver. If a read of the source's revision
    /// showed it earlier, this is the time of that response.
    #[prost(uint64, tag = "1")]
    pub time_ms: u64,
    /// True if the revision was committed before the archiver opened the watch that delivered it.
    /// The commit may then be much earlier than `time_ms`, so a restore to a time must not take
    /// that as the time of the write.
    #[prost(bool, tag = "2")]
    pub is_late: bool,
    /// The encoded events, as in [`EncodedEvents`].
    #[prost(bytes = "bytes", tag = "3")]
    pub encoded: Bytes,
}

impl ArchivedRevision {
    /// Returns the new versions, in order. A delete has version 0.
    pub fn events(&self) -> impl Iterator<Item = KeyValue> + use<> {
        EncodedEvents(self.encoded.clone()).iter()
    }
}

/// A linearizable read of the source's revision.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RevisionProbe {
    /// The revision in the response.
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// The time at which the request was sent. The source was not past `revision` then.
    #[prost(uint64, tag = "2")]
    pub sent_ms: u64,
    /// The time at which the response arrived. The source had reached `revision` by then.
    #[prost(uint64, tag = "3")]
    pub received_ms: u64,
}

/// The single message that makes up a segment in the older format 1.
#[derive(Message)]
struct Format1Segment {
    #[prost(uint64, tag = "1")]
    cluster: u64,
    #[prost(uint64, tag = "2")]
    first: u64,
    #[prost(uint64, tag = "3")]
    last: u64,
    #[prost(uint64, tag = "4")]
    hole_end: u64,
    #[prost(uint64, tag = "5")]
    time_ms: u64,
    #[prost(message, repeated, tag = "6")]
    changes: Vec<Format1Change>,
    #[prost(btree_map = "int64, uint64", tag = "7")]
    leases: BTreeMap<i64, u64>,
}

#[derive(Message)]
struct Format1Change {
    #[prost(uint64, tag = "1")]
    time_ms: u64,
    #[prost(bool, tag = "2")]
    is_late: bool,
    #[prost(message, repeated, tag = "3")]
    events: Vec<KeyValue>,
}

/// The reason why bytes are not a segment.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum SegmentDecodeError {
    /// The bytes are truncated, modified, or not a segment at all.
    #[error("{0}")]
    Corrupt(&'static str),
    /// A later release wrote the segment.
    #[error("it has format {0}, and this mokv reads up to {VERSION}; use a later release")]
    Newer(u32),
}

impl ArchiveSegmentHeader {
    /// Returns true if the segment was written in the older archive format, in which `uptime_ms` is
    /// always 0.
    pub(super) fn is_format_1(&self) -> bool {
        self.uptime_ms == 0
    }

    /// Returns the reading of the uptime clock (the running time of archivers). The older format 1
    /// has none, so the segment's last wall-clock time is used instead.
    pub(super) fn uptime_or_wall_ms(&self) -> u64 {
        if self.is_format_1() { self.extent.to_ms } else { self.uptime_ms }
    }

    /// Removes the header from the start of an object, and returns it. Returns `None` for format 1,
    /// which has no header.
    pub(super) fn take(
        bytes: &mut Bytes,
    ) -> Result<Option<ArchiveSegmentHeader>, SegmentDecodeError> {
        let rest = bytes.strip_prefix(MAGIC).filter(|rest| rest.len() >= 16);
        let mut rest = rest.ok_or(Corrupt("it does not begin as a segment"))?;

        let version = rest.get_u32_le();
        let crc = rest.get_u32_le();
        let len = { rest }.get_u32_le();
        match version {
            0 => return Err(WRONG_CHECKSUM),
            1 => return Ok(None),
            VERSION => {}
            _ => return Err(SegmentDecodeError::Newer(version)),
        }

        let checked =
            rest.get(..4 + len as usize).filter(|covered| crc32fast::hash(covered) == crc);
        let header = ArchiveSegmentHeader::decode(&checked.ok_or(WRONG_CHECKSUM)?[4..])
            .map_err(|_| INVALID)?;
        bytes.advance(20 + len as usize);

        let is_valid = header.extent.is_valid() && header.uptime_ms <= MAX_NUMBER;
        is_valid.then_some(Some(header)).ok_or(INVALID)
    }
}

/// A segment of the log. Its content stays compressed until it is needed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveSegment {
    /// The segment's revisions, times and other metadata, which can be read without decompressing
    /// the content.
    pub header: ArchiveSegmentHeader,
    deflated: Bytes,
}

impl ArchiveSegment {
    /// Builds a segment by compressing `content`. Sets the times and the digest in `header` from
    /// the content, and keeps the given ones if the content has none.
    #[must_use]
    pub fn new(mut header: ArchiveSegmentHeader, content: &SegmentContent) -> ArchiveSegment {
        let SegmentContent { changes, probes, .. } = content;
        let times = probes.iter().flat_map(|probe| [probe.sent_ms, probe.received_ms]);
        let times = times.chain(changes.iter().map(|change| change.time_ms));
        let extent = &mut header.extent;
        extent.from_ms = times.clone().min().unwrap_or(extent.from_ms);
        extent.to_ms = times.max().unwrap_or(extent.to_ms);
        extent.complete_until_ms =
            probes.last().map_or(extent.complete_until_ms, |probe| probe.sent_ms);
        header.digest = changes
            .last()
            .map(|change| EncodedEvents(change.encoded.clone()).digest())
            .or(header.digest);

        let deflated = Bytes::from(deflate(content).expect("a vector grows"));
        header.content_bytes = content.encoded_len() as u64;
        header.deflated_bytes = deflated.len() as u64;
        header.deflated_crc = crc32fast::hash(&deflated);
        ArchiveSegment { header, deflated }
    }

    /// Returns the bytes of the segment.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut header = Vec::new();
        header.put_u32_le(self.header.encoded_len() as u32);
        header.extend(self.header.encode_to_vec());
        let version = VERSION.to_le_bytes();
        let crc = crc32fast::hash(&header).to_le_bytes();
        [&MAGIC[..], &version, &crc, &header, &self.deflated].concat().into()
    }

    /// Removes the first segment from the bytes of an object, and verifies its header.
    ///
    /// # Errors
    /// When the bytes are corrupt, or have a later format.
    pub fn take(bytes: &mut Bytes) -> Result<ArchiveSegment, SegmentDecodeError> {
        match ArchiveSegmentHeader::take(bytes)? {
            Some(header) if header.deflated_bytes <= bytes.len() as u64 => Ok(ArchiveSegment {
                header,
                deflated: bytes.split_to(header.deflated_bytes as usize),
            }),
            Some(_) => Err(Corrupt("it is cut short")),
            None => ArchiveSegment::from_format_1(&std::mem::take(bytes)[12..]),
        }
    }

    fn from_format_1(mut bytes: &[u8]) -> Result<ArchiveSegment, SegmentDecodeError> {
        if bytes.get_u32_le() != crc32fast::hash(bytes) {
            return Err(WRONG_CHECKSUM);
        }

        let Format1Segment { cluster, first, last, hole_end, time_ms, changes, leases } =
            inflate(bytes.get_u64_le(), bytes)?;
        let change = |Format1Change { time_ms, is_late, events }| ArchivedRevision {
            time_ms,
            is_late,
            encoded: EncodedEvents::from_iter(events).0,
        };
        let changes = changes.into_iter().map(change).collect();

        let [start, end] = [first, last.wrapping_add(1)]
            .map(|revision| ArchivePosition { revision, idle_count: 0 });
        let [from_ms, to_ms, complete_until_ms] = [time_ms; 3];
        let extent =
            ArchiveExtent { start, end, hole_end, epoch: 0, from_ms, to_ms, complete_until_ms };
        let header = ArchiveSegmentHeader { extent, cluster, ..ArchiveSegmentHeader::default() };
        let content = SegmentContent { changes, leases, ..SegmentContent::default() };
        let segment = ArchiveSegment::new(header, &content);
        segment.header.extent.is_valid().then_some(segment).ok_or(INVALID)
    }

    /// Verifies the checksum of the content.
    pub(super) fn verify_checksum(&self) -> Result<(), SegmentDecodeError> {
        (crc32fast::hash(&self.deflated) == self.header.deflated_crc).ok_or(WRONG_CHECKSUM)
    }

    /// Verifies the checksum and decodes the content, but does not validate the events. Use it only
    /// if they were validated before.
    pub(super) fn content_unvalidated(&self) -> Result<SegmentContent, SegmentDecodeError> {
        self.verify_checksum().and_then(|()| inflate(self.header.content_bytes, &self.deflated))
    }

    /// Verifies the content, and returns it.
    ///
    /// # Errors
    /// When the content is corrupt, or does not match the header.
    pub fn content(&self) -> Result<SegmentContent, SegmentDecodeError> {
        let content = self.content_unvalidated()?;
        let extent @ ArchiveExtent { start, end, hole_end, .. } = self.header.extent;

        let is_revision = |(revision, change): (u64, &ArchivedRevision)| {
            let mut events = EncodedEvents(change.encoded.clone());
            events.take_revision().is_some_and(|(found, _)| found == revision)
                && events.0.is_empty()
        };

        let is_complete = match extent.is_hole() {
            true => content.changes.is_empty() && hole_end == extent.last_revision(),
            false => content.changes.len() as u64 == end.revision - start.revision,
        };

        let is_valid = is_complete
            && content.probes.iter().all(|probe| probe.revision < end.revision)
            && (start.revision..).zip(&content.changes).all(is_revision);
        is_valid.then_some(content).ok_or(INVALID)
    }
}

/// Encodes and compresses `content` without a copy of its events, which can be very large.
fn deflate(content: &SegmentContent) -> io::Result<Vec<u8>> {
    let SegmentContent { changes, leases, probes, key_lease_ends_ms } = content;
    let mut out = BufWriter::new(DeflateEncoder::new(Vec::new(), Compression::fast()));
    let mut prefix = Vec::new();
    for change in changes {
        // Write the protobuf framing and the small fields by hand, so that the events can follow
        // without being copied into a buffer.
        prefix.clear();
        encode_key(1, WireType::LengthDelimited, &mut prefix);
        encode_varint(change.encoded_len() as u64, &mut prefix);
        ArchivedRevision { encoded: Bytes::new(), ..*change }.encode(&mut prefix)?;
        encode_key(3, WireType::LengthDelimited, &mut prefix);
        encode_varint(change.encoded.len() as u64, &mut prefix);
        out.write_all(&prefix)?;
        out.write_all(&change.encoded)?;
    }

    let rest = SegmentContent {
        changes: Vec::new(),
        leases: leases.clone(),
        probes: probes.clone(),
        key_lease_ends_ms: key_lease_ends_ms.clone(),
    };
    out.write_all(&rest.encode_to_vec())?;
    out.into_inner()?.finish()
}

fn inflate<M: Message + Default>(len_bytes: u64, deflated: &[u8]) -> Result<M, SegmentDecodeError> {
    let mut inflated = DeflateDecoder::new(deflated).take(len_bytes.min(MAX_MESSAGE_BYTES));
    let mut message = Vec::new();
    let is_whole =
        inflated.read_to_end(&mut message).is_ok_and(|read_bytes| read_bytes as u64 == len_bytes);
    is_whole.then(|| M::decode(Bytes::from(message)).ok()).flatten().ok_or(INVALID)
}
