//! Writes the WINDOW_UPDATE frames of streams in place of `h2`, so that each stream can have its
//! own flow-control window.
//!
//! `h2` has one window size for all streams, and returns window only for bytes that have arrived.
//! So it is configured with a stream window of [`H2_WINDOW_BYTES`], and its frames are corrected on
//! their way to the socket:
//!
//! ```text
//!  h2   SETTINGS ------------------- with the real initial window --> send buffer
//!       WINDOW_UPDATE of a stream -- dropped
//!       any other frame --------------------------------------------> send buffer
//!  our own WINDOW_UPDATE ----------- between two frames of h2 ------> send buffer
//! ```
//!
//! `headers.rs` drops DATA on streams that the client has reset, before `h2` reads it. The
//! RST_STREAM and WINDOW_UPDATE frames that answer such DATA are inserted in the same way.

use bytes::{BufMut, BytesMut};
use h2::Reason;

use super::frames::{
    ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, FrameHead, FramePart, HEADERS, PADDED,
    RST_STREAM, SETTINGS, WINDOW_UPDATE,
};

/// The stream window that `h2` is configured with, but that the client never sees. It exceeds any
/// connection window, so `h2` never enforces it, and the server can give each stream a window of
/// its own size.
pub(super) const H2_WINDOW_BYTES: u32 = 1 << 30;
/// The maximum number of WINDOW_UPDATE and RST_STREAM frames that wait for the client to
/// acknowledge the server's first SETTINGS. Beyond that they are sent anyway, so that a client that
/// never acknowledges cannot grow the queue.
const MAX_HELD_UPDATES: usize = 1024;
/// The size of one entry of a SETTINGS frame.
const SETTING_BYTES: usize = 6;
/// The identifier of SETTINGS_INITIAL_WINDOW_SIZE, with which its entry begins.
const INITIAL_WINDOW_SIZE: [u8; 2] = [0, 4];

/// Queues the server's own WINDOW_UPDATE frames, and corrects the flow-control frames that `h2`
/// writes.
#[derive(Default)]
pub(super) struct WindowUpdates {
    /// The initial flow-control window of streams to announce to the client. It overwrites the huge
    /// placeholder that `h2` puts in its SETTINGS frames.
    pub(super) initial_window_bytes: u32,
    /// The type, stream id and payload of each frame that waits to be written. The queue stays
    /// short, because reading from the socket pauses while the send buffer is full.
    queued: Vec<(u8, u32, u32)>,
    /// True once the client has acknowledged the first SETTINGS. Queued WINDOW_UPDATE frames wait
    /// for this, because until then `h2` enforces the protocol's default window, and OkHttp would
    /// use the update to exceed it.
    is_acknowledged: bool,
    /// The stream of the client's current frame, if that is a padded DATA frame whose next byte is
    /// the padding length.
    padded_stream: Option<u32>,
    /// The header of the frame that `h2` is currently writing.
    head: FrameHead,
    /// The payload so far of the SETTINGS frame that `h2` is currently writing, if any.
    settings: Vec<u8>,
}

impl WindowUpdates {
    /// Queues a WINDOW_UPDATE.
    pub(super) fn grant(&mut self, stream: u32, bytes: u32) {
        debug_assert!(stream != 0 && bytes != 0, "{bytes} bytes for stream {stream}");
        self.queued.push((WINDOW_UPDATE, stream, bytes));
    }

    /// Responds to a DATA frame on a closed stream that was dropped before `h2` read it: resets the
    /// stream, and returns the frame's bytes to the connection window. `h2` never saw those bytes,
    /// so it would never return them.
    pub(super) fn reject_data(&mut self, FrameHead { len, stream, .. }: FrameHead) {
        self.queued.push((RST_STREAM, stream, Reason::STREAM_CLOSED.into()));
        if len > 0 {
            self.queued.push((WINDOW_UPDATE, 0, len as u32));
        }
    }

