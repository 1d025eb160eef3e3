//! Handles `etcdserverpb.Auth`: logins, users and roles. `guard.rs` checks the caller before these
//! handlers run.
//!
//! Hashing a password and signing a JWT are slow, so they run on another thread as a *job*. A
//! handler waits by returning a [`Suspend`], and is then run again from the start, with the job's
//! result in `cx.state.job_result`. The *budget* `PasswordJobs` limits the jobs that run at once.
//! Calls queue for a *permit* of that budget.

use bytes::Bytes;

use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb as pb;
use crate::service::auth::failed_logins::LoginDigest;
use crate::service::auth::login::BasicLogin;
use crate::service::auth::password::{
    AuthJob, AuthJobResult, AuthTask, MAX_PASSWORD_BYTES, decode_hash, significant_bytes,
};
use crate::service::auth::token::AuthCache;
use crate::service::context::{
    BudgetKind, HandlerContext, HandlerResult, ReadConsistency, Suspend,
};
use crate::service::error::{Error, OverloadCause};
use crate::store::{AuthError, AuthStore, ROOT, check_change};
use crate::types::{AuthChange, AuthUser, Command, UserId};

/// This many wrong passwords since the queue of password checks was last empty count as a flood,
/// not as typing errors.
const WRONG_PASSWORD_FLOOD: u64 = 3;

/// Defines handlers that commit one change of users or roles, and respond with only a header.
macro_rules! changes {
    ($($name:ident($request:ident: $request_type:ident) -> $response:ident = $change:expr;)+) => {
        $(pub(crate) fn $name($request: &pb::$request_type, cx: &mut HandlerContext<'_>) -> HandlerResult<pb::$response> {
            Ok(pb::$response { header: commit(cx, |_| Ok($change))? })
        })+
    };
}

