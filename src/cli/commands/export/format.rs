//! Defines the lines that `mokv export` writes, and parses the three formats that `mokv import` reads: those JSON Lines, the array of `consul kv export`, and the JSON output of `etcdctl get`.
//!
//! The reader detects the format from the start of each line, so files of different formats may be concatenated. It holds only one line or one entry in memory at a time. It never guesses an encoding: if a value could be text or base64, it fails, and the error says how to convert the file in either case.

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

use crate::cli::commands::batch::MAX_STORED_BYTES;
use crate::cli::commands::flight::Write;
use crate::cli::commands::lease;
use crate::cli::input::values;
use crate::cli::quoting::{quote, shown};
use crate::server::MAX_KEY_BYTES;
use consul::Consul;
pub(super) use keys::{ExportedKey, each_key};
use scanner::Scanner;

/// The maximum length of an input line. It fits the longest key and value even if every byte is escaped as `\u0000`.
const MAX_LINE_BYTES: usize = 6 * (MAX_KEY_BYTES + MAX_STORED_BYTES) + 1024;
/// The longest time to live that servers grant.
const MAX_TTL_SECONDS: u64 = 9_000_000_000;
const GOOD_LINE: &str = r#"write one {"key":"TEXT","value":"TEXT"} on each line, with "encoding":"base64" if the value is base64"#;

/// One key to import, with its value and the expiry of its lease, if it has one.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) expiry: Option<Expiry>,
}

/// The lease of an exported key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli::commands) struct Expiry {
    /// The lease id in the cluster that was exported. Keys with the same id must expire together.
    pub(super) lease: i64,
    /// The time that the lease had left, or 0 if it had ended.
    pub(super) seconds: u64,
}

/// One line of an export. Unknown fields are rejected: etcdctl's JSON also has `key` and `value`, but in base64, which would otherwise be imported as text.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(in crate::cli::commands) struct Line<Revision, Value = String> {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<Encoding>,
    value: Value,
    encoding: Option<Encoding>,
    /// The key's `mod_revision`. An import ignores it, and accepts any JSON type here, because other tools may have converted it.
    revision: Option<Revision>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ttl: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
enum Encoding {
    #[serde(alias = "utf-8")]
    Utf8,
    Base64,
}

/// An iterator over the entries in the input of an import. Each error names its line. The caller must stop at the first error.
pub struct Pairs<'a> {
    input: Scanner<'a>,
    within: Within,
    consul: Consul,
    /// Counts the keys in etcdctl's output that were skipped because they have a lease.
    leased: Tally,
}

/// The kind of input that the reader is currently inside.
enum Within {
    Lines,
    Array { is_first: bool },
    Response(etcdctl::Response),
}

/// Counts keys for a message, and keeps the first key as an example.
#[derive(Default)]
struct Tally(Option<(Bytes, u64)>);

impl Write for Entry {
    fn key(&self) -> &Bytes {
        &self.key
    }

    fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

impl Line<i64> {
    pub(in crate::cli::commands) fn new(pair: &KeyValue, expiry: Option<Expiry>) -> Line<i64> {
        let (key, key_encoding) = encode(&pair.key);
        let (value, encoding) = encode(&pair.value);
        Line {
            key,
            key_encoding: (key_encoding != Encoding::Utf8).then_some(key_encoding),
            value,
            encoding: Some(encoding),
            revision: Some(pair.mod_revision),
            lease: (pair.lease != 0).then(|| lease::hex(pair.lease)),
            ttl: expiry.map(|it| it.seconds),
        }
    }
}

impl<'a> Pairs<'a> {
    /// Creates a reader for `input`, which is UTF-8, or UTF-16 with a byte order mark.
    pub fn new(input: impl Read + 'a) -> Pairs<'a> {
        let (consul, leased) = Default::default();
        Pairs { input: Scanner::new(input), within: Within::Lines, consul, leased }
    }

    /// Returns a message for each kind of data that the reader has dropped so far, such as Consul's flags or etcdctl's keys with a lease.
    pub(super) fn dropped(&self) -> impl Iterator<Item = String> {
        let leased = self.leased.describe();
        let reason = "etcdctl's output does not say when a lease ends";
        self.consul.dropped().chain(leased.map(|keys| format!("{keys}: {reason}")))
    }

    /// Returns the next entry in any of the formats, or `None` at the end of the input.
    fn read_pair(&mut self) -> Result<Option<Entry>, String> {
        loop {
            match &mut self.within {
                Within::Lines if self.input.skip_space()?.is_none() => return Ok(None),
                Within::Lines if self.input.take_mark(b'[')? => {
                    self.within = Within::Array { is_first: true };
                }
                Within::Lines => {
                    if let Some(entry) = self.read_line()? {
                        return Ok(Some(entry));
                    }
                }
                Within::Array { is_first } => {
                    if !self.input.has_element(std::mem::take(is_first)).map_err(not_consul)? {
                        self.within = Within::Lines;
                        continue;
                    }
                    let object = self.input.read_json().map_err(not_consul)?;
                    if let Some(entry) = self.consul.read(object)? {
                        return Ok(Some(entry));
                    }
                }
                Within::Response(response) => {
                    if let Some(entry) = response.next(&mut self.input, &mut self.leased)? {
                        return Ok(Some(entry));
                    }
                    self.within = Within::Lines;
                }
            }
        }
    }

    /// Reads and parses one line. Returns `None` for a comment. Also returns `None` if the line begins a response of etcdctl; it then consumes the name of the first field, and switches to that format.
    fn read_line(&mut self) -> Result<Option<Entry>, String> {
        let mut line = Vec::new();
        let number = self.input.line;
        if self.input.take_mark(b'{')? {
            self.input.skip_space()?;
            let name = self.input.take_start_of(&etcdctl::FIRST_FIELDS)?;
            if etcdctl::FIRST_FIELDS.contains(&name.as_str()) {
                self.within = Within::Response(etcdctl::Response::new(name.trim_matches('"')));
                return Ok(None);
            }

            if self.input.line != number {
                self.input.line = number;
                return Err(unfinished());
            }
            line = format!("{{{name}").into_bytes();
        }

        self.input.read_line(&mut line)?;
        parse(str::from_utf8(&line).map_err(|_| format!("it is not valid UTF-8; {GOOD_LINE}"))?)
    }
}

impl Iterator for Pairs<'_> {
    type Item = Result<Entry, String>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read_pair()
            .map_err(|problem| format!("line {}: {problem}", self.input.line))
            .transpose()
    }
}

