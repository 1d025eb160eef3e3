//! Derives a server's listeners and their TLS from the flags of `mokv serve`.
//!
//! ```text
//!   connection      this server presents   the other end must present
//!   from a client   tls-cert-file          a certificate signed by tls-trusted-ca-file, if tls-client-cert-auth is set
//!   with a peer     tls-cert-file          a certificate signed by tls-trusted-ca-file, with the DNS name tls-peer-name
//! ```
//!
//! Gossip packets use no TLS. They are encrypted with a key from `tls-gossip-key-file`.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use rustls::pki_types::ServerName;

use crate::cli::quoting::quote;
use crate::server::certificates::PEER_NAME;
use crate::server::{
    ListenAddr, ListenerScheme, ListenerServices, NamedFile, NetworkSettings, PeerRule,
    ServerSettings, SettingsError, TlsConfig, host_and_port,
};

/// The parsed values of all settings in [`SETTINGS`](super::table::SETTINGS).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ServeOptions {
    pub(crate) server: ServerSettings,
    pub(crate) ports: ListenerFlags,
}

/// The port and TLS flags of `mokv serve`, from which [`ServerSettings::network`] is derived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListenerFlags {
    pub(crate) rpc: u16,
    pub(crate) metrics: u16,
    /// The IP address of all listeners. By default they listen on the addresses of the host in
    /// `bind_addr`.
    pub(crate) listen_ip: Option<IpAddr>,
    /// This and the next three files enable TLS. Either all or none must be set.
    pub(crate) cert_file: PathBuf,
    pub(crate) key_file: PathBuf,
    pub(crate) trusted_ca_file: PathBuf,
    pub(crate) gossip_key_file: PathBuf,
    pub(crate) client_cert_auth: ClientCertAuth,
    pub(crate) peer_name: String,
    pub(crate) admin_names: Vec<String>,
    /// Also accepts plaintext, while the servers of a running cluster are restarted with TLS.
    pub(crate) allow_plaintext: bool,
}

/// How the server uses client certificates. In every mode, a certificate that a client presents
/// must be valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
pub(crate) enum ClientCertAuth {
    /// A certificate is not required, and its common name is not used as the user.
    #[strum(to_string = "false")]
    Off,
    /// A certificate is not required. If a client presents one, its common name is the client's
    /// user.
    #[strum(to_string = "optional")]
    Optional,
    /// Every client must present a certificate, whose common name is the client's user.
    #[strum(to_string = "true")]
    Required,
}

impl Default for ListenerFlags {
    fn default() -> ListenerFlags {
        ListenerFlags {
            rpc: 8400,
            metrics: 4000,
            listen_ip: None,
            cert_file: PathBuf::new(),
            key_file: PathBuf::new(),
            trusted_ca_file: PathBuf::new(),
            gossip_key_file: PathBuf::new(),
            client_cert_auth: ClientCertAuth::Off,
            peer_name: PEER_NAME.to_owned(),
            admin_names: Vec::new(),
            allow_plaintext: false,
        }
    }
}

impl ServeOptions {
    /// Validates the port and TLS flags, and derives `server.network` and the advertised client
    /// address from them.
    pub(crate) fn derive_network(&mut self) -> Result<(), SettingsError> {
        let ServeOptions { server, ports } = self;
        let Some((_, peer_port)) = host_and_port(&server.bind_addr) else {
            let problem = "a Unix socket needs etcd's flags; give host:port".to_owned();
            return Err(SettingsError { key: "bind-addr", problem });
        };
        if let Some((key, problem)) = ports.port_error(peer_port).or_else(|| ports.tls_error()) {
            return Err(SettingsError { key, problem });
        }

        if server.member.advertise_rpc_addr.is_empty() {
            let (host, _) = server.bind_addr.rsplit_once(':').expect("it has a port");
            server.member.advertise_rpc_addr = format!("{host}:{}", ports.rpc);
        }

        let at = |port| match ports.listen_ip {
            Some(ip) => ListenAddr::At(SocketAddr::new(ip, port).into()),
            None => ListenAddr::OwnHost(port),
        };
        let (scheme, prefix) = match (ports.has_tls(), ports.allow_plaintext) {
            (false, _) => (ListenerScheme::Plaintext, "http"),
            (true, true) => (ListenerScheme::Either, "https"),
            (true, false) => (ListenerScheme::Tls, "https"),
        };
        let peer_tls = ports.has_tls().then(|| ports.peer_tls());
        server.network = NetworkSettings {
            clients: vec![(at(ports.rpc), ListenerServices::api(scheme))],
            peers: vec![(at(peer_port), scheme)],
            metrics: Some(at(ports.metrics)),
            client_tls: peer_tls.clone().map(|peer_config| TlsConfig {
                allows_anonymous: ports.client_cert_auth != ClientCertAuth::Required,
                common_name_is_user: ports.client_cert_auth != ClientCertAuth::Off,
                admin_names: Some(ports.admin_names.clone()),
                ..peer_config
            }),
            peer_tls,
            tunnels_gossip: false,
            client_urls: vec![format!("{prefix}://{}", server.member.advertise_rpc_addr)],
            peer_urls: vec![format!("{prefix}://{}", server.bind_addr)],
            has_implied_peer_urls: false,
        };
        Ok(())
    }
}

