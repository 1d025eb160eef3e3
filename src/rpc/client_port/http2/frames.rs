//! Splits the bytes that `h2` reads or writes into HTTP/2 frame headers and payloads, however the
//! bytes arrive.

use bytes::BufMut;

/// The length of the connection preface, which precedes the first frame of a client.
const PREFACE_BYTES: usize = 24;
const HEAD_BYTES: usize = 9;
/// The largest frame payload that every HTTP/2 endpoint must accept. This server accepts no larger
/// one.
pub(super) const MAX_PAYLOAD_BYTES: usize = 16 << 10;

pub(super) const DATA: u8 = 0;
/// The type of the frame that opens a stream, and so begins a call.
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
pub(super) const WINDOW_UPDATE: u8 = 8;
/// The type of the frames that continue a header block after HEADERS.
pub(super) const CONTINUATION: u8 = 9;

/// Frame flags. `ACK` applies to SETTINGS, and the others to DATA, HEADERS or CONTINUATION.
pub(super) const ACK: u8 = 0x1;
pub(super) const END_STREAM: u8 = 0x1;
pub(super) const END_HEADERS: u8 = 0x4;
pub(super) const PADDED: u8 = 0x8;

/// An incremental parser of HTTP/2 frames. The default parses the bytes that a server sends, which
/// have no preface.
#[derive(Debug, Default)]
pub(super) struct FrameParser {
    /// The bytes of the next frame header received so far.
    head: [u8; HEAD_BYTES],
    head_bytes: usize,
    /// The bytes left of the preface or of the current frame's payload.
    payload_bytes: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FrameHead {
    /// The length of the payload.
    pub(super) len: usize,
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: u32,
}

/// One item that the frame parser returns: a frame header, or a part of a payload.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FramePart<'a> {
    /// A complete frame header.
    Head(FrameHead),
    /// The next bytes of the current frame's payload.
    Payload(&'a [u8]),
}

impl FrameParser {
    /// Returns a parser for the bytes that a client sends. It returns the connection preface as if
    /// that were a payload.
    pub(super) fn for_client() -> FrameParser {
        FrameParser { payload_bytes: PREFACE_BYTES, ..FrameParser::default() }
    }

    /// Consumes the next frame header or payload part from `bytes`. Returns `None` if more bytes
    /// are needed.
    #[inline]
    pub(super) fn next<'a>(&mut self, bytes: &mut &'a [u8]) -> Option<FramePart<'a>> {
        if self.payload_bytes > 0 {
            let taken = bytes.split_off(..self.payload_bytes.min(bytes.len()))?;
            self.payload_bytes -= taken.len();
            return (!taken.is_empty()).then_some(FramePart::Payload(taken));
        }

        let [high, middle, low, kind, flags, stream @ ..] = self.take_head(bytes)?;
        self.payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;

        // The first bit of the stream's id is reserved.
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
        Some(FramePart::Head(FrameHead { len: self.payload_bytes, kind, flags, stream }))
    }

    /// Returns true if no payload bytes of the current frame are outstanding.
    pub(super) fn is_complete(&self) -> bool {
        self.payload_bytes == 0
    }

    #[inline]
    fn take_head(&mut self, bytes: &mut &[u8]) -> Option<[u8; HEAD_BYTES]> {
        if self.head_bytes == 0
            && let Some((head, rest)) = bytes.split_first_chunk()
        {
            *bytes = rest;
            return Some(*head);
        }

        let missing = &mut self.head[self.head_bytes..];
        let taken = bytes.split_off(..missing.len().min(bytes.len()))?;
        missing[..taken.len()].copy_from_slice(taken);
        self.head_bytes += taken.len();
        if self.head_bytes < HEAD_BYTES {
            return None;
        }

        self.head_bytes = 0;
        Some(self.head)
    }
}

impl FrameHead {
    #[inline]
    pub(super) fn put(self, out: &mut impl BufMut) {
        let [_, high, middle, low] = (self.len as u32).to_be_bytes();
        let mut head = [high, middle, low, self.kind, self.flags, 0, 0, 0, 0];
        head[5..].copy_from_slice(&self.stream.to_be_bytes());
        out.put_slice(&head);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_found_however_their_bytes_are_split() {
        let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        for (kind, payload) in [(4, &b""[..]), (1, b"headers"), (0, b"data"), (6, b"mokvmokv")] {
            sent.extend([0, 0, payload.len() as u8, kind, 1, 0, 0, 2, 3]);
            sent.extend(payload);
        }

        for chunk_bytes in 1..sent.len() {
            let mut frames = FrameParser::for_client();
            let mut kinds = Vec::new();
            let mut copy = Vec::new();
            for mut chunk in sent.chunks(chunk_bytes) {
                while let Some(part) = frames.next(&mut chunk) {
                    match part {
                        FramePart::Head(head) => {
                            kinds.push(head.kind);
                            head.put(&mut copy);
                        }
                        FramePart::Payload(bytes) => copy.extend_from_slice(bytes),
                    }
                }
            }
            assert_eq!(kinds, [4, 1, 0, 6], "pieces of {chunk_bytes}");
            assert_eq!(copy, sent);
        }
    }
}
