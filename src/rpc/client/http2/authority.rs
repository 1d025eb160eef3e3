//! Replaces the `:authority` of requests before `h2` reads it.
//!
//! `h2` resets each stream whose authority is not a single host, and has no setting for it. gRPC's C
//! core sends a list such as `10.0.0.1:8400,10.0.0.2:8400`, and etcd's Go client 3.5.0 sends
//! `#initially=[http://10.0.0.1:8400]`. This server ignores the authority, so the filter overwrites
//! each with a valid one.
//!
//! The filter follows the fields of HPACK (RFC 7541, section 6) without decoding strings. The
//! replacement has the same encoded length, so frames stay valid. It decodes to fewer bytes, so the
//! server's dynamic table keeps every entry that the client's has, at the same index.

use super::frames::{CONTINUATION, FramePart, HEADERS};

const NAME: &[u8] = b":authority";
/// The index of [`NAME`] in the static table.
const NAME_INDEX: usize = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;
const PRIORITY_BYTES: usize = 5;
const HUFFMAN: u8 = 0x80;
/// `~+` in the Huffman code, which needs 13 and 11 bits for them.
const LONG_CODES: [u8; 3] = [0xff, 0xef, 0xfb];
/// `X` in the Huffman code.
const BYTE_CODE: u8 = 0xfc;

/// The position in the header blocks that one client sends.
#[derive(Debug, Default)]
pub(super) struct AuthorityFilter {
    /// The bytes left of a frame with header fields, without its padding.
    frame_bytes: usize,
    /// The next byte is the length of the padding.
    is_padded: bool,
    /// The bytes of the frame's priority that precede its fields.
    skipped_bytes: usize,
    state: FieldState,
}

#[derive(Clone, Copy, Debug)]
enum FieldState {
    /// Before the first byte of an integer.
    Before(Integer),
    /// In an integer that did not fit its first byte.
    Within {
        integer: Integer,
        value: usize,
        shift: u32,
    },
    /// In a name. `matches` says that it may be [`NAME`].
    Name {
        left: usize,
        matches: bool,
    },
    Value {
        left: usize,
        len: usize,
        is_authority: bool,
    },
}

/// The meaning of an integer.
#[derive(Clone, Copy, Debug)]
enum Integer {
    /// An indexed field, or a new size of the table. Any field begins as this.
    Field,
    NameIndex,
    NameLength,
    ValueLength {
        is_authority: bool,
    },
}

impl Default for FieldState {
    fn default() -> FieldState {
        FieldState::Before(Integer::Field)
    }
}

impl AuthorityFilter {
    /// Rewrites the next part of the connection in place.
    pub(super) fn rewrite(&mut self, part: FramePart<'_>) {
        match part {
            FramePart::Head { kind, flags, len } => {
                let has = |flag: u8| kind == HEADERS && flags & flag != 0;
                self.frame_bytes = if matches!(kind, HEADERS | CONTINUATION) { len } else { 0 };
                self.is_padded = has(PADDED);
                self.skipped_bytes = if has(PRIORITY) { PRIORITY_BYTES } else { 0 };
            }
            FramePart::Payload(bytes) => {
                for byte in bytes {
                    let Some(left) = self.frame_bytes.checked_sub(1) else { return };
                    self.frame_bytes = left;
                    if std::mem::take(&mut self.is_padded) {
                        self.frame_bytes = left.saturating_sub(usize::from(*byte));
                    } else if self.skipped_bytes > 0 {
                        self.skipped_bytes -= 1;
                    } else {
                        self.state = self.state.after(byte);
                    }
                }
            }
        }
    }
}

