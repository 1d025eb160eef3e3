//! Sends a call to a member, retries it on others, and keeps the list of members current.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout_at};

use crate::client::Client;
use crate::connection::{ClusterIdentity, MemberConnection};
use crate::failure::{AttemptFailure, CallKind, Error, never_sent};
use crate::login::{LoginSession, SharedLogin};
use crate::options::Options;
use crate::pool::MEMBER_REFRESH_INTERVAL;
use crate::proto::api::GetServersResponse;
use crate::proto::api::kv_client::KvClient;
use crate::request::CallAttempt;
use crate::transfer::{AttemptTimeouts, MonitoredChannel};

/// The delay before the first retry of a call. It doubles with each retry.
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(5);
/// The longest delay between two attempts. It is short, so that the client soon notices the end of
/// an election, which takes a few hundred milliseconds.
pub(crate) const MAX_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The timeout for refreshing the member list between two attempts of a call.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);

/// The most logins within one attempt. Each change of users or roles invalidates all JWTs, and a
/// script can make several such changes in a row.
pub(crate) const MAX_LOGINS: u32 = 8;

/// The first attempt of a call, if the caller has already chosen its member or has already made it.
pub(crate) struct FirstAttempt {
    pub(crate) addr: String,
    /// The failure of the attempt, or `None` if it is still to be made, as a unary call.
    pub(crate) failure: Option<AttemptFailure>,
}

/// The origin of an attempt's address, which decides whether the server's cluster id is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AddressSource {
    /// The caller named the address, so the server may belong to any cluster.
    Caller,
    /// The pool chose the address, so the server must belong to this client's cluster.
    Pool,
}

