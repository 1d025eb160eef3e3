//! Filters a client's HTTP/2 frames before `h2` reads them, and rewrites their header blocks with
//! [`FieldFilter`].
//!
//! A header field may span frames, and each frame begins with its length. So a header block is
//! collected, rewritten as a whole, and split into frames again. DATA that follows the client's
//! [reset](RecentResets) of its stream is dropped. All other frames pass through unchanged.
//!
//! ```text
//!  HEADERS (padding, priority) CONTINUATION ... --> block --> fields --> HEADERS (priority) ...
//! ```

use tokio::io::ReadBuf;

use super::fields::FieldFilter;
use super::frames::{
    CONTINUATION, DATA, END_HEADERS, FrameHead, FrameParser, FramePart, HEADERS, MAX_PAYLOAD_BYTES,
    PADDED, RST_STREAM,
};
use super::resets::RecentResets;
use super::window_updates::WindowUpdates;
use crate::service::ClientLimits;

const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;

/// The maximum size of a header block. It matches `h2`, which responds with 431 to blocks of up to
/// four times the header limit, and closes the connection beyond that.
const MAX_BLOCK_BYTES: usize = 4 * ClientLimits::MAX_HEAD_BYTES;
/// The capacity that each buffer retains when it is cleared, so that a typical header block needs
/// no allocation.
const RETAINED_CAPACITY_BYTES: usize = 2 << 10;

/// Edits a client's HTTP/2 frames before the `h2` crate reads them, to avoid errors that `h2` would
/// raise for real clients. It rewrites header blocks, for example to remove `:authority`, and drops
/// DATA on streams that the client has reset.
#[derive(Debug)]
pub(super) struct HeaderFilter {
    frames: FrameParser,
    /// The header of the frame that is being received.
    frame: FrameHead,
    /// True if the current frame is DATA on a stream that the client has reset. Its payload is
    /// discarded, because `h2` could treat it as an error of the whole connection.
    is_dropping: bool,
    pub(super) resets: RecentResets,
    /// The header of the HEADERS frame that began the current header block. `None` outside a block.
    block_head: Option<FrameHead>,
    /// The concatenated payloads of the current header block so far.
    block: Vec<u8>,
    fields: FieldFilter,
    rewritten: Vec<u8>,
    /// The filtered bytes that `h2` must read before any more input is processed.
    output: Vec<u8>,
    /// The number of bytes of `output` that `h2` has already read.
    taken_bytes: usize,
}

impl HeaderFilter {
    pub(super) fn new(max_streams: u32) -> HeaderFilter {
        HeaderFilter {
            frames: FrameParser::for_client(),
            frame: FrameHead::default(),
            is_dropping: false,
            resets: RecentResets::new(max_streams as usize),
            block_head: None,
            block: Vec::new(),
            fields: FieldFilter::default(),
            rewritten: Vec::new(),
            output: Vec::new(),
            taken_bytes: 0,
        }
    }

    /// Filters bytes from `received` into `out`, until `out` is full or no bytes are left. A DATA
    /// frame on a stream that the client has reset is dropped, and the frames that answer it are
    /// queued in `updates`.
    pub(super) fn pass(
        &mut self,
        received: &mut &[u8],
        out: &mut ReadBuf<'_>,
        updates: &mut WindowUpdates,
    ) {
        loop {
            self.pass_output(out);
            if out.remaining() == 0 || received.is_empty() {
                return;
            }

            let offered_bytes = received.len().min(out.remaining());
            let mut offered = &received[..offered_bytes];
            let part = self.frames.next(&mut offered);
            *received = &received[offered_bytes - offered.len()..];

            match part {
                None => continue,
                Some(FramePart::Head(head)) => self.begin_frame(head, updates),
                Some(FramePart::Payload(_)) if self.is_dropping => {}
                Some(FramePart::Payload(bytes)) if self.block_head.is_none() => {
                    out.put_slice(bytes)
                }
                Some(FramePart::Payload(bytes)) => self.block.extend_from_slice(bytes),
            }
            if let Some(block_head) = self.block_head
                && self.frames.is_complete()
                && self.end_frame(block_head).is_none()
            {
                self.force_protocol_error(block_head);
            }
        }
    }

    /// Frees the buffers of an idle connection.
    pub(super) fn shrink(&mut self) {
        self.block.shrink_to_fit();
        self.rewritten.shrink_to_fit();
        self.output.shrink_to_fit();
    }

