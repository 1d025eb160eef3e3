//! Validates and applies changes to users and roles. A change that fails has no effect.

use bytes::Bytes;

use super::{AuthError, AuthStore, ROOT, check_name, has_role, role_bytes, user_bytes};
use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::types::{AuthChange, AuthRole, AuthUser, MAX_KEY_BYTES, UserNameHash};

/// Validates a change to users or roles before it is proposed. The length limits ensure that a
/// valid change fits into a log command.
///
/// # Errors
/// When a name or a permission is invalid.
pub fn check_change(change: &AuthChange) -> Result<(), AuthError> {
    let check_range = |key: &[u8], end: &[u8]| {
        let fits = key.len() <= MAX_KEY_BYTES && end.len() <= MAX_KEY_BYTES + 1;
        if fits { Ok(()) } else { Err(AuthError::LongPermission) }
    };
    match change {
        AuthChange::Enable(_) | AuthChange::Disable(()) | AuthChange::SetTokenKey(_) => Ok(()),
        AuthChange::AddUser(user) if user.name.is_empty() => Err(AuthError::UserEmpty),
        AuthChange::AddRole(name) if name.is_empty() => Err(AuthError::RoleEmpty),
        AuthChange::AddUser(AuthUser { name, .. })
        | AuthChange::SetPassword(AuthUser { name, .. })
        | AuthChange::DeleteUser(name)
        | AuthChange::AddRole(name)
        | AuthChange::DeleteRole(name) => check_name(name),
        AuthChange::GrantRole(grant) => check_name(&grant.user).and(check_name(&grant.role)),
        AuthChange::RevokeRole(revoke) => check_name(&revoke.name).and(check_name(&revoke.role)),
        AuthChange::GrantPermission(grant) => {
            let Permission { key, range_end, perm_type } =
                grant.perm.as_ref().ok_or(AuthError::PermissionNotGiven)?;
            let has_keys = !key.is_empty() && (matches!(**range_end, [] | [0]) || key < range_end);
            if !has_keys || Type::try_from(*perm_type).is_err() {
                return Err(AuthError::InvalidAuthManagement);
            }
            check_name(&grant.name).and(check_range(key, range_end))
        }
        AuthChange::RevokePermission(revoke) => {
            check_name(&revoke.role).and(check_range(&revoke.key, &revoke.range_end))
        }
    }
}

impl AuthStore {
    /// Applies a change to users or roles. Returns the number of users and permissions visited,
    /// which the caller counts as the cost of applying the entry.
    pub(in crate::store) fn apply(&mut self, change: AuthChange) -> Result<usize, AuthError> {
        // Validate again: a faulty peer may have logged the change without checking it.
        check_change(&change)?;

        let is_enabled = self.is_enabled();
        let new_version = self.header.version.saturating_add(1);
        // As in etcd, enabling access control does not raise the auth revision.
        let raises_revision = !matches!(change, AuthChange::Enable(_) | AuthChange::SetTokenKey(_));
        let mut visits = 1;

        match change {
            AuthChange::Enable(_) if is_enabled => return Ok(visits),
            AuthChange::Disable(()) if !is_enabled => return Ok(visits),
            AuthChange::SetTokenKey(_) if !is_enabled || self.token_key().is_some() => {
                return Ok(visits);
            }
            AuthChange::Enable(key) | AuthChange::SetTokenKey(key) => {
                self.check_root_user()?;
                self.header.is_enabled = true;
                self.header.token_key = key;
                self.header.token_key_version = new_version;
            }
            AuthChange::Disable(()) => {
                self.header.is_enabled = false;
                self.header.token_key = Bytes::new();
            }
            AuthChange::AddUser(user) if self.user(&user.name).is_some() => {
                return Err(AuthError::UserExists);
            }
            AuthChange::AddUser(user) => {
                self.set_user(AuthUser { id: new_version, roles: Vec::new(), ..user })?
            }
            AuthChange::DeleteUser(name) => self.delete_user(&name)?,
            AuthChange::SetPassword(AuthUser { name, password, .. }) => {
                let user = self.cloned_user(&name)?;
                let password = if user.no_password { Bytes::new() } else { password };
                // The user gets a new id, because an id is the auth version at which the password
                // was set.
                self.set_user(AuthUser { id: new_version, password, ..user })?;
            }
            AuthChange::GrantRole(grant) => {
                if !self.grant_role(&grant.user, grant.role)? {
                    return Ok(visits);
                }
            }
            AuthChange::RevokeRole(revoke) => self.revoke_role(&revoke.name, &revoke.role)?,
            AuthChange::AddRole(name) if self.role(&name).is_some() => {
                return Err(AuthError::RoleExists);
            }
            AuthChange::AddRole(name) => {
                self.set_role(AuthRole { name, permissions: Vec::new() })?
            }
            AuthChange::DeleteRole(name) => visits += self.delete_role(&name)?,
            AuthChange::GrantPermission(grant) => {
                let granted = grant.perm.unwrap_or_default();
                let key = granted.key.clone();
                let end = granted.range_end.clone();
                visits += self.set_permission(&grant.name, &key, &end, Some(granted))?;
            }
            AuthChange::RevokePermission(revoke) => {
                visits +=
                    self.set_permission(&revoke.role, &revoke.key, &revoke.range_end, None)?;
            }
        }

        self.header.revision = self.revision().saturating_add(raises_revision.into());
        self.header.version = new_version;
        Ok(visits)
    }

