//! Calls of etcd's API for users and roles. They also work with etcd.

use crate::client::Client;
use crate::failure::{Error, Intent};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::request::MAX_RESPONSE_BYTES;

/// Defines a method of the client for each method of the service with the same name.
macro_rules! calls {
    ($($(#[$doc:meta])+ $intent:ident $name:ident($request:ident) -> $response:ident;)+) => {
        impl Client {$(
            $(#[$doc])+
            ///
            /// # Errors
            /// [`Error::Invalid`] when the present users and roles do not allow the request. After any
            /// error but [`Error::OutcomeUnknown`], nothing was changed.
            pub async fn $name(&self, request: pb::$request) -> Result<pb::$response, Error> {
                self.call(Intent::$intent, |this| {
                    let request = this.request(request.clone());
                    let client = AuthClient::new(this.channel);
                    let mut client = client.max_decoding_message_size(MAX_RESPONSE_BYTES);
                    async move { Ok(client.$name(request).await?.into_inner()) }
                })
                .await
            }
        )+}
    };
}

calls! {
    /// Turns access control on.
    Write auth_enable(AuthEnableRequest) -> AuthEnableResponse;
    /// Turns access control off.
    Write auth_disable(AuthDisableRequest) -> AuthDisableResponse;
    /// Returns whether access control is on. etcd 3.4 lacks this call.
    Read auth_status(AuthStatusRequest) -> AuthStatusResponse;
    /// Adds a user.
    Write user_add(AuthUserAddRequest) -> AuthUserAddResponse;
    /// Returns the roles of a user.
    Read user_get(AuthUserGetRequest) -> AuthUserGetResponse;
    /// Returns the names of all users.
    Read user_list(AuthUserListRequest) -> AuthUserListResponse;
    /// Removes a user.
    Write user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
    /// Sets a password, and revokes the user's tokens. A user with `no_password` ignores it.
    Write user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
    /// Gives a role to a user.
    Write user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    /// Takes a role from a user.
    Write user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
    /// Adds a role.
    Write role_add(AuthRoleAddRequest) -> AuthRoleAddResponse;
    /// Returns the permissions of a role.
    Read role_get(AuthRoleGetRequest) -> AuthRoleGetResponse;
    /// Returns the names of all roles.
    Read role_list(AuthRoleListRequest) -> AuthRoleListResponse;
    /// Removes a role, also from its users.
    Write role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
    /// Sets the permission of a role for a range.
    Write role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
    /// Removes the permission of a role for a range.
    Write role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
}
