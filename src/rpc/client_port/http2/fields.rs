//! Rewrites two header fields of HTTP/2 requests before `h2` parses them, directly in their HPACK
//! encoding (RFC 7541, section 6).
//!
//! **`:authority` is removed.** `h2` resets each stream whose authority is not a single host, and
//! has no setting for it. gRPC's C core sends a list such as `10.0.0.1:8400,10.0.0.2:8400`, etcd's
//! Go client 3.5.0 sends `#initially=[http://10.0.0.1:8400]`, and grpc-go sends an empty one for a
//! target without a path. This server ignores the authority.
//!
//! **A `:path` below `/kv/` that contains a `#` is replaced by [`REJECTED_PATH`].** `h2` would
//! truncate the key at the `#`, and the request would affect the wrong key.
//!
//! The dynamic table of `h2` thus lacks the `:authority` entries that the client's table has, so
//! the filter renumbers the indexes:
//!
//! ```text
//!  client   62 te   63 :authority   64 :path   65 :authority   66 token
//!  h2       62 te                   63 :path                   64 token
//! ```
//!
//! No rewritten entry is larger than the original, so `h2` never evicts an entry that the client's
//! table still has. The filter therefore need not track entry sizes.

use crate::rpc::client_port::raw;

/// Indexes in HPACK's static table (RFC 7541, appendix A), and the first index after that table.
const AUTHORITY: usize = 1;
const ROOT_PATH: usize = 4;
const INDEX_PATH: usize = 5;
const FIRST_DYNAMIC: usize = 62;

/// The Huffman encodings of `:authority` and `:path`. A string has only one valid encoding, so
/// names can be compared without decoding them.
const HUFFMAN_AUTHORITY: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";
const HUFFMAN_PATH: &[u8] = b"\xb9\x58\xd3\x3f";

/// The path that replaces a `/kv/KEY` path with a `#` in it, which `h2` would truncate to a
/// different key. Its empty query makes the request fail, with a message that also explains `#`. It
/// is no longer than any path that it replaces, so no HPACK table entry grows.
const REJECTED_PATH: &[u8] = b"/kv/?";

/// The number of Huffman codes of each length in bits (RFC 7541, appendix B). The code is
/// canonical, so these counts are enough to find where each symbol ends.
const CODES_BY_LENGTH: [u32; 31] = [
    0, 0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19,
    29, 0, 4,
];
/// The Huffman code of `#`, and its length in bits.
const NUMBER_SIGN_CODE: u32 = 0xffa;
const NUMBER_SIGN_BITS: usize = 12;

