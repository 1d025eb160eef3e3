//! Authenticates the caller and checks its permissions, while access control is on.
//!
//! A *handler* implements one method. It is run again after each wait, and may return a *stream*,
//! which then runs in its place. [`authorize`] runs before the handler. It finds the caller's user
//! (`identify`), and checks that the user has the permission that the table in `methods.rs`
//! requires for the method ([`check`]).
//!
//! The check is repeated before any later run if users or roles have changed meanwhile. So a
//! linearizable read is checked as of its read index, and a stream ends when its permission is
//! revoked. Each member checks a write again when it applies it (`store/auth`).
//!
//! # Special cases
//!
//! **Outdated users and roles.** A member has *caught up* once it has applied what a leader had
//! committed. Until then, its users and roles may be incomplete, so most requests wait
//! (`authorize_before_catch_up`).
//!
//! **A new store.** With the setting `await-auth`, a new store rejects access to keys until access
//! control is on (`awaits_auth`).
//!
//! **Old JWTs.** A change of users or roles invalidates earlier JWTs for some requests
//! (`requires_current_jwt`).
//!
//! **Revoked watches.** etcd's Go client hides the reason for a cancelled watch. So a revoked
//! permission ends that client's whole stream with `UNAVAILABLE` (`handlers/watch/mod.rs`). The
//! client then recreates all its watches, and reports the one that is rejected. If a compaction
//! could prevent the other watches from resuming, the member cancels only the revoked watch, and
//! the program sees no reason.

use super::auth::token::CallerCredential;
use super::call::CallHead;
use super::context::{CallerAuth, HandlerContext, HandlerResult, ReadConsistency, Suspend};
use super::error::Error;
use super::handlers::queue::LockQueue;
use super::handlers::{self, browse, kv};
use super::methods::{Method, Request, RequiredPermission};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use crate::proto::v3lockpb::LockRequest;
use crate::store::{ApplyOutcome, AuthError, KeyAccess, StoreError, UserPermissions, is_read_only};
use crate::types::{Revision, UserId};

/// Says whether a call is still starting, or is already running as a stream. Authorization differs:
/// a running stream requests no read index to refresh the users and roles, and outlives its token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallPhase {
    /// The call is about to run the function that implements its method, and has not begun a
    /// stream.
    Handler,
    /// The stream that the handler has returned.
    Stream,
}

