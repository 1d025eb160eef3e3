//! Finds the HTTP/2 frames in the bytes that a client sends, before `h2` reads them.

/// The length of the connection preface, which precedes the first frame.
const PREFACE_BYTES: usize = 24;
const HEAD_BYTES: usize = 9;

/// The kind of the frame that begins a call.
pub(super) const HEADERS: u8 = 1;
/// The kind of the frames that continue its header fields.
pub(super) const CONTINUATION: u8 = 9;

/// The position in the stream of frames.
#[derive(Debug)]
pub(super) struct Frames {
    /// The received part of the next frame's head.
    head: [u8; HEAD_BYTES],
    head_bytes: usize,
    /// The bytes left of the preface or of the current frame's payload.
    payload_bytes: usize,
}

/// The next part of the received bytes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FramePart<'a> {
    /// The head of a frame is complete.
    Head { kind: u8, flags: u8, len: usize },
    /// Some of the payload.
    Payload(&'a mut [u8]),
}

impl Default for Frames {
    fn default() -> Frames {
        Frames { head: [0; HEAD_BYTES], head_bytes: 0, payload_bytes: PREFACE_BYTES }
    }
}

impl Frames {
    /// Takes the next part from `bytes`, or returns `None` if they end within a head.
    pub(super) fn next<'a>(&mut self, bytes: &mut &'a mut [u8]) -> Option<FramePart<'a>> {
        if self.payload_bytes > 0 {
            let taken = bytes.split_off_mut(..self.payload_bytes.min(bytes.len()))?;
            self.payload_bytes -= taken.len();
            return (!taken.is_empty()).then_some(FramePart::Payload(taken));
        }
        let missing = &mut self.head[self.head_bytes..];
        let taken = bytes.split_off_mut(..missing.len().min(bytes.len()))?;
        missing[..taken.len()].copy_from_slice(taken);
        self.head_bytes += taken.len();
        if self.head_bytes < HEAD_BYTES {
            return None;
        }
        self.head_bytes = 0;
        let [high, middle, low, kind, flags, ..] = self.head;
        self.payload_bytes = u32::from_be_bytes([0, high, middle, low]) as usize;
        Some(FramePart::Head { kind, flags, len: self.payload_bytes })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_found_however_their_bytes_are_split() {
        let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        for (kind, payload) in [(4, &b""[..]), (1, b"headers"), (0, b"data"), (6, b"mokvmokv")] {
            sent.extend([0, 0, payload.len() as u8, kind, 0, 0, 0, 0, 1]);
            sent.extend(payload);
        }
        for piece_bytes in 1..sent.len() {
            let (mut frames, mut kinds, mut payload) = (Frames::default(), vec![], vec![]);
            for piece in sent.clone().chunks_mut(piece_bytes) {
                let mut rest = piece;
                while let Some(part) = frames.next(&mut rest) {
                    match part {
                        FramePart::Head { kind, .. } => kinds.push(kind),
                        FramePart::Payload(bytes) => payload.extend_from_slice(bytes),
                    }
                }
            }
            assert_eq!(kinds, [4, 1, 0, 6], "pieces of {piece_bytes}");
            assert_eq!(payload[PREFACE_BYTES..], *b"headersdatamokvmokv");
        }
    }
}
