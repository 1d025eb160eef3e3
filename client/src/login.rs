//! Exchanges a user's password for a token, which all clones of a client share.
//!
//! ```text
//!   the first call ──> Authenticate ──> the call with the token ──> the response
//!                           ^                     │ the token is rejected
//!                           └── once per attempt ─┘
//! ```
//!
//! The client does not track when a token expires. It logs in again when a member rejects the
//! token. The rejected call had no effect, so even a write is safe to send again.

use std::fmt;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

use crate::failure::{AttemptFailure, CallKind};
use crate::proto::etcdserverpb::AuthenticateRequest;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::reason::ErrorReason;
use crate::request::CallAttempt;

/// For this long after a rejected login, calls fail with the same error instead of logging in
/// again. Each login costs the server a password hash.
const REJECTION_CACHE_TIME: Duration = Duration::from_secs(1);

/// The name and password of a user. `Debug` omits the password.
#[derive(Clone)]
pub struct Credentials {
    user: String,
    password: Arc<dyn Fn() -> String + Send + Sync + RefUnwindSafe>,
    /// The password of the last successful login.
    accepted: Arc<std::sync::Mutex<Option<String>>>,
}

impl Credentials {
    /// Creates the credentials for [`Client::with_credentials`](crate::Client::with_credentials).
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Credentials {
        let password = password.into();
        Credentials::with_password_source(user, move || password.clone())
    }

    /// Creates credentials that call `source` for the password at each login, so that they pick up
    /// a changed password. If the cluster rejects the new password, the last accepted password is
    /// tried too.
    pub fn with_password_source(
        user: impl Into<String>,
        source: impl Fn() -> String + Send + Sync + RefUnwindSafe + 'static,
    ) -> Credentials {
        Credentials { user: user.into(), password: Arc::new(source), accepted: Arc::default() }
    }

    /// Calls `Authenticate` with the current password. If that is wrong, retries with the last
    /// accepted password.
    pub(crate) async fn exchange_for_token(
        &self,
        attempt: CallAttempt,
    ) -> Result<LoginSession, Status> {
        let accepted = || self.accepted.lock().expect("no panic");
        let password = (self.password)();
        let previous = accepted().clone().filter(|previous| *previous != password);
        let is_wrong = |status: &Status| {
            AttemptFailure::from_status(&attempt.addr, status)
                .into_error(CallKind::Read)
                .is_unauthenticated()
        };

        match (self.authenticate(attempt.clone(), password.clone()).await, previous) {
            (Err(status), Some(previous)) if is_wrong(&status) => {
                self.authenticate(attempt, previous).await
            }
            (result, _) => result.inspect(|_| *accepted() = Some(password)),
        }
    }

    async fn authenticate(
        &self,
        attempt: CallAttempt,
        password: String,
    ) -> Result<LoginSession, Status> {
        let request = attempt.request(AuthenticateRequest { name: self.user.clone(), password });
        match AuthClient::new(attempt.channel).authenticate(request).await {
            Ok(response) => {
                let malformed = |_| Status::internal("the server's token is not valid in a header");
                let mut token: AsciiMetadataValue =
                    response.into_inner().token.parse().map_err(malformed)?;
                // Keeps the token out of HPACK's compression tables and out of `Debug` output.
                token.set_sensitive(true);
                Ok(LoginSession { token: Some(token) })
            }
            Err(status) if ErrorReason::of(&status) == Some(ErrorReason::AuthNotEnabled) => {
                Ok(LoginSession { token: None })
            }
            Err(status) => Err(status),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("user", &self.user).finish_non_exhaustive()
    }
}

/// The result of one login.
pub(crate) struct LoginSession {
    /// `None` if access control was off.
    pub(crate) token: Option<AsciiMetadataValue>,
}

impl LoginSession {
    /// Returns whether a call of this session failed in a way that a new login may fix.
    pub(crate) fn is_invalidated_by(&self, failure: &AttemptFailure) -> bool {
        // A session has no token if access control was off at the login. Once it is turned on, such
        // calls get only the permissions of the client certificate, so a denied permission also
        // calls for a new login.
        failure.is_rejection(Code::Unauthenticated)
            || self.token.is_none() && failure.is_rejection(Code::PermissionDenied)
    }
}

/// A user's credentials and the result of the last login, shared by all clones of a client.
pub(crate) struct SharedLogin {
    pub(crate) credentials: Credentials,
    /// Stays locked during a login, so that concurrent calls wait for that login instead of
    /// starting their own.
    state: Mutex<LoginState>,
}

enum LoginState {
    LoggedOut,
    LoggedIn(Arc<LoginSession>),
    Rejected { failure: AttemptFailure, until: Instant },
}

// Each change of the state is a single assignment, so a panic cannot leave it inconsistent. Without
// this impl, `Client` would not be `UnwindSafe`.
impl RefUnwindSafe for SharedLogin {}

impl SharedLogin {
    pub(crate) fn new(credentials: Credentials) -> SharedLogin {
        SharedLogin { credentials, state: Mutex::new(LoginState::LoggedOut) }
    }

