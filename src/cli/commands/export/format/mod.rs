//! Defines the lines that `mokv export` writes, and parses the three formats that `mokv import`
//! reads: those JSON Lines, the array of `consul kv export`, and the JSON output of `etcdctl get`.
//!
//! The reader detects the format from the start of each line, so files of different formats may be
//! concatenated. It holds only one line or one entry in memory at a time. It never guesses an
//! encoding: if a value could be text or base64, it fails, and the error says how to convert the
//! file in either case.

mod consul;
mod etcdctl;
mod keys;
mod scanner;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Read;

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use mokv_client::KeyValue;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::backup::LeaseExpiry;
use crate::cli::bulk::request_window::BatchedWrite;
use crate::cli::bulk::txn_limits::MAX_STORED_BYTES;
use crate::cli::input::values;
use crate::cli::leases::hex_id;
use crate::cli::quoting::{display_name, quote};
use crate::server::MAX_KEY_BYTES;
use consul::ConsulParser;
pub(super) use keys::{ExportedKey, for_each_key};
use scanner::JsonScanner;

/// The maximum length of an input line. It fits the longest key and value even if every byte is
/// escaped as `\u0000`.
const MAX_LINE_BYTES: usize = 6 * (MAX_KEY_BYTES + MAX_STORED_BYTES) + 1024;
/// The longest time to live that servers grant.
const MAX_TTL_SECONDS: u64 = 9_000_000_000;
const LINE_FORMAT_HINT: &str = r#"write one {"key":"TEXT","value":"TEXT"} on each line, with "encoding":"base64" if the value is base64"#;

/// One key to import, with its value and the expiry of its lease, if it has one.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ImportEntry {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) expiry: Option<LeaseExpiry>,
}

/// One line of an export. Unknown fields are rejected: etcdctl's JSON also has `key` and `value`,
/// but in base64, which would otherwise be imported as text.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(in crate::cli::commands) struct ExportLine<Revision, Value = String> {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<TextEncoding>,
    value: Value,
    encoding: Option<TextEncoding>,
    /// The key's `mod_revision`. An import ignores it, and accepts any JSON type here, because
    /// other tools may have converted it.
    revision: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    /// The seconds that the lease has left.
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<u64>,
    /// The TTL after a renewal, if the lease belongs to this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_ttl: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum TextEncoding {
    #[serde(alias = "utf-8")]
    Utf8,
    Base64,
}

/// An iterator over the entries in the input of an import. Each error names its line. The caller
/// must stop at the first error.
pub struct ImportReader<'a> {
    input: JsonScanner<'a>,
    state: ImportReaderState,
    consul: ConsulParser,
    /// Counts the keys in etcdctl's output that were skipped because they have a lease.
    leased: KeyCounter,
}

/// The kind of input that the reader is currently inside.
enum ImportReaderState {
    JsonLines,
    ConsulArray { is_first: bool },
    EtcdctlResponse(etcdctl::EtcdctlParser),
}

/// Counts keys for a message, and keeps the first key as an example.
#[derive(Default)]
struct KeyCounter {
    first_key: Option<Bytes>,
    count: u64,
}