impl Client {
    /// Makes a call with retries. Afterwards, refreshes the member list in the background if it is
    /// old.
    pub(crate) async fn call<T, F, Fut>(&self, kind: CallKind, send: F) -> Result<T, Error>
    where
        F: Fn(CallAttempt) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let result = self.call_with_retries(kind, send).await;
        // Refresh only after the call. The first response binds the client to a cluster, and an
        // earlier refresh would race with the first call for that choice.
        self.refresh_in_background();
        result
    }

    /// Runs `send` on one member after another, until it succeeds, fails in a way that must not be
    /// retried, or times out.
    pub(crate) async fn call_with_retries<T, F, Fut>(
        &self,
        kind: CallKind,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(CallAttempt) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        self.continue_call(None, kind, Instant::now() + self.pool.options().timeout, send).await
    }

    /// Runs the retry loop of a call until `deadline`. `first` is set if the first attempt already
    /// has a member, or has already failed.
    pub(crate) async fn continue_call<T, F, Fut>(
        &self,
        mut first: Option<FirstAttempt>,
        kind: CallKind,
        deadline: Instant,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(CallAttempt) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let options = self.pool.options();
        let mut limits = AttemptTimeouts { idle_timeout: self.idle_timeout(kind), deadline };
        let mut pause = INITIAL_RETRY_DELAY;
        let mut failed_at = None::<String>;
        let mut previous = None;

        loop {
            self.verify_in_background();
            let FirstAttempt { addr, failure } = first.take().unwrap_or_else(|| FirstAttempt {
                addr: self.pool.choose(kind, failed_at.as_deref()),
                failure: None,
            });
            let result = match failure {
                Some(failure) => Err(failure),
                // An invalid address is a failure too, so that it hides no earlier unknown outcome.
                None => self
                    .attempt_with_login(&addr, AddressSource::Pool, limits, &send)
                    .await
                    .unwrap_or_else(|error| Err(AttemptFailure::invalid_address(&error))),
            };
            let failure = match result {
                Ok(response) => return Ok(response),
                Err(failure) => failure.with_previous(previous),
            };

            let remaining = deadline.saturating_duration_since(Instant::now());
            if !failure.allows_retry(kind) || remaining <= pause {
                return Err(failure.into_error(kind));
            }

            // The member may only have been slow, and the others may be just as slow, so double the
            // idle timeout.
            if failure.is_timeout() {
                limits.idle_timeout = (limits.idle_timeout * 2).min(options.timeout);
            }

            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(MAX_RETRY_DELAY);
            if options.discover {
                Box::pin(self.refresh(Some(&addr), remaining.min(REFRESH_TIMEOUT))).await;
            }

            // Stop if almost no time is left. Another attempt would only time out, and hide the
            // real cause.
            if Instant::now() + pause >= deadline {
                return Err(failure.into_error(kind));
            }
            failed_at = Some(addr);
            previous = Some(failure);
        }
    }

    /// Makes the first attempt of a read, at `addr`. If it fails, [`Client::continue_call`] can
    /// continue the call with a different request.
    pub(crate) async fn first_read_attempt<T, F, Fut>(
        &self,
        addr: String,
        deadline: Instant,
        send: F,
    ) -> Result<Result<T, FirstAttempt>, Error>
    where
        F: Fn(CallAttempt) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        self.verify_in_background();
        let limits = AttemptTimeouts { idle_timeout: self.idle_timeout(CallKind::Read), deadline };
        let result = self.attempt_with_login(&addr, AddressSource::Pool, limits, send).await?;

        // Drop a failure that is not retriable, so that the call continues: the member may accept
        // the different request.
        let retriable =
            |failure: AttemptFailure| failure.allows_retry(CallKind::Read).then_some(failure);
        Ok(result.map_err(|failure| FirstAttempt { addr, failure: retriable(failure) }))
    }

    /// Returns the idle timeout for the first attempt of a call. A write gets the whole timeout,
    /// because it cannot be retried after a timeout.
    pub(crate) fn idle_timeout(&self, kind: CallKind) -> Duration {
        let Options { timeout, try_timeout, .. } = *self.pool.options();
        if kind == CallKind::Write { timeout } else { try_timeout.min(timeout) }
    }

    /// Makes a single attempt at `endpoint`, without retries and without a check of its cluster id.
    pub(crate) async fn call_one<T, F, Fut>(
        &self,
        endpoint: &str,
        kind: CallKind,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(CallAttempt) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let limits = AttemptTimeouts::until(Instant::now() + self.pool.options().timeout);
        let result = self.attempt_with_login(endpoint, AddressSource::Caller, limits, send);
        result.await?.map_err(|failure| failure.into_error(kind))
    }

    /// Makes a single attempt of a read at an address of the pool. Fails if the server there
    /// belongs to another cluster.
    pub(crate) async fn read_at<T, F, Fut>(
        &self,
        addr: &str,
        limits: AttemptTimeouts,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(CallAttempt) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let result = self.attempt_with_login(addr, AddressSource::Pool, limits, send);
        result.await?.map_err(|failure| failure.into_error(CallKind::Read))
    }

    /// Makes one attempt with the user's token. If the member rejects the token, logs in again and
    /// repeats the attempt.
    ///
    /// The time for logins counts towards the deadline, but not towards the idle timeout. The outer
    /// error means that `addr` is not a valid address.
    async fn attempt_with_login<T, F, Fut>(
        &self,
        addr: &str,
        source: AddressSource,
        limits: AttemptTimeouts,
        send: F,
    ) -> Result<Result<T, AttemptFailure>, Error>
    where
        F: Fn(CallAttempt) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let mut invalid_session = None;
        let mut logins = 0;
        loop {
            let session = match &self.login {
                Some(login) => {
                    match self
                        .session(login, invalid_session.as_ref(), addr, source, limits.deadline)
                        .await
                    {
                        Ok(session) => Some(session),
                        Err(failure) => return Ok(Err(failure.not_done())),
                    }
                }
                None => None,
            };

            let token = session.as_ref().and_then(|session| session.token.clone());
            let as_user = |attempt| send(CallAttempt { token: token.clone(), ..attempt });
            match (self.attempt_once(addr, source, limits, as_user).await?, session) {
                (Err(failure), Some(used_session))
                    if used_session.is_invalidated_by(&failure)
                        && (logins == 0 || failure.is_outdated_token() && logins < MAX_LOGINS) =>
                {
                    invalid_session = Some(used_session);
                    logins += 1;
                }
                (result, _) => return Ok(result),
            }
        }
    }

    /// Returns a login session other than `invalid_session`, the one whose token was rejected. Logs
    /// in at `addr` if needed.
    async fn session(
        &self,
        login: &SharedLogin,
        invalid_session: Option<&Arc<LoginSession>>,
        addr: &str,
        source: AddressSource,
        deadline: Instant,
    ) -> Result<Arc<LoginSession>, AttemptFailure> {
        // The deadline of a page request can be later than the timeout, but a login must not take
        // that long.
        let deadline = deadline.min(Instant::now() + self.pool.options().timeout);

        // Boxes this rare step, so that it does not enlarge the future of every call.
        let log_in = || {
            Box::pin(async {
                // Hashing a password is slow by design, so the login gets half of the remaining
                // time. The other half is left for other members.
                let remaining = deadline.saturating_duration_since(Instant::now());
                let budget = (remaining / 2).max(self.pool.options().try_timeout).min(remaining);
                let limits = AttemptTimeouts::until(Instant::now() + budget);
                let exchange = |attempt| login.credentials.exchange_for_token(attempt);
                let result = self.attempt_once(addr, source, limits, exchange).await;
                result.unwrap_or_else(|error| Err(AttemptFailure::invalid_address(&error)))
            })
        };

        let session = timeout_at(deadline, login.session(invalid_session, log_in)).await;
        session.unwrap_or_else(|_elapsed| Err(AttemptFailure::timed_out(addr)))
    }

    /// Makes one attempt, after connecting and checking the cluster id if needed. The outer error
    /// means that `addr` is not a valid address.
    async fn attempt_once<T, F, Fut>(
        &self,
        addr: &str,
        source: AddressSource,
        limits: AttemptTimeouts,
        send: F,
    ) -> Result<Result<T, AttemptFailure>, Error>
    where
        F: Fn(CallAttempt) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let failure = loop {
            let connection = self.pool.connection(addr)?;
            if let Err(failure) = self.identify(addr, &connection, limits).await {
                break failure;
            }
            if source == AddressSource::Pool && !self.pool.admit(addr, &connection) {
                self.poll_clusters_in_background();
                break AttemptFailure::foreign_cluster(addr);
            }

            let channel = MonitoredChannel::new(connection.channel.clone());
            let transfer = channel.transfer.clone();
            let attempt = CallAttempt {
                addr: addr.to_owned(),
                channel,
                cluster: connection.cluster().map(str::to_owned),
                deadline: limits.deadline,
                token: None,
            };

            let failure = match transfer.with_timeouts(limits, send(attempt)).await {
                Some(Ok(response)) => return Ok(Ok(response)),
                // The connection had closed before the request was sent. Repeat on the new
                // connection that the pool creates.
                Some(Err(status)) if connection.is_closed() && never_sent(&status) => continue,
                Some(Err(status)) if !is_cancelled_at_deadline(&status, limits.deadline) => {
                    AttemptFailure::from_status(addr, &status)
                }
                Some(Err(_)) | None => AttemptFailure::timed_out(addr),
            };
            break match transfer.explain_timeout(addr, self.idle_timeout(CallKind::Read)) {
                Some(message) if failure.is_timeout() => failure.with_message(message),
                _ => failure,
            };
        };

        if failure.connection_lost {
            self.pool.start_cool_down(addr);
        }
        Ok(Err(failure))
    }

    /// Opens the connection and requests its cluster id, unless the id is already known.
    async fn identify(
        &self,
        addr: &str,
        connection: &MemberConnection,
        limits: AttemptTimeouts,
    ) -> Result<(), AttemptFailure> {
        if connection.cluster().is_some() {
            return Ok(());
        }
        let has_tls = self.pool.options().tls.is_some();
        // Boxes this rare step, so that it does not enlarge the future of every call.
        match timeout_at(limits.end(Instant::now()), Box::pin(connection.identify())).await {
            Ok(result) => {
                result.map_err(|status| AttemptFailure::cannot_connect(addr, &status, has_tls))
            }
            Err(_elapsed) => Err(AttemptFailure::timed_out(addr).not_done()),
        }
    }

    /// Requests the cluster id at a discovered address. If that fails, the address stays
    /// unverified, and the pool does not choose it.
    pub(crate) async fn verify(&self, addr: &str) {
        if let Ok(connection) = self.pool.connection(addr) {
            self.cluster_at(addr, connection).await;
        }
    }

    async fn cluster_at(
        &self,
        addr: &str,
        connection: MemberConnection,
    ) -> Option<ClusterIdentity> {
        let options = self.pool.options();
        let limit =
            options.connect_timeout.saturating_add(options.try_timeout).min(options.timeout);
        self.identify(addr, &connection, AttemptTimeouts::until(Instant::now() + limit))
            .await
            .ok()?;
        connection.cluster_identity().cloned()
    }

    /// Requests the cluster id at all known addresses on new connections, to find out whether a
    /// restore has replaced the cluster.
    fn poll_clusters_in_background(&self) {
        let Some(addrs) = self.pool.claim_cluster_poll() else { return };
        let request_identity = |addr: String| {
            let client = self.clone();
            async move {
                let connection =
                    MemberConnection::new(&addr, client.pool.options(), client.pool.tls.as_ref())
                        .ok()?;
                client.cluster_at(&addr, connection).await.map(|cluster| (addr, cluster))
            }
        };
        let mut tasks = addrs.into_iter().map(request_identity).collect::<JoinSet<_>>();
        let client = self.clone();
        tokio::spawn(async move {
            let mut clusters = BTreeMap::new();
            while let Some(joined) = tasks.join_next().await {
                clusters.extend(joined.ok().flatten());
            }
            client.pool.end_cluster_poll(&clusters);
        });
    }

    /// Checks the cluster id of each discovered address that needs it, each in its own task.
    pub(crate) fn verify_in_background(&self) -> Vec<JoinHandle<()>> {
        let spawn = |addr: String| {
            let client = self.clone();
            tokio::spawn(async move {
                client.verify(&addr).await;
                client.pool.end_verification(&addr);
            })
        };
        self.pool.claim_unverified().into_iter().map(spawn).collect()
    }

    /// Calls `GetServers`, and stores the members in the pool. In the result, `servers` also
    /// includes the `unconfirmed` members, which have no address.
    pub(crate) async fn fetch_members(
        &self,
        attempt: CallAttempt,
    ) -> Result<GetServersResponse, tonic::Status> {
        let request = attempt.request(());
        let mut response = KvClient::new(attempt.channel).get_servers(request).await?.into_inner();
        if let Some(cluster) = &attempt.cluster {
            self.pool.update_members(
                &attempt.addr,
                cluster,
                &response.servers,
                &response.non_voters,
            );
        }
        response.servers.append(&mut response.unconfirmed);
        Ok(response)
    }

    /// Asks any member but `failed` for the list of members. Ignores a failure: the call that needs
    /// the list continues with the known members and reports its own error.
    async fn refresh(&self, failed: Option<&str>, budget: Duration) {
        let addr = self.pool.peek(CallKind::Read, failed);
        let limits = AttemptTimeouts::until(Instant::now() + budget);
        let _ = self
            .attempt_once(&addr, AddressSource::Pool, limits, |attempt| self.fetch_members(attempt))
            .await;
    }

    /// Refreshes the member list periodically. A long-lived stream needs that, because all members
    /// may be replaced while it runs. Never returns.
    pub(crate) async fn keep_members_current(&self) {
        loop {
            tokio::time::sleep(MEMBER_REFRESH_INTERVAL).await;
            self.verify_in_background();
            self.refresh_in_background();
        }
    }

    /// Refreshes the list of members in the background if it is old. No call waits for it.
    pub(crate) fn refresh_in_background(&self) {
        if self.pool.claim_refresh() {
            let client = self.clone();
            let Options { timeout, try_timeout, .. } = *self.pool.options();
            tokio::spawn(async move { client.refresh(None, try_timeout.min(timeout)).await });
        }
    }
}

/// Returns whether `status` is a cancellation caused by the request's deadline, which counts as a
/// timeout. tonic and the server each have a timer for that deadline, and either can fire before
/// the client's own.
fn is_cancelled_at_deadline(status: &tonic::Status, deadline: Instant) -> bool {
    status.code() == tonic::Code::Cancelled && Instant::now() >= deadline
}
