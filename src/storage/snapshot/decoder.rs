//! Decodes a snapshot file, and verifies its checksums while doing so.
//!
//! The file is a sequence of checksummed *frames*, whose layout the parent module shows. Each frame
//! decodes to one [`SnapshotPart`]. An *item* is one version of a key. The last frame, the
//! *footer*, states how many items and other objects the file holds.

use bytes::{Buf, Bytes};
use prost::Message;

use super::frame::{FrameKind, SnapshotFrame, SnapshotFrameReader};
use super::{FIRST_VERSION, SnapshotEncoder, SnapshotError, V1_ITEM_HEADER_BYTES, VERSION, leases};
use crate::proto::mvccpb::KeyValue;
use crate::storage::op::{BLOCK_BYTES, DiskReader, FileName};
use crate::storage::recovery::RecoveryError;
use crate::storage::salvage::read_or_zeros;
use crate::types::{
    AuthSnapshotPart, ClaimSnapshotPart, ClusterId, Configuration, HistoryStart, Index, Lease,
    MAX_KEY_BYTES, MAX_TXN_BYTES, Revision, SnapshotMeta, SnapshotSection, StoreFormat, Term,
};

/// The number of bytes read from a file at a time.
const CHUNK_BYTES: usize = 1 << 20;

/// Decodes a snapshot that arrives in chunks of any size. After each chunk, call
/// [`next_part`](SnapshotDecoder::next_part) until it returns `None`.
///
/// An item is returned as soon as its frame is verified, before the rest of the snapshot is.
/// Collect the items in a new store, and replace the old one only after
/// [`finish`](SnapshotDecoder::finish).
#[derive(Debug)]
pub struct SnapshotDecoder {
    frames: SnapshotFrameReader,
    version: u32,
    header: Option<(ClusterId, SnapshotMeta)>,
    item_count: u64,
    /// The number of objects so far that the footer's total includes besides key versions: one per
    /// lease, and one per frame of users, lock claims or other sections.
    other_count: u64,
    /// True once the footer has been read.
    finished: bool,
}

/// A verified part of a snapshot.
#[derive(Clone, Debug, PartialEq)]
pub enum SnapshotPart {
    /// The snapshot's metadata. It is always the first part.
    Header {
        /// The cluster that the store belongs to.
        cluster: ClusterId,
        /// The snapshot's index, term, revision and configuration.
        meta: SnapshotMeta,
        /// The store format and the oldest readable revision. `None` for version 1, which has no
        /// history.
        compacted: Option<HistoryStart>,
        /// The expected number of keys, or 0 if unknown. It is only a hint for reserving memory,
        /// and is not verified.
        keys: usize,
    },
    /// A batch of key versions.
    Items(Vec<KeyValue>),
    /// A batch of leases.
    Leases(Vec<Lease>),
    /// A batch of users and roles.
    Auth(AuthSnapshotPart),
    /// A batch of lock claims, which track the `Lock` and `Campaign` calls that rely on each lock
    /// key.
    Claims(ClaimSnapshotPart),
    /// Quotas, owners of leases, or the summary of the compacted deletes.
    Section(SnapshotSection),
    /// The end of the snapshot. It is always the last part.
    Footer,
}

/// A summary of a complete, verified snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotSummary {
    /// The cluster that the store belongs to.
    pub cluster: ClusterId,
    /// The snapshot's index, term, revision and configuration.
    pub meta: SnapshotMeta,
    /// The number of key versions.
    pub items: u64,
}

/// Reads and verifies a whole snapshot file, and passes each item to `visit`.
///
/// # Errors
/// Returns an error if the file is corrupt or cannot be read. `visit` may already have received
/// some items.
pub fn read_snapshot(
    disk: &impl DiskReader,
    file: FileName,
    mut visit: impl FnMut(KeyValue),
) -> Result<SnapshotSummary, RecoveryError> {
    read_parts(disk, file, |part| {
        if let SnapshotPart::Items(items) = part {
            items.into_iter().for_each(&mut visit);
        }
    })
}

