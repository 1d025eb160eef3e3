//! `etcdserverpb.Auth`. `guard.rs` has checked the caller before a handler runs.

use bytes::Bytes;

use crate::proto::authpb::Permission;
use crate::proto::authpb::permission::Type;
use crate::proto::etcdserverpb as pb;
use crate::service::auth::login::Login;
use crate::service::auth::password::{
    Job, JobResult, MAX_PASSWORD_BYTES, Task, decode_hash, significant,
};
use crate::service::auth::refusals::Attempt;
use crate::service::auth::token::Tokens;
use crate::service::context::{Context, Halt, Handled, Resource};
use crate::service::error::{Error, Overload};
use crate::store::{Auth, AuthError, ROOT, check_change};
use crate::types::{AuthChange, Command, User, UserId};

/// The number of wrong passwords in one queue that is no longer a slip.
const WRONG_PASSWORDS_OF_FLOOD: u64 = 3;

/// Defines handlers that log a change, and respond with a header.
macro_rules! changes {
    ($($name:ident($request:ident: $request_type:ident) -> $response:ident = $change:expr;)+) => {
        $(pub(crate) fn $name($request: &pb::$request_type, cx: &mut Context<'_>) -> Handled<pb::$response> {
            Ok(pb::$response { header: commit(cx, |_| Ok($change))? })
        })+
    };
}

