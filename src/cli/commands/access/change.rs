//! Describes a single change to users, roles or quotas, and wraps the etcd calls that make such
//! changes and read the access control state.

use std::fmt;

use mokv_client::authpb::UserAddOptions;
use mokv_client::{Client, Credentials, Error, etcdserverpb as pb};

use super::permission::{PermissionRange, RolePermission};
use crate::cli::commands::quota;
use crate::cli::exit::CliError;
use crate::cli::input::password::SecretText;
use crate::cli::output::escape;
use crate::cli::quoting::quote;

/// One change to access control or to a quota. Its `Display` form is the line that
/// `mokv auth apply` prints.
#[derive(Clone, Debug)]
pub(super) enum AuthChangeRequest {
    Enable,
    Disable,
    /// Adds a user. If `password` is `None`, the user gets etcd's `no_password` option, and can
    /// never get a password later.
    AddUser {
        user: String,
        password: Option<SecretText>,
    },
    DeleteUser {
        user: String,
    },
    SetPassword {
        user: String,
        password: SecretText,
    },
    GrantRole {
        user: String,
        role: String,
    },
    RevokeRole {
        user: String,
        role: String,
    },
    AddRole {
        role: String,
    },
    DeleteRole {
        role: String,
    },
    /// Grants a permission to a role. It replaces any access that the role had to the same range.
    GrantPermission {
        role: String,
        permission: RolePermission,
    },
    RevokePermission {
        role: String,
        range: PermissionRange,
    },
    SetQuota {
        prefix: String,
        bytes: u64,
    },
}

impl AuthChangeRequest {
    pub(super) async fn execute(self, client: &Client) -> Result<(), CliError> {
        match self {
            AuthChangeRequest::Enable => {
                client.auth_enable(pb::AuthEnableRequest {}).await?;
            }
            AuthChangeRequest::Disable => {
                client.auth_disable(pb::AuthDisableRequest {}).await?;
            }
            AuthChangeRequest::AddUser { user: name, password } => {
                let options = Some(UserAddOptions { no_password: password.is_none() });
                let password = password.map_or_default(|secret| secret.0);
                let request = pb::AuthUserAddRequest { name, password, options, ..<_>::default() };
                client.user_add(request).await?;
            }
            AuthChangeRequest::DeleteUser { user: name } => {
                client.user_delete(pb::AuthUserDeleteRequest { name }).await?;
            }
            AuthChangeRequest::SetPassword { user, password } => {
                set_password(client, &user, &password).await?
            }
            AuthChangeRequest::GrantRole { user, role } => {
                client.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await?;
            }
            AuthChangeRequest::RevokeRole { user: name, role } => {
                client.user_revoke_role(pb::AuthUserRevokeRoleRequest { name, role }).await?;
            }
            AuthChangeRequest::AddRole { role: name } => {
                client.role_add(pb::AuthRoleAddRequest { name }).await?;
            }
            AuthChangeRequest::DeleteRole { role } => {
                client.role_delete(pb::AuthRoleDeleteRequest { role }).await?;
            }
            AuthChangeRequest::GrantPermission { role: name, permission } => {
                let request =
                    pb::AuthRoleGrantPermissionRequest { name, perm: Some(permission.into()) };
                client.role_grant_permission(request).await?;
            }
            AuthChangeRequest::RevokePermission { role, range: PermissionRange { key, end } } => {
                let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end: end };
                client.role_revoke_permission(request).await?;
            }
            AuthChangeRequest::SetQuota { prefix, bytes } => {
                quota::set(client, &prefix, bytes).await?
            }
        }
        Ok(())
    }
}

