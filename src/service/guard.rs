//! Authenticates the caller and checks its permissions, while access control is on.
//!
//! The check runs before the handler, and again before any later run if users or roles have changed meanwhile. So a linearizable read is checked as of its read index, and a stream ends when its permission is revoked. Each member checks a write again when it applies it (`store/auth`).
//!
//! The table in `methods.rs` gives the permission that each method requires. Only `identify` evaluates credentials.
//!
//! A JWT that is older than the last change of users or roles is rejected for calls that name keys. Other calls reject it only if it is older than its user's password, so an administrator can make a series of changes with one token. After an import or a restore, every change counts as a password change, until a client has logged in with a password.
//!
//! etcd's Go client hides the reason for a cancelled watch. So a revoked permission ends that client's whole stream with `UNAVAILABLE` (`handlers/watch.rs`). The client then recreates all its watches, and reports the one that is rejected. If a compaction could prevent the other watches from resuming, the member cancels only the revoked watch, and the program sees no reason.
//!
//! With `await-auth`, the same check blocks access to a new store while access control is still off.

use super::auth::token::Credential;
use super::call::Head;
use super::context::{Caller, Context, Halt, Handled};
use super::error::Error;
use super::handlers::queue::Queue;
use super::handlers::{self, browse, kv};
use super::methods::{Method, Request, Right};
use crate::proto::etcdserverpb::alarm_request::AlarmAction;
use crate::proto::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use crate::proto::v3lockpb::LockRequest;
use crate::store::{Applied, AuthError, Rights, StoreError, Use, is_read_only};
use crate::types::{Revision, UserId};

/// Checks that the caller may make `request`, and waits if this member must first catch up or verify a password. `has_begun` is true once the call has a stream.
pub(super) fn admit(
    request: &Request,
    Head { credential, request_bytes, .. }: &Head,
    has_begun: bool,
    cx: &mut Context<'_>,
) -> Handled<()> {
    let auth = cx.replica.store().auth();
    let row = request.method().row();
    if cx.progress.caller.checked == Some(auth.version()) || row.right == Right::Public {
        return Ok(());
    }

    match cx.progress.applied {
        // Apply rejected the write, so it had no effect. This member may have proposed it with an outdated user id, so check the caller again and retry.
        Some(Applied { result: Err(StoreError::Auth(error)), .. }) if error.is_refusal() => {
            cx.progress.applied = None;
        }
        Some(_) => return Ok(()),
        None => {}
    }

    let may_catch_up = !has_begun && !cx.progress.has_read_index;
    if may_catch_up && credential.is_newer_than(auth) {
        return Err(Halt::ReadIndex);
    }

    if awaits_auth(cx) && reaches_keys(request) && !matches!(credential, Credential::Server) {
        // Catch up before rejecting: another member may already have enabled access control, or written keys.
        if !has_begun {
            cx.read(is_stale(request))?;
        }
        return Err(Error::AwaitingAuth.into());
    }

    let is_unsure = !cx.replica.has_caught_up();
    if is_unsure {
        admit_unsure(request, has_begun, cx)?;
    }

    if let Credential::Password(login) = credential
        && !(has_begun && cx.progress.caller.was_valid)
    {
        // A member without a leader must still report its status, as it does for a caller with a token. So it checks the password against its local state.
        let is_local = is_stale(request) || row.right != Right::Keys && !cx.has_leader();
        handlers::auth::log_in(login, *request_bytes as usize, is_local, cx)?;
    }

    let auth = cx.replica.store().auth();
    let user = identify(request, credential, has_begun, cx);
    if auth.is_enabled()
        && let Err(refusal) = user.and_then(|user| check(request, row.right, auth.rights(user)?))
    {
        if may_catch_up {
            cx.outlast_election()?;
        }
        if may_catch_up && (cx.has_leader() || !cx.replica.has_caught_up()) {
            // Catch up before rejecting: another member may already have confirmed a grant of this permission to the client.
            return Err(Halt::ReadIndex);
        }
        // As in etcd, a watch stream stays open, and rejects each watch individually.
        if !matches!(request, Request::Watch(_)) {
            cx.progress.caller.user = user;
            return Err(refusal.into());
        }
    }

    let was_valid = cx.progress.caller.was_valid || auth.is_enabled() && user.is_ok();
    cx.progress.caller = Caller { user, was_valid, checked: (!is_unsure).then(|| auth.version()) };
    Ok(())
}