    /// Moves as many filtered bytes from `output` to `out` as fit.
    fn pass_output(&mut self, out: &mut ReadBuf<'_>) {
        if self.output.is_empty() {
            return;
        }

        let rest = &self.output[self.taken_bytes..];
        let bytes = rest.len().min(out.remaining());
        out.put_slice(&rest[..bytes]);
        self.taken_bytes += bytes;

        if self.taken_bytes == self.output.len() {
            self.taken_bytes = 0;
            clear_and_shrink(&mut self.output);
        }
    }

    /// Decides from a frame's header what to do with the frame. HEADERS and CONTINUATION are
    /// collected, so that their block can be rewritten as a whole. DATA on a stream that the client
    /// has reset is dropped. Any other frame is passed on to `h2`.
    fn begin_frame(&mut self, head: FrameHead, updates: &mut WindowUpdates) {
        self.frame = head;
        self.is_dropping = false;
        if head.kind == RST_STREAM {
            self.resets.add(head.stream);
        }

        // A frame above the maximum size need not be rewritten or dropped. Pass it on unchanged:
        // `h2` closes the connection as soon as it reads the frame's header.
        let fits = head.len <= MAX_PAYLOAD_BYTES;
        match self.block_head {
            None if head.kind == HEADERS && fits => self.block_head = Some(head),
            None if head.kind == DATA && fits && self.resets.contains(head.stream) => {
                self.is_dropping = true;
                updates.reject_data(head);
            }
            None => head.put(&mut self.output),
            Some(block_head) => {
                let continues = head.kind == CONTINUATION && head.stream == block_head.stream;
                if !continues || !fits || self.block.len() + head.len > MAX_BLOCK_BYTES {
                    self.force_protocol_error(block_head);
                    head.put(&mut self.output);
                }
            }
        }
    }

    /// Handles the end of a frame within the header block that `block_head` began. After the last
    /// frame, rewrites the block and queues it for `h2`. Returns `None` if the block is invalid.
    fn end_frame(&mut self, block_head: FrameHead) -> Option<()> {
        if self.frame.kind == HEADERS && block_head.flags & PADDED != 0 {
            let padding_bytes = usize::from(*self.block.first()?);
            self.block.remove(0);
            self.block.truncate(self.block.len().checked_sub(padding_bytes)?);
        }

        let priority_bytes = if block_head.flags & PRIORITY == 0 { 0 } else { PRIORITY_BYTES };
        let (priority, fields) = self.block.split_at_checked(priority_bytes)?;
        if self.frame.flags & END_HEADERS == 0 {
            return Some(());
        }

        self.rewritten.extend_from_slice(priority);
        self.fields.rewrite(fields, &mut self.rewritten)?;

        // Split the rewritten block into one HEADERS frame and as many CONTINUATION frames as
        // needed.
        let mut head =
            FrameHead { flags: block_head.flags & !(PADDED | END_HEADERS), ..block_head };
        let mut rest = self.rewritten.as_slice();
        while let Some(payload) = rest.split_off(..MAX_PAYLOAD_BYTES) {
            FrameHead { len: payload.len(), ..head }.put(&mut self.output);
            self.output.extend_from_slice(payload);
            head = FrameHead { kind: CONTINUATION, flags: 0, ..block_head };
        }
        FrameHead { len: rest.len(), flags: head.flags | END_HEADERS, ..head }
            .put(&mut self.output);
        self.output.extend_from_slice(rest);

        self.end_block();
        Some(())
    }

    /// Makes `h2` close the connection with PROTOCOL_ERROR, by passing it a CONTINUATION frame
    /// without a preceding HEADERS. Just skipping an invalid block would leave the client and `h2`
    /// with different dynamic tables.
    fn force_protocol_error(&mut self, block_head: FrameHead) {
        FrameHead { len: 0, kind: CONTINUATION, ..block_head }.put(&mut self.output);
        self.end_block();
    }

    fn end_block(&mut self) {
        self.block_head = None;
        clear_and_shrink(&mut self.block);
        clear_and_shrink(&mut self.rewritten);
    }
}

fn clear_and_shrink(buffer: &mut Vec<u8>) {
    buffer.clear();
    buffer.shrink_to(RETAINED_CAPACITY_BYTES);
}

