//! Derives the addresses and the TLS of a server's ports from its settings.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::{ServeError, Settings, runtime_failed};
use crate::rpc::certificates;
use crate::rpc::credentials::{Credentials, PortTls};
use crate::rpc::grpc::{Offer, Scheme};

/// The ports of a server with etcd's flags. They replace `rpc_port`, `metrics_port`, `listen_ip`
/// and `tls` of its settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listeners {
    /// The addresses for clients and for scrapers.
    pub clients: Vec<(SocketAddr, Offer)>,
    /// The address for peers. Port 0 selects a free port.
    pub peer: SocketAddr,
    /// TLS for those of `clients` that are not plaintext.
    pub client_tls: Option<PortTls>,
    /// TLS for peers.
    pub peer_tls: Option<PortTls>,
}

/// The addresses that a server binds.
pub(super) struct Addrs {
    pub(super) clients: Vec<(SocketAddr, Offer)>,
    pub(super) peer: SocketAddr,
    /// The port that serves metrics on a thread of its own.
    pub(super) metrics: Option<SocketAddr>,
}

/// The credentials of each port. `None` is plaintext.
#[derive(Clone)]
pub(super) struct Tls {
    pub(super) clients: Option<Arc<Credentials>>,
    pub(super) peers: Option<Arc<Credentials>>,
}

impl Addrs {
    /// Returns the addresses of a server whose `bind_addr` resolves to `ip`.
    pub(super) fn new(settings: &Settings, ip: IpAddr) -> Addrs {
        let at = |port| SocketAddr::new(settings.listen_ip(ip), port);
        match &settings.listeners {
            Some(Listeners { clients, peer, .. }) => {
                Addrs { clients: clients.clone(), peer: *peer, metrics: None }
            }
            None => Addrs {
                clients: vec![(at(settings.rpc_port), Offer::default())],
                peer: at(settings.bind_port()),
                metrics: Some(at(settings.metrics_port)),
            },
        }
    }

    /// Warns if other machines can reach the data in plaintext.
    pub(super) fn warn_of_plaintext(&self, settings: &Settings) {
        let has_tls = |tls: fn(&Listeners) -> bool| match &settings.listeners {
            Some(listeners) => tls(listeners),
            None => settings.tls.is_enabled() && !settings.tls.allow_plaintext,
        };
        let is_open = |offer: &Offer| {
            let is_encrypted = offer.scheme == Scheme::Tls && has_tls(|it| it.client_tls.is_some());
            (offer.grpc || offer.gateway) && !is_encrypted
        };
        let clients = self.clients.iter().filter(|(_, offer)| is_open(offer)).map(|it| it.0);
        let open = clients.chain((!has_tls(|it| it.peer_tls.is_some())).then_some(self.peer));
        let reachable = open.filter(|addr| !addr.ip().is_loopback());
        let ports: Vec<String> = reachable.map(|addr| addr.port().to_string()).collect();
        let flags = match settings.listeners {
            Some(_) => "--cert-file and --peer-cert-file",
            None => "--tls-cert-file and --tls-allow-plaintext",
        };
        if !ports.is_empty() {
            tracing::warn!(
                "plaintext is accepted: anyone who reaches port {} can read and change all data; see {flags}",
                ports.join(" or ")
            );
        }
    }
}

impl Tls {
    /// Reads the certificates and keys, and keeps them current. Creates the self-signed ones.
    pub(super) fn start(settings: &Settings) -> Result<Tls, ServeError> {
        let keep = |credentials: Credentials| {
            let credentials = Arc::new(credentials);
            Arc::clone(&credentials).keep_current().map_err(runtime_failed)?;
            Ok::<_, ServeError>(credentials)
        };
        let Some(Listeners { client_tls, peer_tls, .. }) = &settings.listeners else {
            let load = || keep(Credentials::load(settings.tls.clone())?);
            let both = settings.tls.is_enabled().then(load).transpose()?;
            return Ok(Tls { clients: both.clone(), peers: both });
        };
        let load = |tls: &PortTls| {
            certificates::self_sign(tls).map_err(|error| {
                format!("cannot write the certificate {}: {error}", tls.cert.path.display())
            })?;
            keep(Credentials::load_port(tls.clone())?)
        };
        Ok(Tls {
            clients: client_tls.as_ref().map(load).transpose()?,
            peers: peer_tls.as_ref().map(load).transpose()?,
        })
    }
}
