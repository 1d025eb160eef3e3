//! Decides which details a caller sees when its request is denied: the permission that it lacks, or
//! the usage of a quota. The errors of all APIs pass through here.
//!
//! The text of a denial contains only the caller's own name, and keys from its own request. The
//! keys of a lease may belong to another user, so they are never named.

use super::error::{Error, PrefixQuotaError, quoted};
use super::guard;
use super::handlers::browse::may_see_quota;
use super::handlers::queue::LockQueue;
use super::methods::Request;
use crate::proto::v3electionpb::CampaignRequest;
use crate::proto::v3lockpb::LockRequest;
use crate::store::{AuthError, AuthStore, DeniedAccess, KeyAccess, StoreError, UserPermissions};
use crate::types::UserId;

/// Adjusts the error of `request` so that it has exactly the details that `user` may see.
pub(super) fn add_details(
    error: &mut Error,
    request: &Request,
    user: Result<UserId, AuthError>,
    auth: &AuthStore,
) {
    match error {
        Error::Store(StoreError::Auth(AuthError::PermissionDenied)) => {
            *error = Error::Denied(describe(request, user, auth));
        }
        Error::PrefixQuotaExceeded(quota_error) => {
            let permissions = user.and_then(|user| auth.permissions(user));
            if let PrefixQuotaError::WithUsage(quota) = &**quota_error
                && !permissions.is_ok_and(|permissions| may_see_quota(permissions, quota))
            {
                **quota_error = PrefixQuotaError::PrefixOnly(quota.prefix.clone());
            }
        }
        _ => {}
    }
}

/// Describes why `request` was rejected with [`AuthError::PermissionDenied`].
fn describe(request: &Request, user: Result<UserId, AuthError>, auth: &AuthStore) -> String {
    let known =
        user.ok().and_then(|user| Some((auth.name_of(user)?, auth.permissions(user).ok()?)));
    let Some((name, permissions)) = known else {
        return "the certificate or the token names no user".to_owned();
    };

    let missing = match permissions.explain(|permissions| check(request, permissions)) {
        Err(Some(DeniedAccess { access: usage, key, range_end })) => {
            let verb = if usage == KeyAccess::Read { "read" } else { "write" };
            format!("may not {verb} {}", describe_keys(&key, &range_end))
        }
        Err(None) => "lacks the role root".to_owned(),
        // All keys in the request are permitted, so the denial must concern the keys attached to a
        // lease.
        Ok(()) => "may not use every key of the lease".to_owned(),
    };
    format!("user {} {missing}", quoted(name.as_bytes()))
}

/// Repeats the permission check of `guard.rs`. For a lock or a campaign, also checks the permission
/// to write the queue's keys, which is otherwise checked only at apply.
fn check(request: &Request, permissions: UserPermissions<'_>) -> Result<(), AuthError> {
    guard::check(request, request.method().properties().permission, permissions)?;

    if let Request::Lock(LockRequest { name, .. })
    | Request::Campaign(CampaignRequest { name, .. }) = request
    {
        let [prefix, end] = LockQueue::key_range(name);
        permissions.check(KeyAccess::Write, &prefix, &end)?;
    }
    Ok(())
}

/// Describes a key or a range for an error message. As in etcd, an empty `range_end` means one key,
/// and `[0]` means no upper bound.
fn describe_keys(key: &[u8], range_end: &[u8]) -> String {
    // Compute the range end that would select exactly the keys with the prefix `key`.
    let after_prefix = key.iter().rposition(|byte| *byte < u8::MAX);
    let after_prefix = after_prefix.map(|at| [&key[..at], &[key[at] + 1]].concat());

    match (key, range_end) {
        (_, []) => format!("the key {}", quoted(key)),
        ([] | [0], [0]) => "all keys".to_owned(),
        (_, [0]) => format!("all keys from {} on", quoted(key)),
        _ if after_prefix.as_deref() == Some(range_end) => {
            format!("all keys with the prefix {}", quoted(key))
        }
        _ => format!("all keys from {} to {}", quoted(key), quoted(range_end)),
    }
}