    fn cloned_user(&self, name: &str) -> Result<AuthUser, AuthError> {
        self.user(name).cloned().ok_or(AuthError::UserNotFound)
    }

    /// Rejects the removal of the user or role `root` while access control is on, because that
    /// would leave no administrator.
    fn check_not_root(&self, name: &str) -> Result<(), AuthError> {
        if self.is_enabled() && name == ROOT {
            Err(AuthError::InvalidAuthManagement)
        } else {
            Ok(())
        }
    }

    fn delete_user(&mut self, name: &str) -> Result<(), AuthError> {
        self.check_not_root(name)?;
        let user = self.ids.remove(&UserNameHash::of(name)).and_then(|id| self.users.remove(&id));
        self.account_change(user_bytes(&user.ok_or(AuthError::UserNotFound)?), 0)
    }

    /// Grants `role` to the user `name`. Returns false if the user already has the role. The role
    /// `root` is built in, so it can be granted without being added first.
    fn grant_role(&mut self, name: &str, role: String) -> Result<bool, AuthError> {
        let mut user = self.cloned_user(name)?;
        if role != ROOT && self.role(&role).is_none() {
            return Err(AuthError::RoleNotFound);
        }
        let Err(position) = user.roles.binary_search(&role) else { return Ok(false) };
        user.roles.insert(position, role);
        self.set_user(user).map(|()| true)
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<(), AuthError> {
        if role == ROOT {
            self.check_not_root(name)?;
        }
        let mut user = self.cloned_user(name)?;
        if !has_role(&user, role) {
            return Err(AuthError::RoleNotGranted);
        }
        user.roles.retain(|granted| granted != role);
        self.set_user(user)
    }

    /// Deletes a role and revokes it from all users. Returns the number of users visited.
    fn delete_role(&mut self, name: &str) -> Result<usize, AuthError> {
        self.check_not_root(name)?;
        let mut freed_bytes =
            role_bytes(&self.roles.remove(name).ok_or(AuthError::RoleNotFound)?.role);
        for user in self.users.values_mut().filter(|user| has_role(user, name)) {
            freed_bytes += user_bytes(user);
            user.roles.retain(|role| role != name);
            freed_bytes -= user_bytes(user);
        }
        self.account_change(freed_bytes, 0).map(|()| self.users.len())
    }

    /// Sets the permission of `role` for exactly this range, or revokes it if `granted` is `None`.
    /// Returns the number of permissions visited.
    fn set_permission(
        &mut self,
        role: &str,
        key: &[u8],
        end: &[u8],
        granted: Option<Permission>,
    ) -> Result<usize, AuthError> {
        let mut role = self.role(role).cloned().ok_or(AuthError::RoleNotFound)?;
        let count = role.permissions.len();
        role.permissions.retain(|permission| permission.key != key || permission.range_end != end);
        match granted {
            Some(granted) => {
                let position = role.permissions.partition_point(|permission| permission.key <= key);
                role.permissions.insert(position, granted);
            }
            None if role.permissions.len() == count => return Err(AuthError::PermissionNotGranted),
            None => {}
        }
        self.set_role(role).map(|()| count)
    }
}
