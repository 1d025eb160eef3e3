//! Derives client options from the environment variables of etcdctl (`ETCDCTL_*`) or of an etcd
//! server (`ETCD_*`), for a command that was started without endpoints. Sources further left take
//! precedence:
//!
//! ```text
//!   endpoints   ETCDCTL_ENDPOINTS            >  a client URL of ETCD_*   >  127.0.0.1:2379
//!   TLS         ETCDCTL_CACERT, _CERT, _KEY  >  the files of ETCD_*
//!   user        ETCDCTL_USER, _PASSWORD
//! ```

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use crate::cli::config::etcd::{plan_from_args, variables};
use crate::cli::input::values;
use crate::server::{ListenAddr, ListenerScheme, NetworkSettings, StreamAddress, certificates};

const DEFAULT_ENDPOINT: &str = "127.0.0.1:2379";

/// The client options derived from `ETCDCTL_*` and `ETCD_*` environment variables.
#[derive(Default)]
pub(super) struct EtcdEnvOptions {
    /// The endpoints to call, as a comma-separated list like the value of `--endpoints`.
    pub(super) endpoints: String,
    /// The variables that supplied the endpoints, as text for messages.
    pub(super) source: &'static str,
    pub(super) cacert: Option<PathBuf>,
    /// A certificate and its key.
    pub(super) identity: Option<[PathBuf; 2]>,
    pub(super) user: Option<String>,
    pub(super) password: Option<String>,
}

/// Returns the client options in `env`, or `None` if `env` names no cluster. `explicit_endpoints`
/// overrides the endpoints in `env`.
///
/// # Errors
/// When the endpoints depend on `ETCD_*` variables that are invalid.
pub(super) fn find(
    env: &[(OsString, OsString)],
    explicit_endpoints: Option<String>,
) -> Result<Option<EtcdEnvOptions>, String> {
    let etcdctl_var = |name: &str| {
        let name = format!("ETCDCTL_{name}");
        let (_, value) = env.iter().find(|(key, value)| *key == *name && !value.is_empty())?;
        Some(value.to_string_lossy().into_owned())
    };
    let cacert = etcdctl_var("CACERT").map(PathBuf::from);
    let user = etcdctl_var("USER");

    // The network settings of the server that the `ETCD_*` variables describe, if any are set.
    let server = (!variables(env).is_empty())
        .then(|| plan_from_args(&[], env).map(|plan| plan.settings.network));
    let (endpoints, source) = match (explicit_endpoints.or(etcdctl_var("ENDPOINTS")), &server) {
        (Some(endpoints), _) => (endpoints, "ETCDCTL_ENDPOINTS"),
        (None, Some(network)) => (client_url(network.as_ref()?)?, "the ETCD_* variables"),
        (None, None) if cacert.is_some() => {
            (DEFAULT_ENDPOINT.to_owned(), "the ETCDCTL_* variables")
        }
        (None, None) => return Ok(None),
    };

    let password = etcdctl_var("PASSWORD");
    let mut options =
        EtcdEnvOptions { endpoints, source, user, password, ..EtcdEnvOptions::default() };

    // As in etcdctl, the URL scheme decides whether TLS is used. Without a scheme, TLS is used if a
    // CA is set.
    let has_scheme = |scheme| {
        values::list(&options.endpoints).iter().any(|endpoint| endpoint.starts_with(scheme))
    };
    if has_scheme("https://") || cacert.is_some() && !has_scheme("http://") {
        let tls = server.and_then(|network| Some(certificates::in_use(&network.ok()?.client_tls?)));
        let (trusted, identity) = match tls {
            // If the `ETCD_*` variables give the server a trusted CA, it requires a certificate
            // from its clients. By default, present the server's own certificate, which is usually
            // valid for client authentication too.
            Some(files) if files.trusted_ca.is_given() => {
                (Some(files.trusted_ca.path), Some([files.cert.path, files.key.path]))
            }
            tls => (tls.map(|files| files.cert.path), None),
        };
        let pair = etcdctl_var("CERT").zip(etcdctl_var("KEY"));
        options.cacert = cacert.or(trusted);
        options.identity = pair.map(|(cert, key)| [cert.into(), key.into()]).or(identity);
    }
    Ok(Some(options))
}

