//! Stores users, roles and their permissions, and follows the rules of etcd's access control.
//!
//! ```text
//!   user name ──> user id ──> user ──> roles ──> merged key ranges, for reads and for writes
//! ```
//!
//! This state is replicated through the log like the keys, but changing it does not advance the
//! store's revision. Each write in the log names its user, and every member checks the permission
//! again when it applies the write. A write that is logged after the revocation of its permission
//! is therefore rejected.
//!
//! Two counters track changes. The auth *revision* is the one that etcd reports to clients. The
//! auth *version* is internal: it also counts enabling access control and setting the key that
//! signs tokens. A user's id is the version at which its password was set.

mod change;
mod permissions;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeMap;

use aws_lc_rs::digest::{self, SHA256};
use bytes::Bytes;
use strum::IntoStaticStr;
use thiserror::Error;

pub use change::check_change;
pub use permissions::{DeniedAccess, KeyAccess, ReadableKeys, UsedLease, UserPermissions};
use permissions::{MergedRangeCache, PermittedRanges};

use super::StateHash;
use crate::proto::authpb;
use crate::types::{AuthRole, AuthSnapshotPart, AuthUser, UserId, UserNameHash};

/// The name of the user that must exist while access control is on, and of the role that has all
/// permissions.
pub const ROOT: &str = "root";
/// The longest name of a user or a role, in bytes.
pub const MAX_NAME_BYTES: usize = 512;
/// The maximum size of one user or role, so that it fits into one frame of a snapshot.
const MAX_RECORD_BYTES: usize = 1 << 20;
/// The maximum size of all users and roles together. It is bounded because starting a snapshot
/// copies them all without yielding.
pub const MAX_AUTH_BYTES: usize = 32 << 20;
/// The maximum number of roles per user. It is bounded because a permission check may visit all of
/// the user's roles.
pub const MAX_USER_ROLES: usize = 1024;
/// The estimated memory overhead of a user or a role, excluding its strings.
const RECORD_OVERHEAD_BYTES: usize = 256;
/// The estimated memory overhead of a permission or of a role grant, excluding its strings.
const ITEM_OVERHEAD_BYTES: usize = 64;
/// The size at which a snapshot part of users and roles is full, and the next part begins.
const PART_BYTES: usize = 256 << 10;

/// The users and roles of a cluster.
#[derive(Debug, Default)]
pub struct AuthStore {
    /// The global settings: the enabled flag, the counters and the token key. Its lists of users
    /// and roles are empty.
    header: AuthSnapshotPart,
    users: BTreeMap<UserId, AuthUser>,
    ids: BTreeMap<UserNameHash, UserId>,
    roles: BTreeMap<String, IndexedRole>,
    memory_bytes: usize,
    /// Caches the merged ranges of users with several roles. Every change to a user or a role
    /// clears it.
    merged_ranges: RefCell<MergedRangeCache>,
}

#[derive(Debug)]
struct IndexedRole {
    role: AuthRole,
    /// The key ranges that the role permits, for reads and for writes. Indexed by [`KeyAccess`].
    ranges: [PermittedRanges; 2],
}