    /// Returns the current session, if there is one. If a login is in progress, waits for it first.
    pub(crate) async fn current(&self) -> Option<Arc<LoginSession>> {
        match &*self.state.lock().await {
            LoginState::LoggedIn(session) => Some(Arc::clone(session)),
            LoginState::LoggedOut | LoginState::Rejected { .. } => None,
        }
    }

    /// Returns the current session. Runs `log_in` first if there is none, or if it is the one that
    /// the caller has found to be invalid.
    pub(crate) async fn session<F: Future<Output = Result<LoginSession, AttemptFailure>>>(
        &self,
        invalid_session: Option<&Arc<LoginSession>>,
        log_in: impl FnOnce() -> F,
    ) -> Result<Arc<LoginSession>, AttemptFailure> {
        let mut state = self.state.lock().await;
        match &*state {
            LoginState::LoggedIn(session)
                if invalid_session.is_none_or(|invalid| !Arc::ptr_eq(invalid, session)) =>
            {
                return Ok(Arc::clone(session));
            }
            LoginState::Rejected { failure, until } if Instant::now() < *until => {
                return Err(failure.clone());
            }
            LoginState::LoggedOut | LoginState::LoggedIn(_) | LoginState::Rejected { .. } => {}
        }

        *state = LoginState::LoggedOut;
        let result = log_in().await.map(Arc::new);
        *state = match &result {
            Ok(session) => LoginState::LoggedIn(Arc::clone(session)),
            Err(failure) if failure.allows_retry(CallKind::Read) => LoginState::LoggedOut,
            Err(failure) => LoginState::Rejected {
                failure: failure.clone(),
                until: Instant::now() + REJECTION_CACHE_TIME,
            },
        };
        result
    }
}

impl fmt::Debug for SharedLogin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.credentials.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::fake::status;
    use crate::{Client, Options};

    #[test]
    fn a_wrong_password_is_recognized_by_etcds_message() {
        let text = "etcdserver: authentication failed, invalid user ID or password";
        let failure = AttemptFailure::from_status("a:1", &Status::invalid_argument(text));
        assert!(failure.into_error(CallKind::Read).is_unauthenticated());
    }

    /// Requests a session with a fake login that ends with `code`, and counts the logins in
    /// `count`.
    async fn session(
        login: &SharedLogin,
        invalid_session: Option<&Arc<LoginSession>>,
        code: Code,
        count: &Cell<usize>,
    ) -> Option<Arc<LoginSession>> {
        let log_in = || async {
            count.update(|count| count + 1);
            tokio::task::yield_now().await;
            match code {
                Code::Ok => Ok(LoginSession { token: None }),
                code => Err(AttemptFailure::from_status("a:1", &status(code, None))),
            }
        };
        login.session(invalid_session, log_in).await.ok()
    }

    fn login() -> (SharedLogin, Cell<usize>) {
        (SharedLogin::new(Credentials::new("ann", "secret")), Cell::new(0))
    }

    #[tokio::test]
    async fn concurrent_calls_share_a_login_and_its_renewal() {
        let (login, count) = login();
        let ask = |invalid_session| session(&login, invalid_session, Code::Ok, &count);
        let (first, _) = tokio::join!(ask(None), ask(None));
        assert_eq!(count.get(), 1);
        let (second, _) = tokio::join!(ask(first.as_ref()), ask(first.as_ref()));
        assert!(second.is_some());
        assert_eq!(count.get(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejected_login_is_cached_and_an_outage_is_not() {
        let (login, count) = login();
        assert!(session(&login, None, Code::Unavailable, &count).await.is_none());
        assert!(session(&login, None, Code::Unauthenticated, &count).await.is_none());
        assert!(session(&login, None, Code::Ok, &count).await.is_none());
        assert_eq!(count.get(), 2);
        tokio::time::advance(REJECTION_CACHE_TIME).await;
        assert!(session(&login, None, Code::Ok, &count).await.is_some());
    }

    #[test]
    fn only_a_call_without_effect_is_sent_again_after_a_login() {
        let session = LoginSession { token: Some(AsciiMetadataValue::from_static("token")) };
        let ends = |session: &LoginSession, code, outcome| {
            session.is_invalidated_by(&AttemptFailure::from_status("a:1", &status(code, outcome)))
        };
        assert!(ends(&session, Code::Unauthenticated, None));
        assert!(!ends(&session, Code::Unauthenticated, Some("unknown")));
        assert!(!ends(&session, Code::PermissionDenied, None));
        assert!(ends(&LoginSession { token: None }, Code::PermissionDenied, None));
    }

    #[test]
    fn debug_shows_the_user_and_no_password() {
        let client = Client::new(["a:1"], Options::default()).expect("a valid address");
        let text = format!("{:?}", client.with_credentials(Credentials::new("ann", "secret")));
        assert!(text.contains("ann") && !text.contains("secret"), "{text}");
    }
}