/// Removes `:authority` from HPACK header blocks, and replaces a `/kv/` path that contains a `#`,
/// because `h2` mishandles both. To recognise them when they are sent by index, it tracks which
/// entries of the client's dynamic table are an `:authority` or a `:path`.
///
/// Both struct fields are bit sets in which bit 0 is the newest entry. The table has 4,096 bytes
/// and an entry takes at least 32, so 128 bits cover all entries.
#[derive(Debug, Default)]
pub(super) struct FieldFilter {
    authorities: u128,
    paths: u128,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FieldName {
    Authority,
    Path,
    Other,
}

/// An HPACK string literal, still in its encoding.
#[derive(Clone, Copy)]
enum HpackString<'a> {
    Plain(&'a [u8]),
    Huffman(&'a [u8]),
}

impl FieldFilter {
    /// Copies the header block `block` to `out`, without `:authority`, and with an invalid path in
    /// place of a `/kv/` path that contains a `#`. Returns `None` if the block is not valid HPACK.
    pub(super) fn rewrite(&mut self, mut block: &[u8], out: &mut Vec<u8>) -> Option<()> {
        while let Some(&first) = block.first() {
            match first {
                // An indexed field: name and value are both in the static or the dynamic table.
                0x80.. => {
                    let (name, index) = self.look_up(take_integer(&mut block, 0x7f)?)?;
                    if name != FieldName::Authority {
                        put_integer(first, 0x7f, index, out);
                    }
                }
                // A literal field that is added to the dynamic table.
                0x40..0x80 => {
                    let name = self.rewrite_literal(&mut block, 0x3f, out)?;
                    self.authorities =
                        self.authorities << 1 | u128::from(name == FieldName::Authority);
                    self.paths = self.paths << 1 | u128::from(name == FieldName::Path);
                }
                // A dynamic table size update.
                0x20..0x40 => put_integer(first, 0x1f, take_integer(&mut block, 0x1f)?, out),
                // A literal field that is not added to the dynamic table.
                ..0x20 => {
                    self.rewrite_literal(&mut block, 0x0f, out)?;
                }
            }
        }
        Some(())
    }

    /// Consumes the HPACK literal field at the start of `block`, and returns its name. Copies the
    /// field to `out`, but omits `:authority` and replaces a `/kv/` path that contains a `#`.
    /// `mask` selects the bits of the first byte that hold the index of the name.
    fn rewrite_literal(&self, block: &mut &[u8], mask: u8, out: &mut Vec<u8>) -> Option<FieldName> {
        let first = block[0];
        let (mut name, index) = self.look_up(take_integer(block, mask)?)?;

        let from_name = *block;
        // Index 0 means that the name follows as a string.
        if index == 0 {
            name = take_string(block)?.name();
        }
        let name_bytes = from_name.len() - block.len();
        let value = take_string(block)?;
        if name == FieldName::Authority {
            return Some(name);
        }

        put_integer(first, mask, index, out);
        if name == FieldName::Path && value.is_key_with_fragment() {
            out.extend_from_slice(&from_name[..name_bytes]);
            out.push(REJECTED_PATH.len() as u8);
            out.extend_from_slice(REJECTED_PATH);
        } else {
            out.extend_from_slice(&from_name[..from_name.len() - block.len()]);
        }
        Some(name)
    }

    /// Returns the name of the entry at `index` in the client's HPACK tables, and the index of the
    /// same entry in the tables of `h2`. The indexes can differ, because `:authority` fields are
    /// removed before `h2` sees them.
    fn look_up(&self, index: usize) -> Option<(FieldName, usize)> {
        let age = match index {
            AUTHORITY => return Some((FieldName::Authority, index)),
            ROOT_PATH | INDEX_PATH => return Some((FieldName::Path, index)),
            ..FIRST_DYNAMIC => return Some((FieldName::Other, index)),
            _ => u32::try_from(index - FIRST_DYNAMIC).ok()?,
        };

        let entry = 1u128.checked_shl(age)?;
        let name = if self.authorities & entry != 0 {
            FieldName::Authority
        } else if self.paths & entry != 0 {
            FieldName::Path
        } else {
            FieldName::Other
        };

        // `:authority` fields are removed before `h2` sees them, so its dynamic table lacks them.
        // Each one that the client added after this entry lowers the entry's index in `h2` by one.
        let removed_since = (self.authorities & (entry - 1)).count_ones();
        Some((name, index - removed_since as usize))
    }
}

impl HpackString<'_> {
    fn name(self) -> FieldName {
        match self {
            HpackString::Plain(b":authority") | HpackString::Huffman(HUFFMAN_AUTHORITY) => {
                FieldName::Authority
            }
            HpackString::Plain(b":path") | HpackString::Huffman(HUFFMAN_PATH) => FieldName::Path,
            _ => FieldName::Other,
        }
    }

    fn is_key_with_fragment(self) -> bool {
        match self {
            HpackString::Plain(path) => {
                path.starts_with(raw::PREFIX.as_bytes()) && path.contains(&b'#')
            }
            // The pattern matches the 26 bits that encode `/kv/` in the Huffman code.
            HpackString::Huffman(path @ [0x63, 0xaf, 0x76, ..0x40, ..]) => has_number_sign(path),
            HpackString::Huffman(_) => false,
        }
    }
}

/// Returns true if a Huffman-coded string contains a `#`.
fn has_number_sign(coded: &[u8]) -> bool {
    let bits = coded.iter().flat_map(|byte| (0..8).rev().map(move |shift| byte >> shift & 1));
    let mut code = 0;
    let mut length = 0;
    // A code of the current length is complete if it is below `end`. Otherwise it is the prefix of
    // a longer code.
    let mut end = 0;

    for bit in bits {
        code = code << 1 | u32::from(bit);
        length += 1;
        end = (end << 1) + CODES_BY_LENGTH[length];
        if code == NUMBER_SIGN_CODE && length == NUMBER_SIGN_BITS {
            return true;
        }
        if code < end {
            code = 0;
            length = 0;
            end = 0;
        }
    }
    false
}

/// Consumes an HPACK integer whose prefix is in the bits `mask` of the first byte. Like `h2`,
/// rejects an integer of more than five bytes.
fn take_integer(block: &mut &[u8], mask: u8) -> Option<usize> {
    let mut value = usize::from(block.split_off_first()? & mask);
    if value < usize::from(mask) {
        return Some(value);
    }

    for shift in [0, 7, 14, 21] {
        let byte = *block.split_off_first()?;
        value += usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Appends `value` as an HPACK integer whose prefix is in the bits `mask`. The other bits of the
/// first byte are copied from `first`.
fn put_integer(first: u8, mask: u8, value: usize, out: &mut Vec<u8>) {
    let Some(mut rest) = value.checked_sub(usize::from(mask)) else {
        return out.push(first & !mask | value as u8);
    };

    out.push(first | mask);
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn take_string<'a>(block: &mut &'a [u8]) -> Option<HpackString<'a>> {
    let is_huffman = *block.first()? >= 0x80;
    let len = take_integer(block, 0x7f)?;
    let bytes = block.split_off(..len)?;
    Some(if is_huffman { HpackString::Huffman(bytes) } else { HpackString::Plain(bytes) })
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn rewritten(block: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        FieldFilter::default().rewrite(block, &mut out)?;
        Some(out)
    }

    #[test]
    fn indexes_skip_the_removed_entries() {
        // From index 62 on, the client's table has `b`, an authority, `a`, and another authority.
        let entries = b"\x41\x00\x40\x01a\x00\x7f\x00\x01,\x40\x01b\x00";
        let kept = b"\x40\x01a\x00\x40\x01b\x00";
        for (sent, expected) in [
            (&b"\xbe\xbf\xc0\xc1\xbd"[..], &b"\xbe\xbf\xbd"[..]),
            (b"\x0f\x31\x01v\x1f\x30\x01,", b"\x0f\x30\x01v"),
            (b"\x7f\x01\x01v\xc1", b"\x7f\x00\x01v\xc0"),
        ] {
            let block = [entries, sent].concat();
            assert_eq!(rewritten(&block), Some([kept, expected].concat()));
        }
    }

    #[test]
    fn other_fields_stay_even_if_they_resemble_an_authority() {
        let block = b"\x3f\xe1\x1f\x83\x0f\x10\x05\x41\x03a,b\x40\x0a:authoritx\x01,\x04\x03/a#";
        assert_eq!(rewritten(block), Some(block.to_vec()));
    }

    #[test]
    fn a_cut_off_field_or_an_index_beyond_any_table_is_invalid() {
        for block in [&b"\x41"[..], b"\x41\x02a", b"\x00\x0a:author", b"\xff", b"\xff\x3f"] {
            assert_eq!(rewritten(block), None, "{}", block.escape_ascii());
        }
    }

    proptest! {
        #[test]
        fn garbage_never_panics_or_grows(block in vec(any::<u8>(), 0..60)) {
            has_number_sign(&block);
            prop_assert!(rewritten(&block).is_none_or(|out| out.len() <= block.len()));
        }
    }
}