/// The reason why access control rejects a call. The messages match etcd's, because clients compare
/// them.
#[derive(
    Clone, Copy, Debug, Error, IntoStaticStr, PartialEq, Eq, strum::EnumMessage, strum::VariantArray,
)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
pub enum AuthError {
    /// Authentication is enabled and the request has no credentials, or the name of a new user is
    /// empty.
    #[error("etcdserver: user name is empty")]
    UserEmpty,
    /// The token has expired, was revoked, or belongs to another cluster. Authenticate again and
    /// retry the request.
    #[error("etcdserver: invalid auth token")]
    InvalidAuthToken,
    /// Users or roles have changed since this JWT was issued. Authenticate again.
    #[error("etcdserver: revision of auth store is old")]
    OldAuthRevision,
    /// None of the user's roles permits the request.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// The user name or password is wrong, or the user has no password.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    /// Add the `root` user before running `auth enable`.
    #[error("etcdserver: root user does not exist")]
    RootUserMissing,
    /// Grant the `root` role to the `root` user before running `auth enable`.
    #[error("etcdserver: root user does not have root role")]
    RootRoleMissing,
    /// A user with this name already exists.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// The user does not exist.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// A role with this name already exists.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// The role does not exist.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The request does not specify a role name.
    #[error("etcdserver: role name is empty")]
    RoleEmpty,
    /// The user does not have this role.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The request does not specify a permission.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// The role does not have this permission. A permission is identified by its exact range.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// The permission's range is empty, or the change would remove the `root` user or its role
    /// while authentication is enabled.
    #[error("etcdserver: invalid auth management")]
    InvalidAuthManagement,
    /// The user name or role name is too long.
    #[error("the name of a user or a role has at most {MAX_NAME_BYTES} bytes")]
    LongName,
    /// The key or the range end of a permission is too long.
    #[error("the key of a permission has at most 4096 bytes, and its range end 4097")]
    LongPermission,
    /// The password is too long.
    #[error("bcrypt: password length exceeds 72 bytes")]
    LongPassword,
    /// `hashedPassword` is not a base64-encoded bcrypt hash.
    #[error("the hashed password is not a bcrypt hash in base64")]
    InvalidPasswordHash,
    /// The user has too many roles. Merge some of them.
    #[error("a user has at most {MAX_USER_ROLES} roles; merge some")]
    TooManyRoles,
    /// The role has too many permissions. Grant access to prefixes instead of individual keys.
    #[error("the permissions of a role take at most 1 MiB; grant prefixes, or use several roles")]
    TooManyPermissions,
    /// The total size of all users and roles has reached its limit. Delete some of them.
    #[error("all users and roles take at most 32 MiB; delete some")]
    TooManyUsers,
}

impl AuthError {
    /// Returns whether the caller lacks valid credentials or a permission, as opposed to having
    /// sent an invalid request.
    #[must_use]
    pub fn is_access_denied(self) -> bool {
        matches!(self, Self::UserEmpty | Self::InvalidAuthToken | Self::PermissionDenied)
    }
}

impl AuthStore {
    /// Builds the state from the users and roles of an etcd database.
    ///
    /// # Errors
    /// When they exceed a limit. The message names the user or the role.
    pub fn import(
        is_enabled: bool,
        revision: u64,
        users: Vec<authpb::User>,
        roles: Vec<authpb::Role>,
    ) -> Result<AuthStore, String> {
        let to_utf8 = |kind: &str, name: &Bytes| {
            let invalid = |_| format!("the name of the {kind} {name:?} is not UTF-8");
            String::from_utf8(name.to_vec()).map_err(invalid)
        };

        let mut auth = AuthStore::default();
        for (id, authpb::User { name, password, mut roles, options }) in (1..).zip(users) {
            roles.sort_unstable();
            roles.dedup();
            let no_password = options.is_some_and(|options| options.no_password);
            let user = AuthUser { name: to_utf8("user", &name)?, password, roles, no_password, id };
            auth.set_user(user).map_err(|error| format!("user {name:?}: {error}"))?;
            auth.header.version = id;
        }

        for authpb::Role { name, key_permission: mut permissions } in roles {
            permissions.sort_by(|one, other| one.key.cmp(&other.key));
            let role = AuthRole { name: to_utf8("role", &name)?, permissions };
            auth.set_role(role).map_err(|error| format!("role {name:?}: {error}"))?;
        }

        if is_enabled {
            auth.check_root_user().map_err(|error| format!("auth is on, but {error}"))?;
        }

        // `version` counts the changes to users and roles, and snapshots omit them all while it
        // is 0. Raise it if the imported etcd database ever changed its access control, even if it
        // has no users, so that the imported state is not lost.
        auth.header.version += u64::from(revision > 1 || !auth.roles.is_empty());
        auth.header.is_enabled = is_enabled;
        auth.header.revision = revision;
        Ok(auth)
    }

