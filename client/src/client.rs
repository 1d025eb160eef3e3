//! The `Client` type: its constructors, the calls for single keys, and the calls that administer a
//! mökv cluster.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use tonic::transport::ClientTlsConfig;

use crate::connection::{SharedCertVerifier, TlsSource};
use crate::failure::{CallKind, Error, MissingResource};
use crate::list::{List, MessageStream};
use crate::login::{Credentials, SharedLogin};
use crate::options::Options;
use crate::pool::MemberPool;
use crate::proto::api::{DeleteRequest, GetRequest, Server, SetRequest};
use crate::proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use crate::proto::health::HealthCheckRequest;
use crate::proto::health::health_check_response::ServingStatus;
use crate::proto::health::health_client::HealthClient;
use crate::proto::mvccpb::KeyValue;
use crate::proto::v1::admin_client::AdminClient;
use crate::proto::v1::{
    BrowseRequest, BrowseResponse, FinishUpgradeRequest, LeaveRequest, MemberProgress,
    ProgressRequest, RemoveRequest, StatusRequest, StatusResponse, TopRequest, TopResponse,
    TransferLeadershipRequest,
};
use crate::request::{CallAttempt, native_kv_client};
use crate::transfer::AttemptTimeouts;

/// The longest value that can be written, in bytes.
pub const MAX_VALUE_BYTES: usize = 1 << 20;

/// A client of a cluster. Clones share its connections. It is cheap to clone, also across tasks.
#[derive(Clone, Debug)]
pub struct Client {
    pub(crate) pool: Arc<MemberPool>,
    pub(crate) login: Option<Arc<SharedLogin>>,
    has_specific_errors: bool,
    pub(crate) uses_pipelining: bool,
    /// Set once a member has responded that it does not implement `api.KV`. From then on, the calls
    /// for single keys use etcd's API.
    pub(crate) lacks_native_api: Arc<AtomicBool>,
}

/// The result of a delete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Deleted {
    /// The revision of the delete, or the store's current revision if the key had no value.
    pub revision: u64,
    /// True if the key had a value before.
    pub had_value: bool,
}

/// The result of a get.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The value.
    pub value: Bytes,
    /// The revision of the write that set the value.
    pub revision: u64,
}

impl From<KeyValue> for Value {
    fn from(pair: KeyValue) -> Value {
        Value { revision: pair.revision(), value: pair.value }
    }
}

impl Client {
    /// Creates a client of the cluster that `endpoints` (`host:port`) belong to. Does no I/O before
    /// the first call. Must be called within a tokio runtime.
    pub fn new<I, S>(endpoints: I, options: Options) -> Result<Client, Error>
    where
        I: IntoIterator<Item = S>,
        S: Into<String>,
    {
        let endpoints = endpoints.into_iter().map(Into::into).collect();
        MemberPool::new(endpoints, options).map(Client::from_pool)
    }

    fn from_pool(pool: MemberPool) -> Client {
        Client {
            pool: Arc::new(pool),
            login: None,
            has_specific_errors: false,
            uses_pipelining: true,
            lacks_native_api: Arc::default(),
        }
    }

    /// Creates a client as [`Client::new`] does, but checks the certificates of servers with
    /// `verifier`. [`Options::tls`] must be set, and must not contain a CA.
    ///
    /// # Errors
    /// Those of [`Client::new`], and [`Error::Invalid`] when [`Options::tls`] is not set.
    pub fn with_verifier(
        endpoints: Vec<String>,
        options: Options,
        verifier: Arc<dyn rustls::client::danger::ServerCertVerifier>,
    ) -> Result<Client, Error> {
        let Some(tls) = options.tls.clone() else {
            let message = "a verifier needs the option tls; for plaintext, use Client::new";
            return Err(Error::Invalid { message: message.to_owned() });
        };
        Client::with_tls_source(endpoints, options, move || {
            (tls.clone(), Some(Arc::clone(&verifier)))
        })
    }