/// Checks that the caller may make `request`, and waits if this member must first catch up or
/// verify a password. Stores the result in `cx.state.caller`, so that the check is repeated only
/// after users or roles have changed.
///
/// The steps are:
/// 1. Return early if the call needs no check.
/// 2. Wait or fail if this member's users and roles cannot decide the request yet.
/// 3. Authenticate the caller.
/// 4. Check the permissions of the caller's user, and store the result.
pub(super) fn authorize(
    request: &Request,
    CallHead { credential, request_bytes, .. }: &CallHead,
    phase: CallPhase,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<()> {
    // Step 1: skip a call whose last check is still valid, a public method, and an applied write.
    let auth = cx.replica.store().auth();
    let properties = request.method().properties();
    if cx.state.caller.checked_version == Some(auth.version())
        || properties.permission == RequiredPermission::Public
    {
        return Ok(());
    }

    match cx.state.applied {
        // The write was committed, but the store denied it when applying it, so it had no effect.
        // This member may have proposed it with an outdated user id, since a new password changes
        // the id. So authenticate the caller again and retry.
        Some(ApplyOutcome { result: Err(StoreError::Auth(error)), .. })
            if error.is_access_denied() =>
        {
            cx.state.applied = None;
        }
        // The write was already applied, and apply has checked its permissions.
        Some(_) => return Ok(()),
        None => {}
    }

    // Step 2: make sure that this member's users and roles can decide the request. A call may
    // request one read index to refresh them, unless it is already a stream. A token that is newer
    // than they are shows that they are outdated.
    let has_stream = phase == CallPhase::Stream;
    let may_catch_up = !has_stream && !cx.state.has_read_index;
    if may_catch_up && credential.is_newer_than(auth) {
        return Err(Suspend::WaitForReadIndex);
    }

    if awaits_auth(cx)
        && is_subject_to_await_auth(request)
        && !matches!(credential, CallerCredential::Server)
    {
        // Catch up before rejecting: another member may already have enabled access control, or
        // written keys.
        if !has_stream {
            cx.wait_until_readable(ReadConsistency::stale_if(allows_stale_read(request)))?;
        }
        return Err(Error::AwaitingAuth.into());
    }

    let is_behind = !cx.replica.has_caught_up();
    if is_behind {
        authorize_before_catch_up(request, has_stream, cx)?;
    }

    // Step 3: authenticate the caller. A password must be verified before `identify` can return its
    // user. A stream that was already authenticated skips that.
    if let CallerCredential::Password(login) = credential
        && !(has_stream && cx.state.caller.was_valid)
    {
        // Verifying a password normally waits for a read index. Use this member's local users
        // instead for a serializable read, and for a call without keys while there is no leader.
        // The member must still report its status then, as it does for a caller with a token.
        let is_local = allows_stale_read(request)
            || properties.permission != RequiredPermission::Keys && !cx.has_leader();
        handlers::auth::log_in(login, *request_bytes as usize, is_local, cx)?;
    }

    let auth = cx.replica.store().auth();
    let user = identify(request, credential, has_stream, cx);

    // Step 4: check the permissions. A failed authentication is handled like a missing permission.
    if auth.is_enabled()
        && let Err(error) =
            user.and_then(|user| check(request, properties.permission, auth.permissions(user)?))
    {
        if may_catch_up {
            cx.wait_for_election()?;
        }
        if may_catch_up && (cx.has_leader() || !cx.replica.has_caught_up()) {
            // Catch up before rejecting: another member may already have confirmed a grant of this
            // permission to the client.
            return Err(Suspend::WaitForReadIndex);
        }
        // As in etcd, a watch stream stays open, and rejects each watch individually.
        if !matches!(request, Request::Watch(_)) {
            cx.state.caller.user = user;
            return Err(error.into());
        }
    }

    // A member that has not caught up stores no version, so the next run checks the call again.
    let was_valid = cx.state.caller.was_valid || auth.is_enabled() && user.is_ok();
    cx.state.caller =
        CallerAuth { user, was_valid, checked_version: (!is_behind).then(|| auth.version()) };
    Ok(())
}

/// Returns whether the `await-auth` setting currently blocks access to keys.
///
/// The first put raises the revision above 1 permanently. So the setting never blocks a cluster
/// that is already in use without access control, even if all its keys are deleted.
fn awaits_auth(cx: &HandlerContext<'_>) -> bool {
    let store = cx.replica.store();
    cx.shared.limits.await_auth && store.revision() <= Revision(1) && !store.auth().is_enabled()
}

/// Returns whether `await-auth` applies to a request, which it does if the request reads, writes or
/// watches keys. It also applies to a backup: after the loss of all volumes, backups of the empty
/// store would replace the good ones.
fn is_subject_to_await_auth(request: &Request) -> bool {
    matches!(request, Request::Watch(_) | Request::Snapshot(_))
        || request.method().properties().permission == RequiredPermission::Keys
}

/// Allows the few requests that a member may handle before it has caught up, when it cannot know
/// whether access control is on. All other requests wait or fail, whatever their handlers would do.
fn authorize_before_catch_up(
    request: &Request,
    has_stream: bool,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<()> {
    use Method::*;
    match request.method() {
        // These reveal only the members, their alarms and their status.
        MemberList | Alarm | EtcdStatus | MemberProgress | Overview => Ok(()),
        // Let these writes pass, because every member checks their permissions when it applies
        // them. They must not wait for this member to catch up: with a full disk it may never do
        // so.
        Set | Put | Delete | DeleteRange | LeaseRevoke => Ok(()),
        // Without a cluster or a leader these fail anyway, and their handlers give the more useful
        // error.
        Leave | MemberRemove if cx.replica.header().cluster_id == 0 => Ok(()),
        Remove | TransferLeadership | MoveLeader if !cx.has_leader() => Ok(()),
        // A server that is still joining the cluster rejects reads, but it must be possible to
        // remove it. So wait until it has caught up, without requesting a read index, which would
        // fail.
        Leave | MemberRemove => cx.wait_until_caught_up(),
        _ if has_stream => cx.wait_until_caught_up(),
        _ => cx.wait_until_readable(ReadConsistency::stale_if(allows_stale_read(request))),
    }
}

/// Returns whether a request may be answered from this member's local data, which may be outdated.
/// Such a request must not wait for a leader.
pub(super) fn allows_stale_read(request: &Request) -> bool {
    match request {
        Request::Get(get) => get.stale,
        Request::Browse(browse) => browse.stale,
        Request::ListKeys(list) => list.is_stale,
        Request::Range(range) | Request::RangeStream(range) | Request::ReadTtl(range) => {
            range.serializable
        }
        _ if let Some(txn) = request.txn() => is_read_only(txn) && kv::is_serializable(txn),
        Request::Hash(_) | Request::HashKv(_) | Request::Snapshot(_) => true,
        _ => false,
    }
}

/// Returns the user that a credential authenticates. This is the only function that evaluates
/// credentials.
///
/// A user's id changes with the password, so the id in a simple token or of an open stream may no
/// longer belong to any user. `AuthStore::permissions` rejects such an id, both in [`authorize`]
/// and at apply.
fn identify(
    request: &Request,
    credential: &CallerCredential,
    has_stream: bool,
    cx: &HandlerContext<'_>,
) -> Result<UserId, AuthError> {
    let auth = cx.replica.store().auth();
    let caller = &cx.state.caller;
    match credential {
        _ if !auth.is_enabled() => Ok(UserId::NOBODY),
        CallerCredential::None => Err(AuthError::UserEmpty),
        CallerCredential::Malformed => Err(AuthError::InvalidAuthToken),
        CallerCredential::Token(token) => {
            cx.shared.auth_cache.borrow_mut().verify(token, auth, caller.was_valid, cx.now_ms)
        }
        // An open stream stays valid after its token expires. It keeps its user id, which becomes
        // invalid if the password changes.
        CallerCredential::Jwt(_) | CallerCredential::Password(_)
            if caller.was_valid && has_stream =>
        {
            caller.user
        }
        CallerCredential::Password(login) => login.user(auth).ok_or(AuthError::AuthFailed),
        CallerCredential::Jwt(bearer) => {
            let user = auth.id_of(bearer.name).ok_or(AuthError::PermissionDenied);
            let min_revision = match requires_current_jwt(request) {
                true => auth.revision(),
                false => auth.password_revision(user.unwrap_or(UserId::NOBODY)),
            };
            if !bearer.is_valid_at(cx.shared.auth_cache.borrow().epoch_ms + cx.now_ms) {
                Err(AuthError::InvalidAuthToken)
            } else if bearer.revision < min_revision {
                Err(AuthError::OldAuthRevision)
            } else {
                user
            }
        }
        CallerCredential::CertificateName(name) => {
            auth.id_of(**name).ok_or(AuthError::PermissionDenied)
        }
        CallerCredential::Server => Ok(UserId::SERVER),
    }
}

/// Returns whether a request requires a JWT that is at least as new as the last change of any user
/// or role. As in etcd, the requests that read, list or change keys do.
///
/// For other requests, the JWT need only be as new as its user's password. So an administrator can
/// make a series of changes, such as `UserAdd`, with one token. After an import or a restore, every
/// change counts as a password change, until a client has logged in with a password.
fn requires_current_jwt(request: &Request) -> bool {
    match request {
        Request::Watch(_) | Request::LeaseRevoke(_) | Request::LeaseLeases(_) => true,
        Request::LeaseTimeToLive(request) => request.keys,
        _ => request.method().properties().permission == RequiredPermission::Keys,
    }
}

/// Returns whether `permissions` permit all of `requests`, each of which must be a request for
/// keys.
pub(super) fn permits_all<'a>(
    mut requests: impl Iterator<Item = &'a Request>,
    permissions: UserPermissions<'_>,
) -> bool {
    permissions.check_root().is_ok()
        || requests.all(|request| check(request, RequiredPermission::Keys, permissions).is_ok())
}

/// Checks the permissions for the keys, user or role that appear in `request`. The keys attached to
/// a lease are checked later, when they are used.
///
/// `permissions.check` takes a key and a range end, as in etcd's API. An empty range end selects
/// only that key, and the range end `[0]` selects all keys from that key on.
pub(super) fn check(
    request: &Request,
    required: RequiredPermission,
    permissions: UserPermissions<'_>,
) -> Result<(), AuthError> {
    let check_both = |key: &[u8]| {
        permissions.check(KeyAccess::Read, key, &[]).and(permissions.check(
            KeyAccess::Write,
            key,
            &[],
        ))
    };
    match request {
        Request::Get(get) => permissions.check(KeyAccess::Read, get.key.as_bytes(), &[]),
        Request::Set(set) => permissions.check(KeyAccess::Write, set.key.as_bytes(), &[]),
        Request::Delete(delete) => permissions.check(KeyAccess::Write, delete.key.as_bytes(), &[]),
        // The range from `[0]` to `[0]` means all keys.
        Request::List(()) | Request::Leases(_) => permissions.check(KeyAccess::Read, &[0], &[0]),
        Request::Range(range) | Request::RangeStream(range) | Request::ReadTtl(range) => {
            permissions.check(KeyAccess::Read, &range.key, &range.range_end)
        }
        Request::Browse(request) => {
            let [key, range_end] = browse::bounds(request);
            permissions.check(KeyAccess::Read, &key, &range_end)
        }
        Request::ListKeys(request) | Request::WaitKeys(request) => {
            let [key, range_end] = request.bounds();
            permissions.check(KeyAccess::Read, &key, &range_end)
        }
        Request::RenewKey(renew) => permissions.check(KeyAccess::Write, &renew.key, &[]),
        Request::Put(put) => permissions.check_put(put),
        Request::DeleteRange(delete) => permissions.check_delete(delete),
        _ if let Some(txn) = request.txn() => permissions.check_txn(txn, &mut |_| Ok(())),
        Request::Lock(LockRequest { name, .. })
        | Request::Campaign(CampaignRequest { name, .. })
        | Request::Leader(LeaderRequest { name })
        | Request::Observe(LeaderRequest { name }) => {
            let [prefix, end] = LockQueue::key_range(name);
            permissions.check(KeyAccess::Read, &prefix, &end)
        }
        Request::Unlock(unlock) => permissions.check(KeyAccess::Write, &unlock.key, &[]),
        Request::Proclaim(ProclaimRequest { leader, .. })
        | Request::Resign(ResignRequest { leader }) => {
            leader.iter().try_for_each(|leader| check_both(&leader.key))
        }
        Request::UserGet(get) => permissions.check_name(&get.name),
        Request::RoleGet(get) => permissions.check_role(&get.role),
        Request::Alarm(alarm) if alarm.action() != AlarmAction::Get => permissions.check_root(),
        // Fail closed: a method for keys that has no arm above requires root, like the methods for
        // root itself.
        _ if required >= RequiredPermission::Keys => permissions.check_root(),
        _ => Ok(()),
    }
}
