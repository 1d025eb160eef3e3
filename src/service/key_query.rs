//! Parses the query of a request for `/kv/KEY`.
//!
//! Parsing is strict, because ignoring a parameter could change a different key than the client
//! intends, or keep a key forever that should expire. Both HTTP transports pass a URL fragment on
//! as a query that is empty or contains a `?`, so fragments are rejected here too.
//!
//! A list of keys is returned in *pages*. A page's `next` token, which the client passes as
//! `after`, contains everything that any member needs to continue the list. It is URL-safe base64
//! of:
//!
//! ```text
//!   | CRC-32 of the prefix and the rest | revision | next key, without the prefix |
//!                  u32                      u64
//! ```

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use bytes::Bytes;

use super::admission::limits::ClientLimits;
use super::handlers::key_list::KeysRequest;
use crate::duration;

/// The default timeout of a long poll: half of nginx's idle timeout. Behind a proxy that allows
/// only 30 s, a client must request less.
const DEFAULT_WAIT_MS: u64 = 30_000;
const MAX_WAIT_MS: u64 = 3_600_000;
const ESCAPES: &str = "write a ? of the key as %3F, and a # as %23";

/// The HTTP method of a [`KeyCall`](super::KeyCall).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "HTTP defines them")]
pub enum KeyVerb {
    Get,
    Head,
    Put,
    Post,
    Delete,
}

/// The operation that the query of a `/kv/` request selects.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum KeyQuery {
    None,
    /// Reads one key without a quorum.
    Stale,
    /// Lists the keys with a prefix.
    List(KeysRequest),
    /// Waits for a change of a key or a prefix, and then reads it (a long poll).
    Wait(KeysRequest),
    /// Reads one key and its remaining time.
    ReadTtl {
        is_stale: bool,
    },
    /// Reads one key, and renews it in the same commit.
    ReadAndRenew,
    /// Puts the key with this time to live, in seconds.
    PutTtl(i64),
    Renew,
    Add(AddQuery),
}

/// The parameters of an add.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AddQuery {
    pub(super) amount: i64,
    /// The lowest sum that the add may store.
    pub(super) min: Option<i64>,
    /// The highest sum that the add may store.
    pub(super) max: Option<i64>,
    /// The time to live of the key, if the add creates it.
    pub(super) ttl_s: Option<i64>,
}

/// The parameters of a query, with their decoded values. No name is repeated.
struct QueryParameters<'a>(Vec<(&'a str, String)>);

impl KeyQuery {
    /// Parses the text after the `?`. The error is a message for the client.
    pub(super) fn parse(verb: KeyVerb, key: &Bytes, text: &str) -> Result<KeyQuery, String> {
        match verb {
            KeyVerb::Get | KeyVerb::Head => {
                let known =
                    ["prefix", "keys", "limit", "after", "since", "wait", "stale", "ttl", "renew"];
                KeyQuery::of_read(key, &QueryParameters::parse(text, "GET", &known)?)
            }
            KeyVerb::Put => {
                let ttl_s = QueryParameters::parse(text, "PUT", &["ttl"])?.ttl_s()?;
                Ok(KeyQuery::PutTtl(ttl_s.expect("a query has a parameter")))
            }
            KeyVerb::Post => {
                let known = ["add", "min", "max", "ttl", "renew"];
                KeyQuery::of_post(&QueryParameters::parse(text, "POST", &known)?)
            }
            KeyVerb::Delete => Err(format!("DELETE takes one key, and no query; {ESCAPES}")),
        }
    }