    /// Creates a client as [`Client::new`] does, but calls `source` for the TLS configuration of
    /// each new connection, so that it picks up renewed certificates.
    ///
    /// `source` replaces [`Options::tls`], and may also return a [verifier](Client::with_verifier).
    /// It must return quickly, and must not use the client.
    ///
    /// # Errors
    /// As for [`Client::new`].
    pub fn with_tls_source(
        endpoints: Vec<String>,
        options: Options,
        source: impl Fn() -> (ClientTlsConfig, Option<SharedCertVerifier>) + Send + Sync + 'static,
    ) -> Result<Client, Error> {
        let options = Options { tls: Some(ClientTlsConfig::new()), ..options };
        let mut pool = MemberPool::new(endpoints, options)?;
        pool.tls = Some(TlsSource(Box::new(source)));
        Ok(Client::from_pool(pool))
    }

    /// Creates a client as [`Client::new`] does, and discovers the members of the cluster.
    ///
    /// The client binds to the first cluster that responds, and skips endpoints that belong to
    /// another cluster. Otherwise a reused address could send writes to the wrong cluster.
    ///
    /// After a restore, the client switches to the new cluster once all endpoints belong to it, and
    /// no known member responds for the old cluster. After a recovery from a lost majority, one
    /// endpoint is enough, because the recovered cluster reports the id of the cluster that it
    /// replaces.
    ///
    /// # Errors
    /// Those of [`Client::new`], and when no endpoint responded within [`Options::timeout`].
    pub async fn connect<I, S>(endpoints: I, options: Options) -> Result<Client, Error>
    where
        I: IntoIterator<Item = S>,
        S: Into<String>,
    {
        let client = Client::new(endpoints, options)?;
        client.servers().await?;
        let verifications = client.verify_in_background();
        let verified = async {
            for verification in verifications {
                let _ = verification.await;
            }
        };
        // Waits briefly for the cluster ids of the discovered members. A member gets no calls until
        // its id is verified, so a timeout only sends its calls to other members.
        let _ = tokio::time::timeout(client.pool.options().connect_timeout, verified).await;
        Ok(client)
    }

    /// Returns a client that shares these connections, and makes its calls as a user. Does no I/O.
    ///
    /// The first call logs in, which may take half of [`Options::timeout`]. When a member rejects
    /// the token, the client logs in again and repeats the call once. Watches, lease renewals and
    /// locks continue across such a login.
    ///
    /// Each login costs the member a password hash. So for one second after a rejected login, calls
    /// fail with [`Error::is_unauthenticated`] without another login attempt.
    ///
    /// While access control is off, calls need no token and any password works.
    /// [`Client::servers`], [`Client::status`] and [`Client::health`] never need a user.
    #[must_use]
    pub fn with_credentials(&self, credentials: Credentials) -> Client {
        Client { login: Some(Arc::new(SharedLogin::new(credentials))), ..self.clone() }
    }

    /// Returns a client that shares these connections, and returns [`Error::NotFound`] only for a
    /// key. For a missing lease, lock or member it returns an [`Error::Other`] whose message names
    /// it. [`Error::is_not_found`] is true for both.
    #[must_use]
    pub fn with_specific_errors(&self) -> Client {
        Client { has_specific_errors: true, ..self.clone() }
    }

    /// Returns a client that shares these connections, but sends each call on its own gRPC stream.
    /// Use it behind a proxy that balances or inspects individual calls.
    ///
    /// By default, concurrent calls of up to 2 KiB for single keys share one stream, a pipeline,
    /// which takes a fraction of the CPU time. A call is unary if no other call is in flight, if it
    /// is a retry, or if it goes to etcd or through a proxy that does not carry the stream.
    #[must_use]
    pub fn without_pipelining(&self) -> Client {
        Client { uses_pipelining: false, ..self.clone() }
    }

