//! Reads only the keys from an existing export file. Before `mokv export` replaces a file, it
//! compares the keys in that file with those that it has exported. That takes a pass over the whole
//! file, so this reader skips the values to stay fast.

use std::io::{self, BufRead, BufReader, Read};

use bytes::Bytes;
use serde::de::IgnoredAny;

use super::{ExportLine, MAX_LINE_BYTES, content_of, decode};

const BUFFER_BYTES: usize = 256 << 10;

/// A line of an export, without its value.
pub(in crate::cli::commands) struct ExportedKey {
    pub(in crate::cli::commands) key: Bytes,
    /// The key's `mod_revision`, or 0 if the line has none.
    pub(in crate::cli::commands) revision: u64,
    pub(in crate::cli::commands) is_leased: bool,
}

/// Calls `on_key` for every key in `input`. Returns the number of lines that are neither export
/// lines, comments nor empty.
pub(in crate::cli::commands) fn for_each_key(
    input: impl Read,
    mut on_key: impl FnMut(ExportedKey),
) -> io::Result<u64> {
    let mut input = BufReader::with_capacity(BUFFER_BYTES, crate::text::decoded(input));
    let mut line = Vec::new();
    let mut invalid_line_count = 0;

    while input.by_ref().take(MAX_LINE_BYTES as u64).read_until(b'\n', &mut line)? > 0 {
        match str::from_utf8(&line).map(content_of) {
            Ok(None) => {}
            Ok(Some(text)) if let Some(key) = parse(text) => on_key(key),
            _ => invalid_line_count += 1,
        }
        line.clear();
    }
    Ok(invalid_line_count)
}

fn parse(text: &str) -> Option<ExportedKey> {
    let line: ExportLine<serde_json::Value, IgnoredAny> = serde_json::from_str(text).ok()?;
    Some(ExportedKey {
        key: decode(line.key, line.key_encoding).ok()?,
        revision: line.revision.and_then(|revision| revision.as_u64()).unwrap_or(0),
        is_leased: line.lease.is_some(),
    })
}
