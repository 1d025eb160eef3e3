//! Defines users and roles as the log and snapshots hold them. Field numbers are a format on disk.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use prost::{Message, Oneof};

use crate::proto::authpb::{self, Permission};
use crate::proto::etcdserverpb as pb;

/// The largest encoded [`AuthChange`].
pub const MAX_AUTH_CHANGE_BYTES: usize = 16 << 10;

/// Names a user with one password. A new password gets a new id, and no id is used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserId(pub u64);

impl UserId {
    /// A client without credentials.
    pub const NOBODY: UserId = UserId(0);
    /// A server itself, which has all rights.
    pub const SERVER: UserId = UserId(u64::MAX);
}

/// The hash of a user's name. Unlike the name, it is copied without an allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NameHash([u8; 32]);

impl NameHash {
    /// Returns the hash of `name`.
    #[must_use]
    pub fn of(name: &str) -> NameHash {
        NameHash(*digest(&SHA256, name.as_bytes()).as_ref().first_chunk().expect("32 bytes"))
    }
}

/// A user.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct User {
    /// The name, which is also the common name of the user's certificates.
    #[prost(string, tag = "1")]
    pub name: String,
    /// A bcrypt hash. No password matches an empty one.
    #[prost(bytes = "bytes", tag = "2")]
    pub password: Bytes,
    /// In ascending order.
    #[prost(string, repeated, tag = "3")]
    pub roles: Vec<String>,
    /// The user never gets a password.
    #[prost(bool, tag = "4")]
    pub no_password: bool,
    /// The number of its [`UserId`].
    #[prost(uint64, tag = "5")]
    pub id: u64,
}

/// A role.
#[derive(Clone, PartialEq, Message)]
pub struct Role {
    /// The name.
    #[prost(string, tag = "1")]
    pub name: String,
    /// In ascending order of their keys.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
}

/// Some users and roles of a snapshot. The other fields are the same in each part.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct AuthPart {
    /// True if access control is on.
    #[prost(bool, tag = "1")]
    pub is_enabled: bool,
    /// The revision that etcd's `AuthStatus` reports.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// The number of all changes.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The key that signs tokens. A backup has none.
    #[prost(bytes = "bytes", tag = "4")]
    pub token_key: Bytes,
    /// The version from which on that key is in use.
    #[prost(uint64, tag = "5")]
    pub token_key_version: u64,
    /// Some users.
    #[prost(message, repeated, tag = "6")]
    pub users: Vec<User>,
    /// Some roles.
    #[prost(message, repeated, tag = "7")]
    pub roles: Vec<Role>,
}

/// A change of users, roles or the state of access control.
#[derive(Clone, PartialEq, Oneof)]
#[prost(skip_debug)]
pub enum AuthChange {
    /// Turns access control on, with this key for tokens.
    #[prost(bytes = "bytes", tag = "1")]
    Enable(Bytes),
    /// Turns access control off, and forgets the key.
    #[prost(message, tag = "2")]
    Disable(()),
    /// Sets the key for tokens if there is none, as after a restore. It needs no right.
    #[prost(bytes = "bytes", tag = "3")]
    SetTokenKey(Bytes),
    /// Adds a user without roles.
    #[prost(message, tag = "4")]
    AddUser(User),
    /// Deletes the user with this name.
    #[prost(string, tag = "5")]
    DeleteUser(String),
    /// Sets the password of the user with this name.
    #[prost(message, tag = "6")]
    SetPassword(User),
    /// Gives a user a role.
    #[prost(message, tag = "7")]
    GrantRole(pb::AuthUserGrantRoleRequest),
    /// Takes a role from a user.
    #[prost(message, tag = "8")]
    RevokeRole(pb::AuthUserRevokeRoleRequest),
    /// Adds a role with this name.
    #[prost(string, tag = "9")]
    AddRole(String),
    /// Deletes the role with this name.
    #[prost(string, tag = "10")]
    DeleteRole(String),
    /// Gives a role a permission.
    #[prost(message, tag = "11")]
    GrantPermission(pb::AuthRoleGrantPermissionRequest),
    /// Takes a permission from a role.
    #[prost(message, tag = "12")]
    RevokePermission(pb::AuthRoleRevokePermissionRequest),
}

#[derive(Message)]
struct LoggedChange {
    #[prost(oneof = "AuthChange", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    change: Option<AuthChange>,
}

impl AuthChange {
    /// Decodes a change. The result shares no memory with `bytes`, which may be a whole entry.
    pub(super) fn decode(bytes: &[u8]) -> Option<AuthChange> {
        LoggedChange::decode(bytes).ok()?.change
    }
}

/// Implements `Debug` without the fields, so that no log or panic shows a password, a hash or a key.
macro_rules! hide_fields {
    ($($name:ty),+) => {
        $(impl fmt::Debug for $name {
            fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        })+
    };
}

hide_fields!(User, AuthPart, AuthChange, authpb::User);
hide_fields!(pb::AuthenticateRequest, pb::AuthenticateResponse);
hide_fields!(pb::AuthUserAddRequest, pb::AuthUserChangePasswordRequest);