impl BatchedWrite for ImportEntry {
    fn key(&self) -> &Bytes {
        &self.key
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

impl ExportLine<i64> {
    pub(in crate::cli::commands) fn new(
        pair: &KeyValue,
        expiry: Option<LeaseExpiry>,
    ) -> ExportLine<i64> {
        let (key, key_encoding) = encode(&pair.key);
        let (value, encoding) = encode(&pair.value);
        ExportLine {
            key,
            key_encoding: (key_encoding != TextEncoding::Utf8).then_some(key_encoding),
            value,
            encoding: Some(encoding),
            revision: Some(pair.mod_revision),
            lease: (pair.lease != 0).then(|| hex_id(pair.lease)),
            ttl: expiry.map(|lease_expiry| lease_expiry.seconds),
            key_ttl: expiry.and_then(|lease_expiry| lease_expiry.key_ttl_s),
        }
    }
}

impl<'a> ImportReader<'a> {
    /// Creates a reader for `input`, which is UTF-8, or UTF-16 with a byte order mark.
    pub fn new(input: impl Read + 'a) -> ImportReader<'a> {
        ImportReader {
            input: JsonScanner::new(input),
            state: ImportReaderState::JsonLines,
            consul: ConsulParser::default(),
            leased: KeyCounter::default(),
        }
    }

    /// Returns a message for each kind of data that the reader has dropped so far, such as Consul's
    /// flags or etcdctl's keys with a lease.
    pub(super) fn describe_dropped(&self) -> impl Iterator<Item = String> {
        let leased = self.leased.describe();
        let reason = "etcdctl's output does not say when a lease ends";
        self.consul.describe_dropped().chain(leased.map(|keys| format!("{keys}: {reason}")))
    }

    /// Returns the next entry in any of the formats, or `None` at the end of the input.
    fn read_entry(&mut self) -> Result<Option<ImportEntry>, String> {
        loop {
            match &mut self.state {
                ImportReaderState::JsonLines if self.input.skip_space()?.is_none() => {
                    return Ok(None);
                }
                ImportReaderState::JsonLines if self.input.consume_if(b'[')? => {
                    self.state = ImportReaderState::ConsulArray { is_first: true };
                }
                ImportReaderState::JsonLines => {
                    if let Some(entry) = self.read_line()? {
                        return Ok(Some(entry));
                    }
                }
                ImportReaderState::ConsulArray { is_first } => {
                    if !self
                        .input
                        .advance_to_element(std::mem::take(is_first))
                        .map_err(invalid_array_message)?
                    {
                        self.state = ImportReaderState::JsonLines;
                        continue;
                    }
                    let object = self.input.read_json().map_err(invalid_array_message)?;
                    if let Some(entry) = self.consul.parse_entry(object)? {
                        return Ok(Some(entry));
                    }
                }
                ImportReaderState::EtcdctlResponse(response) => {
                    if let Some(entry) = response.next(&mut self.input, &mut self.leased)? {
                        return Ok(Some(entry));
                    }
                    self.state = ImportReaderState::JsonLines;
                }
            }
        }
    }

    /// Reads and parses one line. Returns `None` for a comment. Also returns `None` if the line
    /// begins a response of etcdctl; it then consumes the name of the first field, and switches to
    /// that format.
    fn read_line(&mut self) -> Result<Option<ImportEntry>, String> {
        let mut line = Vec::new();
        let line_number = self.input.line;
        if self.input.consume_if(b'{')? {
            self.input.skip_space()?;
            let name = self.input.consume_prefix_of(&etcdctl::RESPONSE_FIELDS)?;
            if etcdctl::RESPONSE_FIELDS.contains(&name.as_str()) {
                self.state = ImportReaderState::EtcdctlResponse(etcdctl::EtcdctlParser::new(
                    name.trim_matches('"'),
                ));
                return Ok(None);
            }

            // Skipping the white space after `{` crossed a newline, so this is a pretty-printed
            // object, but the format of `mokv export` needs each object on one line. Reset the line
            // number so that the error points at the `{`.
            if self.input.line != line_number {
                self.input.line = line_number;
                return Err(unfinished_object_message());
            }
            // The object is not a response of etcdctl, so parse it as a line of `mokv export`.
            // Begin that line with the `{` and the part of the field name that the test above has
            // consumed.
            line = format!("{{{name}").into_bytes();
        }

        self.input.read_line(&mut line)?;
        parse_line(
            str::from_utf8(&line)
                .map_err(|_| format!("it is not valid UTF-8; {LINE_FORMAT_HINT}"))?,
        )
    }
}

impl Iterator for ImportReader<'_> {
    type Item = Result<ImportEntry, String>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read_entry()
            .map_err(|problem| format!("line {}: {problem}", self.input.line))
            .transpose()
    }
}

impl KeyCounter {
    fn add(&mut self, key: &Bytes) {
        self.first_key.get_or_insert_with(|| key.clone());
        self.count += 1;
    }