/// Returns whether the `await-auth` setting currently blocks access to keys.
///
/// The first put raises the revision above 1 permanently. So the setting never blocks a cluster that is already in use without access control, even if all its keys are deleted.
fn awaits_auth(cx: &Context<'_>) -> bool {
    let store = cx.replica.store();
    cx.shared.limits.await_auth && store.revision() <= Revision(1) && !store.auth().is_enabled()
}

/// Returns whether a request reads, writes or watches keys. A backup counts too: after the loss of all volumes, backups of the empty store would replace the good ones.
fn reaches_keys(request: &Request) -> bool {
    matches!(request, Request::Watch(_) | Request::Snapshot(_))
        || request.method().row().right == Right::Keys
}

/// Allows the few requests that a member may handle before it has caught up, when it cannot know whether access control is on. All other requests wait or fail, whatever their handlers would do.
fn admit_unsure(request: &Request, has_begun: bool, cx: &mut Context<'_>) -> Handled<()> {
    use Method::*;
    match request.method() {
        // These reveal only the members, their alarms and their status.
        MemberList | Alarm | EtcdStatus | MemberProgress | Overview => Ok(()),
        // Apply checks the permissions of these writes. They must not wait, because a member with a full disk may never catch up.
        Set | Put | Delete | DeleteRange | LeaseRevoke => Ok(()),
        // Without a cluster or a leader these fail anyway, and their handlers give the more useful error.
        Leave | MemberRemove if cx.replica.header().cluster_id == 0 => Ok(()),
        Remove | TransferLeadership | MoveLeader if !cx.has_leader() => Ok(()),
        // A server that is still joining rejects reads but may be removed, so do not request a read index.
        Leave | MemberRemove => cx.whole_store(),
        _ if has_begun => cx.whole_store(),
        _ => cx.read(is_stale(request)),
    }
}

/// Returns whether a request asks for this member's local data, and so must not wait for a leader.
pub(super) fn is_stale(request: &Request) -> bool {
    match request {
        Request::Get(get) => get.stale,
        Request::Browse(browse) => browse.stale,
        Request::ListKeys(list) => list.is_stale,
        Request::Range(range) | Request::RangeStream(range) => range.serializable,
        Request::Txn(txn) => is_read_only(txn) && kv::is_serializable(txn),
        Request::Hash(_) | Request::HashKv(_) | Request::Snapshot(_) => true,
        _ => false,
    }
}

/// Returns the user that a credential authenticates. This is the only function that evaluates credentials.
///
/// A user's id changes with the password, so the id in a simple token or of an open stream may no longer belong to any user. [`Auth::rights`](crate::store::Auth::rights) rejects such an id, both here and at apply.
fn identify(
    request: &Request,
    credential: &Credential,
    has_begun: bool,
    cx: &Context<'_>,
) -> Result<UserId, AuthError> {
    let auth = cx.replica.store().auth();
    let caller = &cx.progress.caller;
    match credential {
        _ if !auth.is_enabled() => Ok(UserId::NOBODY),
        Credential::None => Err(AuthError::UserEmpty),
        Credential::Malformed => Err(AuthError::InvalidAuthToken),
        Credential::Token(token) => {
            cx.shared.tokens.borrow_mut().verify(token, auth, caller.was_valid, cx.now_ms)
        }
        // An open stream stays valid after its token expires. It keeps its user id, which becomes invalid if the password changes.
        Credential::Jwt(_) | Credential::Password(_) if caller.was_valid && has_begun => {
            caller.user
        }
        Credential::Password(login) => login.user(auth).ok_or(AuthError::AuthFailed),
        Credential::Jwt(bearer) => {
            let user = auth.id_of(bearer.name).ok_or(AuthError::PermissionDenied);
            let oldest = match names_keys(request) {
                true => auth.revision(),
                false => auth.password_revision(user.unwrap_or(UserId::NOBODY)),
            };
            if !bearer.is_valid_at(cx.shared.tokens.borrow().epoch_ms + cx.now_ms) {
                Err(AuthError::InvalidAuthToken)
            } else if bearer.revision < oldest {
                Err(AuthError::OldAuthRevision)
            } else {
                user
            }
        }
        Credential::Name(name) => auth.id_of(**name).ok_or(AuthError::PermissionDenied),
        Credential::Server => Ok(UserId::SERVER),
    }
}

