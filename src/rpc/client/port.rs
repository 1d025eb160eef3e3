//! The state that the connections of an executor share, and what each knows of its client.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use tokio_util::sync::CancellationToken;

use super::observe::Observer;
use crate::rpc::stream::{Scheme, Stream};
use crate::rpc::tls::Tls;
use crate::service::{Access, Budget, Jwt, Limits};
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
}

/// The use of the limits by all executors. Clones share it.
#[derive(Clone, Default)]
pub struct Totals {
    pub(super) connections: Arc<AtomicUsize>,
    pub(super) request_bytes: Arc<AtomicUsize>,
    pub(super) buffer_bytes: Arc<AtomicUsize>,
}

/// What one listener serves, beside the health pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Services {
    /// The use of TLS.
    pub scheme: Scheme,
    /// Serves gRPC.
    pub grpc: bool,
    /// Serves the JSON gateway.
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
    /// Cancelled when the server starts to drain.
    pub(super) drain: CancellationToken,
}

/// The client of one connection.
#[derive(Clone, Copy)]
pub(super) struct Remote {
    /// The address of the client's accounts.
    pub(super) origin: IpAddr,
    pub(super) services: Services,
    pub(super) access: Access,
    /// The common name of the client's certificate.
    pub(super) user: Option<NameHash>,
    pub(super) is_encrypted: bool,
}

impl Remote {
    /// Describes the client of a stream whose TLS handshake is finished.
    pub(super) fn new(
        origin: IpAddr,
        services: Services,
        stream: &Stream,
        tls: Option<&Tls>,
    ) -> Remote {
        let shown = stream.certificate();
        // A listener that accepts plaintext cannot ask a client for proof.
        let is_open = shown.is_none() && services.scheme != Scheme::Tls;
        let is_admin = is_open || tls.is_none_or(|tls| tls.is_admin(shown));
        let user = tls.zip(shown).and_then(|(tls, shown)| tls.user_name(shown));
        Remote {
            origin,
            services,
            access: if is_admin { Access::Admin } else { Access::Client },
            user: user.map(|name| NameHash::of(&name)),
            is_encrypted: stream.is_encrypted(),
        }
    }
}
