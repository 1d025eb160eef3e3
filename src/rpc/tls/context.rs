//! Loads the certificates and keys for the client port or the peer port, builds the rustls
//! configurations from them, and reloads them when the files change.

use std::collections::BTreeSet;
use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};
use std::path::Path;
use std::sync::{Arc, Mutex};

use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, ClientConnection, Connection, Error, ServerConfig,
    SupportedCipherSuite,
};

use super::accepting::AcceptConfigs;
use super::config::{NamedFile, PeerRule, TlsConfig};
use super::expiry::CertificateLifetimes;
use super::key_ring::KeyRing;
use super::pem;
use super::provider::crypto_provider;
use super::verifier::ChainVerifier;
use super::x509::{DecodedCertificate, KeyUsage};
use crate::rpc::lookup;
use crate::types::host_and_port;

/// The most names that are resolved to check the address of one peer.
const MAX_RESOLVED_NAMES: usize = 32;
/// The size limit of a certificate revocation list.
const MAX_CRL_BYTES: u64 = 16 << 20;

/// The loaded TLS state of the client port or the peer port, shared by all executors.
pub struct TlsContext {
    config: TlsConfig,
    /// The protocols that a handshake may choose, by their ALPN names.
    protocols: &'static [&'static [u8]],
    current: Mutex<Arc<TlsMaterial>>,
    /// The hosts of the cluster's members. A peer's wildcard certificate is matched against them,
    /// as well as against `config.hosts`.
    member_hosts: Mutex<BTreeSet<String>>,
}

/// The contents of the TLS files, and the configurations that are built from them. A reload
/// replaces it as a whole.
struct TlsMaterial {
    /// The contents of the files, in the order in which `read` returns them. A reload compares them
    /// to detect a change.
    files: [Vec<u8>; 7],
    chain: Vec<CertificateDer<'static>>,
    dial_chain: Vec<CertificateDer<'static>>,
    verifier: Arc<ChainVerifier>,
    accept: Arc<AcceptConfigs>,
    dial: Arc<ClientConfig>,
    key_ring: Option<Arc<KeyRing>>,
    lifetimes: CertificateLifetimes,
}

