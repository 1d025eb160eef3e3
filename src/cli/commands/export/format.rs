//! The formats of an import: the JSON Lines of `mokv export`, and the array of `consul kv export`.
//!
//! A `[` at the start of a line begins an array, so exports may be joined. The reader holds one line or
//! one entry at a time.

use std::io::{self, BufRead, BufReader, Read};

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use mokv_client::KeyValue;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};

use crate::cli::commands::batch::MAX_STORED_BYTES;
use crate::cli::commands::lease;
use crate::cli::input::values;
use crate::cli::quoting::{quote, shown};
use crate::server::MAX_KEY_BYTES;

/// More than the longest key and value, with each byte escaped as `\u0000`.
const MAX_LINE_BYTES: usize = 6 * (MAX_KEY_BYTES + MAX_STORED_BYTES) + 1024;
/// The longest time to live that servers grant.
const MAX_TTL_SECONDS: u64 = 9_000_000_000;
const GOOD_LINE: &str = r#"write one {"key":"TEXT","value":"TEXT"} on each line"#;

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
pub(in crate::cli::commands) struct Line<Revision> {
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_encoding: Option<Encoding>,
    value: String,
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

/// An element of Consul's array.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ConsulEntry {
    key: String,
    /// Required: in other arrays, a value that resembles base64 may be text.
    flags: u64,
    value: String,
    namespace: Option<String>,
    partition: Option<String>,
}

/// The keys and values of an import. An error names its line; the caller must stop at the first.
pub struct Pairs<'a> {
    input: CountedLines<'a>,
    expected: Expected,
    /// The first of Consul's keys with flags, and their number.
    flagged: Option<(Bytes, u64)>,
    /// The namespace and the partition of Consul's entries.
    scope: Option<[String; 2]>,
}

#[derive(Clone, Copy)]
enum Expected {
    Line,
    /// An entry of an array, or its end.
    Entry,
    /// The comma after an entry, or the end of the array.
    Comma,
}

struct CountedLines<'a> {
    text: BufReader<Box<dyn Read + 'a>>,
    /// The number of the line with the next byte.
    line: u64,
}

impl Entry {
    /// Returns the size of the key and the value.
    pub(super) fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }
}

impl Line<i64> {
    pub(in crate::cli::commands) fn new(pair: &KeyValue, expiry: Option<Expiry>) -> Line<i64> {
        let ((key, key_encoding), (value, encoding)) = (encode(&pair.key), encode(&pair.value));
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
        let text: Box<dyn Read + 'a> = Box::new(crate::text::decoded(input));
        let input = CountedLines { text: BufReader::new(text), line: 1 };
        Pairs { input, expected: Expected::Line, flagged: None, scope: None }
    }

    /// Describes what the entries so far had beside their keys and values.
    pub(super) fn dropped(&self) -> impl Iterator<Item = String> {
        let flags = self.flagged.iter().map(|(key, count)| match count {
            1 => format!("Consul's flags of {}", shown(key)),
            _ => format!("Consul's flags of {count} keys, such as {}", shown(key)),
        });
        let names = self.scope.iter().flatten().zip(["namespace", "partition"]);
        let names = names.filter(|(name, _)| *name != "default");
        flags.chain(names.map(|(name, kind)| format!("Consul's {kind} {}", quote(name))))
    }

    fn read_pair(&mut self) -> Result<Option<Entry>, String> {
        loop {
            self.expected = match (self.expected, self.input.skip_space()?) {
                (Expected::Line, None) => return Ok(None),
                (Expected::Line, Some(b'[')) | (Expected::Comma, Some(b',')) => Expected::Entry,
                (Expected::Line, Some(_)) => match self.read_line()? {
                    None => continue,
                    pair => return Ok(pair),
                },
                (_, Some(b']')) => Expected::Line,
                (_, None) => return Err(not_consul("the input ends before the ]")),
                (Expected::Entry, Some(b'{')) => return self.read_entry().map(Some),
                (Expected::Entry, _) => return Err(not_consul("an entry is not a JSON object")),
                (Expected::Comma, _) => return Err(not_consul("expected , or ] after an entry")),
            };
            self.input.text.consume(1);
        }
    }

    /// Returns `None` for a comment.
    fn read_line(&mut self) -> Result<Option<Entry>, String> {
        let mut line = String::new();
        let read = self.input.text.by_ref().take(MAX_LINE_BYTES as u64).read_line(&mut line);
        if read.map_err(|error| format!("{error}; {GOOD_LINE}"))? == MAX_LINE_BYTES {
            return Err(too_long());
        }

        let pair = parse(&line)?;
        self.input.line += 1;
        Ok(pair)
    }

