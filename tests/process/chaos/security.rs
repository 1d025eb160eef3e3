//! Enables TLS and access control in a chaos cluster, connects clients, and checks that
//! unauthenticated calls are rejected.
//!
//! | caller                    | proves its identity with                      | may                   |
//! |---------------------------|-----------------------------------------------|-----------------------|
//! | clients, watchers, leases | a token of alice                              | use all keys          |
//! | the fault injector        | a token of root and an administrator's cert   | change the members    |
//! | an anonymous client       | nothing                                       | nothing, in any fault |

use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use h2::client::{Builder, SendRequest};
use mokv::proto::authpb::{Permission, permission};
use mokv::proto::etcdserverpb as pb;
use mokv::rpc::tls::certificates::CertificateAuthority;
use mokv::service::Method;
use mokv_client::{Client, ClientTlsConfig, Credentials, Error, Identity, Options};
use mokv_test_support::auth::{self, BAD_TOKEN, PASSWORD};
use mokv_test_support::cluster::{Cluster, READY_LIMIT};
use mokv_test_support::grpc::{self, RawGrpcRequest, RawGrpcResponse};
use mokv_test_support::tls::{ClusterTlsFiles, trusting};
use mokv_test_support::{poll, wire};
use prost::Message;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;

use super::{WRONG_ANSWER, network};

const USER: &str = "alice";
/// The common name in the client certificate of the fault injector.
const ADMIN: &str = "ops";
/// Tokens expire quickly, so that clients must log in again after a restart or a move to another
/// member.
const SETTINGS: &str = "auth-token-ttl: 5s\nbcrypt-cost: 4\n";
const WINDOW_BYTES: u32 = 1 << 20;
const ANONYMOUS_KEY: &str = "k0";
const ANONYMOUS_PAUSE: Duration = Duration::from_millis(50);
const PERMISSION_DENIED: u32 = 7;
const UNAUTHENTICATED: u32 = 16;

/// The state that the clients of a secure cluster share.
pub(super) struct ClientCredentials {
    trust: ClientTlsConfig,
    connector: TlsConnector,
    /// The token from the latest login at any member. Raw gRPC calls use it; a `Client` logs in by
    /// itself.
    token: Mutex<String>,
}

impl ClientCredentials {
    /// Creates certificates for a cluster that will have `size` members, and configures it.
    pub(super) fn new(cluster: &mut Cluster, size: usize) -> ClientCredentials {
        let authority = CertificateAuthority::new("chaos").expect("an authority");
        let files = ClusterTlsFiles::new(cluster, &authority);
        let hosts: Vec<_> = (0..size).map(network::host).collect();
        files.sign_for(&authority, &hosts.iter().map(String::as_str).collect::<Vec<_>>());
        cluster.settings = format!("{}tls-admin-names: {ADMIN}\n{SETTINGS}", files.settings());
        let trust = trusting(&[&authority]);
        let (cert, key) = authority.sign(ADMIN, &["ops.example"]).expect("a valid name");
        cluster.options.tls = Some(trust.clone().identity(Identity::from_pem(cert, key)));

        let mut roots = rustls::RootCertStore::empty();
        let root = CertificateDer::from_pem_slice(authority.pem().as_bytes()).expect("it is PEM");
        roots.add(root).expect("an authority");
        let mut config = rustls::ClientConfig::builder_with_provider(
            rustls::crypto::aws_lc_rs::default_provider().into(),
        )
        .with_safe_default_protocol_versions()
        .expect("the provider has them")
        .with_root_certificates(roots)
        .with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        ClientCredentials { trust, connector: Arc::new(config).into(), token: Mutex::default() }
    }

    fn token(&self) -> MutexGuard<'_, String> {
        self.token.lock().expect("no panic happens while it is locked")
    }
}

/// The client port of one member.
#[derive(Clone)]
pub(super) struct Endpoint {
    pub(super) addr: String,
    pub(super) security: Option<Arc<ClientCredentials>>,
}

impl Endpoint {
    /// Returns the options for a client that uses only this member. Discovery is off, because
    /// failing over to other members would hide this member's faults.
    pub(super) fn options(&self) -> Options {
        let tls = self.security.as_ref().map(|security| security.trust.clone());
        Options { discover: false, tls, ..Options::default() }
    }

    fn anonymous(&self) -> Client {
        Client::new([&self.addr], self.options()).expect("a valid address")
    }

    /// Returns a client that logs in as the user, if the cluster is secure.
    pub(super) fn client(&self) -> Client {
        match self.security {
            Some(_) => self.anonymous().with_credentials(Credentials::new(USER, PASSWORD)),
            None => self.anonymous(),
        }
    }

    /// Opens an HTTP/2 connection. Dropping the returned `JoinSet` closes it.
    pub(super) async fn connect(&self) -> io::Result<(SendRequest<Bytes>, JoinSet<()>)> {
        let socket = TcpStream::connect(&self.addr).await?;
        socket.set_nodelay(true)?;
        let mut builder = Builder::new();
        let mut driver = JoinSet::new();
        builder.initial_window_size(WINDOW_BYTES).initial_connection_window_size(WINDOW_BYTES);
        let sender = if let Some(security) = &self.security {
            let name = socket.peer_addr()?.ip().into();
            let socket = security.connector.connect(name, socket).await?;
            let (sender, connection) = builder.handshake(socket).await.map_err(io::Error::other)?;
            driver.spawn(async { drop(connection.await) });
            sender
        } else {
            let (sender, connection) = builder.handshake(socket).await.map_err(io::Error::other)?;
            driver.spawn(async { drop(connection.await) });
            sender
        };
        Ok((sender, driver))
    }

