//! The configuration and state that the client connections of an executor (a thread that runs
//! tasks) share, and the description of each connection's client.
//!
//! A budget is a memory limit that clients share fairly. A large request is admitted once it has
//! acquired its size from the request budget.

use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue};
use tokio_util::sync::CancellationToken;

use super::observe::CallObserver;
use super::startup_gate::StartupGate;
use crate::rpc::stream::{ListenerScheme, MaybeTlsStream, origin_of};
use crate::rpc::tls::TlsContext;
use crate::service::{AccessLevel, ClientIdentity, ClientLimits, FairBudget, JwtKeys, UserAgent};
use crate::types::UserNameHash;

/// The settings that all listeners share.
#[derive(Clone, Default)]
pub struct PortConfig {
    /// `None` if all listeners are plaintext.
    pub tls: Option<Arc<TlsContext>>,
    /// The host names by which a browser may reach the server in plaintext. `*` allows all names.
    pub allowed_hosts: Vec<String>,
    /// True if the web console is served on every listener that serves the gateway.
    pub has_console: bool,
    /// The keys that verify JWTs.
    pub jwt: Option<Arc<JwtKeys>>,
    /// The counters with which all executors together enforce the limits on connections and memory.
    pub totals: SharedUsageCounters,
    /// Leaves the connections of gRPC clients unread until the starting server knows a leader, so
    /// that they wait instead of getting errors.
    pub startup_gate: StartupGate,
}

/// The connections and the memory in use on all executors together, by which the limits are
/// enforced. Clones share the counters.
#[derive(Clone, Default)]
pub struct SharedUsageCounters {
    pub(super) connections: Arc<AtomicUsize>,
    pub(super) request_bytes: Arc<AtomicUsize>,
    pub(super) buffer_bytes: Arc<AtomicUsize>,
    pub(super) window_bytes: Arc<AtomicUsize>,
    pub(super) borrowed_bytes: Arc<AtomicUsize>,
}

/// The APIs that one listener serves. Every listener also serves the health pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerServices {
    /// Whether the listener accepts TLS, plaintext or both.
    pub scheme: ListenerScheme,
    /// Serves gRPC.
    pub grpc: bool,
    /// Serves the JSON gateway and `/kv/KEY`.
    pub gateway: bool,
    /// Serves `/metrics`.
    pub metrics: bool,
}

impl ListenerServices {
    /// Returns the services of a listener for gRPC and the gateway, without `/metrics`.
    #[must_use]
    pub fn api(scheme: ListenerScheme) -> ListenerServices {
        ListenerServices { scheme, grpc: true, gateway: true, metrics: false }
    }
}

/// The state that all client connections of one executor share.
pub(super) struct PortState<B> {
    pub(super) backend: Rc<B>,
    pub(super) observer: Rc<dyn CallObserver>,
    pub(super) config: PortConfig,
    pub(super) limits: ClientLimits,
    /// The memory limit for large requests. Each must reserve its size here before it is read in
    /// full, and waits if there is no room. See [`ClientLimits::request_bytes`].
    pub(super) request_bytes: FairBudget,
    /// The memory limit for open calls, for the received bytes of requests that wait for memory,
    /// and for small unread responses. New calls are rejected when it is reached. See
    /// [`ClientLimits::buffer_bytes`].
    pub(super) buffer_bytes: FairBudget,
    /// The memory limit for the extra flow-control window that lets a pipeline (a stream that
    /// carries many calls) send large messages without a round trip for each. See
    /// [`ClientLimits::window_bytes`].
    pub(super) window_bytes: FairBudget,
    /// Counts the memory of large requests that were accepted although `request_bytes` was full,
    /// because their waiting blocked a proxy's other calls. It has no limit of its own.
    pub(super) borrowed_bytes: FairBudget,
    /// The number of requests whose bodies are still arriving, on all HTTP/2 connections of this
    /// thread. When it is high, connections reduce their flow-control windows to save memory.
    pub(super) incomplete_requests: Cell<usize>,
    /// The id given to the newest connection of this thread. The memory limits for requests use
    /// these ids to tell apart the connections from one client address.
    pub(super) last_connection_number: Cell<u64>,
    /// Cancelled when the server starts to drain.
    pub(super) drain: CancellationToken,
}

/// The client of one connection.
pub(super) struct RemoteClient {
    /// The address to whose budgets the client is charged. All addresses of an IPv6 /64 network
    /// count as one, and so do all Unix sockets.
    pub(super) origin: IpAddr,
    pub(super) services: ListenerServices,
    pub(super) access: AccessLevel,
    /// The user that the client's certificate authenticates, as a hash of its common name. `None`
    /// without a certificate, or if the server does not treat common names as user names.
    pub(super) user: Option<UserNameHash>,
    pub(super) is_encrypted: bool,
    /// The client's address, the common name of its certificate and its user agent, for logs and
    /// metrics. The user agent is that of the most recent call.
    pub(super) source: Arc<ClientIdentity>,
}

impl RemoteClient {
    /// Describes the client of `stream`, whose TLS handshake must be finished.
    pub(super) fn new(
        addr: Option<SocketAddr>,
        services: ListenerServices,
        stream: &MaybeTlsStream,
        tls: Option<&TlsContext>,
    ) -> RemoteClient {
        let certificate = stream.certificate();
        // Administrative calls, such as membership changes, can be restricted to certain
        // certificates. A listener that accepts plaintext cannot require a certificate, so that
        // restriction does not apply to a client without one there.
        let allows_anonymous = certificate.is_none() && services.scheme != ListenerScheme::Tls;
        let is_admin = allows_anonymous || tls.is_none_or(|tls| tls.is_admin(certificate));

        let name = tls.zip(certificate).and_then(|(tls, certificate)| tls.common_name(certificate));
        let user =
            name.as_ref().filter(|(_, is_user)| *is_user).map(|(name, _)| UserNameHash::of(name));

        let addr = addr.map(|addr| SocketAddr::new(addr.ip().to_canonical(), addr.port()));
        RemoteClient {
            origin: origin_of(addr),
            services,
            access: if is_admin { AccessLevel::Admin } else { AccessLevel::Client },
            user,
            is_encrypted: stream.is_encrypted(),
            source: Arc::new(ClientIdentity {
                addr,
                certificate: name.map(|(common_name, _)| common_name),
                agent: UserAgent::default(),
            }),
        }
    }

    /// Returns the client's identity for a call with these headers, after updating the user agent
    /// if it has changed.
    pub(super) fn source(&mut self, headers: &HeaderMap) -> Arc<ClientIdentity> {
        let agent = headers.get(USER_AGENT).map_or(&[][..], HeaderValue::as_bytes);
        if !self.source.agent.matches_header(agent) {
            Arc::make_mut(&mut self.source).agent = UserAgent::new(agent);
        }
        Arc::clone(&self.source)
    }
}
