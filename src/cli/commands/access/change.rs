//! Describes a single change to users, roles or quotas, and wraps the etcd calls that make such changes and read the access control state.

use std::fmt;

use mokv_client::authpb::UserAddOptions;
use mokv_client::{Client, Credentials, Error, etcdserverpb as pb};

use super::permission::{Permission, Range};
use crate::cli::commands::quota;
use crate::cli::exit::CliError;
use crate::cli::input::password::Secret;
use crate::cli::output::escape;
use crate::cli::quoting::quote;

/// One change to access control or to a quota. Its `Display` form is the line that `mokv auth apply` prints.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Enable,
    Disable,
    /// Adds a user. If `password` is `None`, the user gets etcd's `no_password` option, and can never get a password later.
    AddUser {
        user: String,
        password: Option<Secret>,
    },
    DeleteUser {
        user: String,
    },
    SetPassword {
        user: String,
        password: Secret,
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
    Permit {
        role: String,
        permission: Permission,
    },
    Revoke {
        role: String,
        range: Range,
    },
    SetQuota {
        prefix: String,
        bytes: u64,
    },
}

impl Change {
    pub(super) async fn execute(self, client: &Client) -> Result<(), CliError> {
        match self {
            Change::Enable => {
                client.auth_enable(pb::AuthEnableRequest {}).await?;
            }
            Change::Disable => {
                client.auth_disable(pb::AuthDisableRequest {}).await?;
            }
            Change::AddUser { user: name, password } => {
                let options = Some(UserAddOptions { no_password: password.is_none() });
                let password = password.map_or_default(|secret| secret.0);
                let request = pb::AuthUserAddRequest { name, password, options, ..<_>::default() };
                client.user_add(request).await?;
            }
            Change::DeleteUser { user: name } => {
                client.user_delete(pb::AuthUserDeleteRequest { name }).await?;
            }
            Change::SetPassword { user, password } => {
                set_password(client, &user, &password).await?
            }
            Change::GrantRole { user, role } => {
                client.user_grant_role(pb::AuthUserGrantRoleRequest { user, role }).await?;
            }
            Change::RevokeRole { user: name, role } => {
                client.user_revoke_role(pb::AuthUserRevokeRoleRequest { name, role }).await?;
            }
            Change::AddRole { role: name } => {
                client.role_add(pb::AuthRoleAddRequest { name }).await?;
            }
            Change::DeleteRole { role } => {
                client.role_delete(pb::AuthRoleDeleteRequest { role }).await?;
            }
            Change::Permit { role: name, permission } => {
                let request =
                    pb::AuthRoleGrantPermissionRequest { name, perm: Some(permission.into()) };
                client.role_grant_permission(request).await?;
            }
            Change::Revoke { role, range: Range { key, end } } => {
                let request = pb::AuthRoleRevokePermissionRequest { role, key, range_end: end };
                client.role_revoke_permission(request).await?;
            }
            Change::SetQuota { prefix, bytes } => quota::set(client, &prefix, bytes).await?,
        }
        Ok(())
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, name, action) = match self {
            Change::Enable => return f.write_str("turn access control on"),
            Change::Disable => return f.write_str("turn access control off"),
            Change::AddUser { user, .. } => ("user", user, "add".to_owned()),
            Change::DeleteUser { user } => ("user", user, "delete".to_owned()),
            Change::SetPassword { user, .. } => ("user", user, "set the password".to_owned()),
            Change::GrantRole { user, role } => {
                ("user", user, format!("grant the role {}", escape(role.as_bytes())))
            }
            Change::RevokeRole { user, role } => {
                ("user", user, format!("revoke the role {}", escape(role.as_bytes())))
            }
            Change::AddRole { role } => ("role", role, "add".to_owned()),
            Change::DeleteRole { role } => ("role", role, "delete".to_owned()),
            Change::Permit { role, permission: Permission { access, range } } => {
                ("role", role, format!("set {access} on {range}"))
            }
            Change::Revoke { role, range } => ("role", role, format!("revoke {range}")),
            Change::SetQuota { prefix, bytes } => {
                ("quota", prefix, format!("set to {bytes} bytes"))
            }
        };
        write!(f, "{kind} {}: {action}", escape(name.as_bytes()))
    }
}

async fn set_password(client: &Client, user: &str, password: &Secret) -> Result<(), CliError> {
    let request = pb::AuthUserChangePasswordRequest {
        name: user.to_owned(),
        password: password.0.clone(),
        ..<_>::default()
    };
    client.user_change_password(request).await?;

    // The server accepts a new password for a `no_password` user and ignores it, so test it by logging in. Other login errors are dropped: the password was changed, and their text would claim that nothing was.
    if can_log_in(client, user, password).await == Ok(false) {
        return Err(CliError::Failed(format!(
            "the user {} was made with --no-password, and ignores the password; remove it with \
             `mokv user delete` (for root, after `mokv auth disable`), and add it again",
            quote(user)
        )));
    }
    Ok(())
}

/// Returns whether the cluster accepts `password` for `user`. While access control is off, it accepts any password.
pub(super) async fn can_log_in(
    client: &Client,
    user: &str,
    password: &Secret,
) -> Result<bool, Error> {
    match client.with_credentials(Credentials::new(user, &password.0)).log_in().await {
        Err(error) if error.is_unauthenticated() => Ok(false),
        result => result.map(|()| true),
    }
}

/// Returns whether access control is on, and the auth revision if the cluster reports one.
pub(super) async fn status(client: &Client) -> Result<(bool, Option<u64>), Error> {
    match client.auth_status(pb::AuthStatusRequest {}).await {
        // etcd 3.4 has no `AuthStatus`. Log in with an empty user name instead: no such user exists, so the login succeeds only while access control is off.
        Err(error) if error.is_unimplemented() => {
            Ok((!can_log_in(client, "", &Secret(String::new())).await?, None))
        }
        result => result.map(|status| (status.enabled, Some(status.auth_revision))),
    }
}

pub(super) async fn users(client: &Client) -> Result<Vec<String>, Error> {
    Ok(client.user_list(pb::AuthUserListRequest {}).await?.users)
}

pub(super) async fn roles(client: &Client) -> Result<Vec<String>, Error> {
    Ok(client.role_list(pb::AuthRoleListRequest {}).await?.roles)
}

pub(super) async fn roles_of(client: &Client, user: &str) -> Result<Vec<String>, Error> {
    Ok(client.user_get(pb::AuthUserGetRequest { name: user.to_owned() }).await?.roles)
}

pub(super) async fn permissions_of(client: &Client, role: &str) -> Result<Vec<Permission>, Error> {
    let role = client.role_get(pb::AuthRoleGetRequest { role: role.to_owned() }).await?;
    Ok(role.perm.into_iter().map(Permission::from).collect())
}
