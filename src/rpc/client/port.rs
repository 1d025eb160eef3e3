//! The state that the connections of an executor share, and what each knows of its client.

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
    /// The names by which a browser may reach the server in plaintext. `*` allows all.
    pub hosts: Vec<String>,
    /// Serves the files of the console wherever the gateway is served.
    pub has_console: bool,
    /// The keys that verify JWTs.
    pub jwt: Option<Arc<Jwt>>,
    /// The counters through which the executors share their limits.
    pub totals: Totals,
    /// Holds clients while the server starts.
    pub lobby: Lobby,
}

/// The use of the limits by all executors. Clones share it.
#[derive(Clone, Default)]
pub struct Totals {
    pub(super) connections: Arc<AtomicUsize>,
    pub(super) request_bytes: Arc<AtomicUsize>,
    pub(super) buffer_bytes: Arc<AtomicUsize>,
    pub(super) window_bytes: Arc<AtomicUsize>,
    pub(super) borrowed_bytes: Arc<AtomicUsize>,
}

/// What one listener serves, beside the health pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Services {
    /// The use of TLS.
    pub scheme: Scheme,
    /// Serves gRPC.
    pub grpc: bool,
    /// Serves the JSON gateway and `/kv/KEY`.
    pub gateway: bool,
    /// Serves `/metrics`.
    pub metrics: bool,
}

impl Services {
    /// Returns gRPC and the gateway, without metrics.
    #[must_use]
    pub fn api(scheme: Scheme) -> Services {
        Services { scheme, grpc: true, gateway: true, metrics: false }
    }
}

pub(super) struct Port<B> {
    pub(super) backend: Rc<B>,
    pub(super) observer: Rc<dyn Observer>,
    pub(super) config: PortConfig,
    pub(super) limits: Limits,
    /// See [`Limits::request_bytes`].
    pub(super) request_bytes: Budget,
    /// See [`Limits::buffer_bytes`].
    pub(super) buffer_bytes: Budget,
    /// See [`Limits::window_bytes`].
    pub(super) window_bytes: Budget,
    /// Counts the free memory that the requests of stalled connections have borrowed.
    pub(super) borrowed_bytes: Budget,
    /// The number of incomplete requests on this executor's connections of HTTP/2.
    pub(super) incomplete_requests: Cell<usize>,
    /// The number of the last connection, by which the budgets tell those of a client apart.
    pub(super) last_connection: Cell<u64>,
    /// Cancelled when the server starts to drain.
    pub(super) drain: CancellationToken,
}

/// The client of one connection.
pub(super) struct Remote {
    /// The address of the client's accounts.
    pub(super) origin: IpAddr,
    pub(super) services: Services,
    pub(super) access: Access,
    /// The common name of the client's certificate.
    pub(super) user: Option<NameHash>,
    pub(super) is_encrypted: bool,
    /// It has the user agent of the last call.
    pub(super) source: Arc<Source>,
}

impl Remote {
    /// Describes the client of a stream whose TLS handshake is finished.
    pub(super) fn new(
        addr: Option<SocketAddr>,
        services: Services,
        stream: &Stream,
        tls: Option<&Tls>,
    ) -> Remote {
        let shown = stream.certificate();
        // A listener that accepts plaintext cannot ask a client for proof.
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

    /// Returns the source of a call with these headers.
    pub(super) fn source(&mut self, headers: &HeaderMap) -> Arc<Source> {
        let agent = headers.get(USER_AGENT).map_or(&[][..], HeaderValue::as_bytes);
        if !self.source.agent.is(agent) {
            Arc::make_mut(&mut self.source).agent = UserAgent::new(agent);
        }
        Arc::clone(&self.source)
    }
}