/// Reads and verifies a whole snapshot file, and passes each part to `visit`.
///
/// # Errors
/// Returns an error if the file is corrupt or cannot be read. `visit` may already have received
/// some parts.
pub fn read_parts(
    disk: &impl DiskReader,
    file: FileName,
    mut visit: impl FnMut(SnapshotPart),
) -> Result<SnapshotSummary, RecoveryError> {
    let to_recovery_error = |source| RecoveryError::from_snapshot_error(file, source);
    let mut decoder = SnapshotDecoder::new();
    let mut offset = 0;
    loop {
        let chunk = disk
            .read_at(file, offset, CHUNK_BYTES)
            .map_err(|source| RecoveryError::Read { file, source })?;
        if chunk.is_empty() {
            return decoder.finish().map_err(to_recovery_error);
        }
        offset += chunk.len() as u64;
        decoder.decode(chunk.into(), &mut visit).map_err(to_recovery_error)?;
    }
}

/// Passes the intact parts of a snapshot to `visit`, and skips corrupt frames. If the header is
/// corrupt, no part is passed. Returns the number of missing items, or `None` if the footer is
/// lost.
pub fn read_intact_parts(
    disk: &impl DiskReader,
    file: FileName,
    mut visit: impl FnMut(SnapshotPart),
) -> Option<u64> {
    let mut decoder = SnapshotDecoder::new();
    let mut offset = 0;
    let mut prev_crc = 0;
    let end = disk.len_bytes(file).ok()?;

    while offset < end {
        // The length of a corrupt frame cannot be trusted. Every frame starts at a multiple of 4
        // KiB, so advance by that much unless the frame here is intact.
        let mut step_bytes = BLOCK_BYTES;
        let prefix = read_or_zeros(disk, file, offset, BLOCK_BYTES);
        if let Some((crc, len_bytes)) = decoder.frames.resume(&prefix, prev_crc) {
            prev_crc = crc;
            decoder.feed(read_or_zeros(disk, file, offset, len_bytes));
            match decoder.next_part() {
                Ok(Some(SnapshotPart::Footer)) => return Some(0),
                Err(SnapshotError::Count { said: expected_count, found: actual_count }) => {
                    return expected_count.checked_sub(actual_count);
                }
                Ok(Some(part)) => {
                    visit(part);
                    step_bytes = len_bytes;
                }
                Ok(None) | Err(_) => {}
            }
        }
        offset += step_bytes as u64;
    }
    None
}

/// Returns the version of the snapshot whose first bytes are `prefix`, or `None` if its header is
/// corrupt.
pub(in crate::storage) fn version_of(prefix: &[u8]) -> Option<u32> {
    let mut frames = SnapshotFrameReader::new();
    frames.feed(Bytes::copy_from_slice(prefix));
    frames.next_frame().ok()??.payload.try_get_u32_le().ok()
}

/// Returns the store format of the snapshot whose first bytes are `prefix`, or `None` if its header
/// is corrupt or incomplete.
#[must_use]
pub fn snapshot_format(prefix: &[u8]) -> Option<StoreFormat> {
    let format = version_of(prefix)?.checked_sub(FIRST_VERSION)?;
    Some(StoreFormat(format.try_into().unwrap_or(u8::MAX)))
}

/// Reads the header at the start of a snapshot file.
pub(in crate::storage) fn read_header(
    prefix: &[u8],
) -> Result<(ClusterId, SnapshotMeta), SnapshotError> {
    let mut decoder = SnapshotDecoder::new();
    decoder.feed(prefix.to_vec());
    match decoder.next_part()? {
        Some(SnapshotPart::Header { cluster, meta, .. }) => Ok((cluster, meta)),
        Some(_) => Err(SnapshotError::Content { number: 0 }),
        None => Err(SnapshotError::Unfinished { frames: 0 }),
    }
}

impl Default for SnapshotDecoder {
    fn default() -> SnapshotDecoder {
        SnapshotDecoder::new()
    }
}

impl SnapshotDecoder {
    /// Creates a decoder for a new snapshot.
    #[must_use]
    pub fn new() -> SnapshotDecoder {
        SnapshotDecoder {
            frames: SnapshotFrameReader::new(),
            version: VERSION,
            header: None,
            item_count: 0,
            other_count: 0,
            finished: false,
        }
    }

