//! Parses the URLs in etcd's flags. etcd accepts lists of URLs where mökv needs a single address,
//! so this module also picks the best one.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::sources::EtcdFlags;
use crate::cli::quoting::quote;
use crate::server::{ListenerScheme, StreamAddress};

/// The maximum number of URLs in one flag.
pub(super) const MAX_URLS: usize = 128;

/// `http://host:port`, `unix://path`, or the same with TLS.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EtcdUrl {
    pub(super) is_https: bool,
    pub(super) is_unix: bool,
    /// The host, without the brackets of an IPv6 address. For a Unix socket, its path.
    pub(super) host: String,
    pub(super) port: u16,
}

impl EtcdUrl {
    pub(super) fn parse(text: &str) -> Result<EtcdUrl, String> {
        // As in etcd, `unix://localhost:2379` is the file `localhost:2379`.
        if let Some((scheme @ ("unix" | "unixs"), path)) = text.split_once("://")
            && !path.is_empty()
        {
            return Ok(EtcdUrl {
                is_https: scheme == "unixs",
                is_unix: true,
                host: path.to_owned(),
                port: 0,
            });
        }

        let parse = || {
            let (scheme, rest) = text.split_once("://")?;
            let is_https = scheme.eq_ignore_ascii_case("https");
            let uri: http::uri::Authority = rest.trim_end_matches('/').parse().ok()?;
            let host = uri.host().trim_matches(['[', ']']).to_owned();
            let is_valid = (is_https || scheme.eq_ignore_ascii_case("http"))
                && !host.is_empty()
                && !rest.contains('@');
            is_valid.then_some(EtcdUrl { is_https, is_unix: false, host, port: uri.port_u16()? })
        };
        parse().ok_or_else(|| {
            format!("{} is not http://host:port, https://host:port or unix://file", quote(text))
        })
    }

    /// Returns the URLs of a flag.
    pub(super) fn list(flags: &EtcdFlags, name: &str) -> Result<Vec<EtcdUrl>, String> {
        let texts = flags.list(name);
        if texts.len() > MAX_URLS {
            return Err(flags.error_for(name, format!("give at most {MAX_URLS} URLs")));
        }
        texts
            .iter()
            .map(|text| EtcdUrl::parse(text).map_err(|problem| flags.error_for(name, problem)))
            .collect()
    }

    /// Returns the URLs of a flag, or else etcd's default with this port.
    pub(super) fn list_or(
        flags: &EtcdFlags,
        name: &str,
        port: u16,
    ) -> Result<Vec<EtcdUrl>, String> {
        let urls = EtcdUrl::list(flags, name)?;
        let default =
            EtcdUrl { is_https: false, is_unix: false, host: "localhost".to_owned(), port };
        Ok(if urls.is_empty() { vec![default] } else { urls })
    }

    /// Picks the URL that other machines are most likely to reach, where mökv needs one address
    /// from a list. That is the first URL that is neither a loopback address nor a Unix socket.
    /// Falls back to a loopback URL, and then to a Unix socket.
    pub(super) fn best<'a>(urls: impl IntoIterator<Item = &'a EtcdUrl>) -> Option<&'a EtcdUrl> {
        urls.into_iter()
            .min_by_key(|url| (url.is_unix, url.ip().is_some_and(|ip| ip.is_loopback())))
    }

    /// Returns the host's IP address, or `None` if that needs a DNS lookup. As in Go, `localhost`
    /// means 127.0.0.1.
    pub(super) fn ip(&self) -> Option<IpAddr> {
        if self.is_unix {
            None
        } else if self.host.eq_ignore_ascii_case("localhost") {
            Some(Ipv4Addr::LOCALHOST.into())
        } else {
            self.host.parse().ok()
        }
    }

    /// Returns the address to listen on.
    pub(super) fn to_bind(&self) -> Result<StreamAddress, String> {
        if self.is_unix {
            return Ok(StreamAddress::Unix((&self.host).into()));
        }
        let problem =
            || format!("{self} has no IP address; give one, such as 0.0.0.0, or localhost");
        Ok(SocketAddr::new(self.ip().ok_or_else(problem)?, self.port).into())
    }

    pub(super) fn scheme(&self) -> ListenerScheme {
        if self.is_https { ListenerScheme::Tls } else { ListenerScheme::Plaintext }
    }

    /// Returns the address to dial. An unspecified address such as 0.0.0.0 becomes 127.0.0.1.
    pub(super) fn to_dial(&self) -> String {
        match self.host.parse::<IpAddr>() {
            _ if self.is_unix => format!("unix://{}", self.host),
            Ok(ip) if ip.is_unspecified() => format!("127.0.0.1:{}", self.port),
            Ok(ip) => SocketAddr::new(ip, self.port).to_string(),
            Err(_) => format!("{}:{}", self.host, self.port),
        }
    }

    /// Returns the URL as a peer's `host:port`. `localhost` becomes 127.0.0.1, because it may
    /// resolve to two addresses and a peer must have exactly one.
    pub(super) fn to_peer_addr(&self) -> String {
        let host = self.ip().map_or_else(|| self.host.clone(), |ip| ip.to_string());
        EtcdUrl { host, ..self.clone() }.to_dial()
    }
}

impl fmt::Display for EtcdUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let EtcdUrl { is_https, is_unix, host, port } = self;
        let scheme = if *is_https { "https" } else { "http" };
        match host.contains(':') {
            _ if *is_unix => write!(f, "{}://{host}", if *is_https { "unixs" } else { "unix" }),
            true => write!(f, "{scheme}://[{host}]:{port}"),
            false => write!(f, "{scheme}://{host}:{port}"),
        }
    }
}