impl fmt::Display for AuthChangeRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name, action) = match self {
            AuthChangeRequest::Enable => return f.write_str("turn access control on"),
            AuthChangeRequest::Disable => return f.write_str("turn access control off"),
            AuthChangeRequest::AddUser { user, .. } => ("user", user, "add".to_owned()),
            AuthChangeRequest::DeleteUser { user } => ("user", user, "delete".to_owned()),
            AuthChangeRequest::SetPassword { user, .. } => {
                ("user", user, "set the password".to_owned())
            }
            AuthChangeRequest::GrantRole { user, role } => {
                ("user", user, format!("grant the role {}", escape(role.as_bytes())))
            }
            AuthChangeRequest::RevokeRole { user, role } => {
                ("user", user, format!("revoke the role {}", escape(role.as_bytes())))
            }
            AuthChangeRequest::AddRole { role } => ("role", role, "add".to_owned()),
            AuthChangeRequest::DeleteRole { role } => ("role", role, "delete".to_owned()),
            AuthChangeRequest::GrantPermission {
                role,
                permission: RolePermission { access, range },
            } => ("role", role, format!("set {access} on {range}")),
            AuthChangeRequest::RevokePermission { role, range } => {
                ("role", role, format!("revoke {range}"))
            }
            AuthChangeRequest::SetQuota { prefix, bytes } => {
                ("quota", prefix, format!("set to {bytes} bytes"))
            }
        };
        write!(f, "{kind} {}: {action}", escape(name.as_bytes()))
    }
}

async fn set_password(client: &Client, user: &str, password: &SecretText) -> Result<(), CliError> {
    let request = pb::AuthUserChangePasswordRequest {
        name: user.to_owned(),
        password: password.0.clone(),
        ..<_>::default()
    };
    client.user_change_password(request).await?;

    // The server accepts a new password for a `no_password` user and ignores it, so test it by
    // logging in. Only a rejected password counts. Any other error of the login is dropped, because
    // it would tell the user that the command failed although the password has been changed.
    if can_log_in(client, user, password).await == Ok(false) {
        return Err(CliError::Failed(format!(
            "the user {} was made with --no-password, and ignores the password; remove it with \
             `mokv user delete` (for root, after `mokv auth disable`), and add it again",
            quote(user)
        )));
    }
    Ok(())
}

/// Returns whether the cluster accepts `password` for `user`. While access control is off, it
/// accepts any password.
pub(super) async fn can_log_in(
    client: &Client,
    user: &str,
    password: &SecretText,
) -> Result<bool, Error> {
    match client.with_credentials(Credentials::new(user, &password.0)).log_in().await {
        Err(error) if error.is_unauthenticated() => Ok(false),
        result => result.map(|()| true),
    }
}

/// Returns whether access control is on, and the auth revision if the cluster reports one.
pub(super) async fn auth_status(client: &Client) -> Result<(bool, Option<u64>), Error> {
    match client.auth_status(pb::AuthStatusRequest {}).await {
        // etcd 3.4 has no `AuthStatus`. Log in with an empty user name instead: no such user
        // exists, so the login succeeds only while access control is off.
        Err(error) if error.is_unimplemented() => {
            Ok((!can_log_in(client, "", &SecretText(String::new())).await?, None))
        }
        result => result.map(|auth_status| (auth_status.enabled, Some(auth_status.auth_revision))),
    }
}

pub(super) async fn list_users(client: &Client) -> Result<Vec<String>, Error> {
    Ok(client.user_list(pb::AuthUserListRequest {}).await?.users)
}

pub(super) async fn list_roles(client: &Client) -> Result<Vec<String>, Error> {
    Ok(client.role_list(pb::AuthRoleListRequest {}).await?.roles)
}

pub(super) async fn roles_of(client: &Client, user: &str) -> Result<Vec<String>, Error> {
    Ok(client.user_get(pb::AuthUserGetRequest { name: user.to_owned() }).await?.roles)
}

pub(super) async fn permissions_of(
    client: &Client,
    role: &str,
) -> Result<Vec<RolePermission>, Error> {
    let role = client.role_get(pb::AuthRoleGetRequest { role: role.to_owned() }).await?;
    Ok(role.perm.into_iter().map(RolePermission::from).collect())
}