    fn read_entry(&mut self) -> Result<Entry, String> {
        // The parser reads no byte after the closing brace.
        let mut text = self.input.by_ref().take(MAX_LINE_BYTES as u64);
        let entry = ConsulEntry::deserialize(&mut serde_json::Deserializer::from_reader(&mut text));
        if text.limit() == 0 {
            return Err(too_long());
        }
        let entry = entry.map_err(|error| {
            let position = format!(" at line {} column {}", error.line(), error.column());
            not_consul(&shown(error.to_string().trim_end_matches(&position)))
        })?;
        self.expected = Expected::Comma;

        let scope = [entry.namespace, entry.partition].map(|name| name.unwrap_or("default".into()));
        if *self.scope.get_or_insert_with(|| scope.clone()) != scope {
            return Err("keys of several namespaces or partitions could overwrite each other; \
                        import one at a time"
                .into());
        }

        let pair = checked(entry.key.into(), decode(entry.value, Some(Encoding::Base64))?)?;
        if entry.flags != 0 {
            self.flagged.get_or_insert_with(|| (pair.key.clone(), 0)).1 += 1;
        }
        Ok(pair)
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

impl CountedLines<'_> {
    /// Returns the next byte that is no white space, without taking it.
    fn skip_space(&mut self) -> Result<Option<u8>, String> {
        for _ in 0..MAX_LINE_BYTES {
            match self.text.fill_buf().map_err(|error| error.to_string())?.first().copied() {
                Some(byte) if byte.is_ascii_whitespace() => self.line += u64::from(byte == b'\n'),
                next => return Ok(next),
            }
            self.text.consume(1);
        }
        Err(too_long())
    }
}

impl Read for CountedLines<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = self.text.read(out)?;
        self.line += out[..len].iter().filter(|byte| **byte == b'\n').count() as u64;
        Ok(len)
    }
}

fn too_long() -> String {
    format!("it has {MAX_LINE_BYTES} bytes or more; {GOOD_LINE}")
}

fn not_consul(cause: &str) -> String {
    format!("{cause}; give an array as `consul kv export` writes it, or {GOOD_LINE}")
}