/// Returns whether a request reads, lists or changes keys. As in etcd, a JWT must then be at least as new as the last change of any user or role. For other requests, such as a series of `UserAdd`, it need only be as new as its user's password.
fn names_keys(request: &Request) -> bool {
    match request {
        Request::Watch(_) | Request::LeaseRevoke(_) | Request::LeaseLeases(_) => true,
        Request::LeaseTimeToLive(request) => request.keys,
        _ => request.method().row().right == Right::Keys,
    }
}

/// Returns whether `rights` permit all of `requests`, each of which must be a request for keys.
pub(super) fn permits_all<'a>(
    mut requests: impl Iterator<Item = &'a Request>,
    rights: Rights<'_>,
) -> bool {
    rights.check_root().is_ok()
        || requests.all(|request| check(request, Right::Keys, rights).is_ok())
}

/// Checks the permissions for the keys, user or role that appear in `request`. The keys attached to a lease are checked later, when they are used.
pub(super) fn check(request: &Request, right: Right, rights: Rights<'_>) -> Result<(), AuthError> {
    let check_both =
        |key: &[u8]| rights.check(Use::Read, key, &[]).and(rights.check(Use::Write, key, &[]));
    match request {
        Request::Get(get) => rights.check(Use::Read, get.key.as_bytes(), &[]),
        Request::Set(set) => rights.check(Use::Write, set.key.as_bytes(), &[]),
        Request::Delete(delete) => rights.check(Use::Write, delete.key.as_bytes(), &[]),
        Request::List(()) | Request::Leases(_) => rights.check(Use::Read, &[0], &[0]),
        Request::Range(range) | Request::RangeStream(range) => {
            rights.check(Use::Read, &range.key, &range.range_end)
        }
        Request::Browse(request) => {
            let [key, range_end] = browse::bounds(request);
            rights.check(Use::Read, &key, &range_end)
        }
        Request::ListKeys(request) | Request::WaitKeys(request) => {
            let [key, range_end] = request.bounds();
            rights.check(Use::Read, &key, &range_end)
        }
        Request::PutTtl(put) => rights.check_txn(&put.txn, &mut |_| Ok(())),
        Request::RenewKey(renew) => rights.check(Use::Write, &renew.key, &[]),
        Request::Put(put) => rights.check_put(put),
        Request::DeleteRange(delete) => rights.check_delete(delete),
        Request::Txn(txn) => rights.check_txn(txn, &mut |_| Ok(())),
        Request::Lock(LockRequest { name, .. })
        | Request::Campaign(CampaignRequest { name, .. })
        | Request::Leader(LeaderRequest { name })
        | Request::Observe(LeaderRequest { name }) => {
            let [prefix, end] = Queue::range(name);
            rights.check(Use::Read, &prefix, &end)
        }
        Request::Unlock(unlock) => rights.check(Use::Write, &unlock.key, &[]),
        Request::Proclaim(ProclaimRequest { leader, .. })
        | Request::Resign(ResignRequest { leader }) => {
            leader.iter().try_for_each(|leader| check_both(&leader.key))
        }
        Request::UserGet(get) => rights.check_name(&get.name),
        Request::RoleGet(get) => rights.check_role(&get.role),
        Request::Alarm(alarm) if alarm.action() != AlarmAction::Get => rights.check_root(),
        // Fail closed: a method for keys that has no arm above requires root, like the methods for root itself.
        _ if right >= Right::Keys => rights.check_root(),
        _ => Ok(()),
    }
}