#[cfg(test)]
mod tests {
    use super::*;

    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    /// The HPACK encoding of an `:authority` field. Tests put it outside header fields, where the
    /// filter must leave it unchanged.
    const DECOY: &[u8] = b"\x41\x03a,b";

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        FrameHead { len: payload.len(), kind, flags, stream: 1 }.put(&mut out);
        out.extend_from_slice(payload);
        out
    }

    /// Returns the bytes that `h2` reads for `frames`, if the socket delivers `socket_bytes` at a
    /// time and `h2` reads `h2_bytes` at a time.
    fn passed(frames: &[Vec<u8>], socket_bytes: usize, h2_bytes: usize) -> Vec<u8> {
        let mut filter = HeaderFilter::new(10);
        let mut buffer = vec![0; h2_bytes];
        let mut passed = Vec::new();
        for mut received in [PREFACE, &frames.concat()].concat().chunks(socket_bytes) {
            loop {
                let mut out = ReadBuf::new(&mut buffer);
                filter.pass(&mut received, &mut out, &mut WindowUpdates::default());
                if out.filled().is_empty() {
                    break;
                }
                passed.extend_from_slice(out.filled());
            }
        }
        passed.split_off(PREFACE.len())
    }

    #[test]
    fn only_the_authority_is_removed_however_frames_and_reads_split_it() {
        let fields = b"\x83\x40\x0a:authority\x00\x86";
        let expected = [
            frame(HEADERS, PRIORITY | END_HEADERS, &[DECOY, b"\x83\x86"].concat()),
            frame(DATA, 1, DECOY),
        ];

        for cut in 0..=fields.len() {
            let (block_head, second) = fields.split_at(cut);
            let sent = [
                frame(HEADERS, PADDED | PRIORITY, &[&[5], DECOY, block_head, DECOY].concat()),
                frame(CONTINUATION, 0, b""),
                frame(CONTINUATION, END_HEADERS, second),
                frame(DATA, 1, DECOY),
            ];
            for socket_bytes in 1..100 {
                for h2_bytes in [1, 7, 100] {
                    assert_eq!(passed(&sent, socket_bytes, h2_bytes), expected.concat());
                }
            }
        }
    }

    #[test]
    fn only_data_after_the_reset_of_its_stream_is_dropped() {
        let data = frame(DATA, 0, DECOY);
        let reset = frame(RST_STREAM, 0, &[0, 0, 0, 8]);
        let mut other_stream = data.clone();
        other_stream[8] = 3;
        let last = frame(DATA, 1, b"");
        let too_large = frame(DATA, 0, &[0; MAX_PAYLOAD_BYTES + 1]);

        let sent = [&data, &reset, &data, &other_stream, &last, &too_large].map(Vec::clone);
        let expected = [data, reset, other_stream, too_large].concat();
        for socket_bytes in 1..100 {
            for h2_bytes in [1, 7, 100] {
                assert!(passed(&sent, socket_bytes, h2_bytes) == expected);
            }
        }
    }

    #[test]
    fn a_large_block_keeps_to_the_size_of_a_frame() {
        let full = [0x83; MAX_PAYLOAD_BYTES];
        let sent = [frame(HEADERS, 1, b"\x81\x83"), frame(CONTINUATION, END_HEADERS, &full)];
        let expected = [frame(HEADERS, 1, &full), frame(CONTINUATION, END_HEADERS, b"\x83")];
        assert!(passed(&sent, 1000, 1000) == expected.concat());
    }

    #[test]
    fn an_invalid_block_becomes_a_connection_error() {
        let begun = frame(HEADERS, 0, b"\x83");
        let mut other_stream = frame(CONTINUATION, END_HEADERS, b"");
        other_stream[8] = 3;
        let endless = frame(CONTINUATION, 0, &[0x83; MAX_PAYLOAD_BYTES]).repeat(4);

        for sent in [
            [begun.clone(), frame(DATA, 0, b"")],
            [begun.clone(), other_stream],
            [begun.clone(), endless],
            [begun, frame(CONTINUATION, END_HEADERS, b"\x41")],
            [frame(HEADERS, PADDED, b"\x02\x83"), Vec::new()],
            [frame(HEADERS, PADDED, b""), Vec::new()],
            [frame(HEADERS, PRIORITY, b"\x83"), Vec::new()],
        ] {
            assert_eq!(passed(&sent, 1000, 1000)[..4], [0, 0, 0, CONTINUATION]);
        }
    }
}