    /// Adds the next bytes of the file.
    ///
    /// # Panics
    /// Panics if more than a maximum frame of earlier bytes is still buffered. Take all parts
    /// before feeding more.
    pub fn feed(&mut self, bytes: impl Into<Bytes>) {
        self.frames.feed(bytes.into());
    }

    /// Adds the next bytes of the file, and passes the parts that they complete to `visit`.
    ///
    /// # Errors
    /// As for [`next_part`](SnapshotDecoder::next_part).
    pub fn decode(
        &mut self,
        bytes: Bytes,
        mut visit: impl FnMut(SnapshotPart),
    ) -> Result<(), SnapshotError> {
        self.feed(bytes);
        while let Some(part) = self.next_part()? {
            visit(part);
        }
        Ok(())
    }

    /// Verifies the next frame, and copies it without decoding to `to`, which must encode the same
    /// snapshot version. The header must have been read already. Returns the resulting chunk of the
    /// new file and whether it is the last one, or `None` if more input is needed.
    ///
    /// # Errors
    /// When the frame is corrupt.
    pub fn copy_part(
        &mut self,
        to: &mut SnapshotEncoder,
    ) -> Result<Option<(Bytes, bool)>, SnapshotError> {
        Ok(self
            .frames
            .next_frame()?
            .map(|frame| (to.push_frame(&frame), frame.kind == FrameKind::Footer)))
    }

    /// Returns the next part, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// Returns an error if the bytes are not a valid snapshot. The decoder must not be used after
    /// that.
    pub fn next_part(&mut self) -> Result<Option<SnapshotPart>, SnapshotError> {
        if self.finished && self.frames.has_more() {
            return Err(SnapshotError::Trailing);
        }

        let number = self.frames.number();
        let Some(frame) = self.frames.next_frame()? else { return Ok(None) };
        let malformed = SnapshotError::Content { number };

        // The header must be the first frame, and must not occur again.
        if (frame.kind == FrameKind::Header) != self.header.is_none() {
            return Err(malformed);
        }

        let part = match frame.kind {
            FrameKind::Header => self.read_header(frame, malformed)?,
            FrameKind::Items => {
                let read = if self.version == FIRST_VERSION { read_v1_items } else { read_items };
                let items = read(frame).ok_or(malformed)?;
                self.item_count += items.len() as u64;
                SnapshotPart::Items(items)
            }
            FrameKind::Leases | FrameKind::KeyLeases => {
                let leases = match frame.kind {
                    FrameKind::Leases => leases::decode_ordinary(frame.payload, frame.count),
                    _ => leases::decode_key_leases(&frame.payload, frame.count),
                };
                let leases = leases.ok_or(malformed)?;
                self.other_count += leases.len() as u64;
                SnapshotPart::Leases(leases)
            }
            FrameKind::Auth => {
                // Decode from a slice, which copies. Otherwise each stored user would keep the
                // whole frame in memory.
                let part = AuthSnapshotPart::decode(&frame.payload[..]).map_err(|_| malformed)?;
                self.other_count += 1;
                SnapshotPart::Auth(part)
            }
            FrameKind::Claims => {
                let part = ClaimSnapshotPart::decode(frame.payload).map_err(|_| malformed)?;
                self.other_count += 1;
                SnapshotPart::Claims(part)
            }
            FrameKind::Section => {
                let part = SnapshotSection::decode(&frame.payload).ok_or(malformed)?;
                // The quotas must precede all key versions.
                if matches!(part, SnapshotSection::Quotas(_)) && self.item_count > 0 {
                    return Err(malformed);
                }
                self.other_count += 1;
                SnapshotPart::Section(part)
            }
            FrameKind::Footer => self.read_footer(frame, malformed)?,
        };
        Ok(Some(part))
    }

    /// Verifies the checksums of all complete frames without decoding them. Use it instead of
    /// [`next_part`](SnapshotDecoder::next_part). Returns whether the bytes so far end with the
    /// footer.
    pub(in crate::storage) fn skip_parts(&mut self) -> Result<bool, SnapshotError> {
        while let Some(frame) = self.frames.next_frame()? {
            self.finished = frame.kind == FrameKind::Footer;
        }
        Ok(self.finished && !self.frames.has_more())
    }