impl TlsContext {
    /// Reads all files.
    ///
    /// # Errors
    /// When a file cannot be read or does not match the others. The message has the problem and how
    /// to fix it.
    pub fn load(
        config: TlsConfig,
        protocols: &'static [&'static [u8]],
    ) -> Result<TlsContext, String> {
        let current = Mutex::new(Arc::new(TlsMaterial::new(&config, protocols, read(&config)?)?));
        Ok(TlsContext { config, protocols, current, member_hosts: Mutex::default() })
    }

    /// Replaces the members' addresses, against which wildcard certificates of peers are matched.
    pub(crate) fn set_members(&self, addrs: impl IntoIterator<Item = String>) {
        let hosts = addrs
            .into_iter()
            .filter_map(|addr| host_and_port(&addr).map(|(host, _)| host.to_owned()));
        *self.member_hosts.lock().expect("no code panics while it holds this lock") =
            hosts.collect();
    }

    /// Returns the reason why peers that dial this server at `host` would reject its certificate,
    /// or `None` if they may accept it. An unknown CA is not reported, because the peers may trust
    /// other CAs than this server does.
    pub fn rejection_by_peers(&self, host: Option<&str>) -> Option<String> {
        let config = &self.config;
        let current = self.current();
        match current.verify_own(config) {
            Ok(()) | Err((_, Error::InvalidCertificate(CertificateError::UnknownIssuer))) => {}
            Err(rejection) => return Some(rejection_message(config, rejection)),
        }

        let own = DecodedCertificate::parse(&current.chain[0]).ok()?;
        let host = host?;
        // Peers also accept a certificate that does not contain `host`, if one of its names
        // resolves to the dialed address, or `host` resolves to one of its IP addresses. This check
        // makes no DNS lookups, so it reports no problem if either is possible.
        let may_resolve = own.dns_names().next().is_some()
            || own.has_addresses() && host.parse::<IpAddr>().is_err();
        let is_checked =
            config.trusted_ca.is_given() && !matches!(config.peer_rule, PeerRule::Name(_));
        (is_checked && !own.is_valid_for(host) && !may_resolve).then(|| {
            config
                .cert
                .error_message(format!("peers would refuse it; add {host} to its subjectAltName"))
        })
    }

    /// Returns the lifetimes of the certificates in use.
    pub(crate) fn lifetimes(&self) -> CertificateLifetimes {
        self.current().lifetimes.clone()
    }

    /// Returns whether the certificate in use is valid for a DNS name or an IP address.
    pub(crate) fn is_valid_for(&self, host: &str) -> bool {
        DecodedCertificate::parse(&self.current().chain[0]).is_ok_and(|own| own.is_valid_for(host))
    }

    /// Returns the rule for the certificates of members.
    pub(crate) fn peer_rule(&self) -> &PeerRule {
        &self.config.peer_rule
    }

    /// Returns the current configurations for incoming connections.
    pub(crate) fn accept(&self) -> Arc<AcceptConfigs> {
        Arc::clone(&self.current().accept)
    }

    /// Begins the TLS handshake with a peer at `host`. The handshake does not check the names in
    /// the peer's certificate. [`TlsContext::is_peer`] does that afterwards, because it may need a
    /// DNS lookup.
    pub(crate) fn dial(&self, host: Option<&str>) -> Connection {
        let name = match &self.config.peer_rule {
            PeerRule::Name(name) => Some(name.as_str()),
            _ => host,
        };
        let name = name.and_then(|name| ServerName::try_from(name.to_owned()).ok());
        let name = name.unwrap_or(IpAddr::from(Ipv4Addr::UNSPECIFIED).into());
        let dialing = ClientConnection::new(Arc::clone(&self.current().dial), name);
        dialing.expect("the configuration is valid").into()
    }

    /// Returns the gossip keys.
    pub(in crate::rpc) fn key_ring(&self) -> Option<Arc<KeyRing>> {
        self.current().key_ring.clone()
    }

    /// Returns whether a verified certificate belongs to a member, by the configured peer rule.
    /// `ip` is the remote address. `dialed_host` is set if this server has dialed the connection.
    /// For a Unix socket, both are `None`.
    pub(crate) async fn is_peer(
        &self,
        presented: Option<CertificateDer<'static>>,
        ip: Option<IpAddr>,
        dialed_host: Option<&str>,
    ) -> bool {
        let TlsConfig { trusted_ca, peer_rule, .. } = &self.config;
        let Some(presented) =
            presented.as_ref().and_then(|der| DecodedCertificate::parse(der).ok())
        else {
            return !trusted_ca.is_given();
        };

        let ip = match (peer_rule, ip) {
            (PeerRule::Name(name), _) => return presented.has_name(name),
            (PeerRule::DialedAddress, _) if dialed_host.is_none() => return true,
            (_, Some(ip)) if trusted_ca.is_given() => ip,
            _ => return true,
        };

        let is_named = match dialed_host {
            Some(host) => presented.is_valid_for(host),
            // Like etcd, accept an incoming peer whose certificate has no names or addresses at
            // all, as a client-only certificate may.
            None => presented.dns_names().next().is_none() && !presented.has_addresses(),
        };
        if is_named || presented.is_valid_for(&ip.to_string()) {
            return true;
        }

        // The certificate contains neither the dialed name nor the peer's IP address. Still accept
        // it if one of its DNS names resolves to that address.
        let names = self.names_of(&presented);
        let resolves = move |name: String| {
            (name, 0)
                .to_socket_addrs()
                .is_ok_and(|mut resolved| resolved.any(|addr| addr.ip() == ip))
        };
        lookup::on_a_thread(move || names.into_iter().any(resolves)).await.unwrap_or(false)
    }

    /// Returns the DNS names to look up in order to check that a peer's certificate belongs to its
    /// IP address. A wildcard cannot be looked up, so the member and configured host names that
    /// match the certificate stand in for it. The certificate's other DNS names follow.
    fn names_of(&self, presented: &DecodedCertificate<'_>) -> Vec<String> {
        let member_hosts =
            self.member_hosts.lock().expect("no code panics while it holds this lock");
        let known = member_hosts
            .iter()
            .chain(self.config.hosts.iter().filter(|host| !member_hosts.contains(*host)));
        let known = known.filter(|host| presented.is_valid_for(host)).cloned();
        let own = presented.dns_names().filter(|name| !name.starts_with('*')).map(str::to_owned);
        known.chain(own).take(MAX_RESOLVED_NAMES).collect()
    }

    /// Returns whether a client with this verified certificate may change the members and the
    /// leader.
    pub(crate) fn is_admin(&self, presented: Option<&CertificateDer<'_>>) -> bool {
        let Some(names) = &self.config.admin_names else { return true };
        presented.and_then(|der| DecodedCertificate::parse(der).ok()).is_some_and(|presented| {
            presented.common_name().is_some_and(|name| names.contains(&name))
                || matches!(self.peer_rule(), PeerRule::Name(name) if presented.has_name(name))
        })
    }

    /// Returns the common name of a verified certificate, and whether that name authenticates a
    /// user.
    pub(crate) fn common_name(&self, presented: &CertificateDer<'_>) -> Option<(String, bool)> {
        Some((
            DecodedCertificate::parse(presented).ok()?.common_name()?,
            self.config.common_name_is_user,
        ))
    }

    /// Returns whether the server is configured to generate a self-signed certificate if it has
    /// none.
    pub(crate) fn is_self_signed(&self) -> bool {
        self.config.self_signed_years.is_some()
    }

    /// Reads the files again, and returns whether they have changed. Only new connections use the
    /// new contents. After an error, the earlier contents stay in use.
    pub(crate) fn reload(&self) -> Result<bool, String> {
        let files = read(&self.config)?;
        if files == self.current().files {
            return Ok(false);
        }
        let material = Arc::new(TlsMaterial::new(&self.config, self.protocols, files)?);
        *self.current.lock().expect("no code panics while it holds this lock") = material;
        Ok(true)
    }

    fn current(&self) -> Arc<TlsMaterial> {
        Arc::clone(&self.current.lock().expect("no code panics while it holds this lock"))
    }
}

