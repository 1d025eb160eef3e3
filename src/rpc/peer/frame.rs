//! The framing of messages on a TCP connection between servers.
//!
//! ```text
//!  0        4        8
//!  +--------+--------+----------------+
//!  | length | crc32  | body ...       |      integers are little-endian
//!  +--------+--------+----------------+
//!     u32      u32     length bytes
//! ```
//!
//! `crc32` covers the body. An empty body is a keepalive. The reader checks the length
//! against the current limit before it allocates memory. An invalid frame ends the connection,
//! because no later byte can be trusted.

use bytes::{BufMut, Bytes, BytesMut};
use thiserror::Error;

use crate::types::Entry;

/// The longest body of any frame, in bytes. This is twice the largest entry, so that a message with
/// one entry always fits.
pub const MAX_FRAME_BYTES: usize = 16 << 20;

/// The length of a frame's header.
pub(super) const HEADER_BYTES: usize = 8;

/// A frame with an empty body, whose checksum is 0.
pub(super) const KEEPALIVE: [u8; HEADER_BYTES] = [0; HEADER_BYTES];

/// The size of one read from the socket. The bodies of frames are slices of this buffer, so even
/// the smallest message can keep this much memory in use.
const READ_BUFFER_BYTES: usize = 128 << 10;

/// A log entry of at least this size is sent without a copy, and its stored checksum is combined
/// into the frame's checksum instead of reading its bytes again. For a smaller entry, combining the
/// checksums would take longer than the copy.
pub(super) const MIN_ZERO_COPY_BYTES: usize = 4 << 10;

/// The reason why a frame is invalid.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(super) enum FrameError {
    /// The body is longer than the current limit.
    #[error("a frame of {length} bytes is over the limit of {limit}")]
    Length {
        /// The length in the header.
        length: usize,
        /// The connection's limit on the length of a body, in bytes. It is lower during the
        /// handshake.
        limit: usize,
    },
    /// The body does not match its checksum.
    #[error("frame checksum mismatch: header {found:08x}, body {computed:08x}")]
    Checksum {
        /// The checksum in the header.
        found: u32,
        /// The checksum of the body.
        computed: u32,
    },
}

/// Appends a frame whose body is written by `write`.
pub(super) fn append(out: &mut BytesMut, write: impl FnOnce(&mut BytesMut)) {
    append_head(out, |out| {
        write(out);
        &[]
    });
}

/// Appends a frame whose body ends with log entries, without copying those entries.
///
/// `write` writes the first part of the body, and returns the entries that form the rest. The
/// header's length and checksum cover both. Returns the entries, whose encoded records the caller
/// must send next.
///
/// # Panics
/// When the body is over [`MAX_FRAME_BYTES`] or `write` removed bytes. Callers limit their
/// messages.
pub(super) fn append_head<'a>(
    out: &mut BytesMut,
    write: impl FnOnce(&mut BytesMut) -> &'a [Entry],
) -> &'a [Entry] {
    let start = out.len();
    // Reserve the header. It is filled in below, once the length and the checksum are known.
    out.put_slice(&KEEPALIVE);
    let entries = write(out);
    let head = out.get(start + HEADER_BYTES..).expect("a writer of a frame only appends");

    let length = head.len() + entries.iter().map(Entry::len_bytes).sum::<usize>();
    assert!(length <= MAX_FRAME_BYTES, "a message of {length} bytes is over the limit of a frame");
    let mut crc = crc32fast::Hasher::new();
    crc.update(head);
    for entry in entries {
        match entry.len_bytes() {
            MIN_ZERO_COPY_BYTES.. => entry.extend_checksum(&mut crc),
            _ => crc.update(entry.record()),
        }
    }

    out[start..start + 4].copy_from_slice(&(length as u32).to_le_bytes());
    out[start + 4..start + 8].copy_from_slice(&crc.finalize().to_le_bytes());
    entries
}

/// Returns a single frame whose body is written by `write`.
pub(super) fn build(write: impl FnOnce(&mut BytesMut)) -> BytesMut {
    let mut out = BytesMut::new();
    append(&mut out, write);
    out
}

