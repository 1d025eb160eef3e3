//! Defines a role's permission, which is a range of keys and an access level, and converts it to and from etcd's messages.

use std::fmt;

use bytes::Bytes;
use mokv_client::authpb::{self, permission::Type};
use mokv_client::{Keys, RangeRequest, prefix_end};

use crate::cli::output::escape;
use crate::cli::quoting::quote;
use crate::server::MAX_KEY_BYTES;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Access {
    Read,
    Write,
    Readwrite,
}

impl Access {
    pub(super) fn union(self, other: Access) -> Access {
        if self == other { self } else { Access::Readwrite }
    }
}

/// The keys that a permission covers, encoded like `key` and `range_end` in etcd's requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Range {
    pub(super) key: Bytes,
    pub(super) end: Bytes,
}

/// Says how far a range extends from its first key.
pub(super) enum Extent<'a> {
    One,
    Prefix,
    FromKey,
    Before(&'a str),
}

impl Range {
    /// Builds the range that starts at `key`. Fails if it is empty, or if a bound is longer than a key may be.
    pub(super) fn new(key: &str, extent: Extent<'_>) -> Result<Range, String> {
        let keys = match extent {
            Extent::One if key.is_empty() => {
                return Err("the key is empty; give a key, or a prefix".to_owned());
            }
            Extent::Before(end) if end <= key.max("\0") => {
                return Err(format!(
                    "the range is empty; give an end that sorts after {}",
                    quote(key)
                ));
            }
            Extent::One => key.into(),
            Extent::Prefix => Keys::prefix(key),
            Extent::FromKey => Keys::starting_at(key),
            Extent::Before(end) => Keys::between(key, end),
        };

        let RangeRequest { key, range_end: end, .. } = RangeRequest::new(keys);
        if key.len() > MAX_KEY_BYTES || end.len() > MAX_KEY_BYTES + 1 {
            return Err(format!("a key has at most {MAX_KEY_BYTES} bytes"));
        }
        Ok(Range { key, end })
    }
}

impl fmt::Display for Range {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = escape(&self.key);
        match (&*self.key, &*self.end) {
            (_, []) => write!(f, "key {key}"),
            ([] | [0], [0]) => f.write_str("all keys"),
            (_, [0]) => write!(f, "keys from {key}"),
            (start, end) if prefix_end(start) == end => write!(f, "prefix {key}"),
            (_, end) => write!(f, "keys from {key} before {}", escape(end)),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Permission {
    pub(super) access: Access,
    pub(super) range: Range,
}

impl From<authpb::Permission> for Permission {
    fn from(message: authpb::Permission) -> Permission {
        let access = match message.perm_type() {
            Type::Read => Access::Read,
            Type::Write => Access::Write,
            Type::Readwrite => Access::Readwrite,
        };
        Permission { access, range: Range { key: message.key, end: message.range_end } }
    }
}

impl From<Permission> for authpb::Permission {
    fn from(Permission { access, range }: Permission) -> authpb::Permission {
        let kind = match access {
            Access::Read => Type::Read,
            Access::Write => Type::Write,
            Access::Readwrite => Type::Readwrite,
        };
        authpb::Permission { perm_type: kind.into(), key: range.key, range_end: range.end }
    }
}