impl fmt::Debug for TlsContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").field("config", &self.config).finish_non_exhaustive()
    }
}

impl TlsMaterial {
    /// Parses the contents of the TLS files, checks that they belong together, and builds the
    /// rustls configurations for accepting and for dialing.
    fn new(
        config: &TlsConfig,
        protocols: &[&[u8]],
        files: [Vec<u8>; 7],
    ) -> Result<TlsMaterial, String> {
        let [cert, key, dial_cert, dial_key, trusted_ca, gossip_keys, crl] = &files;
        let (chain, key) = identity((&config.cert, cert), (&config.key, key))?;
        let (dial_chain, dial_key) = match config.dial_cert.is_given() {
            true => identity((&config.dial_cert, dial_cert), (&config.dial_key, dial_key))?,
            false => (chain.clone(), key.clone_key()),
        };

        let verifier = Arc::new(ChainVerifier::new(config, trusted_ca, crl)?);
        let key_ring = config.gossip_keys.is_given().then(|| KeyRing::parse(gossip_keys));
        let key_ring =
            key_ring.transpose().map_err(|error| config.gossip_keys.error_message(error))?;
        let own = DecodedCertificate::parse(&chain[0]);
        let own = own.map_err(|error| config.cert.error_message(pem::explain(&error.into())))?;

        let provider = provider(&config.cipher_suites)?;
        let versions = [(&TLS12, config.disables_tls12), (&TLS13, config.disables_tls13)];
        let enabled = versions.into_iter().filter(|(_, is_disabled)| !*is_disabled);
        let versions = Vec::from_iter(enabled.map(|(version, _)| version));
        let accept = AcceptConfigs::new(&provider, |provider| {
            let mut accept = ServerConfig::builder_with_provider(provider.into())
                .with_protocol_versions(&versions)?
                .with_client_cert_verifier(Arc::clone(&verifier) as _)
                .with_single_cert(chain.clone(), key.clone_key())?;
            accept.session_storage = Arc::new(NoServerSessionStorage {});
            accept.send_tls13_tickets = 0;
            accept.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
            Ok(accept)
        });
        let accept = accept.map_err(|error| config.cert.error_message(error))?;

        let mut dial = ClientConfig::builder_with_provider(provider.into())
            .with_protocol_versions(&versions)
            .map(|builder| {
                builder.dangerous().with_custom_certificate_verifier(Arc::clone(&verifier) as _)
            })
            .and_then(|builder| builder.with_client_auth_cert(dial_chain.clone(), dial_key))
            .map_err(|error| config.cert.error_message(error))?;
        dial.resumption = Resumption::disabled();

        if let PeerRule::Name(name) = &config.peer_rule
            && !own.has_name(name)
        {
            return Err(config.cert.error_message(format!(
                "it does not have the DNS name {name}, by which members know each other; add it to \
                 the certificate, or set tls-peer-name"
            )));
        }

        let accept = Arc::new(accept);
        let dial = Arc::new(dial);
        let key_ring = key_ring.map(Arc::new);
        let lifetimes = CertificateLifetimes::of([&chain, &dial_chain], &verifier);
        let material =
            TlsMaterial { files, chain, dial_chain, verifier, accept, dial, key_ring, lifetimes };

        // When members are recognised by a fixed DNS name in their certificates, they all trust the
        // same CAs. So if this server cannot verify its own certificate, its peers cannot either,
        // and the files are rejected now.
        if matches!(config.peer_rule, PeerRule::Name(_)) {
            material
                .verify_own(config)
                .map_err(|rejection| rejection_message(config, rejection))?;
        }
        Ok(material)
    }