changes! {
    disable(_request: AuthDisableRequest) -> AuthDisableResponse = AuthChange::Disable(());
    user_delete(request: AuthUserDeleteRequest) -> AuthUserDeleteResponse
        = AuthChange::DeleteUser(request.name.clone());
    user_grant_role(request: AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse
        = AuthChange::GrantRole(request.clone());
    user_revoke_role(request: AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse
        = AuthChange::RevokeRole(request.clone());
    role_add(request: AuthRoleAddRequest) -> AuthRoleAddResponse = AuthChange::AddRole(request.name.clone());
    role_delete(request: AuthRoleDeleteRequest) -> AuthRoleDeleteResponse
        = AuthChange::DeleteRole(request.role.clone());
    role_grant(request: AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse
        = AuthChange::GrantPermission(request.clone());
    role_revoke(request: AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse
        = AuthChange::RevokePermission(request.clone());
}

pub(crate) fn enable(
    _: &pb::AuthEnableRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::AuthEnableResponse> {
    Ok(pb::AuthEnableResponse { header: commit(cx, |cx| new_key(cx).map(AuthChange::Enable))? })
}

pub(crate) fn status(
    _: &pb::AuthStatusRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::AuthStatusResponse> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    let header = Some(cx.replica.header());
    let auth = cx.replica.store().auth();
    Ok(pb::AuthStatusResponse {
        header,
        enabled: auth.is_enabled(),
        auth_revision: auth.revision(),
    })
}

/// Verifies a name and password, and returns a token.
///
/// This also works without a leader, so that the data of a cluster that has lost its quorum can be
/// saved. If access control is off, it fails with an error that makes clients continue without a
/// token.
pub(crate) fn authenticate(
    request: &pb::AuthenticateRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::AuthenticateResponse> {
    // In the last run of a JWT login, the signing job has finished.
    if let Some(token) = cx.state.job_result.as_mut().and_then(|result| result.token.take()) {
        let token = token.map_err(Error::Refused)?;
        return Ok(pb::AuthenticateResponse { header: Some(cx.replica.header()), token });
    }

    cx.wait_for_election()?;
    cx.wait_until_readable(ReadConsistency::stale_if(
        !cx.has_leader() && cx.replica.has_caught_up(),
    ))?;
    if !cx.replica.store().auth().is_enabled() {
        return Err(Error::AuthNotEnabled.into());
    }

    let user = verify_password(&request.name, significant_bytes(request.password.as_bytes()), cx)?;

    // A cluster that was restored from a backup has no key for signing tokens yet.
    if cx.replica.store().auth().token_key().is_none() {
        commit(cx, |cx| new_key(cx).map(AuthChange::SetTokenKey))?;
    }

    if let Some(jwt) = cx.shared.jwt.clone() {
        let name = request.name.clone();
        let revision = cx.replica.store().auth().revision();
        let unix_ms = cx.shared.auth_cache.borrow().epoch_ms + cx.now_ms;
        return Err(start_job(AuthTask::Sign { jwt, name, revision, unix_ms }, cx));
    }

    let auth = cx.replica.store().auth();
    let tokens = cx.shared.auth_cache.borrow();
    let token = tokens.issue(auth, user, cx.now_ms).ok_or(Error::AuthNotEnabled)?;
    Ok(pb::AuthenticateResponse { header: Some(cx.replica.header()), token })
}

/// Caches the result of a password check, even if the client has given up meanwhile. Otherwise a
/// client whose deadline is shorter than one bcrypt hash could never log in.
pub(crate) fn cache_login_result(
    name: &str,
    password: &[u8],
    result: &AuthJobResult,
    auth: &AuthStore,
    tokens: &mut AuthCache,
) {
    // The user's password may have changed while bcrypt was running. Cache the result only if it
    // was compared with the current hash.
    let (user, hash) = stored_hash(name, auth);
    if !result.is_comparison || result.hash != hash {
        return;
    }

    let password = significant_bytes(password);
    match user {
        Some(user) if result.matches => tokens.cache_password(user, &hash, password),
        _ => tokens.failed_logins.insert(LoginDigest::new(name, password, auth)),
    }
}

/// Returns the user who can log in under `name`, and the hash to compare the password with. If
/// there is no such user, returns root's hash, so that an unknown name takes as long to reject as a
/// wrong password.
fn stored_hash(name: &str, auth: &AuthStore) -> (Option<UserId>, Bytes) {
    let user = auth.user(name).filter(|user| !user.password.is_empty());
    let hash = user.or(auth.user(ROOT)).map_or_default(|user| user.password.clone());
    (user.map(|user| UserId(user.id)), hash)
}

/// Waits until the `Basic` password of a connection is verified. Does nothing if access control is
/// off.
pub(crate) fn log_in(
    login: &BasicLogin,
    request_bytes: usize,
    is_stale: bool,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<()> {
    let auth = cx.replica.store().auth();
    if auth.is_enabled() && login.user(auth).is_none() {
        // During a flood of wrong passwords, reject a large request instead of queueing it for the
        // password check. While queued, it would hold the memory that the large requests of all
        // users share.
        if request_bytes > cx.shared.limits.small_request_bytes
            && cx.state.job_result.is_none()
            && cx.shared.wrong_passwords.get() >= WRONG_PASSWORD_FLOOD
            && cx.shared.budget(BudgetKind::PasswordJobs).is_contended()
        {
            return Err(Error::Overloaded(OverloadCause::Logins).into());
        }

        // Another member may already have confirmed a new user or password, so catch up first. A
        // stale read must not wait for a leader, which may just have been lost. So it catches up
        // only if the check fails and a leader is known, as a stale read with a token does.
        cx.wait_until_readable(ReadConsistency::stale_if(is_stale))?;
        let user = verify_password(&login.name, &login.password, cx);
        if matches!(user, Err(Suspend::Fail(_))) && cx.has_leader() && !cx.state.has_read_index {
            cx.release(BudgetKind::PasswordJobs);
            return Err(Suspend::WaitForReadIndex);
        }
        login.set_verified(user?);
    }

    // Release this call's slot for running bcrypt even if it verified nothing. It may have waited
    // for that slot while another call on its connection verified the same password.
    cx.release(BudgetKind::PasswordJobs);
    Ok(())
}

pub(crate) fn user_add(
    request: &pb::AuthUserAddRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::AuthUserAddResponse> {
    let header = commit(cx, |cx| {
        let no_password = request.options.is_some_and(|options| options.no_password);
        let password = match no_password {
            true => Bytes::new(),
            false => hash_password(&request.password, &request.hashed_password, cx)?,
        };
        let name = request.name.clone();
        Ok(AuthChange::AddUser(AuthUser { name, password, no_password, ..AuthUser::default() }))
    })?;
    Ok(pb::AuthUserAddResponse { header })
}

pub(crate) fn user_change_password(
    request: &pb::AuthUserChangePasswordRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::AuthUserChangePasswordResponse> {
    let header = commit(cx, |cx| {
        let password = match (&request.password[..], &request.hashed_password[..]) {
            // As in etcd, the user can then no longer log in.
            ("", "") => Bytes::new(),
            (password, hashed) => hash_password(password, hashed, cx)?,
        };
        Ok(AuthChange::SetPassword(AuthUser {
            name: request.name.clone(),
            password,
            ..AuthUser::default()
        }))
    })?;
    Ok(pb::AuthUserChangePasswordResponse { header })
}

pub(crate) fn user_get(
    request: &pb::AuthUserGetRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::AuthUserGetResponse> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    let user = cx.replica.store().auth().user(&request.name).ok_or(AuthError::UserNotFound)?;
    Ok(pb::AuthUserGetResponse { header: Some(cx.replica.header()), roles: user.roles.clone() })
}

pub(crate) fn user_list(
    _: &pb::AuthUserListRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::AuthUserListResponse> {
    prepare_list(cx)?;
    let mut users: Vec<_> =
        cx.replica.store().auth().users().map(|user| user.name.clone()).collect();
    users.sort_unstable();
    Ok(pb::AuthUserListResponse { header: Some(cx.replica.header()), users })
}

pub(crate) fn role_get(
    request: &pb::AuthRoleGetRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::AuthRoleGetResponse> {
    prepare_list(cx)?;
    let role = cx.replica.store().auth().role(&request.role).ok_or(AuthError::RoleNotFound)?;
    let perm_type = Type::Readwrite.into();
    let range_end = Bytes::from_static(&[0]);
    let all_keys = Permission { perm_type, key: Bytes::new(), range_end };
    let perm = if role.name == ROOT { vec![all_keys] } else { role.permissions.clone() };
    Ok(pb::AuthRoleGetResponse { header: Some(cx.replica.header()), perm })
}

pub(crate) fn role_list(
    _: &pb::AuthRoleListRequest,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<pb::AuthRoleListResponse> {
    prepare_list(cx)?;
    let roles = cx.replica.store().auth().roles().map(|role| role.name.clone()).collect();
    Ok(pb::AuthRoleListResponse { header: Some(cx.replica.header()), roles })
}

/// Waits until users or roles may be listed: for a read index, for the call's turn to do longer
/// work, and for response memory.
fn prepare_list(cx: &mut HandlerContext<'_>) -> HandlerResult<()> {
    cx.wait_until_readable(ReadConsistency::Linearizable)?;
    cx.wait_for_time_slice()?;
    cx.reserve(BudgetKind::ResponseBytes, cx.replica.store().auth().memory_bytes())
}

/// Waits until a change is applied.
fn commit(
    cx: &mut HandlerContext<'_>,
    change: impl FnOnce(&mut HandlerContext<'_>) -> HandlerResult<AuthChange>,
) -> HandlerResult<Option<pb::ResponseHeader>> {
    let (header, _) = cx.commit(|cx| {
        let change = change(cx)?;
        check_change(&change)?;
        Ok(Command::Auth(Box::new(change)))
    })?;
    Ok(Some(header))
}

/// Verifies the password of the user `name`, and returns that user. Waits for a bcrypt job unless
/// the result is cached.
fn verify_password(
    name: &str,
    password: &[u8],
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<UserId> {
    let (user, hash) = stored_hash(name, cx.replica.store().auth());

    // If this call's job has compared the password with the current hash, use its result.
    let compared = cx.state.job_result.as_ref().filter(|result| result.is_comparison);
    if let Some(result) = compared.filter(|result| result.hash == hash) {
        let user = user.filter(|_| result.matches);
        cx.shared.wrong_passwords.update(|count| count + u64::from(user.is_none()));
        return user.ok_or(AuthError::AuthFailed.into());
    }

    // `wrong_passwords` detects a flood of wrong passwords, during which large requests are
    // rejected instead of queued. No password check is running, so any flood is over.
    if cx.shared.budget(BudgetKind::PasswordJobs).used() == 0 {
        cx.shared.wrong_passwords.set(0);
    }
    // A password with a cached result also waits in the queue. Otherwise quick responses would let
    // an attacker confirm guesses at any rate. That includes cached wrong passwords, which are
    // worth guessing too: they may be a typo of the real one, or the user's next password.
    cx.reserve(BudgetKind::PasswordJobs, 1)?;

    let attempt = LoginDigest::new(name, password, cx.replica.store().auth());
    if cx.shared.auth_cache.borrow().failed_logins.contains(attempt) {
        cx.release(BudgetKind::PasswordJobs);
        return Err(AuthError::AuthFailed.into());
    }

    let tokens = cx.shared.auth_cache.borrow();
    let known = user.filter(|user| tokens.is_password_cached(*user, &hash, password));
    known.ok_or_else(|| {
        Suspend::WaitForJob(AuthJob(Box::new(AuthTask::Verify { password: password.into(), hash })))
    })
}

/// Returns the bcrypt hash of a new password. Waits for a hashing job, unless the client has sent
/// the hash itself.
fn hash_password(
    password: &str,
    hashed: &str,
    cx: &mut HandlerContext<'_>,
) -> HandlerResult<Bytes> {
    if password.is_empty() && !hashed.is_empty() {
        return Ok(decode_hash(hashed)?);
    }
    if password.len() > MAX_PASSWORD_BYTES {
        return Err(AuthError::LongPassword.into());
    }

    // The call may have run a bcrypt job to verify its caller's password. Ignore that result: it
    // holds the caller's hash, which must not be stored as the hash of the new password.
    let made = cx.state.job_result.as_ref().filter(|result| !result.is_comparison);
    let hash = made.map(|result| result.hash.clone());
    let cost = cx.shared.limits.bcrypt_cost;
    hash.ok_or_else(|| start_job(AuthTask::Hash { password: password.into(), cost }, cx))
}

/// Returns a new random key for signing tokens. Waits for a job, because the service has no secret
/// randomness.
fn new_key(cx: &mut HandlerContext<'_>) -> HandlerResult<Bytes> {
    let key = cx.state.job_result.as_ref().map(|result| result.key.clone());
    key.ok_or_else(|| start_job(AuthTask::MakeKey, cx))
}

/// Returns the wait that runs `task` as a job, or the wait for a job permit if none is free.
fn start_job(task: AuthTask, cx: &mut HandlerContext<'_>) -> Suspend {
    match cx.reserve(BudgetKind::PasswordJobs, 1) {
        Ok(()) => Suspend::WaitForJob(AuthJob(Box::new(task))),
        Err(wait) => wait,
    }
}