/// Splits received bytes into frames. A body that lies within one buffer is not copied.
///
/// ```text
///  buffer:  | filled: received, not yet split off | spare: for the next read |
/// ```
#[derive(Debug)]
pub(super) struct PeerFrameReader {
    /// Always fully initialised, so that a socket can read into any part of it.
    buffer: BytesMut,
    /// The number of received bytes at the front of `buffer`.
    filled: usize,
    /// The longest body that is accepted now.
    limit_bytes: usize,
}

impl PeerFrameReader {
    /// Creates a reader that accepts bodies of up to `limit_bytes`.
    pub(super) fn new(limit_bytes: usize) -> PeerFrameReader {
        let mut reader = PeerFrameReader { buffer: BytesMut::new(), filled: 0, limit_bytes: 0 };
        reader.set_limit(limit_bytes);
        reader
    }

    /// Accepts bodies of up to `limit_bytes` from now on.
    pub(super) fn set_limit(&mut self, limit_bytes: usize) {
        assert!(limit_bytes <= MAX_FRAME_BYTES, "{limit_bytes} is over the limit of any frame");
        self.limit_bytes = limit_bytes;
    }

    /// Returns the buffer for the next read, which is never empty. Before that, the caller must
    /// call [`next_frame`](PeerFrameReader::next_frame) until it returns `None`.
    pub(super) fn spare_capacity(&mut self) -> &mut [u8] {
        let chunk = READ_BUFFER_BYTES.min(HEADER_BYTES + self.limit_bytes);
        let missing = self.missing_bytes();
        // Move to a new buffer if the rest of the current frame does not fit. Also do so if less
        // than a sixteenth of a normal read fits, because small reads cost more system calls.
        let min_spare = missing.max(chunk / 16);
        if self.buffer.len() - self.filled < min_spare {
            let mut larger = BytesMut::zeroed(chunk.max(self.filled + missing));
            larger[..self.filled].copy_from_slice(&self.buffer[..self.filled]);
            self.buffer = larger;
        }
        &mut self.buffer[self.filled..]
    }

    /// Records that `count` bytes were read into the buffer from
    /// [`spare_capacity`](PeerFrameReader::spare_capacity).
    pub(super) fn mark_received(&mut self, count: usize) {
        self.filled += count;
        assert!(self.filled <= self.buffer.len(), "more was received than there was room for");
    }

    /// Returns the next complete body, or `None` if more bytes are needed.
    ///
    /// # Errors
    /// When the frame is invalid. The reader cannot be used after that.
    pub(super) fn next_frame(&mut self) -> Result<Option<Bytes>, FrameError> {
        let Some((length, found)) = self.header() else { return Ok(None) };
        if length > self.limit_bytes {
            return Err(FrameError::Length { length, limit: self.limit_bytes });
        }
        if self.filled < HEADER_BYTES + length {
            return Ok(None);
        }
        let mut frame = self.buffer.split_to(HEADER_BYTES + length);
        self.filled -= frame.len();
        let body = frame.split_off(HEADER_BYTES).freeze();
        let computed = crc32fast::hash(&body);
        if found != computed {
            return Err(FrameError::Checksum { found, computed });
        }
        Ok(Some(body))
    }

    /// Returns true if an incomplete frame is buffered.
    pub(super) fn is_mid_frame(&self) -> bool {
        self.filled > 0
    }

    /// Returns how many more bytes the current frame or its header needs. `next_frame` must already
    /// have checked its length against the limit.
    fn missing_bytes(&self) -> usize {
        let needed = self.header().map_or(HEADER_BYTES, |(length, _)| {
            assert!(length <= self.limit_bytes, "room is asked for before the frame was checked");
            HEADER_BYTES + length
        });
        needed.saturating_sub(self.filled)
    }