    fn describe(&self) -> Option<String> {
        let count = self.count;
        self.first_key.as_ref().map(|key| match count {
            1 => display_name(key),
            _ => format!("{count} keys, such as {}", display_name(key)),
        })
    }
}

fn too_long_message() -> String {
    format!("it has {MAX_LINE_BYTES} bytes or more; {LINE_FORMAT_HINT}")
}

fn unfinished_object_message() -> String {
    format!(
        "the JSON object does not end on this line; join its lines with `jq -c .`, or {LINE_FORMAT_HINT}"
    )
}

fn invalid_array_message(cause: String) -> String {
    format!("{cause}; give an array as `consul kv export` writes it, or {LINE_FORMAT_HINT}")
}

/// Returns a line without its byte order mark, surrounding white space and trailing comma, or
/// `None` if it is empty or a comment.
fn content_of(line: &str) -> Option<&str> {
    // In concatenated files, a byte order mark can appear at the start of any line.
    let line = line.trim_start_matches('\u{feff}').trim().trim_end_matches(',');
    let is_blank = line.is_empty() || line.starts_with('#') || line.starts_with("//");
    if is_blank { None } else { Some(line) }
}

/// Returns the key and value of a line, or `None` if it is empty or a comment.
fn parse_line(line: &str) -> Result<Option<ImportEntry>, String> {
    let Some(line) = content_of(line) else { return Ok(None) };
    if !line.starts_with('{') {
        return Err(format!(
            "it is not a JSON object, and YAML, .env or CSV are not read; {LINE_FORMAT_HINT}"
        ));
    }

    let line: ExportLine<IgnoredAny> =
        serde_json::from_str(line).map_err(|error| explain_invalid_line(line, &error))?;
    let expiry = parse_expiry(&line)?;
    let entry =
        checked_entry(decode(line.key, line.key_encoding)?, decode(line.value, line.encoding)?)?;
    Ok(Some(ImportEntry { expiry, ..entry }))
}

/// Returns the expiry that the fields of a line describe, or `None` if the key has no lease.
fn parse_expiry(line: &ExportLine<IgnoredAny>) -> Result<Option<LeaseExpiry>, String> {
    let (id, seconds) = match (&line.lease, line.ttl) {
        (None, None) if line.key_ttl.is_none() => return Ok(None),
        (Some(id), Some(seconds @ ..=MAX_TTL_SECONDS)) => (id, seconds),
        _ => {
            return Err(format!(
                "give both lease and a ttl of up to {MAX_TTL_SECONDS} seconds, or neither and no key_ttl"
            ));
        }
    };
    let invalid = |_| format!("the lease {} is not a hexadecimal id", quote(id));
    let lease = values::lease_id(id).map_err(invalid)?;

    match line.key_ttl {
        _ if seconds == 0 => Ok(Some(LeaseExpiry::ended(lease))),
        Some(ttl_s) if !(seconds..=MAX_TTL_SECONDS).contains(&ttl_s) => {
            Err(format!("the key_ttl is {ttl_s}; give {seconds} to {MAX_TTL_SECONDS} seconds"))
        }
        key_ttl_s => Ok(Some(LeaseExpiry { lease, seconds, key_ttl_s })),
    }
}

/// Returns the error message for a line that failed to parse. A line with the fields of etcd or
/// Consul gets specific advice: a user who merely removed the unknown fields would import the
/// base64 values as text.
fn explain_invalid_line(line: &str, error: &serde_json::Error) -> String {
    let fields: BTreeMap<String, IgnoredAny> = serde_json::from_str(line).unwrap_or_default();
    let has = |name: &str| fields.keys().any(|field| field.eq_ignore_ascii_case(name));
    if error.is_eof() {
        unfinished_object_message()
    } else if etcdctl::KEY_VALUE_FIELDS.into_iter().any(has) {
        etcdctl::BARE_KEYS_MESSAGE.to_owned()
    } else if has("flags") {
        "this is an entry of Consul; put the entries into an array with `jq -s .`".to_owned()
    } else {
        format!("{}; {LINE_FORMAT_HINT}", display_name(error.to_string()))
            .replace(" line 1 column ", " column ")
    }
}

/// Returns an entry without a lease. Fails if no server would accept the size of the key or the
/// value.
fn checked_entry(key: Bytes, value: Bytes) -> Result<ImportEntry, String> {
    if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
        return Err(format!("the key has {} bytes; give 1 to {MAX_KEY_BYTES}", key.len()));
    }
    if value.len() > MAX_STORED_BYTES {
        return Err(format!("the value is longer than {MAX_STORED_BYTES} bytes"));
    }
    Ok(ImportEntry { key, value, expiry: None })
}

fn encode(bytes: &[u8]) -> (String, TextEncoding) {
    match str::from_utf8(bytes) {
        Ok(text) => (text.to_owned(), TextEncoding::Utf8),
        Err(_) => (BASE64.encode(bytes), TextEncoding::Base64),
    }
}

fn decode(mut text: String, encoding: Option<TextEncoding>) -> Result<Bytes, String> {
    match encoding {
        Some(TextEncoding::Base64) => {
            // The `base64` command wraps its output, so remove the line breaks.
            text.retain(|character| !matches!(character, '\r' | '\n'));
            BASE64.decode(text).map(Bytes::from).map_err(|error| format!("invalid base64: {error}"))
        }
        Some(TextEncoding::Utf8) | None => Ok(text.into()),
    }
}
