//! Describes the listeners of a server, and its TLS settings for clients and for peers. Both
//! `mokv serve` and `mokv etcd` translate their flags into this description.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use socket2::Type;

use super::tls::TlsContexts;
use crate::replica::lifecycle::startup::PeerSettings;
use crate::rpc::ListenerScheme;
use crate::rpc::client_port::{ALPN, ListenerServices};
use crate::rpc::tls::{TlsConfig, TlsContext, certificates};
use crate::runtime::{PortSharing, StreamAddress, bind_ip_socket};
use crate::types::{MAX_URLS, are_valid_urls, host_and_port};

/// The addresses that a server listens on, and the URLs that it advertises.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkSettings {
    /// The listeners for clients and for metrics scrapers. Port 0 selects a free port.
    pub clients: Vec<(ListenAddr, ListenerServices)>,
    /// The listeners for peers.
    pub peers: Vec<(ListenAddr, ListenerScheme)>,
    /// The listener that serves metrics on a thread of its own.
    pub metrics: Option<ListenAddr>,
    /// The TLS settings of the listeners in `clients` that are not plaintext.
    pub client_tls: Option<TlsConfig>,
    /// The TLS settings of the listeners in `peers` that are not plaintext, and of connections to
    /// peers.
    pub peer_tls: Option<TlsConfig>,
    /// If true, gossip packets are sent over TCP connections to the peer port instead of over UDP.
    /// It is set when the server runs with etcd's flags, because etcd's peers use only TCP.
    pub tunnels_gossip: bool,
    /// The URLs for clients in the member list. The first has the address `advertise_rpc_addr`.
    pub client_urls: Vec<String>,
    /// The URLs for peers in the member list. The first has the address `bind_addr`.
    pub peer_urls: Vec<String>,
    /// True if the operator has not set `peer_urls`, so that they were derived from the listen
    /// addresses. An existing member then advertises the URLs stored in its data directory instead.
    pub has_implied_peer_urls: bool,
}

/// The address of a listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenAddr {
    /// A fixed IP address with a port, or a Unix socket.
    At(StreamAddress),
    /// This port, at each address of the host name that the server advertises to its peers. Either
    /// all listeners of a server are of this kind, or none.
    OwnHost(u16),
}

/// The listeners of a [`NetworkSettings`] with concrete addresses: each [`ListenAddr::OwnHost`] is
/// replaced by one IP address of the host.
#[derive(Clone)]
pub(super) struct ResolvedListeners {
    pub(super) clients: Vec<(StreamAddress, ListenerServices)>,
    pub(super) peers: Vec<(StreamAddress, ListenerScheme)>,
    pub(super) metrics: Option<SocketAddr>,
}

impl NetworkSettings {
    /// Returns whether any listener is configured with only a port. The server must then resolve
    /// the host name that it advertises to its peers, to find the IP addresses to listen on.
    pub(super) fn needs_own_address(&self) -> bool {
        let addrs = self
            .clients
            .iter()
            .map(|(addr, _)| addr)
            .chain(self.peers.iter().map(|(addr, _)| addr));
        addrs.chain(&self.metrics).any(|addr| matches!(addr, ListenAddr::OwnHost(_)))
    }

    /// Returns the listeners with concrete addresses. `own` is the IP address of the server's host,
    /// and is required if [`needs_own_address`](Self::needs_own_address) is true.
    pub(super) fn listeners(&self, own: Option<IpAddr>) -> ResolvedListeners {
        let at = |addr: &ListenAddr| match addr {
            ListenAddr::At(addr) => addr.clone(),
            ListenAddr::OwnHost(port) => SocketAddr::new(own.expect("it is needed"), *port).into(),
        };
        ResolvedListeners {
            clients: self.clients.iter().map(|(addr, services)| (at(addr), *services)).collect(),
            peers: self.peers.iter().map(|(addr, scheme)| (at(addr), *scheme)).collect(),
            metrics: self.metrics.as_ref().and_then(|addr| at(addr).as_ip()),
        }
    }

    /// Returns the peer settings for a server whose configured peer address is `addr`.
    pub(super) fn peer_settings(&self, addr: String) -> PeerSettings {
        let mut listeners = Vec::new();
        let mut socket_files = Vec::new();
        // A listener that is configured with only a port listens on the addresses of the server's
        // host name. Represent it as 0.0.0.0, so that the startup assumes that any address of this
        // machine reaches it.
        for (listener, _) in self.listeners(Some(Ipv4Addr::UNSPECIFIED.into())).peers {
            match listener {
                StreamAddress::Ip(addr) => listeners.push(addr),
                StreamAddress::Unix(path) => {
                    socket_files.push(format!("unix://{}", path.display()))
                }
            }
        }
        let urls = storable_urls(&self.peer_urls);
        let is_implied = self.has_implied_peer_urls;
        PeerSettings { addr, urls, is_derived: is_implied, listeners, socket_files }
    }