    /// Returns the error for a missing lease, lock or member. Its form depends on
    /// [`Client::with_specific_errors`].
    pub(crate) fn not_found(&self, missing: MissingResource<'_>) -> Error {
        match self.has_specific_errors {
            true => Error::Other { code: "NOT_FOUND".to_owned(), message: missing.to_string() },
            false => Error::NotFound,
        }
    }

    /// Returns a function for `map_err` that attributes a "not found" error to `missing`, and
    /// leaves other errors unchanged.
    pub(crate) fn map_not_found(&self, missing: MissingResource<'_>) -> impl Fn(Error) -> Error {
        move |error| if error.is_not_found() { self.not_found(missing) } else { error }
    }

    /// Logs in now instead of at the first call, unless the client has done so or has no
    /// credentials.
    ///
    /// # Errors
    /// When the name or the password is wrong ([`Error::is_unauthenticated`]), or no member
    /// responded in time.
    pub async fn log_in(&self) -> Result<(), Error> {
        if self.login.is_none() {
            return Ok(());
        }
        self.call(CallKind::Read, |_| async { Ok(()) }).await
    }

    /// Returns a client without credentials, for the calls that need no user. Such a call may reach
    /// a server of another cluster, which must not receive the password.
    fn anonymous(&self) -> Client {
        Client { login: None, ..self.clone() }
    }

    /// Reads one key linearizably: the result reflects every write acknowledged before the call.
    ///
    /// # Errors
    /// [`Error::NotFound`] when the key has no value.
    pub async fn get(&self, key: impl Into<String>) -> Result<Value, Error> {
        self.read_key(GetRequest { key: key.into(), stale: false }).await
    }

    /// Reads one key from the local state of any member, which may be arbitrarily stale. Needs no
    /// leader and no quorum.
    ///
    /// # Errors
    /// [`Error::NotFound`] when the key has no value on that member.
    pub async fn get_stale(&self, key: impl Into<String>) -> Result<Value, Error> {
        self.read_key(GetRequest { key: key.into(), stale: true }).await
    }

    /// Writes one key and returns the write's revision.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when the write may have happened. Any other error means it did
    /// not.
    pub async fn set(&self, key: impl Into<String>, value: impl Into<Bytes>) -> Result<u64, Error> {
        let request = SetRequest { key: key.into(), value: value.into() };
        if request.value.len() > MAX_VALUE_BYTES {
            let message = format!("the value is longer than {MAX_VALUE_BYTES} bytes");
            return Err(Error::Invalid { message });
        }
        if let Some(reply) = self.send_native(CallKind::Write, &request).await? {
            return Ok(reply.revision);
        }

        let reply = Box::pin(self.send_put(PutRequest::new(request.key, request.value))).await?;
        Ok(reply.header.unwrap_or_default().revision.cast_unsigned())
    }

    /// Removes one key. Removing a missing key succeeds, and changes nothing.
    ///
    /// # Errors
    /// [`Error::OutcomeUnknown`] when the write may have happened. Any other error means it did
    /// not.
    pub async fn delete(&self, key: impl Into<String>) -> Result<Deleted, Error> {
        let request = DeleteRequest { key: key.into() };
        if let Some(reply) = self.send_native(CallKind::Write, &request).await? {
            return Ok(Deleted { revision: reply.revision, had_value: reply.deleted });
        }

        let txn = TxnRequest::new().then(DeleteRangeRequest::new(request.key));
        let reply = Box::pin(self.txn(txn)).await?;
        Ok(Deleted { revision: reply.revision(), had_value: reply.deleted() > 0 })
    }

    /// Reads all keys as they were at one position of the log.
    ///
    /// # Errors
    /// When no member began to respond in time. etcd lacks this call; [`Client::pages`] works there
    /// too.
    pub async fn list(&self) -> Result<List, Error> {
        let open = |attempt: CallAttempt| async move {
            let request = attempt.stream_request(());
            let stream =
                native_kv_client(attempt.channel.clone()).list(request).await?.into_inner();
            MessageStream::start(attempt, self.pool.options(), stream).await
        };
        Ok(List(self.call(CallKind::Read, open).await?))
    }

