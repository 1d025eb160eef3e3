//! The configuration and state that the client connections of an executor share, and the description of each connection's client.

use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use http::header::USER_AGENT;
use http::{HeaderMap, HeaderValue};
use tokio_util::sync::CancellationToken;

use super::lobby::Lobby;
use super::observe::Observer;
use crate::rpc::stream::{Scheme, Stream, origin_of};
use crate::rpc::tls::Tls;
use crate::service::{Access, Budget, Jwt, Limits, Source, UserAgent};
use crate::types::NameHash;

/// The settings that all listeners share.
#[derive(Clone, Default)]
pub struct PortConfig {
    /// `None` if all listeners are plaintext.
    pub tls: Option<Arc<Tls>>,
    /// The host names by which a browser may reach the server in plaintext. `*` allows all names.
    pub hosts: Vec<String>,
    /// True if the web console is served on every listener that serves the gateway.
    pub has_console: bool,
    /// The keys that verify JWTs.
    pub jwt: Option<Arc<Jwt>>,
    /// The counters with which all executors together enforce the limits on connections and memory.
    pub totals: Totals,
    /// The gate that holds the connections of gRPC clients while the server starts.
    pub lobby: Lobby,
}

/// The connections and the memory in use on all executors together, by which the limits are enforced. Clones share the counters.
#[derive(Clone, Default)]
pub struct Totals {
    pub(super) connections: Arc<AtomicUsize>,
    pub(super) request_bytes: Arc<AtomicUsize>,
    pub(super) buffer_bytes: Arc<AtomicUsize>,
    pub(super) window_bytes: Arc<AtomicUsize>,
    pub(super) borrowed_bytes: Arc<AtomicUsize>,
}

/// The APIs that one listener serves. Every listener also serves the health pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Services {
    /// Whether the listener accepts TLS, plaintext or both.
    pub scheme: Scheme,
    /// Serves gRPC.
    pub grpc: bool,
    /// Serves the JSON gateway and `/kv/KEY`.
    pub gateway: bool,
    /// Serves `/metrics`.
    pub metrics: bool,
}

impl Services {
    /// Returns the services of a listener for gRPC and the gateway, without `/metrics`.
    #[must_use]
    pub fn api(scheme: Scheme) -> Services {
        Services { scheme, grpc: true, gateway: true, metrics: false }
    }
}

/// The state that all client connections of one executor share.
pub(super) struct Port<B> {
    pub(super) backend: Rc<B>,
    pub(super) observer: Rc<dyn Observer>,
    pub(super) config: PortConfig,
    pub(super) limits: Limits,
    /// The budget for admitted large requests. See [`Limits::request_bytes`].
    pub(super) request_bytes: Budget,
    /// The budget for open calls, waiting requests and small unread responses. See [`Limits::buffer_bytes`].
    pub(super) buffer_bytes: Budget,
    /// The budget for the bytes that busy pipelines send ahead. See [`Limits::window_bytes`].
    pub(super) window_bytes: Budget,
    /// Counts the memory of requests that were admitted outside the request budget to resolve a stall behind a proxy. This budget has no limit of its own.
    pub(super) borrowed_bytes: Budget,
    /// The number of incomplete requests on this executor's HTTP/2 connections.
    pub(super) incomplete_requests: Cell<usize>,
    /// The number given to the newest connection. The budgets use these numbers to distinguish the connections of one client.
    pub(super) last_connection: Cell<u64>,
    /// Cancelled when the server starts to drain.
    pub(super) drain: CancellationToken,
}

/// The client of one connection.
pub(super) struct Remote {
    /// The address to whose budgets the client is charged. All addresses of an IPv6 /64 network count as one, and so do all Unix sockets.
    pub(super) origin: IpAddr,
    pub(super) services: Services,
    pub(super) access: Access,
    /// The hash of the common name in the client's certificate, if certificates identify users.
    pub(super) user: Option<NameHash>,
    pub(super) is_encrypted: bool,
    /// The client's address, certificate name and user agent, for logs and metrics. The user agent is that of the most recent call.
    pub(super) source: Arc<Source>,
}

impl Remote {
    /// Describes the client of `stream`, whose TLS handshake must be finished.
    pub(super) fn new(
        addr: Option<SocketAddr>,
        services: Services,
        stream: &Stream,
        tls: Option<&Tls>,
    ) -> Remote {
        let shown = stream.certificate();
        // A listener that accepts plaintext cannot require a certificate, so a client without one gets administrative access there.
        let is_open = shown.is_none() && services.scheme != Scheme::Tls;
        let is_admin = is_open || tls.is_none_or(|tls| tls.is_admin(shown));

        let name = tls.zip(shown).and_then(|(tls, shown)| tls.common_name(shown));
        let user =
            name.as_ref().filter(|(_, is_user)| *is_user).map(|(name, _)| NameHash::of(name));

        let addr = addr.map(|addr| SocketAddr::new(addr.ip().to_canonical(), addr.port()));
        Remote {
            origin: origin_of(addr),
            services,
            access: if is_admin { Access::Admin } else { Access::Client },
            user,
            is_encrypted: stream.is_encrypted(),
            source: Arc::new(Source {
                addr,
                certificate: name.map(|it| it.0),
                agent: UserAgent::default(),
            }),
        }
    }

    /// Returns the client's identity for a call with these headers, after updating the user agent if it has changed.
    pub(super) fn source(&mut self, headers: &HeaderMap) -> Arc<Source> {
        let agent = headers.get(USER_AGENT).map_or(&[][..], HeaderValue::as_bytes);
        if !self.source.agent.is(agent) {
            Arc::make_mut(&mut self.source).agent = UserAgent::new(agent);
        }
        Arc::clone(&self.source)
    }
}
