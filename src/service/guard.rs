//! Decides whether a caller may make a call, while access control is on.
//!
//! The check runs before the handler, and again before any later run if users or roles have changed
//! meanwhile. So a linearizable read is checked as of its read index, and a stream ends with its
//! permission. Each member checks a write again when it applies it (`store/auth`).
//!
//! Every method has a right in its row (`methods.rs`), and `identify` alone judges credentials.
//!
//! A JWT that is older than the last change of users or roles fails calls that name keys. Other
//! calls fail only if it is older than its user's password, so an administrator can make a series
//! of changes with one token. After an import or a restore, every change counts as a change of the
//! password, until a client has logged in with one.
//!
//! etcd's Go client hides the reason for a cancelled watch. So a revoked permission ends that
//! client's whole stream with `UNAVAILABLE` (`handlers/watch.rs`). The client resumes all its
//! watches, and reports the one that is refused. If a compaction could keep the others from
//! resuming, the member cancels only the revoked watch, and the program sees no reason.
//!
//! With `await-auth`, the same check keeps a new store closed while access control is still off.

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

/// Waits until the caller is known to have the right for a request. `has_begun` is true once the
/// call has a stream.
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
        // The write had no effect. This member may have logged it with an outdated user.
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
        // This member may lag behind the one that has turned access control on, or that has keys.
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
        // A member without a leader still tells its status, as it does for a token.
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
            // Another member may have confirmed the grant already.
            return Err(Halt::ReadIndex);
        }
        // As in etcd, the stream of watches stays open, and refuses each watch.
        if !matches!(request, Request::Watch(_)) {
            cx.progress.caller.user = user;
            return Err(refusal.into());
        }
    }
    let was_valid = cx.progress.caller.was_valid || auth.is_enabled() && user.is_ok();
    cx.progress.caller = Caller { user, was_valid, checked: (!is_unsure).then(|| auth.version()) };
    Ok(())
}

/// Returns whether `await-auth` keeps the store closed.
///
/// The first key raises the revision for good. So the setting stops no cluster that already serves without access
/// control, even while all its keys are deleted.
fn awaits_auth(cx: &Context<'_>) -> bool {
    let store = cx.replica.store();
    cx.shared.limits.await_auth && store.revision() <= Revision(1) && !store.auth().is_enabled()
}

/// Returns whether a request reads, writes or follows keys. A backup counts: after the loss of all volumes, those of
/// the empty store would displace the good ones.
fn reaches_keys(request: &Request) -> bool {
    matches!(request, Request::Watch(_) | Request::Snapshot(_))
        || request.method().row().right == Right::Keys
}

/// Passes the few requests that a member may handle before it has caught up, and thus knows whether
/// access control is on. All others wait or fail, whatever their handlers would do.
fn admit_unsure(request: &Request, has_begun: bool, cx: &mut Context<'_>) -> Handled<()> {
    use Method::*;
    match request.method() {
        // These tell only the members, their alarms and their status.
        MemberList | Alarm | EtcdStatus | MemberProgress | Overview => Ok(()),
        // Apply checks these and decides their answers. A member with a full disk may never catch up.
        Set | Put | Delete | DeleteRange | LeaseRevoke => Ok(()),
        // These fail and name the cause.
        Leave | MemberRemove if cx.replica.header().cluster_id == 0 => Ok(()),
        Remove | TransferLeadership | MoveLeader if !cx.has_leader() => Ok(()),
        // A server that is still joining may leave, although it sends reads away.
        Leave | MemberRemove => cx.whole_store(),
        _ if has_begun => cx.whole_store(),
        _ => cx.read(is_stale(request)),
    }
}

/// Returns whether a request asks for the data of this member, and must not wait for a leader.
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

/// Returns the user that a credential proves. No other function judges one.
///
/// The id of a user changes with its password, so the id of a simple token or of an open stream may
/// name no user any more. [`Auth::rights`](crate::store::Auth::rights) refuses that, also at apply.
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
        // A stream outlives its token, but not the password of its user.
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

/// Returns whether a request reads, lists or changes keys. As in etcd, a JWT must then be as new as all
/// users and roles. For the others, such as a series of `UserAdd`, it must be as new as its password.
fn names_keys(request: &Request) -> bool {
    match request {
        Request::Watch(_) | Request::LeaseRevoke(_) | Request::LeaseLeases(_) => true,
        Request::LeaseTimeToLive(request) => request.keys,
        _ => request.method().row().right == Right::Keys,
    }
}

/// Returns whether a caller who was admitted with these rights may also make further requests for keys.
pub(super) fn permits_all<'a>(
    mut requests: impl Iterator<Item = &'a Request>,
    rights: Rights<'_>,
) -> bool {
    rights.check_root().is_ok()
        || requests.all(|request| check(request, Right::Keys, rights).is_ok())
}

/// Checks what a request shows. The keys of a lease are checked when they are used.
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
        // A method of keys that is missing above is left to root.
        _ if right >= Right::Keys => rights.check_root(),
        _ => Ok(()),
    }
}