    /// Returns the members of the cluster, as the responding member sees them.
    ///
    /// A member that runs at a new address may be a copy of another member's data directory. In its
    /// response, the members that it has not reached yet have an empty `rpc_addr`.
    ///
    /// # Errors
    /// When no member responded in time.
    pub async fn servers(&self) -> Result<Vec<Server>, Error> {
        let (servers, non_voters) = self.servers_and_non_voters().await?;
        Ok([servers, non_voters].concat())
    }

    /// Returns the members as [`Client::servers`] does, but in two lists. The second list has the
    /// members with the setting `non-voter`, and the first has all others.
    ///
    /// # Errors
    /// When no member responded in time.
    pub async fn servers_and_non_voters(&self) -> Result<(Vec<Server>, Vec<Server>), Error> {
        let client = self.anonymous();
        let learn = |attempt| self.fetch_members(attempt);
        let mut response = client.call_with_retries(CallKind::Read, learn).await?;

        // A server that has not joined a cluster yet returns an empty list, so ask the other
        // endpoints until one returns members.
        let mut others = self.pool.addresses().into_iter();
        while let Some(addr) = response.servers.is_empty().then(|| others.next()).flatten() {
            let deadline = tokio::time::Instant::now() + self.pool.options().try_timeout;
            response = client
                .read_at(&addr, AttemptTimeouts::until(deadline), learn)
                .await
                .unwrap_or_default();
        }

        response.servers.retain(|server| !response.non_voters.contains(server));
        Ok((response.servers, response.non_voters))
    }

    /// Returns the replication progress of each member, as the leader sees it.
    ///
    /// # Errors
    /// When no leader responded in time.
    pub async fn progress(&self) -> Result<Vec<MemberProgress>, Error> {
        self.call(CallKind::Read, |attempt| async move {
            let request = attempt.request(ProgressRequest {});
            Ok(AdminClient::new(attempt.channel).progress(request).await?.into_inner().members)
        })
        .await
    }

    /// Returns the clients and keys with the most load on all members, and the watches that are
    /// furthest behind. Members collect these statistics only while clients keep requesting them,
    /// so call it about once a second.
    ///
    /// # Errors
    /// When no member responded in time, or the user lacks the role `root`. [`Error::Invalid`] when
    /// the server lacks this call.
    pub async fn top(&self) -> Result<TopResponse, Error> {
        self.call(CallKind::Read, |attempt| async move {
            let request = attempt.request(TopRequest {});
            let response = AdminClient::new(attempt.channel).top(request).await;
            Ok(response?.into_inner())
        })
        .await
    }

    /// Returns a page of the folders and keys below a prefix, with their sizes.
    ///
    /// # Errors
    /// When no member responded in time, or the user may not read these keys.
    pub async fn browse(&self, request: BrowseRequest) -> Result<BrowseResponse, Error> {
        self.call(CallKind::Read, |attempt| {
            let request = attempt.request(request.clone());
            async move { Ok(AdminClient::new(attempt.channel).browse(request).await?.into_inner()) }
        })
        .await
    }

    /// Returns the status of the member at `endpoint`. A field that the member does not report is
    /// empty.
    ///
    /// # Errors
    /// When that member does not respond in time. The client asks no other member.
    pub async fn status(&self, endpoint: &str) -> Result<StatusResponse, Error> {
        self.anonymous()
            .call_one(endpoint, CallKind::Read, |attempt| async move {
                let request = attempt.request(StatusRequest {});
                Ok(AdminClient::new(attempt.channel).status(request).await?.into_inner())
            })
            .await
    }

    /// Returns whether the member at `endpoint` reports SERVING for a `grpc.health.v1` service: the
    /// empty one (the member knows a leader and has caught up), `liveness`, `readiness` or
    /// `startup`.
    ///
    /// # Errors
    /// When that member does not respond in time or does not know the service.
    pub async fn health(&self, endpoint: &str, service: &str) -> Result<bool, Error> {
        let message = &HealthCheckRequest { service: service.to_owned() };
        let reply = self
            .anonymous()
            .call_one(endpoint, CallKind::Read, |attempt| async move {
                let request = attempt.request(message.clone());
                Ok(HealthClient::new(attempt.channel).check(request).await?.into_inner())
            })
            .await?;
        Ok(reply.status() == ServingStatus::Serving)
    }