impl FieldState {
    fn after(self, byte: &mut u8) -> FieldState {
        match self {
            FieldState::Before(integer) => {
                let (integer, mask) = match (integer, *byte) {
                    (Integer::Field, 0x40..0x80) => (Integer::NameIndex, 0x3f),
                    (Integer::Field, 0x20..0x40) => (Integer::Field, 0x1f),
                    (Integer::Field, 0..0x20) => (Integer::NameIndex, 0x0f),
                    _ => (integer, 0x7f),
                };
                if let Integer::ValueLength { is_authority: true } = integer {
                    *byte |= HUFFMAN;
                }
                match usize::from(*byte) & mask {
                    value if value < mask => integer.ends_with(value),
                    value => FieldState::Within { integer, value, shift: 0 },
                }
            }
            FieldState::Within { integer, value, shift } => {
                // `h2` ends the connection of a client that sends huge numbers.
                let value = value.saturating_add(usize::from(*byte & 0x7f) << shift);
                match *byte {
                    ..0x80 => integer.ends_with(value),
                    0x80.. => FieldState::Within { integer, value, shift: (shift + 7).min(28) },
                }
            }
            FieldState::Name { left, matches } => {
                FieldState::name(left - 1, matches && *byte == NAME[NAME.len() - left])
            }
            FieldState::Value { left, len, is_authority } => {
                if is_authority {
                    *byte = if left > len % 3 { LONG_CODES[(len - left) % 3] } else { BYTE_CODE };
                }
                FieldState::value(left - 1, len, is_authority)
            }
        }
    }

    fn name(left: usize, matches: bool) -> FieldState {
        match left {
            0 => FieldState::Before(Integer::ValueLength { is_authority: matches }),
            _ => FieldState::Name { left, matches },
        }
    }

    fn value(left: usize, len: usize, is_authority: bool) -> FieldState {
        if left == 0 {
            FieldState::default()
        } else {
            FieldState::Value { left, len, is_authority }
        }
    }
}

impl Integer {
    fn ends_with(self, value: usize) -> FieldState {
        match self {
            Integer::Field => FieldState::default(),
            Integer::NameIndex if value == 0 => FieldState::Before(Integer::NameLength),
            Integer::NameIndex => FieldState::name(0, value == NAME_INDEX),
            Integer::NameLength => FieldState::name(value, value == NAME.len()),
            Integer::ValueLength { is_authority } => FieldState::value(value, value, is_authority),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::frames::Frames;
    use super::*;

    fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
        let [high, low] = (payload.len() as u16).to_be_bytes();
        [&[0, high, low, kind, flags, 0, 0, 0, 1], payload].concat()
    }

    /// Returns a request with `field` across two frames. Everything else only resembles the field.
    fn request(field: &[u8]) -> Vec<u8> {
        const DECOY: &[u8] = b"\x41\x03a,b";
        let (first, second) = field.split_at(3);
        let others = b"\x3f\xe1\x1f\x83\x0f\x10\x05\x41\x03a,b\x40\x0a:authoritx\x01,";
        [
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(),
            frame(HEADERS, PADDED | PRIORITY, &[&[5], DECOY, others, first, DECOY].concat()),
            frame(CONTINUATION, 4, &[second, b"\x86"].concat()),
            frame(0, 1, DECOY),
        ]
        .concat()
    }

    #[test]
    fn only_the_authority_is_replaced_however_reads_split_it() {
        let list = [b"\x40\x0a:authority\x7f\x02".as_slice(), &[b','; 129]].concat();
        let long = [b"\x40\x0a:authority\xff\x02".as_slice(), &LONG_CODES.repeat(43)].concat();
        let pairs: [(&[u8], &[u8]); 3] = [
            (b"\x41\x04#a=[", b"\x41\x84\xff\xef\xfb\xfc"),
            (b"\x11\x82\xff\xaf", b"\x11\x82\xfc\xfc"),
            (&list, &long),
        ];
        for (sent, expected) in pairs {
            for piece_bytes in 1..100 {
                let (mut frames, mut filter) = (Frames::default(), AuthorityFilter::default());
                let mut bytes = request(sent);
                for mut piece in bytes.chunks_mut(piece_bytes) {
                    while let Some(part) = frames.next(&mut piece) {
                        filter.rewrite(part);
                    }
                }
                assert_eq!(bytes, request(expected), "pieces of {piece_bytes}");
            }
        }
    }
}
