//! The formats of an import: the JSON Lines of `mokv export`, Consul's array, and the output of etcdctl.
//!
//! The start of each line shows its format, so files may be joined. The reader holds one line or one entry at a time.
//! It guesses no encoding: where a value may be text or base64, the error says how to convert either.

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

/// More than the longest key and value, with each byte escaped as `\u0000`.
const MAX_LINE_BYTES: usize = 6 * (MAX_KEY_BYTES + MAX_STORED_BYTES) + 1024;
/// The longest time to live that servers grant.
const MAX_TTL_SECONDS: u64 = 9_000_000_000;
const GOOD_LINE: &str = r#"write one {"key":"TEXT","value":"TEXT"} on each line, with "encoding":"base64" if the value is base64"#;

/// A key of an import.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Entry {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) expiry: Option<Expiry>,
}

/// The lease of an exported key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::cli::commands) struct Expiry {
    /// The id in the cluster of the export. Keys with the same one expire together.
    pub(super) lease: i64,
    /// The time that the lease had left, or 0 if it had ended.
    pub(super) seconds: u64,
}

/// One line. Unknown fields are refused: etcdctl's JSON has `key` and `value` too, but in base64.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(in crate::cli::commands) struct Line<Revision, Value = String> {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<Encoding>,
    value: Value,
    encoding: Option<Encoding>,
    /// An import skips it, in whatever form other tools have left it.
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

/// The keys and values of an import. An error names its line; the caller must stop at the first.
pub struct Pairs<'a> {
    input: Scanner<'a>,
    within: Within,
    consul: Consul,
    /// The keys of etcdctl that were skipped for their lease.
    leased: Tally,
}

enum Within {
    Lines,
    Array { is_first: bool },
    Response(etcdctl::Response),
}

/// The first of some keys, and their number.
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
    /// Reads UTF-8, or UTF-16 with a byte order mark.
    pub fn new(input: impl Read + 'a) -> Pairs<'a> {
        let (consul, leased) = Default::default();
        Pairs { input: Scanner::new(input), within: Within::Lines, consul, leased }
    }

    /// Describes what the input so far had beside the returned keys and values.
    pub(super) fn dropped(&self) -> impl Iterator<Item = String> {
        let leased = self.leased.describe();
        let reason = "etcdctl's output does not say when a lease ends";
        self.consul.dropped().chain(leased.map(|keys| format!("{keys}: {reason}")))
    }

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

    /// Returns `None` for a comment, and for the start of a response, whose first field it takes.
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

/// Returns the text of a line, or `None` if it is empty or a comment.
fn content_of(line: &str) -> Option<&str> {
    // Joined files have a byte order mark each.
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

/// Explains why a line is invalid. Dropping the unknown fields of etcd or Consul would store their base64 as text.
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
            // The command `base64` breaks its lines.
            text.retain(|it| !matches!(it, '\r' | '\n'));
            BASE64.decode(text).map(Bytes::from).map_err(|error| format!("invalid base64: {error}"))
        }
        Some(Encoding::Utf8) | None => Ok(text.into()),
    }
}