    /// Verifies this server's own certificates, as a peer that trusts the same CAs would.
    fn verify_own<'a>(&self, config: &'a TlsConfig) -> Result<(), (&'a NamedFile, Error)> {
        let verify = |file, chain: &[CertificateDer<'_>], usage| {
            let verified =
                self.verifier.verify_chain(&chain[0], &chain[1..], usage, UnixTime::now());
            verified.map_err(|error| (file, error))
        };
        let dial_file = if config.dial_cert.is_given() { &config.dial_cert } else { &config.cert };
        verify(&config.cert, &self.chain, KeyUsage::Server)?;
        verify(dial_file, &self.dial_chain, KeyUsage::Client)
    }
}

/// Explains why peers would reject this server's certificate in `file`.
fn rejection_message(config: &TlsConfig, (file, error): (&NamedFile, Error)) -> String {
    let mut problem = format!("peers would refuse it: {}", pem::explain(&error));
    if let Error::InvalidCertificate(
        CertificateError::UnknownIssuer | CertificateError::BadSignature,
    ) = error
    {
        problem += &format!(
            "; it must be signed by {}, for servers and for clients",
            config.trusted_ca.flag
        );
    }
    file.error_message(problem)
}

/// Returns the contents of all TLS files. A file that is not configured has empty contents.
fn read(config: &TlsConfig) -> Result<[Vec<u8>; 7], String> {
    let read = |file: &NamedFile, read: fn(&Path) -> io::Result<Vec<u8>>| {
        let read = if file.is_given() { read(&file.path) } else { Ok(Vec::new()) };
        read.map_err(|error| {
            file.error_message(format!("{error}; give a file that this user can read"))
        })
    };
    Ok([
        read(&config.cert, pem::read)?,
        read(&config.key, pem::read)?,
        read(&config.dial_cert, pem::read)?,
        read(&config.dial_key, pem::read)?,
        read(&config.trusted_ca, pem::read)?,
        read(&config.gossip_keys, pem::read)?,
        read(&config.crl, read_crl)?,
    ])
}

fn read_crl(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_CRL_BYTES).read_to_end(&mut bytes)?;
    if x509_parser::parse_x509_crl(&bytes).is_ok() { Ok(bytes) } else { pem::read(path) }
}

/// Parses a certificate chain and its private key, and checks that they match. Each argument is a
/// file with its contents.
fn identity(
    (cert_file, cert): (&NamedFile, &[u8]),
    (key_file, key): (&NamedFile, &[u8]),
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), String> {
    let chain = pem::certificates(cert).map_err(|error| cert_file.error_message(error))?;
    let key = pem::private_key(key).map_err(|error| key_file.error_message(error))?;
    pem::check_pair(cert, key.clone_key()).map_err(|error| cert_file.error_message(error))?;
    Ok((chain, key))
}

/// Returns the crypto provider. If `allowed` is not empty, only those cipher suites are enabled for
/// TLS 1.2.
fn provider(allowed: &[String]) -> Result<CryptoProvider, String> {
    let mut provider = crypto_provider();
    if allowed.is_empty() {
        return Ok(provider);
    }
    let name = |suite: &SupportedCipherSuite| suite.suite().as_str().unwrap_or_default();
    let is_tls12 = |suite: &&SupportedCipherSuite| suite.tls13().is_none();
    let known: Vec<_> = provider.cipher_suites.iter().filter(is_tls12).map(name).collect();
    // Go also accepts the names of the ChaCha20 suites without the suffix `_SHA256`.
    let is_listed =
        |name: &str| allowed.iter().any(|it| name == it || name == format!("{it}_SHA256"));
    if !known.iter().any(|name| is_listed(name)) {
        return Err(format!("--cipher-suites: none is supported; give {}", known.join(",")));
    }
    provider.cipher_suites.retain(|suite| !is_tls12(&suite) || is_listed(name(suite)));
    Ok(provider)
}

#[cfg(test)]
mod tests {
    use super::super::certificates;
    use super::*;

    #[test]
    fn a_wildcard_stands_for_the_present_members_that_it_covers() {
        let dir = tempfile::tempdir().expect("a directory");
        let config = certificates::local(dir.path()).expect("the directory is writable");
        let tls = TlsContext::load(config, &[]).expect("sound files");
        let issued = rcgen::generate_simple_self_signed(["*.etcd.test".to_owned()]).expect("a key");
        let presented = DecodedCertificate::parse(issued.cert.der()).expect("a certificate");
        for host in ["a.etcd.test", "b.etcd.test"] {
            tls.set_members([format!("{host}:2380"), "c.other.test:2380".to_owned()]);
            assert_eq!(tls.names_of(&presented), [host]);
        }
    }
}