/// Returns a URL at which this machine can reach the server.
///
/// Prefers a plaintext listen address, because an advertised URL may work only from outside the
/// container. For TLS it prefers the advertised URL, whose host is the one in the certificate.
fn client_url(network: &NetworkSettings) -> Result<String, String> {
    let listeners = network.clients.iter().filter_map(|(addr, services)| match addr {
        ListenAddr::At(StreamAddress::Ip(addr)) if services.grpc => Some((*addr, services.scheme)),
        _ => None,
    });
    let (mut addr, scheme): (SocketAddr, _) = listeners
        .min_by_key(|(_, scheme)| *scheme == ListenerScheme::Tls)
        .ok_or("--listen-client-urls has only Unix sockets")?;
    if addr.ip().is_unspecified() {
        addr.set_ip(Ipv4Addr::LOCALHOST.into());
    }

    if scheme != ListenerScheme::Tls {
        return Ok(format!("http://{addr}"));
    }
    let advertised = network.client_urls.iter().find(|url| url.starts_with("https://"));
    Ok(advertised.cloned().unwrap_or_else(|| format!("https://{addr}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the endpoints, the files and the user that these variables name.
    fn options_from(env: &str) -> String {
        let env = env.split_whitespace().filter_map(|it| it.split_once('='));
        let env = Vec::from_iter(env.map(|(name, value)| (name.into(), value.into())));
        let Some(found) = find(&env, None).expect("valid") else { return String::new() };
        let files = found.cacert.into_iter().chain(found.identity.into_iter().flatten());
        let files = files.map(|path| path.display().to_string());
        Vec::from_iter([found.endpoints].into_iter().chain(files).chain(found.user)).join(" ")
    }

    #[test]
    fn the_variables_of_etcdctl_come_before_those_of_the_server() {
        let tls =
            "ETCD_LISTEN_CLIENT_URLS=https://0.0.0.0:1 ETCD_ADVERTISE_CLIENT_URLS=https://a:1";
        let files = format!("{tls} ETCD_CERT_FILE=c ETCD_KEY_FILE=k ETCD_TRUSTED_CA_FILE=t");
        for (env, expected) in [
            ("ETCD_VERSION=3 ETCDCTL_API=3 ETCDCTL_ENDPOINTS= ETCDCTL_USER=u", ""),
            ("ETCD_NAME=a", "http://127.0.0.1:2379"),
            (
                "ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:1 ETCD_ADVERTISE_CLIENT_URLS=http://a:2",
                "http://127.0.0.1:1",
            ),
            ("ETCD_DEBUG=maybe ETCDCTL_ENDPOINTS=a:1,b:1 ETCDCTL_USER=u:p", "a:1,b:1 u:p"),
            ("ETCDCTL_ENDPOINTS=http://a:1 ETCDCTL_CACERT=ca", "http://a:1"),
            ("ETCDCTL_CACERT=ca ETCDCTL_CERT=cc ETCDCTL_KEY=ck", "127.0.0.1:2379 ca cc ck"),
            (&files, "https://a:1 t c k"),
            (&format!("{files} ETCDCTL_CERT=cc ETCDCTL_KEY=ck"), "https://a:1 t cc ck"),
            (
                &format!("{files} ETCDCTL_ENDPOINTS=https://b:1 ETCDCTL_CACERT=ca"),
                "https://b:1 ca c k",
            ),
            (
                &format!("{tls} ETCD_AUTO_TLS=true ETCD_DATA_DIR=/d"),
                "https://a:1 /d/fixtures/client/cert.pem",
            ),
        ] {
            assert_eq!(options_from(env), expected, "{env}");
        }
    }
}