    /// Checks that the whole snapshot was read, and returns its summary.
    ///
    /// # Errors
    /// Returns an error if bytes are missing at the end, or if there are too many.
    pub fn finish(self) -> Result<SnapshotSummary, SnapshotError> {
        let (cluster, meta) = match self.header {
            Some(header) if self.finished => header,
            _ => return Err(SnapshotError::Unfinished { frames: self.frames.number() }),
        };
        if self.frames.has_more() {
            return Err(SnapshotError::Trailing);
        }
        Ok(SnapshotSummary { cluster, meta, items: self.item_count })
    }

    fn read_header(
        &mut self,
        frame: SnapshotFrame,
        malformed: SnapshotError,
    ) -> Result<SnapshotPart, SnapshotError> {
        let mut payload = frame.payload;
        let version = payload.try_get_u32_le().map_err(|_| malformed)?;
        if !(FIRST_VERSION..=VERSION).contains(&version) {
            return Err(SnapshotError::Version(version));
        }
        self.version = version;

        let mut number = || payload.try_get_u64_le().map_err(|_| malformed);
        let cluster = ClusterId(number()?);
        let index = Index(number()?);
        let term = Term(number()?);
        let revision = Revision(number()?);
        let compacted = match StoreFormat((version - FIRST_VERSION) as u8) {
            StoreFormat::FIRST => None,
            format => Some(HistoryStart { format, revision: Revision(number()?) }),
        };

        let configuration = Configuration::decode(payload).map_err(|_| malformed)?;
        let meta = SnapshotMeta { index, term, revision, configuration };
        self.header = Some((cluster, meta.clone()));
        Ok(SnapshotPart::Header { cluster, meta, compacted, keys: frame.count as usize })
    }

    fn read_footer(
        &mut self,
        frame: SnapshotFrame,
        malformed: SnapshotError,
    ) -> Result<SnapshotPart, SnapshotError> {
        let expected_count: &[u8; 8] = frame.payload[..].try_into().map_err(|_| malformed)?;
        let expected_count = u64::from_le_bytes(*expected_count);
        let actual_count = self.item_count + self.other_count;
        if expected_count != actual_count {
            return Err(SnapshotError::Count { said: expected_count, found: actual_count });
        }
        self.finished = true;
        Ok(SnapshotPart::Footer)
    }
}

/// Decodes the items of a frame. Returns `None` if their number or a field is wrong.
fn read_items(frame: SnapshotFrame) -> Option<Vec<KeyValue>> {
    let mut rest = frame.payload;
    let mut items =
        Vec::with_capacity((frame.count as usize).min(rest.len() / size_of::<KeyValue>()));
    while rest.has_remaining() {
        let item = KeyValue::decode_length_delimited(&mut rest).ok()?;
        let is_valid = (1..=MAX_KEY_BYTES).contains(&item.key.len())
            && item.value.len() <= MAX_TXN_BYTES
            && (1..1 << 48).contains(&item.mod_revision);
        if !is_valid {
            return None;
        }
        items.push(item);
    }
    (items.len() == frame.count as usize).then_some(items)
}

/// Decodes the items of a frame in snapshot version 1.
fn read_v1_items(frame: SnapshotFrame) -> Option<Vec<KeyValue>> {
    let mut rest = frame.payload;
    let mut items = Vec::new();
    while rest.len() >= V1_ITEM_HEADER_BYTES {
        let key_bytes = usize::from(rest.get_u16_le());
        let value_bytes = rest.get_u32_le() as usize;
        let revision = rest.get_i64_le();
        let is_within_limits =
            (1..=MAX_KEY_BYTES).contains(&key_bytes) && value_bytes <= MAX_TXN_BYTES;
        if !is_within_limits || rest.len() < key_bytes + value_bytes {
            return None;
        }
        let key = rest.split_to(key_bytes);
        let value = rest.split_to(value_bytes);
        // Version 1 stored only one revision per key and no write count, so treat each key as
        // written once.
        let mod_revision = revision;
        let create_revision = revision;
        let version = 1;
        items.push(KeyValue { key, value, mod_revision, create_revision, version, lease: 0 });
    }
    (rest.is_empty() && items.len() == frame.count as usize).then_some(items)
}