    /// Validates the parameters of a `GET` or `HEAD`, and returns the kind of read that they
    /// select.
    fn of_read(key: &Bytes, parameters: &QueryParameters<'_>) -> Result<KeyQuery, String> {
        parameters.require("prefix", &["keys", "limit", "after"])?;
        parameters.require("since", &["wait"])?;
        parameters.exclude("ttl", &["prefix", "since"])?;
        parameters.exclude("renew", &["prefix", "since", "stale"])?;
        if parameters.has("since") && parameters.has("after") {
            return Err("a later page cannot wait; give since only for the first one".into());
        }
        if parameters.has("since") && parameters.has("stale") {
            return Err("a stale read cannot wait, since its member may miss every change; give since or stale".into());
        }

        let number = |text: &str| text.parse::<u64>().ok();
        let positive = |text: &str| number(text).filter(|limit| *limit > 0);
        let bounded_ms = |text: &str| milliseconds(text).filter(|ms| *ms <= MAX_WAIT_MS);
        let position = |text: &str| decode_next(key, text);
        let since =
            parameters.get("since", "give the Mokv-Revision of a response, or 0", number)?;
        let wait_ms = parameters.get("wait", "give up to 1h, such as 30s or 500ms", bounded_ms)?;
        let after = parameters.get("after", "give the next of a page of this prefix", position)?;

        let (revision, from) = after.unzip();
        let request = KeysRequest {
            key: key.clone(),
            is_prefix: parameters.flag("prefix")?,
            keys_only: parameters.flag("keys")?,
            limit: parameters.get("limit", "give a number of keys, from 1", positive)?,
            revision,
            from: from.unwrap_or_default(),
            since: since.unwrap_or(0),
            wait_ms: wait_ms.unwrap_or(DEFAULT_WAIT_MS),
            is_stale: parameters.flag("stale")?,
        };
        let reports_ttl = parameters.flag("ttl")?;
        Ok(match since {
            Some(_) => KeyQuery::Wait(request),
            None if request.is_prefix => KeyQuery::List(request),
            None if parameters.flag("renew")? => KeyQuery::ReadAndRenew,
            None if reports_ttl => KeyQuery::ReadTtl { is_stale: request.is_stale },
            None => {
                assert!(request.is_stale, "all other parameters need since or prefix");
                KeyQuery::Stale
            }
        })
    }

    /// Validates the parameters of a `POST`, which select an add or a renewal.
    fn of_post(parameters: &QueryParameters<'_>) -> Result<KeyQuery, String> {
        parameters.require("add", &["min", "max", "ttl"])?;
        parameters.exclude("renew", &["add"])?;

        // Values are not decoded as in a form, so the + of `add=+7` is a sign and not a space.
        let number = |name: &str| {
            parameters.get(name, "give a 64-bit integer, such as 7 or -1", |text| {
                text.parse::<i64>().ok()
            })
        };
        let Some(amount) = number("add")? else {
            return parameters.flag("renew").map(|_| KeyQuery::Renew);
        };

        let min = number("min")?;
        let max = number("max")?;
        if let Some((min, max)) = min.zip(max)
            && min > max
        {
            return Err(format!(
                "min is {min} and max is {max}, so no sum fits; give a min up to max"
            ));
        }
        Ok(KeyQuery::Add(AddQuery { amount, min, max, ttl_s: parameters.ttl_s()? }))
    }

    /// Returns the request if its response is a list.
    pub(super) fn listing(&self) -> Option<&KeysRequest> {
        match self {
            KeyQuery::List(request) | KeyQuery::Wait(request) if request.is_prefix => Some(request),
            _ => None,
        }
    }
}

impl<'a> QueryParameters<'a> {
    fn parse(text: &'a str, verb: &str, known: &[&str]) -> Result<QueryParameters<'a>, String> {
        if text.contains('?') || text.trim_matches('&').is_empty() {
            return Err(format!("/kv/ takes no fragment, empty query or second ?; {ESCAPES}"));
        }

        let mut parameters = QueryParameters(Vec::new());
        for parameter in text.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            if !known.contains(&name) {
                return Err(format!("{verb} takes {}, not {name:?}; {ESCAPES}", known.join(", ")));
            }
            if parameters.has(name) {
                return Err(format!("{name} is repeated; give it once"));
            }
            let decoded = percent_decode(value.as_bytes()).unwrap_or_else(|| value.into());
            parameters.0.push((name, String::from_utf8_lossy(&decoded).into()));
        }
        Ok(parameters)
    }