    /// Removes the member at `endpoint` from its cluster permanently. The request is sent once.
    /// With `force` the member leaves even if fewer voters remain than the cluster's `min-voters`.
    ///
    /// # Errors
    /// [`Error::Invalid`] when too few voters would remain; [`Error::OutcomeUnknown`] when the
    /// member was not removed in time and the removal may be under way.
    pub async fn leave(&self, endpoint: &str, force: bool) -> Result<(), Error> {
        self.call_one(endpoint, CallKind::Write, |attempt| async move {
            let request = attempt.request(LeaveRequest { force });
            AdminClient::new(attempt.channel).leave(request).await?;
            Ok(())
        })
        .await
    }

    /// Removes the dead member `name` from the cluster permanently. With `force` it is removed even
    /// if fewer voters remain than the cluster's `min-voters`.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when there is no leader; [`Error::Invalid`] when the leader rejects
    /// the removal, as for a member that is alive; [`Error::OutcomeUnknown`] when the member was
    /// not removed in time; [`Error::NotFound`] when no member has this name.
    pub async fn remove(&self, name: &str, force: bool) -> Result<(), Error> {
        self.require_leader().await?;
        let message = &RemoveRequest { name: name.to_owned(), force };
        self.call_with_retries(CallKind::Write, |attempt| async move {
            let request = attempt.request(message.clone());
            AdminClient::new(attempt.channel).remove(request).await?;
            Ok(())
        })
        .await
        .map_err(self.map_not_found(MissingResource::Member(name)))
    }

    /// Transfers leadership to the voter `to`, or to the most advanced one if `to` is empty.
    ///
    /// # Errors
    /// [`Error::Unavailable`] when there is no leader; [`Error::Invalid`] when the leader rejects
    /// the transfer; [`Error::OutcomeUnknown`] when the voter did not take over in time;
    /// [`Error::NotFound`] when no member has this name.
    pub async fn transfer_leadership(&self, to: &str) -> Result<(), Error> {
        self.require_leader().await?;
        let message = &TransferLeadershipRequest { to: to.to_owned() };
        self.call_with_retries(CallKind::Write, |attempt| async move {
            let request = attempt.request(message.clone());
            AdminClient::new(attempt.channel).transfer_leadership(request).await?;
            Ok(())
        })
        .await
        .map_err(self.map_not_found(MissingResource::Member(to)))
    }

    /// Finalizes an upgrade, after which the cluster cannot be downgraded to the previous release.
    /// Returns the format of the store. Also succeeds if no upgrade is pending.
    ///
    /// # Errors
    /// [`Error::Invalid`] when a member runs an older release or does not respond;
    /// [`Error::OutcomeUnknown`] when the upgrade was not committed in time.
    pub async fn finish_upgrade(&self) -> Result<u32, Error> {
        self.require_leader().await?;
        let finish = |attempt: CallAttempt| async move {
            let request = attempt.request(FinishUpgradeRequest {});
            let response = AdminClient::new(attempt.channel).finish_upgrade(request).await;
            Ok(response?.into_inner().store_format)
        };
        self.call_with_retries(CallKind::Write, finish).await
    }

    /// Fails immediately if the cluster has no leader. The request that follows need not go to the
    /// leader, because any member forwards it.
    async fn require_leader(&self) -> Result<(), Error> {
        if !self.servers().await?.iter().any(|server| server.is_leader) {
            let message = "the cluster has no leader now; try again".to_owned();
            return Err(Error::Unavailable { message, is_tls_failure: false });
        }
        Ok(())
    }

