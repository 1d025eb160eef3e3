//! Sends a call to a member, retries it on others, and keeps the list of members current.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, timeout_at};

use crate::client::Client;
use crate::connection::{Connection, Lineage};
use crate::failure::{Error, Failure, Intent, never_sent};
use crate::login::{Login, Session};
use crate::options::Options;
use crate::pool::MEMBERS_FRESH_FOR;
use crate::proto::api::GetServersResponse;
use crate::proto::api::kv_client::KvClient;
use crate::request::Try;
use crate::transfer::{Channel, TimeLimits};

/// The delay before the first retry of a call. It doubles with each retry.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
/// The longest delay between two attempts. It is short, so that the client soon notices the end of an election, which takes a few hundred milliseconds.
pub(crate) const LONGEST_PAUSE: Duration = Duration::from_millis(100);
/// The timeout for refreshing the member list between two attempts of a call.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);

/// The most logins within one attempt. Each change of users or roles invalidates all JWTs, and a script can make several such changes in a row.
pub(crate) const MAX_LOGINS: u32 = 8;

/// The first attempt of a call, if the caller has already chosen its member or has already made it.
pub(crate) struct FirstTry {
    pub(crate) addr: String,
    /// The failure of the attempt, or `None` if it is still to be made, as a unary call.
    pub(crate) failure: Option<Failure>,
}

/// Who chose the address of an attempt. That determines whether the server's cluster id is checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Target {
    /// The caller named the address, so the server may belong to any cluster.
    Named,
    /// The pool chose the address, so the server must belong to this client's cluster.
    Chosen,
}