    /// Returns the user's token, unless there was no login yet.
    pub(super) fn token(&self) -> Option<String> {
        Some(self.security.as_ref()?.token().clone()).filter(|token| !token.is_empty())
    }

    /// Replaces the user's token with one from this member, if the member answers.
    pub(super) async fn log_in(&self) -> Option<()> {
        let security = self.security.as_ref().expect("only a secure cluster refuses a token");
        let request = pb::AuthenticateRequest { name: USER.into(), password: PASSWORD.into() };
        let response =
            self.send(Method::Authenticate, None, &request.encode_to_vec()).await.ok()?;
        assert!(!response.message.contains("password"), "{WRONG_ANSWER}a login: {response:?}");
        (response.status == Some(0)).then(|| {
            *security.token() = wire::decode::<pb::AuthenticateResponse>(&response).token;
        })
    }

    /// Makes a call as the user. Retries once if the token was rejected, and never otherwise.
    pub(super) async fn call(&self, method: Method, message: &[u8]) -> Option<RawGrpcResponse> {
        let mut response = self.send(method, self.token(), message).await.ok()?;
        if response.status == Some(UNAUTHENTICATED) {
            self.log_in().await?;
            response = self.send(method, self.token(), message).await.ok()?;
        }
        assert!(
            response.status != Some(PERMISSION_DENIED),
            "{WRONG_ANSWER}{method:?}: {response:?}"
        );
        Some(response)
    }

    async fn send(
        &self,
        method: Method,
        token: Option<String>,
        message: &[u8],
    ) -> io::Result<RawGrpcResponse> {
        let (sender, _connection) = self.connect().await?;
        let headers: Vec<_> = token.iter().map(|token| ("token", token.as_str())).collect();
        let call =
            RawGrpcRequest { path: method.path(), headers: &headers, body: grpc::framed(message) };
        grpc::exchange(sender, &self.addr, &call).await.map_err(io::Error::other)
    }
}

/// Returns whether `response` rejects a new watch because of its token.
pub(super) fn rejects_token(response: &pb::WatchResponse) -> bool {
    response.created && response.canceled && response.cancel_reason.contains(BAD_TOKEN)
}

/// Panics if `error` is an authentication or permission error. No fault explains one, because the
/// user has the correct password and access to all keys.
pub(super) fn assert_admitted(error: &Error) {
    let is_wrong_password = error.is_unauthenticated() && error.to_string().contains("password");
    assert!(!error.is_permission_denied() && !is_wrong_password, "{WRONG_ANSWER}{USER}: {error}");
}

/// Returns a client of all members that may change the members and the leader.
pub(super) fn administrator(cluster: &Cluster) -> Client {
    match cluster.options.tls {
        Some(_) => cluster.client().with_credentials(Credentials::new("root", PASSWORD)),
        None => cluster.client(),
    }
}

/// Adds the users, and waits until access control is on at every member.
pub(super) async fn enable(endpoints: &[Endpoint]) {
    // `List` needs the permission to read all keys.
    let key = "\0".into();
    let range_end = "\0".into();
    let perm = Some(Permission { perm_type: permission::Type::Readwrite.into(), key, range_end });
    let grant = pb::AuthRoleGrantPermissionRequest { name: "app".into(), perm };
    let last = [(Method::RoleGrantPermission, grant.encode_to_vec()), (Method::AuthEnable, vec![])];
    for (method, message) in auth::calls_that_add_users().into_iter().chain(last) {
        poll::until(&format!("{method:?} succeeds"), READY_LIMIT, async || {
            let response =
                endpoints[0].send(method, None, &message).await.expect("the member runs");
            poll::ensure(response.status == Some(0), response.message)
        })
        .await;
    }
    check_unauthenticated_calls_fail(endpoints).await;
    poll::until("the user logs in", READY_LIMIT, async || endpoints[0].log_in().await.ok_or("no"))
        .await;
}

/// Checks that every member refuses a call without a token, and a public call without TLS.
pub(super) async fn check_unauthenticated_calls_fail(endpoints: &[Endpoint]) {
    for endpoint in endpoints {
        let stranger = endpoint.anonymous();
        let addr = &endpoint.addr;
        poll::until("a call without a token is refused", READY_LIMIT, async || {
            match stranger.get_stale(ANONYMOUS_KEY).await {
                Err(error) if error.is_unauthenticated() => Ok(()),
                other => Err((addr, other)),
            }
        })
        .await;
        let response = wire::call(addr, Method::Status.path(), &()).await;
        let is_served = response.as_ref().is_ok_and(|response| response.status == Some(0));
        assert!(!is_served, "{WRONG_ANSWER}{addr} served a call without TLS: {response:?}");
    }
}

/// Calls a member without a token until its task is dropped. A member that has just started, even
/// with an empty disk, must not serve such a call either.
pub(super) async fn run_anonymous_client(endpoint: Endpoint) {
    let stranger = endpoint.anonymous();
    let addr = &endpoint.addr;
    for call_kind in (0..3).cycle() {
        let (call, response) = match call_kind {
            0 => ("stale read", stranger.get_stale(ANONYMOUS_KEY).await.map(drop)),
            1 => ("read", stranger.get(ANONYMOUS_KEY).await.map(drop)),
            _ => ("delete", stranger.delete(ANONYMOUS_KEY).await.map(drop)),
        };
        let is_served = matches!(response, Ok(()) | Err(Error::NotFound));
        assert!(!is_served, "{WRONG_ANSWER}{addr} served a {call} without a token: {response:?}");
        tokio::time::sleep(ANONYMOUS_PAUSE).await;
    }
}