    /// Returns the body's length and checksum from the next header, or `None` if the header is
    /// incomplete.
    fn header(&self) -> Option<(usize, u32)> {
        let header = self.buffer[..self.filled].first_chunk::<HEADER_BYTES>()?;
        let [l0, l1, l2, l3, c0, c1, c2, c3] = *header;
        Some((u32::from_le_bytes([l0, l1, l2, l3]) as usize, u32::from_le_bytes([c0, c1, c2, c3])))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn whole(body: &[u8]) -> BytesMut {
        build(|out| out.put_slice(body))
    }

    /// Feeds `bytes` to the reader in chunks whose sizes cycle through `chunk_sizes`. Stops at the
    /// first error.
    fn read_all(
        reader: &mut PeerFrameReader,
        mut bytes: &[u8],
        chunk_sizes: &[usize],
    ) -> Result<Vec<Bytes>, FrameError> {
        let mut bodies = Vec::new();
        let mut chunk_sizes = chunk_sizes.iter().cycle();
        while !bytes.is_empty() {
            let spare = reader.spare_capacity();
            assert!(!spare.is_empty());
            let chunk = chunk_sizes.next().map_or(bytes.len(), |chunk| (*chunk).max(1));
            let count = chunk.min(bytes.len()).min(spare.len());
            spare[..count].copy_from_slice(&bytes[..count]);
            reader.mark_received(count);
            bytes = &bytes[count..];
            while let Some(body) = reader.next_frame()? {
                bodies.push(body);
            }
        }
        Ok(bodies)
    }

    #[test]
    fn a_keepalive_is_a_frame_with_an_empty_body() {
        assert_eq!(whole(b"")[..], KEEPALIVE);
        let mut reader = PeerFrameReader::new(0);
        assert_eq!(read_all(&mut reader, &KEEPALIVE, &[]), Ok(vec![Bytes::new()]));
    }

    #[test]
    fn a_length_over_the_limit_is_rejected_before_memory_is_allocated() {
        let mut reader = PeerFrameReader::new(100);
        let claim = [0xff, 0xff, 0xff, 0xff, 0, 0, 0, 0];
        let refused = FrameError::Length { length: u32::MAX as usize, limit: 100 };
        assert_eq!(read_all(&mut reader, &claim, &[]), Err(refused));
        assert!(reader.buffer.capacity() <= 2 * (HEADER_BYTES + 100));
    }

    #[test]
    fn a_frame_longer_than_the_read_buffer_gets_a_buffer_of_its_own() {
        let body: Vec<u8> = (0..3 * READ_BUFFER_BYTES).map(|i| (i % 251) as u8).collect();
        let mut stream = whole(&body);
        stream.put_slice(&whole(b"next"));
        let mut reader = PeerFrameReader::new(MAX_FRAME_BYTES);
        let bodies = read_all(&mut reader, &stream, &[]).expect("both frames are whole");
        assert_eq!(bodies, vec![Bytes::from(body), Bytes::from_static(b"next")]);
        assert!(!reader.is_mid_frame());
    }

    #[test]
    fn bodies_of_one_read_share_its_buffer() {
        let mut stream = whole(b"first");
        stream.put_slice(&whole(b"second"));
        let bodies = read_all(&mut PeerFrameReader::new(100), &stream, &[]).expect("two frames");
        let between = bodies[1].as_ptr() as usize - bodies[0].as_ptr() as usize;
        assert_eq!(between, b"first".len() + HEADER_BYTES);
    }

    proptest! {
        #[test]
        fn frames_survive_any_split_of_the_stream(
            bodies in vec(vec(any::<u8>(), 0..300), 0..20),
            chunk_sizes in vec(1usize..400, 1..8),
        ) {
            let mut stream = BytesMut::new();
            for body in &bodies {
                append(&mut stream, |out| out.put_slice(body));
            }
            let read = read_all(&mut PeerFrameReader::new(300), &stream, &chunk_sizes);
            prop_assert_eq!(read, Ok(bodies.into_iter().map(Bytes::from).collect()));
        }

        #[test]
        fn a_corrupt_frame_is_not_accepted(
            body in vec(any::<u8>(), 1..64),
            bit in 0usize..576,
        ) {
            let mut stream = whole(&body);
            let bit = bit % (stream.len() * 8);
            stream[bit / 8] ^= 1 << (bit % 8);
            let read = read_all(&mut PeerFrameReader::new(64), &stream, &[]);
            prop_assert_ne!(read, Ok(vec![Bytes::from(body)]));
        }

        #[test]
        fn garbage_never_panics(
            bytes in vec(any::<u8>(), 0..200),
            chunk_sizes in vec(1usize..50, 1..4),
        ) {
            let _ = read_all(&mut PeerFrameReader::new(64), &bytes, &chunk_sizes);
        }
    }
}