impl Client {
    /// Makes a call with retries. Afterwards, refreshes the member list in the background if it is old.
    pub(crate) async fn call<T, F, Fut>(&self, intent: Intent, send: F) -> Result<T, Error>
    where
        F: Fn(Try) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let result = self.try_until_answered(intent, send).await;
        // Refresh only after the call. The first response binds the client to a cluster, and an earlier refresh would race with the first call for that choice.
        self.refresh_in_background();
        result
    }

    /// Runs `send` on one member after another, until it succeeds, fails in a way that must not be retried, or times out.
    pub(crate) async fn try_until_answered<T, F, Fut>(
        &self,
        intent: Intent,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(Try) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        self.try_from(None, intent, Instant::now() + self.pool.options().timeout, send).await
    }

    /// Runs the retry loop of a call until `deadline`. `first` is set if the first attempt already has a member, or has already failed.
    pub(crate) async fn try_from<T, F, Fut>(
        &self,
        mut first: Option<FirstTry>,
        intent: Intent,
        deadline: Instant,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(Try) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let options = self.pool.options();
        let mut limits = TimeLimits { silence: self.try_limit(intent), deadline };
        let mut pause = FIRST_PAUSE;
        let mut failed_at = None::<String>;
        let mut previous = None;

        loop {
            self.verify_in_background();
            let FirstTry { addr, failure } = first.take().unwrap_or_else(|| FirstTry {
                addr: self.pool.choose(intent, failed_at.as_deref()),
                failure: None,
            });
            let tried = match failure {
                Some(failure) => Err(failure),
                None => self.try_as_user(&addr, Target::Chosen, limits, &send).await?,
            };
            let failure = match tried {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure.after(previous),
            };

            let remaining = deadline.saturating_duration_since(Instant::now());
            if !failure.allows_retry(intent) || remaining <= pause {
                return Err(failure.into_error(intent));
            }

            // The member may only have been slow, and the others may be just as slow, so double the idle timeout.
            if failure.is_timeout() {
                limits.silence = (limits.silence * 2).min(options.timeout);
            }

            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
            if options.discover {
                Box::pin(self.refresh(Some(&addr), remaining.min(REFRESH_TIMEOUT))).await;
            }

            // Stop if almost no time is left. Another attempt would only time out, and hide the real cause.
            if Instant::now() + pause >= deadline {
                return Err(failure.into_error(intent));
            }
            failed_at = Some(addr);
            previous = Some(failure);
        }
    }

    /// Makes the first attempt of a read, at `addr`. If it fails, [`Client::try_from`] can continue the call with a different request.
    pub(crate) async fn try_first<T, F, Fut>(
        &self,
        addr: String,
        deadline: Instant,
        send: F,
    ) -> Result<Result<T, FirstTry>, Error>
    where
        F: Fn(Try) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        self.verify_in_background();
        let limits = TimeLimits { silence: self.try_limit(Intent::Read), deadline };
        let tried = self.try_as_user(&addr, Target::Chosen, limits, send).await?;

        // Drop a failure that is not retriable, so that the call continues: the member may accept the different request.
        let retriable = |failure: Failure| failure.allows_retry(Intent::Read).then_some(failure);
        Ok(tried.map_err(|failure| FirstTry { addr, failure: retriable(failure) }))
    }

    /// Returns the idle timeout for the first attempt of a call. A write gets the whole timeout, because it cannot be retried after a timeout.
    pub(crate) fn try_limit(&self, intent: Intent) -> Duration {
        let Options { timeout, try_timeout, .. } = *self.pool.options();
        if intent == Intent::Write { timeout } else { try_timeout.min(timeout) }
    }

    /// Makes a single attempt at `endpoint`, without retries and without a check of its cluster id.
    pub(crate) async fn call_one<T, F, Fut>(
        &self,
        endpoint: &str,
        intent: Intent,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(Try) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let limits = TimeLimits::until(Instant::now() + self.pool.options().timeout);
        let tried = self.try_as_user(endpoint, Target::Named, limits, send);
        tried.await?.map_err(|failure| failure.into_error(intent))
    }

    /// Makes a single attempt of a read at an address of the pool. Fails if the server there belongs to another cluster.
    pub(crate) async fn try_at<T, F, Fut>(
        &self,
        addr: &str,
        limits: TimeLimits,
        send: F,
    ) -> Result<T, Error>
    where
        F: Fn(Try) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let tried = self.try_as_user(addr, Target::Chosen, limits, send);
        tried.await?.map_err(|failure| failure.into_error(Intent::Read))
    }

    /// Makes one attempt with the user's token. If the member rejects the token, logs in again and repeats the attempt.
    ///
    /// The time for logins counts towards the deadline, but not towards the idle timeout. The outer error means that `addr` is not a valid address.
    async fn try_as_user<T, F, Fut>(
        &self,
        addr: &str,
        target: Target,
        limits: TimeLimits,
        send: F,
    ) -> Result<Result<T, Failure>, Error>
    where
        F: Fn(Try) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let mut ended = None;
        let mut logins = 0;
        loop {
            let session = match &self.login {
                Some(login) => {
                    match self.session(login, ended.as_ref(), addr, target, limits.deadline).await {
                        Ok(session) => Some(session),
                        Err(failure) => return Ok(Err(failure.not_done())),
                    }
                }
                None => None,
            };

            let token = session.as_ref().and_then(|session| session.token.clone());
            let as_user = |this| send(Try { token: token.clone(), ..this });
            match (self.try_once(addr, target, limits, as_user).await?, session) {
                (Err(failure), Some(it))
                    if it.is_ended_by(&failure)
                        && (logins == 0 || failure.is_outdated_token() && logins < MAX_LOGINS) =>
                {
                    ended = Some(it);
                    logins = logins + 1;
                }
                (answer, _) => return Ok(answer),
            }
        }
    }

    /// Returns a login session other than `ended`, the one whose token was rejected. Logs in at `addr` if needed.
    async fn session(
        &self,
        login: &Login,
        ended: Option<&Arc<Session>>,
        addr: &str,
        target: Target,
        deadline: Instant,
    ) -> Result<Arc<Session>, Failure> {
        // The deadline of a page request can be later than the timeout, but a login must not take that long.
        let deadline = deadline.min(Instant::now() + self.pool.options().timeout);

        // Boxes this rare step, so that it does not enlarge the future of every call.
        let log_in = || {
            Box::pin(async {
                // Hashing a password is slow by design, so the login gets half of the remaining time. The other half is left for other members.
                let remaining = deadline.saturating_duration_since(Instant::now());
                let budget = (remaining / 2).max(self.pool.options().try_timeout).min(remaining);
                let limits = TimeLimits::until(Instant::now() + budget);
                let exchange = |this| login.credentials.exchange(this);
                let answer = self.try_once(addr, target, limits, exchange).await;
                answer.unwrap_or_else(|error| Err(Failure::invalid(&error)))
            })
        };

        let session = timeout_at(deadline, login.session(ended, log_in)).await;
        session.unwrap_or_else(|_elapsed| Err(Failure::timed_out(addr)))
    }

    /// Makes one attempt, after connecting and checking the cluster id if needed. The outer error means that `addr` is not a valid address.
    async fn try_once<T, F, Fut>(
        &self,
        addr: &str,
        target: Target,
        limits: TimeLimits,
        send: F,
    ) -> Result<Result<T, Failure>, Error>
    where
        F: Fn(Try) -> Fut,
        Fut: Future<Output = Result<T, tonic::Status>>,
    {
        let failure = loop {
            let connection = self.pool.connection(addr)?;
            if let Err(failure) = self.identify(addr, &connection, limits).await {
                break failure;
            }
            if target == Target::Chosen && !self.pool.admit(addr, &connection) {
                self.survey_in_background();
                break Failure::foreign(addr);
            }

            let channel = Channel::new(connection.channel.clone());
            let transfer = channel.transfer.clone();
            let this = Try {
                addr: addr.to_owned(),
                channel,
                cluster: connection.cluster().map(str::to_owned),
                deadline: limits.deadline,
                token: None,
            };

            let failure = match transfer.within(limits, send(this)).await {
                Some(Ok(answer)) => return Ok(Ok(answer)),
                // The connection had closed before the request was sent. Repeat on the new connection that the pool creates.
                Some(Err(status)) if connection.is_closed() && never_sent(&status) => continue,
                Some(Err(status)) if !is_expiry(&status, limits.deadline) => {
                    Failure::judge(addr, &status)
                }
                Some(Err(_)) | None => Failure::timed_out(addr),
            };
            break match transfer.explain_timeout(addr, self.try_limit(Intent::Read)) {
                Some(message) if failure.is_timeout() => failure.with_message(message),
                _ => failure,
            };
        };

        if failure.connection_lost {
            self.pool.cool(addr);
        }
        Ok(Err(failure))
    }

    /// Opens the connection and requests its cluster id, unless the id is already known.
    async fn identify(
        &self,
        addr: &str,
        connection: &Connection,
        limits: TimeLimits,
    ) -> Result<(), Failure> {
        if connection.cluster().is_some() {
            return Ok(());
        }
        let has_tls = self.pool.options().tls.is_some();
        // Boxes this rare step, so that it does not enlarge the future of every call.
        match timeout_at(limits.end(Instant::now()), Box::pin(connection.identify())).await {
            Ok(answer) => answer.map_err(|status| Failure::cannot_connect(addr, &status, has_tls)),
            Err(_elapsed) => Err(Failure::timed_out(addr).not_done()),
        }
    }

    /// Requests the cluster id at a discovered address. If that fails, the address stays unverified, and the pool does not choose it.
    pub(crate) async fn verify(&self, addr: &str) {
        if let Ok(connection) = self.pool.connection(addr) {
            self.cluster_at(addr, connection).await;
        }
    }

    async fn cluster_at(&self, addr: &str, connection: Connection) -> Option<Lineage> {
        let options = self.pool.options();
        let limit =
            options.connect_timeout.saturating_add(options.try_timeout).min(options.timeout);
        self.identify(addr, &connection, TimeLimits::until(Instant::now() + limit)).await.ok()?;
        connection.lineage().cloned()
    }

    /// Requests the cluster id at all known addresses on new connections, to find out whether a restore has replaced the cluster.
    fn survey_in_background(&self) {
        let Some(addrs) = self.pool.claim_survey() else { return };
        let ask = |addr: String| {
            let client = self.clone();
            async move {
                let connection =
                    Connection::new(&addr, client.pool.options(), client.pool.tls.as_ref()).ok()?;
                client.cluster_at(&addr, connection).await.map(|cluster| (addr, cluster))
            }
        };
        let mut asked = addrs.into_iter().map(ask).collect::<JoinSet<_>>();
        let client = self.clone();
        tokio::spawn(async move {
            let mut clusters = BTreeMap::new();
            while let Some(answer) = asked.join_next().await {
                clusters.extend(answer.ok().flatten());
            }
            client.pool.end_survey(&clusters);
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

    /// Calls `GetServers`, and stores the members in the pool. In the result, `servers` also includes the `unconfirmed` members, which have no address.
    pub(crate) async fn learn_members(
        &self,
        this: Try,
    ) -> Result<GetServersResponse, tonic::Status> {
        let request = this.request(());
        let mut response = KvClient::new(this.channel).get_servers(request).await?.into_inner();
        if let Some(cluster) = &this.cluster {
            self.pool.learn(&this.addr, cluster, &response.servers, &response.non_voters);
        }
        response.servers.append(&mut response.unconfirmed);
        Ok(response)
    }

    /// Asks any member but `failed` for the list of members. Ignores a failure: the call that needs
    /// the list continues with the known members and reports its own error.
    async fn refresh(&self, failed: Option<&str>, budget: Duration) {
        let addr = self.pool.peek(Intent::Read, failed);
        let limits = TimeLimits::until(Instant::now() + budget);
        let _ = self.try_once(&addr, Target::Chosen, limits, |this| self.learn_members(this)).await;
    }

    /// Refreshes the member list periodically. A long-lived stream needs that, because all members may be replaced while it runs. Never returns.
    pub(crate) async fn keep_members_current(&self) {
        loop {
            tokio::time::sleep(MEMBERS_FRESH_FOR).await;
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

/// Returns whether `status` is a cancellation caused by the request's deadline, which counts as a timeout. tonic and the server each have a timer for that deadline, and either can fire before the client's own.
fn is_expiry(status: &tonic::Status, deadline: Instant) -> bool {
    status.code() == tonic::Code::Cancelled && Instant::now() >= deadline
}