/// Returns the key and value of a line, or `None` if it is empty or a comment.
fn parse(line: &str) -> Result<Option<Entry>, String> {
    // Joined files have a byte order mark each.
    let line = line.trim_start_matches('\u{feff}').trim().trim_end_matches(',');
    if line.is_empty() || line.starts_with('#') || line.starts_with("//") {
        return Ok(None);
    }
    if !line.starts_with('{') {
        return Err(format!(
            "it is not a JSON object, and YAML, .env or CSV are not read; {GOOD_LINE}"
        ));
    }
    if line.starts_with(r#"{"header":{"cluster_id""#) {
        return Err(format!(
            "it is the JSON of etcdctl; run `mokv export` on etcd, or {GOOD_LINE}"
        ));
    }

    let line: Line<IgnoredAny> =
        serde_json::from_str(line).map_err(|error| match error.is_eof() {
            true => format!("the JSON object does not end on this line; {GOOD_LINE}"),
            false => format!("{}; {GOOD_LINE}", shown(error.to_string()))
                .replace(" line 1 column ", " column "),
        })?;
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

fn decode(text: String, encoding: Option<Encoding>) -> Result<Bytes, String> {
    match encoding {
        Some(Encoding::Base64) => {
            BASE64.decode(text).map(Bytes::from).map_err(|error| format!("invalid base64: {error}"))
        }
        Some(Encoding::Utf8) | None => Ok(text.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENTRY: &str = r#"{"key":"k","flags":0,"value":"dg=="}"#;

    fn read(input: impl Read) -> Result<Vec<Entry>, String> {
        Pairs::new(input).collect()
    }

    fn permanent(key: &'static str, value: impl Into<Bytes>) -> Entry {
        Entry { key: key.into(), value: value.into(), expiry: None }
    }

    #[test]
    fn only_the_line_of_a_leased_key_has_its_expiry() {
        let pair =
            KeyValue { key: "k".into(), value: "v".into(), mod_revision: 7, ..<_>::default() };
        let start = r#"{"key":"k","value":"v","encoding":"utf8","revision":7"#;
        for (expiry, end) in [
            (None, "}"),
            (Some(Expiry { lease: -2, seconds: 9 }), r#","lease":"fffffffffffffffe","ttl":9}"#),
        ] {
            let pair = KeyValue { lease: expiry.map_or(0, |it| it.lease), ..pair.clone() };
            let text = serde_json::to_string(&Line::new(&pair, expiry)).unwrap();
            assert_eq!(text, format!("{start}{end}"));
            assert_eq!(read(text.as_bytes()), Ok(vec![Entry { expiry, ..permanent("k", "v") }]));
        }

        // A stale read knows no time, and its line must not give a permanent key.
        let text = serde_json::to_string(&Line::new(&KeyValue { lease: 2, ..pair }, None)).unwrap();
        assert!(read(text.as_bytes()).is_err(), "{text}");
    }

    #[test]
    fn marks_comments_empty_lines_and_a_trailing_comma_are_skipped() {
        let text = "\u{feff}# keys\r\n\r\n\u{feff} {\"value\": \" #\", \"key\": \"k\", \"revision\": 5.0},";
        assert_eq!(read(text.as_bytes()), Ok(vec![permanent("k", " #")]));
    }

    #[test]
    fn an_error_names_the_line_and_the_cause() {
        for (line, cause) in [
            (r#"{"key":"k"}"#, "missing field `value`"),
            (r#"{"key":"k","value":1.10}"#, "expected a string"),
            (r#"{"key":"aw==","value":"dg==","mod_revision":2}"#, "unknown field"),
            (r#"{"key":"k","value":"?","encoding":"base64"}"#, "invalid base64"),
            (r#"{"key":"","value":"v"}"#, "the key has 0 bytes"),
            (r#"{"key":"k","value":"v","lease":"1f"}"#, "give both lease and a ttl"),
            (
                r#"{"key":"k","value":"v","lease":"1f","ttl":9000000001}"#,
                "give both lease and a ttl",
            ),
            (r#"{"key":"k","value":"v","lease":"x","ttl":1}"#, "not a hexadecimal id"),
            (&format!(r#"{{"{}":1}}"#, "x".repeat(9999)), "bytes ...]"),
            ("[server]", "not a JSON object"),
            (&format!(r#"[{ENTRY},{{"namespace":"b",{}]"#, &ENTRY[1..]), "several namespaces"),
        ] {
            let error = read(format!("\n{line}").as_bytes()).expect_err(line);
            assert!(error.starts_with("line 2: ") && error.contains(cause), "{error}");
        }
        assert!(read(io::repeat(b'x')).is_err_and(|error| error.contains("bytes or more")));
    }

    #[test]
    fn joined_exports_of_consul_are_read_and_their_losses_named() {
        let text = r#"[
            {"key": "app/", "flags": 0, "value": "", "namespace": "web"},
            {
                "key": "app/\u003c]},",
                "flags": 18446744073709551615,
                "value": "AP8=",
                "namespace": "web"
            }
        ]
        [][{"key":"b","flags":1,"value":"dg==","namespace":"web","partition":"default"}]
        {"key":"c","value":"dg=="}"#;
        let expected = [("app/", &b""[..]), ("app/<]},", b"\0\xff"), ("b", b"v"), ("c", b"dg==")];

        let mut pairs = Pairs::new(text.as_bytes());
        assert_eq!(
            Vec::from_iter(&mut pairs),
            expected.map(|(key, value)| Ok(permanent(key, value)))
        );
        assert_eq!(
            Vec::from_iter(pairs.dropped()),
            ["Consul's flags of 2 keys, such as app/<]},", "Consul's namespace \"web\""]
        );
    }

    #[test]
    fn an_array_is_read_entry_by_entry_and_must_be_whole() {
        let text = format!("[{ENTRY},\n{ENTRY}]");
        for len in 1..text.len() {
            assert!(read(&text.as_bytes()[..len]).is_err(), "{len}");
        }

        let endless = text.as_bytes()[..text.len() - 3].chain(io::repeat(0));
        let mut pairs = Pairs::new(endless);
        assert_eq!(pairs.next(), Some(Ok(permanent("k", "v"))));
        assert!(pairs.next().unwrap().unwrap_err().starts_with("line 2: control character"));
    }

    #[test]
    fn other_formats_are_refused_with_a_good_line() {
        for (text, cause) in [
            (r#"[{"key":"k","value":"test"}]"#, "missing field `flags`;"),
            (r#"[{"LockIndex":0,"Key":"k"}]"#, "unknown field `LockIndex`"),
            (r#"[["k",0,"dg==",null,null]]"#, "not a JSON object"),
            (&format!("[{ENTRY}{ENTRY}]"), "expected , or ]"),
            (r#"{"header":{"cluster_id":1},"kvs":[]}"#, "etcdctl"),
            (r#"{"port":"80"}"#, "unknown field `port`"),
            ("{\n\"port\": 80\n}", "does not end on this line"),
            ("port: 80", "YAML"),
            ("PORT=80", ".env"),
        ] {
            let error = read(text.as_bytes()).expect_err(text);
            assert!(error.contains(cause) && error.ends_with(GOOD_LINE), "{error}");
        }
    }
}
