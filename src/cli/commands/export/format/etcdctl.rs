//! Parses the output of `etcdctl get -w json`, for `mokv import`. The JSON gateway's `/v3/kv/range`
//! returns the same fields.
//!
//! ```text
//!   {"header":{...},"kvs":[{"key":BASE64,"mod_revision":2,"value":BASE64,"lease":7},...],"more":true,"count":9}
//! ```
//!
//! etcdctl omits an empty value, and with `--keys-only` it omits every value. Importing
//! `--keys-only` output would overwrite all keys with empty values. So the parser buffers keys
//! without a value until it sees a key that has one, and fails if it never does.

use std::collections::VecDeque;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

use super::scanner::JsonScanner;
use super::{ImportEntry, KeyCounter, MAX_LINE_BYTES, TextEncoding, checked_entry, decode};
use crate::cli::bulk::request_window::BatchedWrite;
use crate::cli::quoting::quote;

/// The field names of a range response, including their quotes. Any of them may come first, because
/// a tool may have sorted the fields or left some out.
pub(super) const RESPONSE_FIELDS: [&str; 4] =
    [r#""header""#, r#""kvs""#, r#""count""#, r#""more""#];
/// The fields that identify an object as an etcd key-value pair when it appears outside of a range
/// response.
pub(super) const KEY_VALUE_FIELDS: [&str; 2] = ["create_revision", "mod_revision"];
pub(super) const BARE_KEYS_MESSAGE: &str = "\
these are keys of etcd, in base64; import the whole output of etcdctl, or convert the file with \
`jq -s '{kvs: flatten}'`";
const NO_VALUES_MESSAGE: &str = "\
no key has a value, as with --keys-only; run etcdctl without that flag, or if the values are empty, convert the \
file with `jq '.kvs[].value = \"\"'`";
const INCOMPLETE_MESSAGE: &str = "\
the output lacks some keys of its range; run etcdctl without --limit, or to import only these, convert the file \
with `jq 'del(.more)'`";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EtcdctlKeyValue {
    key: String,
    value: Option<String>,
    /// The lease id. etcdctl writes it as a number, and the JSON gateway as a string.
    lease: Option<Value>,
    #[serde(rename = "create_revision")]
    _create_revision: Option<IgnoredAny>,
    #[serde(rename = "mod_revision")]
    _mod_revision: Option<IgnoredAny>,
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
}

/// The state of parsing one range response.
pub(super) struct EtcdctlParser {
    position: EtcdctlPosition,
    /// The key-value pairs that were parsed but not yet returned. They are held back until some key
    /// has a value, because importing the output of `etcdctl get --keys-only` would overwrite all
    /// keys with empty values.
    buffered: VecDeque<ImportEntry>,
    /// The memory used by the keys that are held back while no key has had a value yet. If it
    /// exceeds `MAX_LINE_BYTES`, the input is rejected as the output of `etcdctl get --keys-only`.
    buffered_bytes: usize,
    /// True once any key had a value, which proves that the input is not from
    /// `etcdctl get --keys-only`. No key is returned before that, because importing such input
    /// would erase all values.
    has_values: bool,
    has_kvs: bool,
    has_count: bool,
}

/// The position of the parser within the JSON object of a response.
enum EtcdctlPosition {
    /// After the name of a field.
    AfterName(String),
    /// Within the array `kvs`.
    InKvs {
        is_first: bool,
    },
    /// After the value of a field.
    AfterValue,
    End,
}

impl EtcdctlParser {
    /// Creates a parser for a response whose first field `name` the caller has already consumed.
    pub(super) fn new(name: &str) -> EtcdctlParser {
        EtcdctlParser {
            position: EtcdctlPosition::AfterName(name.to_owned()),
            buffered: VecDeque::new(),
            buffered_bytes: 0,
            has_values: false,
            has_kvs: false,
            has_count: false,
        }
    }

    /// Returns the next key without a lease, or `None` at the end of the response.
    ///
    /// Keys with a lease are skipped and counted in `leased`. The response does not say how long
    /// their leases had left, and a lock that was imported without a lease would be held forever.
    pub(super) fn next(
        &mut self,
        input: &mut JsonScanner<'_>,
        leased: &mut KeyCounter,
    ) -> Result<Option<ImportEntry>, String> {
        loop {
            if self.has_values && !self.buffered.is_empty() {
                return Ok(self.buffered.pop_front());
            }

            self.position = match std::mem::replace(&mut self.position, EtcdctlPosition::End) {
                EtcdctlPosition::AfterName(name) => self.read_field(&name, input)?,
                EtcdctlPosition::InKvs { is_first } if input.advance_to_element(is_first)? => {
                    self.add(input.read_json()?, leased)?;
                    EtcdctlPosition::InKvs { is_first: false }
                }
                EtcdctlPosition::InKvs { .. } => EtcdctlPosition::AfterValue,
                EtcdctlPosition::AfterValue if input.consume_if(b',')? => {
                    EtcdctlPosition::AfterName(
                        input.read_json().map_err(|_| "expected a field after the ,")?,
                    )
                }
                EtcdctlPosition::AfterValue if input.consume_if(b'}')? => EtcdctlPosition::End,
                EtcdctlPosition::AfterValue => {
                    return Err("expected , or } after a field".to_owned());
                }
                EtcdctlPosition::End if !self.buffered.is_empty() => {
                    return Err(NO_VALUES_MESSAGE.to_owned());
                }
                EtcdctlPosition::End if self.has_count && !self.has_kvs => {
                    return Err("it has a count, and no keys; get the keys too".to_owned());
                }
                EtcdctlPosition::End => return Ok(None),
            };
        }
    }

    /// Reads the value of the field `name`, or for `kvs` only its opening bracket. Returns the
    /// position after that.
    fn read_field(
        &mut self,
        name: &str,
        input: &mut JsonScanner<'_>,
    ) -> Result<EtcdctlPosition, String> {
        if !input.consume_if(b':')? {
            return Err(format!("expected : after {}", quote(name)));
        }

        match name {
            "kvs" if input.consume_if(b'[')? => {
                self.has_kvs = true;
                return Ok(EtcdctlPosition::InKvs { is_first: true });
            }
            "kvs" => return Err("kvs is not an array".to_owned()),
            "header" => drop(input.read_json::<Map<String, Value>>()?),
            "count" => self.has_count = !is_zero(&input.read_scalar()?),
            "more" if input.read_scalar()? == false => {}
            "more" => return Err(INCOMPLETE_MESSAGE.to_owned()),
            _ => return Err(format!("the output of `etcdctl get` has no field {}", quote(name))),
        }
        Ok(EtcdctlPosition::AfterValue)
    }

    /// Decodes `pair` and queues it for the import. A key with a lease is only counted in `leased`,
    /// because etcdctl's output does not say when the lease ends. Fails if many keys were queued
    /// and none had a value, which indicates the output of `etcdctl get --keys-only`.
    fn add(&mut self, pair: EtcdctlKeyValue, leased: &mut KeyCounter) -> Result<(), String> {
        self.has_values |= pair.value.is_some();
        let [key, value] = [pair.key, pair.value.unwrap_or_default()]
            .map(|text| decode(text, Some(TextEncoding::Base64)));
        let entry = checked_entry(key?, value?)?;
        if pair.lease.is_some_and(|id| !is_zero(&id)) {
            leased.add(&entry.key);
            return Ok(());
        }

        if !self.has_values {
            self.buffered_bytes += size_of::<ImportEntry>() + entry.bytes();
            if self.buffered_bytes > MAX_LINE_BYTES {
                return Err(NO_VALUES_MESSAGE.to_owned());
            }
        }
        self.buffered.push_back(entry);
        Ok(())
    }
}

fn is_zero(number: &Value) -> bool {
    number.as_f64() == Some(0.0) || number == "0"
}