    /// Splits the users and roles into parts for a snapshot. Returns no parts if they were never
    /// changed.
    #[must_use]
    pub fn snapshot_parts(&self) -> Vec<AuthSnapshotPart> {
        if self.header.version == 0 {
            return Vec::new();
        }

        let mut parts = Vec::new();
        let mut part = self.header.clone();
        let mut bytes = 0;
        let mut split_if_full = |part: &mut AuthSnapshotPart, record_bytes: usize| {
            if bytes >= PART_BYTES {
                parts.push(std::mem::replace(part, self.header.clone()));
                bytes = 0;
            }
            bytes += record_bytes;
        };

        for user in self.users.values() {
            split_if_full(&mut part, user_bytes(user));
            part.users.push(user.clone());
        }
        for IndexedRole { role, .. } in self.roles.values() {
            split_if_full(&mut part, role_bytes(role));
            part.roles.push(role.clone());
        }

        parts.push(part);
        parts
    }

    /// Loads one part of the users and roles from a snapshot.
    pub(super) fn load(&mut self, mut part: AuthSnapshotPart) {
        // Users and roles that exceed the limits are skipped. Only a faulty member writes such a
        // snapshot.
        for user in std::mem::take(&mut part.users) {
            _ = self.set_user(user);
        }
        for role in std::mem::take(&mut part.roles) {
            _ = self.set_role(role);
        }
        self.header = part;
    }

    /// Returns whether access control is on.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.header.is_enabled
    }

    /// Returns the auth revision as etcd counts it: it starts at 1, and `auth enable` does not
    /// raise it.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.header.revision.max(1)
    }

    /// Returns a counter that increases with every change to users, roles or the token key.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.header.version
    }

    /// Returns the key that signs tokens, and the auth version at which that key was set.
    #[must_use]
    pub fn token_key(&self) -> Option<(&[u8], u64)> {
        let AuthSnapshotPart { token_key, token_key_version, .. } = &self.header;
        (!token_key.is_empty()).then_some((token_key, *token_key_version))
    }

    /// Returns the first auth revision (etcd's counter of changes to users and roles) at which the
    /// user is known to have had its current password.
    ///
    /// It is derived from the user's id, which is the value of the internal change counter
    /// `version` when the password was set. Since the key that signs tokens was set, every change
    /// has raised both counters by one, so one converts to the other. The result is exact for
    /// passwords set after that key. For older passwords it is the revision at which the key was
    /// set, and without a key it is the current revision.
    #[must_use]
    pub fn password_revision(&self, user: UserId) -> u64 {
        let since = self.token_key().map_or(self.version(), |(_, since)| since.max(user.0));
        self.revision().saturating_sub(self.version().saturating_sub(since))
    }

    /// Returns the user with this name.
    #[must_use]
    pub fn user(&self, name: &str) -> Option<&AuthUser> {
        self.users.get(&self.id_of(UserNameHash::of(name))?)
    }

    /// Returns the id of the user with this name.
    #[must_use]
    pub fn id_of(&self, name: UserNameHash) -> Option<UserId> {
        self.ids.get(&name).copied()
    }

    /// Returns the name of the user with this id.
    #[must_use]
    pub fn name_of(&self, id: UserId) -> Option<&str> {
        self.users.get(&id).map(|user| user.name.as_str())
    }

    /// Returns all users, in the order of their ids.
    pub fn users(&self) -> impl Iterator<Item = &AuthUser> {
        self.users.values()
    }

    /// Returns the role with this name.
    #[must_use]
    pub fn role(&self, name: &str) -> Option<&AuthRole> {
        self.roles.get(name).map(|indexed| &indexed.role)
    }

    /// Returns all roles, in the order of their names.
    pub fn roles(&self) -> impl Iterator<Item = &AuthRole> {
        self.roles.values().map(|indexed| &indexed.role)
    }

    /// Returns an estimate of the memory of all users and roles.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns a hash of the users and roles that excludes passwords and the token key.
    pub(super) fn state_hash(&self) -> StateHash {
        if self.header.version == 0 {
            return StateHash::default();
        }
        let mut hash = digest::Context::new(&SHA256);
        let permissions = self.roles().flat_map(|role| &role.permissions);
        permissions.for_each(|permission| {
            hash.update(&[&permission.key[..], &permission.range_end].concat())
        });
        let names = self.users().flat_map(|user| user.roles.iter().chain([&user.name]));
        names.for_each(|name| hash.update(name.as_bytes()));
        let content = u64::from_le_bytes(*hash.finish().as_ref().first_chunk().expect("32 bytes"));
        StateHash::of([self.header.version, self.header.is_enabled.into(), content])
    }

    fn check_root_user(&self) -> Result<(), AuthError> {
        let root = self.user(ROOT).ok_or(AuthError::RootUserMissing)?;
        if has_role(root, ROOT) { Ok(()) } else { Err(AuthError::RootRoleMissing) }
    }

    /// Adds a user, or replaces the one with its name.
    fn set_user(&mut self, user: AuthUser) -> Result<(), AuthError> {
        check_name(&user.name)?;
        user.roles.iter().try_for_each(|role| check_name(role))?;
        if user.roles.len() > MAX_USER_ROLES {
            return Err(AuthError::TooManyRoles);
        }
        if user_bytes(&user) > MAX_RECORD_BYTES {
            return Err(AuthError::InvalidPasswordHash);
        }
        self.account_change(self.user(&user.name).map_or(0, user_bytes), user_bytes(&user))?;
        if let Some(old) = self.ids.insert(UserNameHash::of(&user.name), UserId(user.id)) {
            self.users.remove(&old);
        }
        self.users.insert(UserId(user.id), user);
        Ok(())
    }

    /// Adds a role, or replaces the one with its name.
    fn set_role(&mut self, role: AuthRole) -> Result<(), AuthError> {
        check_name(&role.name)?;
        if role_bytes(&role) > MAX_RECORD_BYTES {
            return Err(AuthError::TooManyPermissions);
        }
        self.account_change(self.role(&role.name).map_or(0, role_bytes), role_bytes(&role))?;
        let ranges = [KeyAccess::Read, KeyAccess::Write]
            .map(|access| PermittedRanges::new(&role.permissions, access));
        self.roles.insert(role.name.clone(), IndexedRole { role, ranges });
        Ok(())
    }

    /// Accounts for a user or role whose size changes from `old_bytes` to `new_bytes`, and clears
    /// the cache of merged ranges. Fails if the total would exceed its limit.
    fn account_change(&mut self, old_bytes: usize, new_bytes: usize) -> Result<(), AuthError> {
        let bytes = (self.memory_bytes + new_bytes).saturating_sub(old_bytes);
        if bytes > MAX_AUTH_BYTES {
            return Err(AuthError::TooManyUsers);
        }
        self.memory_bytes = bytes;
        self.merged_ranges = RefCell::default();
        Ok(())
    }
}