    fn has(&self, name: &str) -> bool {
        self.0.iter().any(|(given, _)| *given == name)
    }

    /// Fails if one of `dependents` is given without the parameter `needed`.
    fn require(&self, needed: &str, dependents: &[&str]) -> Result<(), String> {
        match dependents.iter().find(|name| self.has(name)) {
            Some(name) if !self.has(needed) => Err(format!("{name} needs the parameter {needed}")),
            _ => Ok(()),
        }
    }

    /// Fails if the parameter `name` is given together with one of `others`.
    fn exclude(&self, name: &str, others: &[&str]) -> Result<(), String> {
        match others.iter().find(|other| self.has(other)) {
            Some(other) if self.has(name) => {
                Err(format!("{name} cannot be combined with {other}; leave one of them out"))
            }
            _ => Ok(()),
        }
    }

    /// Parses the parameter `name`, if it is present. If `parse` rejects its value, the error
    /// includes `advice`.
    fn get<T>(
        &self,
        name: &str,
        advice: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, String> {
        let Some((_, text)) = self.0.iter().find(|(given, _)| *given == name) else {
            return Ok(None);
        };
        parse(text).map(Some).ok_or_else(|| format!("{name} is {text:?}; {advice}"))
    }

    /// Returns whether a flag is set. It may have a value such as `true`, because many libraries
    /// cannot send a name without a value.
    fn flag(&self, name: &str) -> Result<bool, String> {
        let is_set = |text: &str| matches!(text, "" | "1" | "true" | "True").then_some(());
        Ok(self.get(name, "give it without a value, or leave it out", is_set)?.is_some())
    }

    /// Parses the time to live that a write gives its key, if it has one.
    fn ttl_s(&self) -> Result<Option<i64>, String> {
        self.get("ttl", "give whole seconds from 1 to 9000000000, such as 30s or 1h", |text| {
            let ms = milliseconds(text).filter(|ms| ms.is_multiple_of(1000))?;
            i64::try_from(ms / 1000)
                .ok()
                .filter(|ttl_s| (1..=ClientLimits::MAX_TTL_S).contains(ttl_s))
        })
    }
}

/// Parses a number of seconds or a duration with units, like the command line does, and returns
/// milliseconds.
fn milliseconds(text: &str) -> Option<u64> {
    duration::parse_or_seconds(text)?.as_millis().try_into().ok()
}

/// Returns the `next` token with which a list of `prefix` continues at `key`.
pub(super) fn encode_next(prefix: &[u8], revision: u64, key: &[u8]) -> String {
    let position = [&revision.to_be_bytes()[..], &key[prefix.len()..]].concat();
    BASE64.encode([&checksum(prefix, &position)[..], &position].concat())
}

/// Returns the revision and the next key (without `prefix`) of a `next` token, or `None` if the
/// token is damaged or belongs to another prefix.
fn decode_next(prefix: &[u8], text: &str) -> Option<(u64, Bytes)> {
    let bytes = BASE64.decode(text).ok()?;
    let (stated, position) = bytes.split_first_chunk::<4>()?;
    let (revision, from) = position.split_first_chunk()?;
    (*stated == checksum(prefix, position))
        .then(|| (u64::from_be_bytes(*revision), Bytes::copy_from_slice(from)))
}

fn checksum(prefix: &[u8], position: &[u8]) -> [u8; 4] {
    crc32fast::hash(&[prefix, position].concat()).to_be_bytes()
}

/// Decodes percent escapes, and returns `None` for a stray `%`. A lenient URL decoder would keep
/// it, and so hide that the client forgot to encode the key.
pub(super) fn percent_decode(path: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = path.iter().copied();
    let mut key = Vec::new();
    while let Some(byte) = bytes.next() {
        let mut digit = || char::from(bytes.next()?).to_digit(16);
        key.push(if byte == b'%' { (16 * digit()? + digit()?) as u8 } else { byte });
    }
    Some(key)
}