    async fn read_key(&self, request: GetRequest) -> Result<Value, Error> {
        if let Some(reply) = self.send_native(CallKind::Read, &request).await? {
            return Ok(Value { value: reply.value, revision: reply.revision });
        }

        let range = RangeRequest { serializable: request.stale, ..RangeRequest::new(request.key) };
        Box::pin(self.range(range)).await?.kvs.pop().map(Value::from).ok_or(Error::NotFound)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::Duration;

    use tokio::time::Instant;
    use tonic::Code;

    use super::*;
    use crate::fake::{self, FakeMember, ScriptedReply};
    use crate::proto::etcdserverpb::{PutResponse, RangeResponse, ResponseHeader, TxnResponse};

    fn options() -> Options {
        Options { timeout: Duration::from_secs(10), ..Options::default() }
    }

    async fn client_of(members: &[FakeMember]) -> Client {
        let seed = members[0].addr.clone();
        Client::connect([seed], options()).await.expect("the seed answers")
    }

    fn trailers_only(code: Code) -> http::Response<()> {
        let response = http::Response::builder().header("content-type", "application/grpc");
        response.header("grpc-status", code as i32).body(()).expect("a valid response")
    }

    fn calls(members: &[FakeMember]) -> Vec<usize> {
        members.iter().map(|member| member.received_calls().len()).collect()
    }

    #[tokio::test]
    async fn a_write_goes_to_the_leader_and_reads_go_round_robin_to_the_followers() {
        let members = FakeMember::cluster(3).await;
        let client = client_of(&members).await;
        client.set("k", "v").await.expect("the leader serves");
        client.delete("k").await.expect("the leader serves");
        assert_eq!(members[0].received_calls(), ["set", "delete"]);
        for _ in 0..4 {
            assert_eq!(client.get("k").await, Err(Error::NotFound));
        }
        assert_eq!(calls(&members), [2, 2, 2]);
    }

    #[tokio::test]
    async fn without_discovery_a_client_calls_only_its_endpoint() {
        let members = FakeMember::cluster(3).await;
        let options = Options { discover: false, ..options() };
        let client = Client::connect([members[1].addr.clone()], options).await.expect("it serves");
        client.set("k", "v").await.expect("it serves");
        members[1].set_replies([ScriptedReply::Fail(Code::Unavailable, Some("not_done"))]);
        assert_eq!(client.get("k").await.expect("its second try is served").value, "v");
        assert_eq!(calls(&members), [0, 3, 0]);
    }

    #[tokio::test]
    async fn a_read_that_finds_a_member_unavailable_asks_the_next_one() {
        let members = FakeMember::cluster(3).await;
        let client = client_of(&members).await;
        for member in &members {
            member.edit(|script| drop(script.map.insert("k".into(), "v".into())));
            member.set_replies([ScriptedReply::Fail(Code::Unavailable, Some("not_done"))]);
        }
        assert_eq!(client.get("k").await.expect("the second round serves").value, "v");
        assert!(calls(&members).iter().sum::<usize>() >= 2);
    }

    #[tokio::test]
    async fn a_read_that_hangs_is_given_to_another_member_after_the_try_timeout() {
        let members = FakeMember::cluster(2).await;
        let options = Options { try_timeout: Duration::from_millis(200), ..options() };
        let client = Client::connect([members[0].addr.clone()], options).await.expect("up");
        members[0].edit(|script| drop(script.map.insert("k".into(), "v".into())));
        members[1].set_replies([ScriptedReply::Hang]);
        assert_eq!(client.get("k").await.expect("the leader serves").value, "v");
        assert_eq!(members[1].received_calls(), ["get"]);
    }

    #[tokio::test]
    async fn a_write_that_certainly_did_not_happen_is_sent_again() {
        let members = FakeMember::cluster(1).await;
        let client = client_of(&members).await;
        members[0].set_replies(vec![ScriptedReply::Fail(Code::Unavailable, Some("not_done")); 3]);
        client.set("k", "v").await.expect("the fourth try is served");
        assert_eq!(members[0].received_calls(), ["set"; 4]);
    }

    #[tokio::test]
    async fn a_write_whose_outcome_is_unknown_is_reported_and_never_sent_again() {
        for outcome in [Some("unknown"), None] {
            let members = FakeMember::cluster(3).await;
            let client = client_of(&members).await;
            members[0].set_replies([ScriptedReply::Fail(Code::Unavailable, outcome)]);
            let error = client.set("k", "v").await.expect_err("nobody knows");
            assert_matches!(error, Error::OutcomeUnknown { .. });
            assert_eq!(calls(&members), [1, 0, 0]);
        }
    }

    #[tokio::test]
    async fn a_write_that_is_never_answered_has_an_unknown_outcome_at_the_deadline() {
        let members = FakeMember::cluster(1).await;
        let options = Options { timeout: Duration::from_millis(200), ..options() };
        let client = Client::connect([members[0].addr.clone()], options).await.expect("up");
        members[0].set_replies([ScriptedReply::Hang]);
        let error = client.set("k", "v").await.expect_err("it hangs");
        assert_matches!(error, Error::OutcomeUnknown { .. });
        assert_eq!(members[0].received_calls(), ["set"]);
    }

    #[tokio::test]
    async fn a_write_to_a_dead_leader_reaches_the_cluster_through_a_follower() {
        let mut members = FakeMember::cluster(3).await;
        members.remove(0).kill().await;
        let client = client_of(&members).await;
        // The followers still report the dead leader. Its address refuses the connection, so the
        // write had no effect, and the client may retry it on any other member.
        client.set("k", "v").await.expect("a follower forwards it");
        assert_eq!(calls(&members).iter().sum::<usize>(), 1);
    }

    #[tokio::test]
    async fn a_new_leader_is_found_after_a_rejection() {
        let members = FakeMember::cluster(3).await;
        let client = client_of(&members).await;
        members[0].set_replies(vec![ScriptedReply::Fail(Code::Unavailable, Some("not_done")); 100]);
        FakeMember::elect(&members, Some(2));
        let deadline = Instant::now() + Duration::from_secs(10);
        while members[2].received_calls().is_empty() {
            assert!(Instant::now() < deadline, "the new leader is not found");
            client.set("k", "v").await.expect("somebody serves");
        }
        let refused = members[0].received_calls().len();
        client.set("k", "v").await.expect("the new leader serves");
        assert_eq!(members[0].received_calls().len(), refused);
    }

    #[tokio::test]
    async fn a_rejected_request_is_invalid_and_not_retried() {
        let members = FakeMember::cluster(1).await;
        let client = client_of(&members).await;
        members[0].set_replies([ScriptedReply::Fail(Code::InvalidArgument, Some("not_done"))]);
        let error = client.set("", "v").await.expect_err("refused");
        assert_matches!(error, Error::Invalid { .. });
        assert_eq!(members[0].received_calls().len(), 1);
    }

    #[tokio::test]
    async fn a_write_without_a_reachable_member_reports_that_nothing_was_changed() {
        let addr = FakeMember::start().await.kill().await;
        let options = Options { timeout: Duration::from_millis(100), ..options() };
        let client = Client::new([addr.clone()], options).expect("a valid address");
        let error = client.set("k", "v").await.expect_err("nobody listens");
        let Error::Unavailable { message, .. } = &error else { panic!("{error:?}") };
        assert!(message.contains(&addr) && message.contains("refused"), "{message}");
    }

    #[tokio::test]
    async fn a_connection_lost_under_a_write_leaves_its_outcome_unknown() {
        // A server that accepts one HTTP/2 connection and drops it at the first write.
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let addr = listener.local_addr().expect("bound").to_string();
        tokio::spawn(async move {
            let (socket, _) = listener.accept().await.expect("a connection");
            let mut connection = h2::server::handshake(socket).await.expect("HTTP/2");
            while let Some(Ok((request, mut respond))) = connection.accept().await
                && request.uri().path() != "/api.KV/Set"
            {
                respond
                    .send_response(trailers_only(Code::Unimplemented), true)
                    .expect("it is open");
            }
        });
        let client = Client::new([addr], options()).expect("a valid address");
        let error = client.set("k", "v").await.expect_err("the connection broke");
        assert_matches!(error, Error::OutcomeUnknown { .. });
    }

    #[tokio::test]
    async fn a_write_on_a_refused_stream_is_sent_again() {
        // A server that refuses the first stream and fails the second one with INVALID_ARGUMENT.
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let addr = listener.local_addr().expect("bound").to_string();
        tokio::spawn(async move {
            let (socket, _) = listener.accept().await.expect("a connection");
            let mut connection = h2::server::handshake(socket).await.expect("HTTP/2");
            let mut sets = 0;
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                if request.uri().path() == "/api.KV/Set" {
                    sets += 1;
                    if sets == 1 {
                        respond.send_reset(h2::Reason::REFUSED_STREAM);
                        continue;
                    }
                }
                respond
                    .send_response(trailers_only(Code::InvalidArgument), true)
                    .expect("it is open");
            }
        });
        let client = Client::new([addr], options()).expect("a valid address");
        let error = client.set("k", "v").await.expect_err("the second try is refused for good");
        assert_matches!(error, Error::Invalid { .. });
    }

