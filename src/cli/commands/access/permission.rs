//! Defines a role's permission, which is a range of keys and an access level, and converts it to
//! and from etcd's messages.

use std::fmt;

use bytes::Bytes;
use mokv_client::authpb::{self, permission::Type};
use mokv_client::{Keys, RangeRequest, prefix_end};

use crate::cli::output::escape;
use crate::cli::quoting::quote;
use crate::server::MAX_KEY_BYTES;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum PermissionAccess {
    Read,
    Write,
    Readwrite,
}

impl PermissionAccess {
    /// Returns the lowest access level that includes both `self` and `other`.
    pub(super) fn union(self, other: PermissionAccess) -> PermissionAccess {
        if self == other { self } else { PermissionAccess::Readwrite }
    }
}

/// The keys that a permission covers, encoded like `key` and `range_end` in etcd's requests.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PermissionRange {
    pub(super) key: Bytes,
    pub(super) end: Bytes,
}

/// How far a range extends from its first key.
pub(super) enum RangeExtent<'a> {
    SingleKey,
    Prefix,
    FromKey,
    /// All keys up to, but not including, this one.
    Before(&'a str),
}

impl PermissionRange {
    /// Builds the range that starts at `key`. Fails if it is empty, or if a bound is longer than a
    /// key may be.
    pub(super) fn new(key: &str, extent: RangeExtent<'_>) -> Result<PermissionRange, String> {
        let keys = match extent {
            RangeExtent::SingleKey if key.is_empty() => {
                return Err("the key is empty; give a key, or a prefix".to_owned());
            }
            // Reject a range that contains no key. Keys cannot be empty, so a range with an empty
            // start really begins at "\0", the lowest valid key.
            RangeExtent::Before(end) if end <= key.max("\0") => {
                return Err(format!(
                    "the range is empty; give an end that sorts after {}",
                    quote(key)
                ));
            }
            RangeExtent::SingleKey => key.into(),
            RangeExtent::Prefix => Keys::prefix(key),
            RangeExtent::FromKey => Keys::starting_at(key),
            RangeExtent::Before(end) => Keys::between(key, end),
        };

        let RangeRequest { key, range_end: end, .. } = RangeRequest::new(keys);
        if key.len() > MAX_KEY_BYTES || end.len() > MAX_KEY_BYTES + 1 {
            return Err(format!("a key has at most {MAX_KEY_BYTES} bytes"));
        }
        Ok(PermissionRange { key, end })
    }
}

impl fmt::Display for PermissionRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = escape(&self.key);
        // As in etcd, an empty `end` means a single key, and "\0" means no upper bound.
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
pub(super) struct RolePermission {
    pub(super) access: PermissionAccess,
    pub(super) range: PermissionRange,
}

impl From<authpb::Permission> for RolePermission {
    fn from(message: authpb::Permission) -> RolePermission {
        let access = match message.perm_type() {
            Type::Read => PermissionAccess::Read,
            Type::Write => PermissionAccess::Write,
            Type::Readwrite => PermissionAccess::Readwrite,
        };
        RolePermission {
            access,
            range: PermissionRange { key: message.key, end: message.range_end },
        }
    }
}

impl From<RolePermission> for authpb::Permission {
    fn from(RolePermission { access, range }: RolePermission) -> authpb::Permission {
        let kind = match access {
            PermissionAccess::Read => Type::Read,
            PermissionAccess::Write => Type::Write,
            PermissionAccess::Readwrite => Type::Readwrite,
        };
        authpb::Permission { perm_type: kind.into(), key: range.key, range_end: range.end }
    }
}