impl ListenerFlags {
    /// Returns the name and the path of each TLS file setting.
    pub(crate) fn files(&self) -> [(&'static str, &Path); 4] {
        [
            ("tls-cert-file", &self.cert_file),
            ("tls-key-file", &self.key_file),
            ("tls-trusted-ca-file", &self.trusted_ca_file),
            ("tls-gossip-key-file", &self.gossip_key_file),
        ]
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.files().iter().any(|(_, path)| !path.is_empty())
    }

    /// Sets the TLS files to those of `tls`.
    pub(crate) fn set_files(&mut self, tls: TlsConfig) {
        self.cert_file = tls.cert.path;
        self.key_file = tls.key.path;
        self.trusted_ca_file = tls.trusted_ca.path;
        self.gossip_key_file = tls.gossip_keys.path;
    }

    fn peer_tls(&self) -> TlsConfig {
        let [cert, key, trusted_ca, gossip_keys] = self
            .files()
            .map(|(flag, path)| NamedFile { flag: flag.to_owned(), path: path.to_owned() });
        let peer_rule = PeerRule::Name(self.peer_name.clone());
        TlsConfig { cert, key, trusted_ca, gossip_keys, peer_rule, ..TlsConfig::default() }
    }

    /// Returns the name of the first port setting that is 0 or conflicts with another, and the
    /// problem.
    fn port_error(&self, peer_port: u16) -> Option<(&'static str, String)> {
        let ports = [("rpc-port", self.rpc), ("metrics-port", self.metrics)];
        if let Some((key, _)) = ports.iter().find(|(_, port)| *port == 0) {
            Some((key, "0 is not a port; give one from 1 to 65535".to_owned()))
        } else if let Some((key, port)) = ports.iter().find(|(_, port)| *port == peer_port) {
            Some((key, format!("{port} is also the port of bind-addr; choose another")))
        } else {
            let problem = || format!("{} is also the rpc-port; choose another", self.metrics);
            (self.rpc == self.metrics).then(|| ("metrics-port", problem()))
        }
    }

    /// Returns the name of the first TLS setting that is missing, invalid or without effect, and
    /// the problem.
    fn tls_error(&self) -> Option<(&'static str, String)> {
        if !self.has_tls() {
            let tls_only_flags = [
                ("tls-client-cert-auth", self.client_cert_auth != ClientCertAuth::Off),
                ("tls-admin-names", !self.admin_names.is_empty()),
                ("tls-allow-plaintext", self.allow_plaintext),
            ];
            let (key, _) = tls_only_flags.into_iter().find(|(_, is_given)| *is_given)?;
            return Some((key, "it has no effect without TLS; give tls-cert-file, too".to_owned()));
        }
        if let Some((key, _)) = self.files().iter().find(|(_, path)| path.is_empty()) {
            let needs = "it is not given; TLS needs tls-cert-file, tls-key-file, tls-trusted-ca-file and \
                         tls-gossip-key-file";
            return Some((key, needs.to_owned()));
        }

        let is_dns_name =
            matches!(ServerName::try_from(&*self.peer_name), Ok(ServerName::DnsName(_)));
        (!is_dns_name)
            .then(|| ("tls-peer-name", format!("{} is not a DNS name", quote(&self.peer_name))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(change: impl FnOnce(&mut ServeOptions)) -> Result<ServerSettings, String> {
        let mut options = ServeOptions::default();
        change(&mut options);
        options.derive_network().map(|()| options.server).map_err(|error| error.to_string())
    }

    #[test]
    fn the_advertised_client_address_has_the_peer_host() {
        for host in ["10.0.0.7", "[::1]", "mokv-0.mokv.default.svc.cluster.local"] {
            let settings = with(|it| it.server.bind_addr = format!("{host}:8401")).unwrap();
            assert_eq!(settings.network.client_urls, [format!("http://{host}:8400")]);
            assert_eq!(settings.network.metrics, Some(ListenAddr::OwnHost(4000)));
        }
    }

    #[test]
    fn each_invalid_value_is_reported_with_a_fix() {
        let with_files = |it: &mut ServeOptions| {
            let ports = &mut it.ports;
            [ports.cert_file, ports.key_file, ports.trusted_ca_file, ports.gossip_key_file] =
                ["a"; 4].map(Into::into);
            ports.peer_name = "10.0.0.1".to_owned();
        };
        for (result, expected) in [
            (with(|it| it.ports.rpc = 0), "rpc-port: 0 is not a port; give one from 1 to 65535"),
            (with(|it| it.ports.rpc = 8401), "rpc-port: 8401 is also the port of bind-addr;"),
            (with(|it| it.ports.metrics = 8400), "metrics-port: 8400 is also the rpc-port;"),
            (
                with(|it| it.ports.cert_file = "a".into()),
                "tls-key-file: it is not given; TLS needs",
            ),
            (
                with(|it| it.ports.client_cert_auth = ClientCertAuth::Optional),
                "tls-client-cert-auth: it has no effect",
            ),
            (with(with_files), "tls-peer-name: \"10.0.0.1\" is not a DNS name"),
        ] {
            let error = result.expect_err(expected);
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
