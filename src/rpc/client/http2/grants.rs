//! Writes the frames that give each stream its own window.
//!
//! `h2` has one window size for all streams, and grants only bytes that have arrived. So it is told
//! that each stream has [`H2_WINDOW_BYTES`], and its frames are corrected on their way to the socket:
//!
//! ```text
//!  h2   SETTINGS ------------------- the true first window ----> cork
//!       WINDOW_UPDATE of a stream -- dropped
//!       any other frame ---------------------------------------> cork
//!  grants ------------------------- between two frames --------> cork
//! ```
//!
//! The answers to DATA that `h2` does not get take the same way as the grants.

use bytes::{BufMut, BytesMut};
use h2::Reason;

use super::frames::{
    ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, FrameHead, FramePart, HEADERS, PADDED,
    RST_STREAM, SETTINGS, WINDOW_UPDATE,
};

/// The stream window that `h2` assumes. It exceeds any connection window, so `h2` never enforces it.
pub(super) const H2_WINDOW_BYTES: u32 = 1 << 30;
/// The most grants that wait for the client's acknowledgement. Further ones are sent without it.
const MAX_HELD_GRANTS: usize = 1024;
/// The size of one setting, and the identifier of SETTINGS_INITIAL_WINDOW_SIZE.
const SETTING_BYTES: usize = 6;
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

#[derive(Default)]
pub(super) struct Grants {
    /// The first window of a stream, for the next SETTINGS.
    pub(super) stream_bytes: u32,
    /// The kind, the stream and the payload of each frame that is not written. While the cork is full, the socket
    /// is not read, so few are added.
    queued: Vec<(u8, u32, u32)>,
    /// The client has acknowledged the first SETTINGS. Until then, `h2` enforces the protocol's
    /// default window, and OkHttp would exceed that with a grant.
    is_acknowledged: bool,
    /// The stream of the client's current frame, if its next byte is the length of its padding.
    padded_stream: Option<u32>,
    /// The current frame of `h2`.
    head: FrameHead,
    /// Its payload so far, if it is SETTINGS.
    settings: Vec<u8>,
}

impl Grants {
    /// Queues a WINDOW_UPDATE.
    pub(super) fn grant(&mut self, stream: u32, bytes: u32) {
        debug_assert!(stream != 0 && bytes != 0, "{bytes} bytes for stream {stream}");
        self.queued.push((WINDOW_UPDATE, stream, bytes));
    }

    /// Answers a dropped DATA frame of a closed stream. `h2` has not counted its bytes, so it would never return them
    /// to the connection's window.
    pub(super) fn refuse_data(&mut self, FrameHead { len, stream, .. }: FrameHead) {
        self.queued.push((RST_STREAM, stream, Reason::STREAM_CLOSED.into()));
        if len > 0 {
            self.queued.push((WINDOW_UPDATE, 0, len as u32));
        }
    }

    /// Drops the queued grants of a stream. nginx takes a frame after the end of a response for an error.
    pub(super) fn withdraw(&mut self, stream: u32) {
        self.queued.retain(|(kind, queued, _)| (*kind, *queued) != (WINDOW_UPDATE, stream));
    }

    /// Notes the next part of the client's frames.
    #[inline]
    pub(super) fn inspect(&mut self, part: &FramePart<'_>) {
        match *part {
            FramePart::Head(FrameHead { kind, flags, stream, .. }) => {
                self.is_acknowledged |= kind == SETTINGS && flags & ACK != 0;
                let is_padded = kind == DATA && flags & (PADDED | END_STREAM) == PADDED;
                self.padded_stream = (is_padded && stream != 0).then_some(stream);
            }
            // Padding and its length take window, but no reader of the stream sees or releases them.
            FramePart::Payload(payload) => {
                if let Some(stream) = self.padded_stream.take() {
                    self.grant(stream, 1 + u32::from(payload[0]));
                }
            }
        }
    }

    /// Takes the next part of the frames of `h2`. Returns false if the caller must append it to the cork.
    #[inline]
    pub(super) fn intercept(&mut self, part: &FramePart<'_>, cork: &mut BytesMut) -> bool {
        if let FramePart::Head(head) = *part {
            self.write(cork);
            self.head = head;
        }

        match (self.head.kind, part) {
            (WINDOW_UPDATE, _) => self.head.stream != 0,
            (SETTINGS, FramePart::Payload(payload)) => {
                self.correct_settings(payload, cork);
                true
            }
            _ => false,
        }
    }

    /// Appends the queued grants to the cork, which must end with a whole frame.
    #[inline]
    pub(super) fn write(&mut self, cork: &mut BytesMut) {
        if self.queued.is_empty() {
            return;
        }

        // No frame may come between those of a header block.
        let FrameHead { kind, flags, .. } = self.head;
        let is_in_block = matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS == 0;
        let is_held = !self.is_acknowledged && self.queued.len() <= MAX_HELD_GRANTS;
        if is_in_block || is_held {
            return;
        }

        for (kind, stream, payload) in std::mem::take(&mut self.queued) {
            FrameHead { len: 4, kind, flags: 0, stream }.put(cork);
            cork.put_u32(payload);
        }
    }