    #[tokio::test]
    async fn single_key_calls_fall_back_to_etcds_api_after_one_rejection() {
        let (native_calls, mut received) = tokio::sync::mpsc::unbounded_channel();
        let addr = fake::serve(move |call| {
            let native_calls = native_calls.clone();
            let path = call.uri().path().to_owned();
            let header = Some(ResponseHeader { revision: 7, ..<_>::default() });
            let range = move |request: RangeRequest| {
                let value = if request.serializable { "stale" } else { "fresh" };
                let pair = KeyValue { value: value.into(), mod_revision: 3, ..<_>::default() };
                let kvs = if request.key == "k" { vec![pair] } else { Vec::new() };
                RangeResponse { header, kvs, ..<_>::default() }
            };
            async move {
                match path.as_str() {
                    "/etcdserverpb.KV/Range" => fake::unary(call, range).await,
                    "/etcdserverpb.KV/Put" => {
                        fake::unary(call, move |()| PutResponse { header, prev_kv: None }).await
                    }
                    "/etcdserverpb.KV/Txn" => {
                        fake::unary(call, move |()| TxnResponse { header, ..<_>::default() }).await
                    }
                    "/api.KV/Get" | "/api.KV/Set" | "/api.KV/Delete" => {
                        native_calls.send(path.clone()).expect("the test is running");
                        fake::unimplemented()
                    }
                    _ => fake::unimplemented(),
                }
            }
        });
        let client = Client::new([addr.await], options()).expect("a valid address");

        assert_eq!(client.set("k", "v").await, Ok(7));
        assert_eq!(client.get("k").await, Ok(Value { value: "fresh".into(), revision: 3 }));
        assert_eq!(client.get_stale("k").await, Ok(Value { value: "stale".into(), revision: 3 }));
        assert_eq!(client.get("other").await, Err(Error::NotFound));
        assert_eq!(client.delete("other").await, Ok(Deleted { revision: 7, had_value: false }));
        assert_eq!(received.try_recv().as_deref(), Ok("/api.KV/Set"));
        assert!(received.is_empty());
    }

    #[tokio::test]
    async fn a_list_carries_every_item_and_ends() {
        let members = FakeMember::cluster(1).await;
        let client = client_of(&members).await;
        for n in 0..100 {
            client.set(format!("k{n}"), format!("v{n}")).await.expect("served");
        }
        let mut list = client.list().await.expect("served");
        let mut count = 0;
        while let Some(item) = list.next().await.expect("the stream is whole") {
            assert_eq!(item.key.replace('k', "v"), item.value);
            count += 1;
        }
        assert_eq!(count, 100);
        assert_eq!(list.next().await, Ok(None));
    }
}
