//! Exchanges a user's password for a token, which all clones of a client share.
//!
//! ```text
//!   the first call ──> Authenticate ──> the call with the token ──> the response
//!                           ^                     │ the token is rejected
//!                           └── once per attempt ─┘
//! ```
//!
//! The client does not track when a token expires. It logs in again when a member rejects the token. The rejected call had no effect, so even a write is safe to send again.

use std::fmt;
use std::panic::RefUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

use crate::failure::{Failure, Intent};
use crate::proto::etcdserverpb::AuthenticateRequest;
use crate::proto::etcdserverpb::auth_client::AuthClient;
use crate::reason::Reason;
use crate::request::Try;

/// For this long after a rejected login, calls fail with the same error instead of logging in again. Each login costs the server a password hash.
const REFUSAL_KEPT_FOR: Duration = Duration::from_secs(1);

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

    /// Creates credentials that call `source` for the password at each login, so that they pick up a changed password. If the cluster rejects the new password, the last accepted password is tried too.
    pub fn with_password_source(
        user: impl Into<String>,
        source: impl Fn() -> String + Send + Sync + RefUnwindSafe + 'static,
    ) -> Credentials {
        Credentials { user: user.into(), password: Arc::new(source), accepted: Arc::default() }
    }

    /// Calls `Authenticate` with the current password. If that is wrong, retries with the last accepted password.
    pub(crate) async fn exchange(&self, this: Try) -> Result<Session, Status> {
        let accepted = || self.accepted.lock().expect("no panic");
        let password = (self.password)();
        let previous = accepted().clone().filter(|previous| *previous != password);
        let is_wrong = |status: &Status| {
            Failure::judge(&this.addr, status).into_error(Intent::Read).is_unauthenticated()
        };

        match (self.authenticate(this.clone(), password.clone()).await, previous) {
            (Err(status), Some(previous)) if is_wrong(&status) => {
                self.authenticate(this, previous).await
            }
            (result, _) => result.inspect(|_| *accepted() = Some(password)),
        }
    }

    async fn authenticate(&self, this: Try, password: String) -> Result<Session, Status> {
        let request = this.request(AuthenticateRequest { name: self.user.clone(), password });
        match AuthClient::new(this.channel).authenticate(request).await {
            Ok(response) => {
                let malformed = |_| Status::internal("the server's token is not valid in a header");
                let mut token: AsciiMetadataValue =
                    response.into_inner().token.parse().map_err(malformed)?;
                // Keeps the token out of HPACK's compression tables and out of `Debug` output.
                token.set_sensitive(true);
                Ok(Session { token: Some(token) })
            }
            Err(status) if Reason::of(&status) == Some(Reason::AuthNotEnabled) => {
                Ok(Session { token: None })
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
pub(crate) struct Session {
    /// `None` if access control was off.
    pub(crate) token: Option<AsciiMetadataValue>,
}

impl Session {
    /// Returns whether a call of this session failed in a way that a new login may fix.
    pub(crate) fn is_ended_by(&self, failure: &Failure) -> bool {
        // A session has no token if access control was off at the login. Once it is turned on, such calls get only the permissions of the client certificate, so a denied permission also calls for a new login.
        failure.is_refusal(Code::Unauthenticated)
            || self.token.is_none() && failure.is_refusal(Code::PermissionDenied)
    }
}

/// A user's credentials and the result of the last login, shared by all clones of a client.
pub(crate) struct Login {
    pub(crate) credentials: Credentials,
    /// Stays locked during a login, so that concurrent calls wait for that login instead of starting their own.
    state: Mutex<State>,
}

enum State {
    LoggedOut,
    LoggedIn(Arc<Session>),
    Refused { failure: Failure, until: Instant },
}

// Each change of the state is a single assignment, so a panic cannot leave it inconsistent. Without this impl, `Client` would not be `UnwindSafe`.
impl RefUnwindSafe for Login {}

impl Login {
    pub(crate) fn new(credentials: Credentials) -> Login {
        Login { credentials, state: Mutex::new(State::LoggedOut) }
    }

    /// Returns the current session, if there is one. If a login is in progress, waits for it first.
    pub(crate) async fn current(&self) -> Option<Arc<Session>> {
        match &*self.state.lock().await {
            State::LoggedIn(session) => Some(Arc::clone(session)),
            State::LoggedOut | State::Refused { .. } => None,
        }
    }

    /// Returns the current session. Runs `log_in` first if there is none, or if it is the one that the caller has found to be invalid.
    pub(crate) async fn session<F: Future<Output = Result<Session, Failure>>>(
        &self,
        ended: Option<&Arc<Session>>,
        log_in: impl FnOnce() -> F,
    ) -> Result<Arc<Session>, Failure> {
        let mut state = self.state.lock().await;
        match &*state {
            State::LoggedIn(session) if ended.is_none_or(|it| !Arc::ptr_eq(it, session)) => {
                return Ok(Arc::clone(session));
            }
            State::Refused { failure, until } if Instant::now() < *until => {
                return Err(failure.clone());
            }
            State::LoggedOut | State::LoggedIn(_) | State::Refused { .. } => {}
        }

        *state = State::LoggedOut;
        let result = log_in().await.map(Arc::new);
        *state = match &result {
            Ok(session) => State::LoggedIn(Arc::clone(session)),
            Err(failure) if failure.allows_retry(Intent::Read) => State::LoggedOut,
            Err(failure) => State::Refused {
                failure: failure.clone(),
                until: Instant::now() + REFUSAL_KEPT_FOR,
            },
        };
        result
    }
}

impl fmt::Debug for Login {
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
    fn a_wrong_password_is_known_by_the_text_of_etcd() {
        let text = "etcdserver: authentication failed, invalid user ID or password";
        let failure = Failure::judge("a:1", &Status::invalid_argument(text));
        assert!(failure.into_error(Intent::Read).is_unauthenticated());
    }

    /// Requests a session with a fake login that ends with `code`, and counts the logins in `count`.
    async fn session(
        login: &Login,
        ended: Option<&Arc<Session>>,
        code: Code,
        count: &Cell<usize>,
    ) -> Option<Arc<Session>> {
        let log_in = || async {
            count.update(|count| count + 1);
            tokio::task::yield_now().await;
            match code {
                Code::Ok => Ok(Session { token: None }),
                code => Err(Failure::judge("a:1", &status(code, None))),
            }
        };
        login.session(ended, log_in).await.ok()
    }

    fn login() -> (Login, Cell<usize>) {
        (Login::new(Credentials::new("ann", "secret")), Cell::new(0))
    }

    #[tokio::test]
    async fn concurrent_calls_share_a_login_and_its_renewal() {
        let (login, count) = login();
        let ask = |ended| session(&login, ended, Code::Ok, &count);
        let (first, _) = tokio::join!(ask(None), ask(None));
        assert_eq!(count.get(), 1);
        let (second, _) = tokio::join!(ask(first.as_ref()), ask(first.as_ref()));
        assert!(second.is_some());
        assert_eq!(count.get(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_kept_for_a_while_and_an_outage_is_not() {
        let (login, count) = login();
        assert!(session(&login, None, Code::Unavailable, &count).await.is_none());
        assert!(session(&login, None, Code::Unauthenticated, &count).await.is_none());
        assert!(session(&login, None, Code::Ok, &count).await.is_none());
        assert_eq!(count.get(), 2);
        tokio::time::advance(REFUSAL_KEPT_FOR).await;
        assert!(session(&login, None, Code::Ok, &count).await.is_some());
    }

    #[test]
    fn only_a_call_without_effect_is_sent_again_after_a_login() {
        let session = Session { token: Some(AsciiMetadataValue::from_static("token")) };
        let ends = |session: &Session, code, outcome| {
            session.is_ended_by(&Failure::judge("a:1", &status(code, outcome)))
        };
        assert!(ends(&session, Code::Unauthenticated, None));
        assert!(!ends(&session, Code::Unauthenticated, Some("unknown")));
        assert!(!ends(&session, Code::PermissionDenied, None));
        assert!(ends(&Session { token: None }, Code::PermissionDenied, None));
    }

    #[test]
    fn debug_shows_the_user_and_no_password() {
        let client = Client::new(["a:1"], Options::default()).expect("a valid address");
        let text = format!("{:?}", client.with_credentials(Credentials::new("ann", "secret")));
        assert!(text.contains("ann") && !text.contains("secret"), "{text}");
    }
}
