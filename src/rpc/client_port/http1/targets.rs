//! Replaces each `#` in the target of an HTTP/1 request by `?`, before hyper parses it.
//!
//! A request target must not have a fragment (RFC 9112, section 3.2), but hyper silently drops one,
//! so `/kv/c#` would write the key `c`. After the replacement, the query is empty or contains a
//! `?`, which `/kv/` rejects and which is harmless on the other routes. Below `/kv/`, the character
//! after the `#` is replaced too, because `/kv/c#prefix` would otherwise become the valid list
//! request `/kv/c?prefix`.
//!
//! To find the request lines, the filter tracks the length of each body (sections 6 and 7.1). It
//! validates nothing, because hyper closes the connection after any invalid framing. hyper also
//! bounds the length of a line.

use crate::rpc::client_port::raw;

/// A minimal HTTP/1 parser that finds the request lines in the bytes of one connection, and
/// rewrites their targets.
#[derive(Debug, Default)]
pub(super) struct TargetFilter {
    /// The number of body bytes to skip before the next line.
    body_bytes: u64,
    /// The kind of the line that is being received.
    expected: LineKind,
    /// The bytes of the current line received so far.
    line: Vec<u8>,
    /// True if the current line is a request line that contains `/kv/`.
    is_key_request: bool,
    /// True if the previous byte of the request line was a `#`.
    is_after_hash: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum LineKind {
    #[default]
    Request,
    /// A header line, or the empty line after the headers, in a request without `Transfer-Encoding`
    /// so far.
    Header {
        content_bytes: u64,
    },
    /// A header line, or the empty line after the headers, in a request with `Transfer-Encoding`.
    ChunkedHeader,
    ChunkSize,
    Trailer,
}

impl TargetFilter {
    /// Rewrites the next bytes of the connection in place.
    pub(super) fn rewrite(&mut self, mut bytes: &mut [u8]) {
        loop {
            let skipped_bytes = self.body_bytes.min(bytes.len() as u64);
            self.body_bytes -= skipped_bytes;
            bytes = &mut bytes[skipped_bytes as usize..];

            let end = bytes.iter().position(|byte| *byte == b'\n');
            let (part, rest) = bytes.split_at_mut(end.map_or(bytes.len(), |end| end + 1));
            if self.expected == LineKind::Request {
                part.iter_mut().for_each(|byte| self.continue_request_line(byte));
            } else {
                self.line.extend_from_slice(part);
            }
            if end.is_none() {
                return;
            }

            self.end_line();
            bytes = rest;
        }
    }

    /// Adds one byte to the request line. Replaces it by `?` if it is a `#`, or follows one in a
    /// path below `/kv/`.
    fn continue_request_line(&mut self, byte: &mut u8) {
        let is_after_hash = std::mem::replace(&mut self.is_after_hash, *byte == b'#');
        if *byte == b'#' || is_after_hash && self.is_key_request && byte.is_ascii_graphic() {
            *byte = b'?';
        }

        self.line.push(*byte);
        self.is_key_request |= self.line.ends_with(raw::PREFIX.as_bytes());
    }

    /// Determines the kind of the next line, and the body bytes before it, from the line that has
    /// just ended.
    fn end_line(&mut self) {
        let line = self.line.trim_ascii();
        self.expected = match self.expected {
            LineKind::Request | LineKind::Trailer if line.is_empty() => LineKind::Request,
            LineKind::Request => LineKind::Header { content_bytes: 0 },
            LineKind::Header { content_bytes } if line.is_empty() => {
                self.body_bytes = content_bytes;
                LineKind::Request
            }
            LineKind::Header { .. } if header_value(b"transfer-encoding:", line).is_some() => {
                LineKind::ChunkedHeader
            }
            LineKind::Header { .. } => header_value(b"content-length:", line)
                .map_or(self.expected, |value| LineKind::Header {
                    content_bytes: parse_leading_number(value, 10),
                }),
            LineKind::ChunkedHeader if line.is_empty() => LineKind::ChunkSize,
            LineKind::ChunkSize => match parse_leading_number(line, 16) {
                0 => LineKind::Trailer,
                chunk_bytes => {
                    // Skip the chunk's data and the CRLF after it.
                    self.body_bytes = chunk_bytes.saturating_add(2);
                    LineKind::ChunkSize
                }
            },
            LineKind::ChunkedHeader | LineKind::Trailer => self.expected,
        };

        self.line.clear();
        self.is_key_request = false;
    }
}

fn header_value<'a>(name: &[u8], line: &'a [u8]) -> Option<&'a [u8]> {
    let (start, value) = line.split_at_checked(name.len())?;
    start.eq_ignore_ascii_case(name).then(|| value.trim_ascii())
}

/// Returns the number at the start of `text`.
fn parse_leading_number(text: &[u8], radix: u32) -> u64 {
    let digits = text.iter().map_while(|byte| char::from(*byte).to_digit(radix));
    digits.fold(0, |number, digit| number.saturating_mul(radix.into()).saturating_add(digit.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_targets_change_however_reads_split_them() {
        // `@` is a `#` in a target. Each body resembles a request.
        let requests = "\r\nGET /kv/@a@ HTTP/1.1\r\nX-Content-Length: 99\r\nA#: #\r\n\r\n\
            PUT /kv/@ HTTP/1.1\nCONTENT-length:  020 \n\n\r\n\r\nPUT /# HTTP/1.1#\
            PUT /kv/@ HTTP/1.1\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n\
            0B;a=#\r\n0\r\n\r\nPUT /#\r\n1 \r\n#\r\n0\r\nContent-Length: 9\r\nA: #\r\n\r\n\
            DELETE /kv/@ HTTP/1.1\r\nTransfer-Encoding: chunked\r\nContent-Length: 9\r\n\r\n0\r\n\r\n\
            GET /@b HTTP/1.1\r\n\r\n";

        for chunk_bytes in 1..=requests.len() {
            let mut filter = TargetFilter::default();
            let mut bytes = requests.replace('@', "#").into_bytes();
            bytes.chunks_mut(chunk_bytes).for_each(|chunk| filter.rewrite(chunk));
            assert_eq!(
                String::from_utf8(bytes).unwrap(),
                requests.replace("@a", "??").replace('@', "?")
            );
        }
    }
}