    /// Collects the payload of SETTINGS, and appends it with the true window once it is whole.
    fn correct_settings(&mut self, payload: &[u8], cork: &mut BytesMut) {
        self.settings.extend_from_slice(payload);
        if self.settings.len() < self.head.len {
            return;
        }

        let mut settings = std::mem::take(&mut self.settings);
        for setting in settings.as_chunks_mut::<SETTING_BYTES>().0 {
            if setting.starts_with(&INITIAL_WINDOW_SIZE) {
                setting[2..].copy_from_slice(&self.stream_bytes.to_be_bytes());
            }
        }
        cork.extend_from_slice(&settings);
    }
}

#[cfg(test)]
mod tests {
    use super::super::frames::Frames;
    use super::super::messages::Splitter;
    use super::*;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        FrameHead { len: payload.len(), kind, flags, stream }.put(&mut bytes);
        [&bytes, payload].concat()
    }

    fn update(stream: u32, bytes: u32) -> Vec<u8> {
        frame(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes())
    }

    /// Passes frames of the client byte by byte, and returns the grants that may then be sent.
    fn receive(grants: &mut Grants, bytes: &[u8]) -> BytesMut {
        let mut frames = Frames::default();
        let mut cork = BytesMut::new();
        for mut byte in bytes.chunks(1) {
            while let Some(part) = frames.next(&mut byte) {
                grants.inspect(&part);
            }
        }
        grants.write(&mut cork);
        cork
    }

    fn acknowledged() -> Splitter {
        let mut splitter = Splitter::default();
        receive(&mut splitter.grants, &frame(SETTINGS, ACK, 0, &[]));
        splitter
    }

    #[test]
    fn the_windows_of_h2_are_corrected_however_its_bytes_are_split() {
        let settings =
            |window: &[u8]| frame(SETTINGS, 0, 0, &[b"\0\x03\0\x04\0\0\0\x04", window].concat());
        let others = [update(0, 7), frame(SETTINGS, ACK, 0, &[]), frame(DATA, 0, 1, b"\0\x04data")];
        let written = [settings(b"\x40\0\0\0"), update(1, 9), others.concat()].concat();

        for piece_bytes in 1..written.len() {
            let mut splitter = acknowledged();
            let mut cork = BytesMut::new();
            splitter.grants.stream_bytes = 65_535;
            written.chunks(piece_bytes).for_each(|piece| splitter.write(piece, &mut cork));
            assert_eq!(cork, [settings(b"\0\0\xff\xff"), others.concat()].concat());
        }
    }

    #[test]
    fn a_grant_splits_no_frame_and_no_header_block() {
        let block = [frame(HEADERS, 0, 1, b"ab"), frame(CONTINUATION, END_HEADERS, 1, b"cd")];
        let block = block.concat();
        let data = frame(DATA, 0, 1, b"data");

        // The cork gets a frame only once its head is whole.
        for written_bytes in 9..block.len() {
            let mut splitter = acknowledged();
            let mut cork = BytesMut::new();
            splitter.write(&block[..written_bytes], &mut cork);
            splitter.grants.grant(3, 100);
            splitter.write_grants(&mut cork);
            splitter.write(&[&block[written_bytes..], &data].concat(), &mut cork);
            assert_eq!(cork, [&block[..], &update(3, 100), &data].concat());
        }
    }

    #[test]
    fn a_limited_number_of_grants_waits_for_the_acknowledgement() {
        let mut grants = Grants::default();
        grants.grant(1, 100);
        grants.grant(3, 100);
        assert_eq!(receive(&mut grants, &frame(SETTINGS, 0, 0, &[])), b""[..]);
        grants.withdraw(1);
        assert_eq!(receive(&mut grants, &frame(SETTINGS, ACK, 0, &[])), update(3, 100));

        let padded = frame(DATA, PADDED, 1, b"\0").repeat(MAX_HELD_GRANTS + 1);
        let sent = receive(&mut Grants::default(), &padded);
        assert_eq!(sent, update(1, 1).repeat(MAX_HELD_GRANTS + 1));
    }

    #[test]
    fn dropped_data_gets_a_reset_and_returns_to_the_window_of_the_connection() {
        let mut grants = acknowledged().grants;
        for len in [0, 700] {
            grants.refuse_data(FrameHead { len, kind: DATA, flags: 0, stream: 3 });
        }
        grants.withdraw(3);

        let closed = frame(RST_STREAM, 0, 3, &[0, 0, 0, 5]);
        assert_eq!(receive(&mut grants, b""), [closed.repeat(2), update(0, 700)].concat());
    }

    #[test]
    fn padding_is_returned_unless_its_stream_ends() {
        let frames = [
            frame(DATA, PADDED, 1, b"\x02data\0\0"),
            frame(DATA, PADDED | END_STREAM, 1, b"\x02data\0\0"),
            frame(DATA, PADDED, 0, b"\0"),
            frame(DATA, PADDED, 3, b""),
            frame(DATA, 0, 3, b"data"),
        ];
        assert_eq!(receive(&mut acknowledged().grants, &frames.concat()), update(1, 3));
    }
}