fn has_role(user: &AuthUser, role: &str) -> bool {
    user.roles.binary_search_by(|granted| granted.as_str().cmp(role)).is_ok()
}

fn check_name(name: &str) -> Result<(), AuthError> {
    if name.len() > MAX_NAME_BYTES { Err(AuthError::LongName) } else { Ok(()) }
}

fn user_bytes(user: &AuthUser) -> usize {
    let roles: usize = user.roles.iter().map(|role| ITEM_OVERHEAD_BYTES + role.len()).sum();
    RECORD_OVERHEAD_BYTES + user.name.len() + user.password.len() + roles
}

fn role_bytes(role: &AuthRole) -> usize {
    bytes_of_role(
        &role.name,
        role.permissions.iter().map(|permission| permission.key.len() + permission.range_end.len()),
    )
}

fn bytes_of_role(name: &str, range_bytes: impl Iterator<Item = usize>) -> usize {
    RECORD_OVERHEAD_BYTES
        + name.len()
        + range_bytes.map(|bytes| ITEM_OVERHEAD_BYTES + bytes).sum::<usize>()
}

/// Checks that a role would fit the size limit, before it is created. `range_bytes` yields the
/// combined length of key and range end for each permission.
///
/// # Errors
/// When the permissions are too large for one role.
pub fn check_role_size(
    name: &str,
    range_bytes: impl Iterator<Item = usize>,
) -> Result<(), AuthError> {
    if bytes_of_role(name, range_bytes) > MAX_RECORD_BYTES {
        return Err(AuthError::TooManyPermissions);
    }
    Ok(())
}