    /// Discards the queued WINDOW_UPDATE frames of a stream. nginx treats a frame after the end of
    /// a response as an error.
    pub(super) fn withdraw(&mut self, stream: u32) {
        self.queued.retain(|(kind, queued, _)| (*kind, *queued) != (WINDOW_UPDATE, stream));
    }

    /// Inspects a frame header or payload received from the client. Notes the acknowledgement of
    /// SETTINGS, which allows the queued frames to be sent. Also queues a WINDOW_UPDATE for the
    /// padding of a DATA frame, which would otherwise shrink the stream's window for good.
    #[inline]
    pub(super) fn inspect(&mut self, part: &FramePart<'_>) {
        match *part {
            FramePart::Head(FrameHead { kind, flags, stream, .. }) => {
                self.is_acknowledged |= kind == SETTINGS && flags & ACK != 0;
                let is_padded = kind == DATA && flags & (PADDED | END_STREAM) == PADDED;
                self.padded_stream = (is_padded && stream != 0).then_some(stream);
            }
            // Padding and its length byte use up window, but the reader of the stream never sees or
            // releases them. So return that window here.
            FramePart::Payload(payload) => {
                if let Some(stream) = self.padded_stream.take() {
                    self.grant(stream, 1 + u32::from(payload[0]));
                }
            }
        }
    }

    /// Filters a frame header or payload that `h2` writes, so that the server controls the stream
    /// windows itself. Drops stream-level WINDOW_UPDATE frames, and puts the real window size into
    /// SETTINGS. Returns true if it has handled `part`, and false if the caller must append it to
    /// the send buffer unchanged.
    #[inline]
    pub(super) fn intercept(&mut self, part: &FramePart<'_>, send_buffer: &mut BytesMut) -> bool {
        if let FramePart::Head(head) = *part {
            self.write(send_buffer);
            self.head = head;
        }

        match (self.head.kind, part) {
            (WINDOW_UPDATE, _) => self.head.stream != 0,
            (SETTINGS, FramePart::Payload(payload)) => {
                self.rewrite_settings(payload, send_buffer);
                true
            }
            _ => false,
        }
    }

    /// Appends the queued WINDOW_UPDATE and RST_STREAM frames to the send buffer, which must end at
    /// a frame boundary. They stay queued while `h2` is within a header block, and normally also
    /// until the client has acknowledged the first SETTINGS.
    #[inline]
    pub(super) fn write(&mut self, send_buffer: &mut BytesMut) {
        if self.queued.is_empty() {
            return;
        }

        // HTTP/2 forbids any other frame between the frames of one header block.
        let FrameHead { kind, flags, .. } = self.head;
        let is_in_block = matches!(kind, HEADERS | CONTINUATION) && flags & END_HEADERS == 0;
        let is_held = !self.is_acknowledged && self.queued.len() <= MAX_HELD_UPDATES;
        if is_in_block || is_held {
            return;
        }

        for (kind, stream, payload) in std::mem::take(&mut self.queued) {
            FrameHead { len: 4, kind, flags: 0, stream }.put(send_buffer);
            send_buffer.put_u32(payload);
        }
    }

    /// Collects the payload of a SETTINGS frame from `h2`. Once it is complete, appends it to the
    /// send buffer with the real initial window size.
    fn rewrite_settings(&mut self, payload: &[u8], send_buffer: &mut BytesMut) {
        self.settings.extend_from_slice(payload);
        if self.settings.len() < self.head.len {
            return;
        }

        let mut settings = std::mem::take(&mut self.settings);
        for setting in settings.as_chunks_mut::<SETTING_BYTES>().0 {
            if setting.starts_with(&INITIAL_WINDOW_SIZE) {
                setting[2..].copy_from_slice(&self.initial_window_bytes.to_be_bytes());
            }
        }
        send_buffer.extend_from_slice(&settings);
    }
}

#[cfg(test)]
mod tests {
    use super::super::frames::FrameParser;
    use super::super::messages::FrameSplitter;
    use super::*;

    fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        FrameHead { len: payload.len(), kind, flags, stream }.put(&mut bytes);
        [&bytes, payload].concat()
    }

    fn update(stream: u32, bytes: u32) -> Vec<u8> {
        frame(WINDOW_UPDATE, 0, stream, &bytes.to_be_bytes())
    }

    /// Feeds frames of the client byte by byte, and returns the frames that the server may then
    /// send.
    fn receive(updates: &mut WindowUpdates, bytes: &[u8]) -> BytesMut {
        let mut frames = FrameParser::default();
        let mut send_buffer = BytesMut::new();
        for mut byte in bytes.chunks(1) {
            while let Some(part) = frames.next(&mut byte) {
                updates.inspect(&part);
            }
        }
        updates.write(&mut send_buffer);
        send_buffer
    }

    fn acknowledged() -> FrameSplitter {
        let mut splitter = FrameSplitter::default();
        receive(&mut splitter.window_updates, &frame(SETTINGS, ACK, 0, &[]));
        splitter
    }

    #[test]
    fn the_windows_of_h2_are_corrected_however_its_bytes_are_split() {
        let settings =
            |window: &[u8]| frame(SETTINGS, 0, 0, &[b"\0\x03\0\x04\0\0\0\x04", window].concat());
        let others = [update(0, 7), frame(SETTINGS, ACK, 0, &[]), frame(DATA, 0, 1, b"\0\x04data")];
        let written = [settings(b"\x40\0\0\0"), update(1, 9), others.concat()].concat();

        for chunk_bytes in 1..written.len() {
            let mut splitter = acknowledged();
            let mut send_buffer = BytesMut::new();
            splitter.window_updates.initial_window_bytes = 65_535;
            written.chunks(chunk_bytes).for_each(|chunk| splitter.write(chunk, &mut send_buffer));
            assert_eq!(send_buffer, [settings(b"\0\0\xff\xff"), others.concat()].concat());
        }
    }

    #[test]
    fn a_grant_splits_no_frame_and_no_header_block() {
        let block = [frame(HEADERS, 0, 1, b"ab"), frame(CONTINUATION, END_HEADERS, 1, b"cd")];
        let block = block.concat();
        let data = frame(DATA, 0, 1, b"data");

        // A frame reaches the send buffer only once its 9-byte header is complete, so start at 9.
        for written_bytes in 9..block.len() {
            let mut splitter = acknowledged();
            let mut send_buffer = BytesMut::new();
            splitter.write(&block[..written_bytes], &mut send_buffer);
            splitter.window_updates.grant(3, 100);
            splitter.write_window_updates(&mut send_buffer);
            splitter.write(&[&block[written_bytes..], &data].concat(), &mut send_buffer);
            assert_eq!(send_buffer, [&block[..], &update(3, 100), &data].concat());
        }
    }

    #[test]
    fn a_limited_number_of_grants_waits_for_the_acknowledgement() {
        let mut updates = WindowUpdates::default();
        updates.grant(1, 100);
        updates.grant(3, 100);
        assert_eq!(receive(&mut updates, &frame(SETTINGS, 0, 0, &[])), b""[..]);
        updates.withdraw(1);
        assert_eq!(receive(&mut updates, &frame(SETTINGS, ACK, 0, &[])), update(3, 100));

        let padded = frame(DATA, PADDED, 1, b"\0").repeat(MAX_HELD_UPDATES + 1);
        let sent = receive(&mut WindowUpdates::default(), &padded);
        assert_eq!(sent, update(1, 1).repeat(MAX_HELD_UPDATES + 1));
    }

    #[test]
    fn dropped_data_gets_a_reset_and_returns_to_the_window_of_the_connection() {
        let mut updates = acknowledged().window_updates;
        for len in [0, 700] {
            updates.reject_data(FrameHead { len, kind: DATA, flags: 0, stream: 3 });
        }
        updates.withdraw(3);

        let closed = frame(RST_STREAM, 0, 3, &[0, 0, 0, 5]);
        assert_eq!(receive(&mut updates, b""), [closed.repeat(2), update(0, 700)].concat());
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
        assert_eq!(receive(&mut acknowledged().window_updates, &frames.concat()), update(1, 3));
    }
}