    /// Returns whether all listeners for peers reject plaintext.
    pub(super) fn encrypts_peers(&self) -> bool {
        self.peers.iter().all(|(_, scheme)| *scheme == ListenerScheme::Tls)
    }

    /// Returns whether all listeners for clients and for peers reject a connection without a
    /// trusted certificate.
    pub(super) fn needs_certificates(&self) -> bool {
        let verifies = |tls: &TlsConfig| tls.trusted_ca.is_given() && !tls.allows_anonymous;
        self.clients.iter().all(|(_, services)| services.scheme == ListenerScheme::Tls)
            && self.client_tls.as_ref().is_some_and(verifies)
            && !self.are_peers_open()
    }

    /// Returns whether the peer port accepts a server without a trusted certificate.
    pub(super) fn are_peers_open(&self) -> bool {
        !self.encrypts_peers()
            || !self.peer_tls.as_ref().is_some_and(|tls| tls.trusted_ca.is_given())
    }

    /// Loads the certificates and keys, and starts the thread that reloads them. Creates
    /// self-signed certificates where these are configured.
    pub(super) fn start_tls(&self) -> Result<TlsContexts, String> {
        let load = |config: &Option<TlsConfig>, protocols| {
            let Some(config) = config else { return Ok(None) };
            let config = certificates::self_sign(config).map_err(|error| {
                format!("cannot write the certificate {}: {error}", config.cert.path.display())
            })?;
            TlsContext::load(config, protocols).map(Arc::new).map(Some)
        };
        let clients = load(&self.client_tls, ALPN)?;
        let peers = load(&self.peer_tls, &[])?;
        let contexts = TlsContexts::new(clients, peers, self.verified_hosts());
        contexts.watch().map_err(|error| format!("cannot start a thread: {error}"))?;
        Ok(contexts)
    }

    /// Returns the hosts in the advertised `https` client URLs. Clients verify the server's
    /// certificate against these hosts, so the server warns if it is valid for none of them. The
    /// list is empty, which disables that warning, without TLS or with a generated self-signed
    /// certificate.
    pub(super) fn verified_hosts(&self) -> Vec<String> {
        if self.client_tls.as_ref().is_none_or(|tls| tls.self_signed_years.is_some()) {
            return Vec::new();
        }
        let host_of = |url: &String| {
            let (host, _) = host_and_port(url.strip_prefix("https://")?)?;
            let is_unspecified = host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
            (!is_unspecified).then(|| host.to_owned())
        };
        self.client_urls.iter().filter_map(host_of).collect()
    }
}

impl ResolvedListeners {
    /// Picks a free port for each client listener with port 0, so that the port can be advertised.
    /// The returned sockets reserve these ports, but do not accept connections.
    pub(super) fn choose_ports(&mut self) -> std::io::Result<Vec<socket2::Socket>> {
        let mut holders = Vec::new();
        for (addr, _) in &mut self.clients {
            if let StreamAddress::Ip(addr) = addr
                && addr.port() == 0
            {
                let holder = bind_ip_socket(*addr, Type::STREAM, PortSharing::Exclusive)?;
                addr.set_port(holder.local_addr()?.as_socket().map_or(0, |local| local.port()));
                holders.push(holder);
            }
        }
        Ok(holders)
    }

    /// Returns the client and peer ports at which other machines can read or change keys without
    /// TLS, for a warning at startup. Every listener also listens on `extra_ips`, so a port is left
    /// out only if its own address and all of those are loopback addresses.
    pub(super) fn plaintext_ports(&self, extra_ips: &[IpAddr]) -> Vec<String> {
        let with_data =
            self.clients.iter().filter(|(_, services)| services.grpc || services.gateway);
        let all = with_data
            .map(|(addr, services)| (addr, &services.scheme))
            .chain(self.peers.iter().map(|(addr, scheme)| (addr, scheme)));
        let open = all
            .filter(|(_, scheme)| **scheme != ListenerScheme::Tls)
            .filter_map(|(addr, _)| addr.as_ip());
        let is_reachable =
            |first: IpAddr| !extra_ips.iter().chain([&first]).all(IpAddr::is_loopback);
        open.filter(|addr| is_reachable(addr.ip())).map(|addr| addr.port().to_string()).collect()
    }
}

/// Returns the URLs that can be stored in the member list: the valid ones, up to the maximum
/// number.
pub(super) fn storable_urls(urls: &[String]) -> Vec<String> {
    urls.iter()
        .filter(|url| are_valid_urls(std::slice::from_ref(url)))
        .take(MAX_URLS)
        .cloned()
        .collect()
}
