//! Calls of etcd's API for users and roles. They also work with etcd.

use crate::client::Client;
use crate::failure::{CallKind, Error};
use crate::proto::etcdserverpb as pb;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::request::MAX_RESPONSE_BYTES;

/// Defines one method of `Client` for each row. The method calls the RPC of the same name in etcd's
/// `Auth` service.
macro_rules! calls {
    ($($(#[$doc:meta])+ $kind:ident $name:ident($request:ident) -> $response:ident;)+) => {
        impl Client {$(
            $(#[$doc])+
            ///
            /// # Errors
            /// [`Error::Invalid`] when the request conflicts with the current users and roles.
            /// After any error except [`Error::OutcomeUnknown`], nothing was changed.
            pub async fn $name(&self, request: pb::$request) -> Result<pb::$response, Error> {
                self.call(CallKind::$kind, |attempt| {
                    let request = attempt.request(request.clone());
                    let client = AuthClient::new(attempt.channel);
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
    /// Sets a user's password, and revokes the user's tokens. For a user that was created with
    /// `no_password`, the password is ignored.
    Write user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
    /// Grants a role to a user.
    Write user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    /// Revokes a role from a user.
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