changes! {
    disable(_it: AuthDisableRequest) -> AuthDisableResponse = AuthChange::Disable(());
    user_delete(it: AuthUserDeleteRequest) -> AuthUserDeleteResponse
        = AuthChange::DeleteUser(it.name.clone());
    user_grant_role(it: AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse
        = AuthChange::GrantRole(it.clone());
    user_revoke_role(it: AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse
        = AuthChange::RevokeRole(it.clone());
    role_add(it: AuthRoleAddRequest) -> AuthRoleAddResponse = AuthChange::AddRole(it.name.clone());
    role_delete(it: AuthRoleDeleteRequest) -> AuthRoleDeleteResponse
        = AuthChange::DeleteRole(it.role.clone());
    role_grant(it: AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse
        = AuthChange::GrantPermission(it.clone());
    role_revoke(it: AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse
        = AuthChange::RevokePermission(it.clone());
}

pub(crate) fn enable(
    _: &pb::AuthEnableRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::AuthEnableResponse> {
    Ok(pb::AuthEnableResponse { header: commit(cx, |cx| new_key(cx).map(AuthChange::Enable))? })
}

pub(crate) fn status(
    _: &pb::AuthStatusRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::AuthStatusResponse> {
    cx.read(false)?;
    let header = Some(cx.replica.header());
    let auth = cx.replica.store().auth();
    Ok(pb::AuthStatusResponse {
        header,
        enabled: auth.is_enabled(),
        auth_revision: auth.revision(),
    })
}

/// Also works without a leader, so that the data of a lost cluster can be saved. If access control
/// is off it fails, and a client that has a password goes on without it.
pub(crate) fn authenticate(
    request: &pb::AuthenticateRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::AuthenticateResponse> {
    if let Some(token) = cx.progress.job.as_mut().and_then(|result| result.token.take()) {
        let token = token.map_err(Error::Refused)?;
        return Ok(pb::AuthenticateResponse { header: Some(cx.replica.header()), token });
    }
    cx.outlast_election()?;
    cx.read(!cx.has_leader() && cx.replica.has_caught_up())?;
    if !cx.replica.store().auth().is_enabled() {
        return Err(Error::AuthNotEnabled.into());
    }
    let user = verify(&request.name, significant(request.password.as_bytes()), cx)?;
    if cx.replica.store().auth().token_key().is_none() {
        commit(cx, |cx| new_key(cx).map(AuthChange::SetTokenKey))?;
    }
    if let Some(jwt) = cx.shared.jwt.clone() {
        let name = request.name.clone();
        let revision = cx.replica.store().auth().revision();
        let unix_ms = cx.shared.tokens.borrow().epoch_ms + cx.now_ms;
        return Err(start(Task::Sign { jwt, name, revision, unix_ms }, cx));
    }
    let auth = cx.replica.store().auth();
    let tokens = cx.shared.tokens.borrow();
    let token = tokens.issue(auth, user, cx.now_ms).ok_or(Error::AuthNotEnabled)?;
    Ok(pb::AuthenticateResponse { header: Some(cx.replica.header()), token })
}

/// Remembers whether the password of a login was right, even if the client has given up. Otherwise a
/// client whose deadline is shorter than a hash would never get in.
pub(crate) fn remember(
    name: &str,
    password: &[u8],
    result: &JobResult,
    auth: &Auth,
    tokens: &mut Tokens,
) {
    // The password may have changed during the job.
    let (user, hash) = stored_hash(name, auth);
    if !result.is_comparison || result.hash != hash {
        return;
    }

    let password = significant(password);
    match user {
        Some(user) if result.matches => tokens.remember_password(user, &hash, password),
        _ => tokens.refusals.insert(Attempt::new(name, password, auth)),
    }
}

/// Returns the user who can log in under this name, and the hash that a login compares. Without such
/// a user the hash is root's, so that an unknown name takes as long as a wrong password.
fn stored_hash(name: &str, auth: &Auth) -> (Option<UserId>, Bytes) {
    let user = auth.user(name).filter(|user| !user.password.is_empty());
    let hash = user.or(auth.user(ROOT)).map_or_default(|user| user.password.clone());
    (user.map(|user| UserId(user.id)), hash)
}

/// Waits until the password of a connection is proven, unless access control is off.
pub(crate) fn log_in(
    login: &Login,
    request_bytes: usize,
    is_stale: bool,
    cx: &mut Context<'_>,
) -> Handled<()> {
    let auth = cx.replica.store().auth();
    if auth.is_enabled() && login.user(auth).is_none() {
        // In the queue, it would hold the budget that the large requests of all users need.
        if request_bytes > cx.shared.limits.small_request_bytes
            && cx.progress.job.is_none()
            && cx.shared.wrong_passwords.get() >= WRONG_PASSWORDS_OF_FLOOD
            && cx.shared.budget(Resource::PasswordJobs).is_contended()
        {
            return Err(Error::Overloaded(Overload::Logins).into());
        }

        // Another member may have confirmed a new user or password already. A stale read waits for that only before
        // it is refused, as with a token: the leader that this member knows may have just been lost.
        cx.read(is_stale)?;
        let user = verify(&login.name, &login.password, cx);
        if matches!(user, Err(Halt::Fail(_))) && cx.has_leader() && !cx.progress.has_read_index {
            cx.release(Resource::PasswordJobs);
            return Err(Halt::ReadIndex);
        }
        login.prove(user?);
    }

    // The call may also have queued while another one proved the password.
    cx.release(Resource::PasswordJobs);
    Ok(())
}

pub(crate) fn user_add(
    request: &pb::AuthUserAddRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::AuthUserAddResponse> {
    let header = commit(cx, |cx| {
        let no_password = request.options.is_some_and(|options| options.no_password);
        let password = match no_password {
            true => Bytes::new(),
            false => hash(&request.password, &request.hashed_password, cx)?,
        };
        let name = request.name.clone();
        Ok(AuthChange::AddUser(User { name, password, no_password, ..User::default() }))
    })?;
    Ok(pb::AuthUserAddResponse { header })
}

pub(crate) fn user_change_password(
    request: &pb::AuthUserChangePasswordRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::AuthUserChangePasswordResponse> {
    let header = commit(cx, |cx| {
        let password = match (&request.password[..], &request.hashed_password[..]) {
            // As in etcd, the user can then no longer log in.
            ("", "") => Bytes::new(),
            (password, hashed) => hash(password, hashed, cx)?,
        };
        Ok(AuthChange::SetPassword(User {
            name: request.name.clone(),
            password,
            ..User::default()
        }))
    })?;
    Ok(pb::AuthUserChangePasswordResponse { header })
}

pub(crate) fn user_get(
    request: &pb::AuthUserGetRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::AuthUserGetResponse> {
    cx.read(false)?;
    let user = cx.replica.store().auth().user(&request.name).ok_or(AuthError::UserNotFound)?;
    Ok(pb::AuthUserGetResponse { header: Some(cx.replica.header()), roles: user.roles.clone() })
}

pub(crate) fn user_list(
    _: &pb::AuthUserListRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::AuthUserListResponse> {
    admit_list(cx)?;
    let mut users: Vec<_> = cx.replica.store().auth().users().map(|it| it.name.clone()).collect();
    users.sort_unstable();
    Ok(pb::AuthUserListResponse { header: Some(cx.replica.header()), users })
}

pub(crate) fn role_get(
    request: &pb::AuthRoleGetRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::AuthRoleGetResponse> {
    admit_list(cx)?;
    let role = cx.replica.store().auth().role(&request.role).ok_or(AuthError::RoleNotFound)?;
    let perm_type = Type::Readwrite.into();
    let range_end = Bytes::from_static(&[0]);
    let all_keys = Permission { perm_type, key: Bytes::new(), range_end };
    let perm = if role.name == ROOT { vec![all_keys] } else { role.permissions.clone() };
    Ok(pb::AuthRoleGetResponse { header: Some(cx.replica.header()), perm })
}

pub(crate) fn role_list(
    _: &pb::AuthRoleListRequest,
    cx: &mut Context<'_>,
) -> Handled<pb::AuthRoleListResponse> {
    admit_list(cx)?;
    let roles = cx.replica.store().auth().roles().map(|role| role.name.clone()).collect();
    Ok(pb::AuthRoleListResponse { header: Some(cx.replica.header()), roles })
}

fn admit_list(cx: &mut Context<'_>) -> Handled<()> {
    cx.read(false)?;
    cx.turn()?;
    cx.reserve(Resource::ResponseBytes, cx.replica.store().auth().memory_bytes())
}

/// Waits until a change is applied.
fn commit(
    cx: &mut Context<'_>,
    change: impl FnOnce(&mut Context<'_>) -> Handled<AuthChange>,
) -> Handled<Option<pb::ResponseHeader>> {
    let (header, _) = cx.commit(|cx| {
        let change = change(cx)?;
        check_change(&change)?;
        Ok(Command::Auth(Box::new(change)))
    })?;
    Ok(Some(header))
}

/// Waits until a password is known to be that of a user.
fn verify(name: &str, password: &[u8], cx: &mut Context<'_>) -> Handled<UserId> {
    let (user, hash) = stored_hash(name, cx.replica.store().auth());
    let compared = cx.progress.job.as_ref().filter(|result| result.is_comparison);
    if let Some(result) = compared.filter(|result| result.hash == hash) {
        let user = user.filter(|_| result.matches);
        cx.shared.wrong_passwords.update(|count| count + u64::from(user.is_none()));
        return user.ok_or(AuthError::AuthFailed.into());
    }

    if cx.shared.budget(Resource::PasswordJobs).used() == 0 {
        cx.shared.wrong_passwords.set(0);
    }
    // A remembered password waits its turn too. Otherwise a quick answer would confirm guesses at any
    // rate, also those of a refused password, which may be a mistyped one or the next.
    cx.reserve(Resource::PasswordJobs, 1)?;

    let attempt = Attempt::new(name, password, cx.replica.store().auth());
    if cx.shared.tokens.borrow().refusals.contains(attempt) {
        cx.release(Resource::PasswordJobs);
        return Err(AuthError::AuthFailed.into());
    }

    let tokens = cx.shared.tokens.borrow();
    let known = user.filter(|user| tokens.knows_password(*user, &hash, password));
    known.ok_or_else(|| Halt::Job(Job(Box::new(Task::Verify { password: password.into(), hash }))))
}

/// Waits for the hash of a new password, unless the client has sent the hash instead.
fn hash(password: &str, hashed: &str, cx: &mut Context<'_>) -> Handled<Bytes> {
    if password.is_empty() && !hashed.is_empty() {
        return Ok(decode_hash(hashed)?);
    }
    if password.len() > MAX_PASSWORD_BYTES {
        return Err(AuthError::LongPassword.into());
    }

    // A login by password leaves the caller's own hash as the result.
    let made = cx.progress.job.as_ref().filter(|result| !result.is_comparison);
    let hash = made.map(|result| result.hash.clone());
    let cost = cx.shared.limits.bcrypt_cost;
    hash.ok_or_else(|| start(Task::Hash { password: password.into(), cost }, cx))
}

/// Waits for a new key for tokens.
fn new_key(cx: &mut Context<'_>) -> Handled<Bytes> {
    let key = cx.progress.job.as_ref().map(|result| result.key.clone());
    key.ok_or_else(|| start(Task::MakeKey, cx))
}

/// Returns the wait for a job, or for its turn.
fn start(task: Task, cx: &mut Context<'_>) -> Halt {
    cx.reserve(Resource::PasswordJobs, 1).err().unwrap_or(Halt::Job(Job(Box::new(task))))
}
