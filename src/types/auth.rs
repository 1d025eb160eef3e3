//! Defines users, roles and changes to them, as stored in the log and in snapshots. The protobuf
//! field numbers are part of the on-disk format and must not change.

use std::fmt;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use prost::{Message, Oneof};

use crate::proto::authpb::{self, Permission};
use crate::proto::etcdserverpb as pb;

/// The maximum size of an encoded [`AuthChange`].
pub const MAX_AUTH_CHANGE_BYTES: usize = 16 << 10;

/// Identifies a user together with their current password. A password change assigns a new id, and
/// ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserId(pub u64);

impl UserId {
    /// A client without credentials.
    pub const NOBODY: UserId = UserId(0);
    /// The server itself, which has all permissions.
    pub const SERVER: UserId = UserId(u64::MAX);
}

/// The hash of a user's name. Unlike the name, it is copied without an allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserNameHash([u8; 32]);

impl UserNameHash {
    /// Returns the hash of `name`.
    #[must_use]
    pub fn of(name: &str) -> UserNameHash {
        UserNameHash(*digest(&SHA256, name.as_bytes()).as_ref().first_chunk().expect("32 bytes"))
    }
}

/// A user account for authentication and access control.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct AuthUser {
    /// The name, which is also the common name of the user's certificates.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The bcrypt hash of the password. If it is empty, every password is rejected.
    #[prost(bytes = "bytes", tag = "2")]
    pub password: Bytes,
    /// The names of the user's roles, in ascending order.
    #[prost(string, repeated, tag = "3")]
    pub roles: Vec<String>,
    /// True if the user was created without a password and can never log in with one.
    #[prost(bool, tag = "4")]
    pub no_password: bool,
    /// The user's current [`UserId`].
    #[prost(uint64, tag = "5")]
    pub id: u64,
}

/// A named set of permissions that can be granted to users.
#[derive(Clone, PartialEq, Message)]
pub struct AuthRole {
    /// The name by which users refer to the role.
    #[prost(string, tag = "1")]
    pub name: String,
    /// The key ranges that the role may access, sorted by start key.
    #[prost(message, repeated, tag = "2")]
    pub permissions: Vec<Permission>,
}

/// One part of the access control state in a snapshot. Users and roles may be spread over several
/// parts. All other fields are repeated in every part.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct AuthSnapshotPart {
    /// True if access control is on.
    #[prost(bool, tag = "1")]
    pub is_enabled: bool,
    /// The revision that etcd's `AuthStatus` reports.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// The total number of changes to users, roles and the other access control state. Each auth
    /// token records this number when it is issued, to be compared with `token_key_version`.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The key that signs auth tokens. Backups omit it.
    #[prost(bytes = "bytes", tag = "4")]
    pub token_key: Bytes,
    /// The value of `version`, the count of access control changes, when the current token signing
    /// key was set. Tokens that were issued at an earlier version are rejected.
    #[prost(uint64, tag = "5")]
    pub token_key_version: u64,
    /// The users in this part.
    #[prost(message, repeated, tag = "6")]
    pub users: Vec<AuthUser>,
    /// The roles in this part.
    #[prost(message, repeated, tag = "7")]
    pub roles: Vec<AuthRole>,
}

/// A change of users, roles or the state of access control.
#[derive(Clone, PartialEq, Oneof)]
#[prost(skip_debug)]
pub enum AuthChange {
    /// Enables access control, and sets the key that signs tokens.
    #[prost(bytes = "bytes", tag = "1")]
    Enable(Bytes),
    /// Disables access control, and discards the key that signs tokens.
    #[prost(message, tag = "2")]
    Disable(()),
    /// Sets the key that signs tokens if there is none, such as after a restore. This change
    /// requires no permission.
    #[prost(bytes = "bytes", tag = "3")]
    SetTokenKey(Bytes),
    /// Adds a user without roles.
    #[prost(message, tag = "4")]
    AddUser(AuthUser),
    /// Deletes the user with this name.
    #[prost(string, tag = "5")]
    DeleteUser(String),
    /// Sets the password of the user with this name.
    #[prost(message, tag = "6")]
    SetPassword(AuthUser),
    /// Grants a role to a user.
    #[prost(message, tag = "7")]
    GrantRole(pb::AuthUserGrantRoleRequest),
    /// Revokes a role from a user.
    #[prost(message, tag = "8")]
    RevokeRole(pb::AuthUserRevokeRoleRequest),
    /// Adds a role with this name.
    #[prost(string, tag = "9")]
    AddRole(String),
    /// Deletes the role with this name.
    #[prost(string, tag = "10")]
    DeleteRole(String),
    /// Grants a permission to a role.
    #[prost(message, tag = "11")]
    GrantPermission(pb::AuthRoleGrantPermissionRequest),
    /// Revokes a permission from a role.
    #[prost(message, tag = "12")]
    RevokePermission(pb::AuthRoleRevokePermissionRequest),
}

/// Wraps [`AuthChange`] for decoding, because prost decodes a oneof only as part of a message.
#[derive(Message)]
struct AuthChangeMessage {
    #[prost(oneof = "AuthChange", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    change: Option<AuthChange>,
}

impl AuthChange {
    /// Decodes a change. The result is a copy, so it does not keep alive the log entry that
    /// contains `bytes`.
    pub(super) fn decode(bytes: &[u8]) -> Option<AuthChange> {
        AuthChangeMessage::decode(bytes).ok()?.change
    }
}

/// Implements `Debug` without the fields, so that no log or panic shows a password, a hash or a
/// key.
macro_rules! hide_fields {
    ($($name:ty),+) => {
        $(impl fmt::Debug for $name {
            fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        })+
    };
}

hide_fields!(AuthUser, AuthSnapshotPart, AuthChange, authpb::User);
hide_fields!(pb::AuthenticateRequest, pb::AuthenticateResponse);
hide_fields!(pb::AuthUserAddRequest, pb::AuthUserChangePasswordRequest);