impl Tally {
    fn add(&mut self, key: &Bytes) {
        self.0.get_or_insert_with(|| (key.clone(), 0)).1 += 1;
    }

    fn describe(&self) -> Option<String> {
        self.0.as_ref().map(|(key, count)| match count {
            1 => shown(key),
            _ => format!("{count} keys, such as {}", shown(key)),
        })
    }
}

fn too_long() -> String {
    format!("it has {MAX_LINE_BYTES} bytes or more; {GOOD_LINE}")
}

fn unfinished() -> String {
    format!(
        "the JSON object does not end on this line; join its lines with `jq -c .`, or {GOOD_LINE}"
    )
}

fn not_consul(cause: String) -> String {
    format!("{cause}; give an array as `consul kv export` writes it, or {GOOD_LINE}")
}

/// Returns a line without its byte order mark, surrounding white space and trailing comma, or `None` if it is empty or a comment.
fn content_of(line: &str) -> Option<&str> {
    // In concatenated files, a byte order mark can appear at the start of any line.
    let line = line.trim_start_matches('\u{feff}').trim().trim_end_matches(',');
    let is_blank = line.is_empty() || line.starts_with('#') || line.starts_with("//");
    if is_blank { None } else { Some(line) }
}

/// Returns the key and value of a line, or `None` if it is empty or a comment.
fn parse(line: &str) -> Result<Option<Entry>, String> {
    let Some(line) = content_of(line) else { return Ok(None) };
    if !line.starts_with('{') {
        return Err(format!(
            "it is not a JSON object, and YAML, .env or CSV are not read; {GOOD_LINE}"
        ));
    }

    let line: Line<IgnoredAny> =
        serde_json::from_str(line).map_err(|error| refusal(line, &error))?;
    let expiry = match (line.lease, line.ttl) {
        (None, None) => None,
        (Some(id), Some(seconds @ ..=MAX_TTL_SECONDS)) => {
            let invalid = |_| format!("the lease {} is not a hexadecimal id", quote(&id));
            Some(Expiry { lease: values::lease_id(&id).map_err(invalid)?, seconds })
        }
        _ => {
            return Err(format!(
                "give both lease and a ttl of up to {MAX_TTL_SECONDS} seconds, or neither"
            ));
        }
    };
    let entry = checked(decode(line.key, line.key_encoding)?, decode(line.value, line.encoding)?)?;
    Ok(Some(Entry { expiry, ..entry }))
}

/// Returns the error message for a line that failed to parse. A line with the fields of etcd or Consul gets specific advice: a user who merely removed the unknown fields would import the base64 values as text.
fn refusal(line: &str, error: &serde_json::Error) -> String {
    let fields: BTreeMap<String, IgnoredAny> = serde_json::from_str(line).unwrap_or_default();
    let has = |name: &str| fields.keys().any(|field| field.eq_ignore_ascii_case(name));
    if error.is_eof() {
        unfinished()
    } else if etcdctl::OWN_FIELDS.into_iter().any(has) {
        etcdctl::WITHOUT_RESPONSE.to_owned()
    } else if has("flags") {
        "this is an entry of Consul; put the entries into an array with `jq -s .`".to_owned()
    } else {
        format!("{}; {GOOD_LINE}", shown(error.to_string())).replace(" line 1 column ", " column ")
    }
}

/// Returns an entry without a lease. Fails if no server would accept the size of the key or the value.
fn checked(key: Bytes, value: Bytes) -> Result<Entry, String> {
    if !(1..=MAX_KEY_BYTES).contains(&key.len()) {
        return Err(format!("the key has {} bytes; give 1 to {MAX_KEY_BYTES}", key.len()));
    }
    if value.len() > MAX_STORED_BYTES {
        return Err(format!("the value is longer than {MAX_STORED_BYTES} bytes"));
    }
    Ok(Entry { key, value, expiry: None })
}

fn encode(bytes: &[u8]) -> (String, Encoding) {
    match str::from_utf8(bytes) {
        Ok(text) => (text.to_owned(), Encoding::Utf8),
        Err(_) => (BASE64.encode(bytes), Encoding::Base64),
    }
}

fn decode(mut text: String, encoding: Option<Encoding>) -> Result<Bytes, String> {
    match encoding {
        Some(Encoding::Base64) => {
            // The `base64` command wraps its output, so remove the line breaks.
            text.retain(|it| !matches!(it, '\r' | '\n'));
            BASE64.decode(text).map(Bytes::from).map_err(|error| format!("invalid base64: {error}"))
        }
        Some(Encoding::Utf8) | None => Ok(text.into()),
    }
}
