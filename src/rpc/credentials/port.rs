//! TLS for one port, by the rules of etcd. Clients and peers then have separate certificates and CAs.
//!
//! ```text
//!   without a CA    encryption only: no certificate is requested or verified
//!   with a CA       the other end needs a certificate of it, with an allowed name, that is not revoked;
//!                   that of a peer must also have the peer's IP address, or a name that resolves to it
//! ```

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    ServerConfig, SignatureScheme, SupportedCipherSuite, SupportedProtocolVersion,
};
use x509_parser::extensions::GeneralName;

use super::{Files, Loaded, common_name, for_clients, lifetime, roots, without_resumption};
use crate::rpc::short_chain::ShortChain;
use crate::rpc::{lookup, pem};

/// The most names that are resolved to check the address of one peer.
const MAX_RESOLVED_NAMES: usize = 32;
/// The longest revocation list.
const MAX_CRL_BYTES: u64 = 16 << 20;

/// A file, and the flag that names it in errors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamedFile {
    /// The flag.
    pub flag: String,
    /// Empty if the flag is not given.
    pub path: PathBuf,
}

/// The files and rules of TLS on one port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortTls {
    /// The certificate of this server and its intermediates.
    pub cert: NamedFile,
    /// The key of `cert`.
    pub key: NamedFile,
    /// The certificate with which this server dials, if it is not `cert`.
    pub dial_cert: NamedFile,
    /// The key of `dial_cert`.
    pub dial_key: NamedFile,
    /// The authorities of the other end.
    pub trusted_ca: NamedFile,
    /// A revocation list, in DER or PEM. As in etcd, only its serial numbers count.
    pub crl: NamedFile,
    /// If `cert` and `key` are made by this server when they are missing: their lifetime in years.
    pub self_signed_years: Option<u16>,
    /// The names and addresses of a self-signed certificate. For peers also those of the other
    /// members, which a wildcard certificate is compared with.
    pub hosts: Vec<String>,
    /// The common name of a client's certificate is its user.
    pub names_users: bool,
    /// If not empty, the other end must have one of these common names.
    pub allowed_common_names: Vec<String>,
    /// If not empty, the certificate of the other end must be valid for one of these hosts.
    pub allowed_hosts: Vec<String>,
    /// Accepts a peer from an address that its certificate lacks.
    pub skips_address_check: bool,
    /// Refuses TLS 1.2.
    pub refuses_tls12: bool,
    /// Refuses TLS 1.3.
    pub refuses_tls13: bool,
    /// If not empty, the only cipher suites for TLS 1.2, by their IANA names.
    pub cipher_suites: Vec<String>,
}

/// Verifies the certificate of the other end, whichever end has dialed.
#[derive(Debug)]
struct Verifier {
    /// The authorities, and their verifier of clients.
    trusted: Option<(Arc<RootCertStore>, Arc<dyn ClientCertVerifier>)>,
    allowed_common_names: Vec<String>,
    allowed_hosts: Vec<String>,
    revoked_serials: Vec<Vec<u8>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl NamedFile {
    /// Returns whether the flag is given.
    #[must_use]
    pub fn is_given(&self) -> bool {
        !self.path.as_os_str().is_empty()
    }

    fn fault(&self, problem: impl Display) -> String {
        format!("{} {}: {problem}", self.flag, self.path.display())
    }

    fn read(&self, read: fn(&Path) -> io::Result<Vec<u8>>) -> Result<Vec<u8>, String> {
        let read = if self.is_given() { read(&self.path) } else { Ok(Vec::new()) };
        read.map_err(|error| self.fault(format!("{error}; give a file that this user can read")))
    }
}

impl PortTls {
    pub(super) fn read(&self) -> Result<Files, String> {
        let texts = [&self.cert, &self.key, &self.dial_cert, &self.dial_key, &self.trusted_ca];
        let files = texts.into_iter().map(|file| file.read(pem::read));
        files.chain([self.crl.read(read_crl)]).collect::<Result<_, _>>().map(Files)
    }

    pub(super) fn load(&self, files: Files) -> Result<Loaded, String> {
        let [cert, key, dial_cert, dial_key, trusted_ca, crl] = &files.0[..] else {
            unreachable!("read() returns these files");
        };
        let (chain, key) = identity((&self.cert, cert), (&self.key, key))?;
        let (dial_chain, dial_key) = match self.dial_cert.is_given() {
            true => identity((&self.dial_cert, dial_cert), (&self.dial_key, dial_key))?,
            false => (chain.clone(), key.clone_key()),
        };
        let valid = lifetime(&chain[0]).map_err(|error| self.cert.fault(error))?;
        let provider = Arc::new(self.provider()?);
        let verifier = Arc::new(self.verifier(trusted_ca, crl, &provider)?);
        let of_clients = ShortChain::<dyn ClientCertVerifier>(Arc::clone(&verifier) as _);
        let of_servers = ShortChain::<dyn ServerCertVerifier>(verifier);
        let accept = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&self.versions())
            .map(|builder| builder.with_client_cert_verifier(Arc::new(of_clients)))
            .and_then(|builder| builder.with_single_cert(chain, key))
            .map(without_resumption)
            .map_err(|error| self.cert.fault(error))?;
        let mut dial = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&self.versions())
            .map(|it| it.dangerous().with_custom_certificate_verifier(Arc::new(of_servers)))
            .and_then(|builder| builder.with_client_auth_cert(dial_chain, dial_key))
            .map_err(|error| self.cert.fault(error))?;
        dial.resumption = rustls::client::Resumption::disabled();
        Ok(Loaded {
            files,
            // The address is checked after the handshake, because that may need a lookup.
            peer_name: ServerName::from(IpAddr::from(Ipv4Addr::UNSPECIFIED)),
            accept_clients: Arc::new(for_clients(accept.clone())),
            accept_peers: Arc::new(accept),
            dial_peers: Arc::new(dial),
            key_ring: None,
            valid,
        })
    }

    /// Returns whether a verified certificate may be that of the peer at `ip`.
    pub(super) async fn is_of_peer_at(
        &self,
        certificate: Option<CertificateDer<'static>>,
        ip: IpAddr,
        was_dialed: bool,
    ) -> bool {
        if !self.trusted_ca.is_given() || (self.skips_address_check && !was_dialed) {
            return true;
        }
        let (Some(certificate), ip) = (certificate, ip.to_canonical()) else { return false };
        let Some((names, has_addresses)) = alternative_names(&certificate) else { return false };
        // Like etcd, this accepts a certificate that is only for dialing and has no host.
        let is_anywhere = !was_dialed && names.is_empty() && !has_addresses;
        if is_anywhere || is_valid_for(&certificate, &ip.to_string()) {
            return true;
        }
        let known = self.hosts.iter().filter(|host| is_valid_for(&certificate, host)).cloned();
        let own = names.into_iter().filter(|name| !name.starts_with('*'));
        let names: Vec<String> = known.chain(own).take(MAX_RESOLVED_NAMES).collect();
        let resolves = move |name: String| {
            (name, 0).to_socket_addrs().is_ok_and(|mut found| found.any(|addr| addr.ip() == ip))
        };
        lookup::on_a_thread(move || names.into_iter().any(resolves)).await.unwrap_or(false)
    }

    fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let versions = [(&TLS12, self.refuses_tls12), (&TLS13, self.refuses_tls13)];
        versions.into_iter().filter(|(_, is_refused)| !is_refused).map(|(it, _)| it).collect()
    }

    fn provider(&self) -> Result<CryptoProvider, String> {
        let mut provider = rustls::crypto::ring::default_provider();
        if self.cipher_suites.is_empty() {
            return Ok(provider);
        }
        let name = |suite: &SupportedCipherSuite| suite.suite().as_str().unwrap_or_default();
        let is_tls12 = |suite: &&SupportedCipherSuite| suite.tls13().is_none();
        let known: Vec<_> = provider.cipher_suites.iter().filter(is_tls12).map(name).collect();
        // Go also has names for ChaCha20 without the hash.
        let is_listed = |name: &str| {
            self.cipher_suites.iter().any(|it| name == it || name == format!("{it}_SHA256"))
        };
        if !known.iter().any(|name| is_listed(name)) {
            return Err(format!("--cipher-suites: none is supported; give {}", known.join(",")));
        }
        provider.cipher_suites.retain(|suite| !is_tls12(&suite) || is_listed(name(suite)));
        Ok(provider)
    }

    fn verifier(
        &self,
        trusted_ca: &[u8],
        crl: &[u8],
        provider: &Arc<CryptoProvider>,
    ) -> Result<Verifier, String> {
        let trusted = || {
            let roots = roots(trusted_ca)?;
            let clients = WebPkiClientVerifier::builder_with_provider(
                Arc::clone(&roots),
                Arc::clone(provider),
            );
            Ok((roots, clients.build().map_err(|error| error.to_string())?))
        };
        let trusted: Result<_, String> = self.trusted_ca.is_given().then(trusted).transpose();
        let revoked = self.crl.is_given().then(|| revoked_serials(crl)).transpose();
        Ok(Verifier {
            trusted: trusted.map_err(|error| self.trusted_ca.fault(error))?,
            allowed_common_names: self.allowed_common_names.clone(),
            allowed_hosts: self.allowed_hosts.clone(),
            revoked_serials: revoked.map_err(|error| self.crl.fault(error))?.unwrap_or_default(),
            algorithms: provider.signature_verification_algorithms,
        })
    }
}

fn identity(
    (cert_file, cert): (&NamedFile, &[u8]),
    (key_file, key): (&NamedFile, &[u8]),
) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), String> {
    let chain = pem::certificates(cert).map_err(|error| cert_file.fault(error))?;
    let key = pem::private_key(key).map_err(|error| key_file.fault(error))?;
    pem::check_pair(cert, key.clone_key()).map_err(|error| cert_file.fault(error))?;
    Ok((chain, key))
}

fn read_crl(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(MAX_CRL_BYTES).read_to_end(&mut bytes)?;
    if x509_parser::parse_x509_crl(&bytes).is_ok() { Ok(bytes) } else { pem::read(path) }
}

/// Returns the sorted serial numbers of a list in DER, or of all lists in PEM.
fn revoked_serials(file: &[u8]) -> Result<Vec<Vec<u8>>, &'static str> {
    const INVALID: &str = "it is not a revocation list; give one in DER or PEM";
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(file).collect();
    let lists = lists.ok().filter(|lists| !lists.is_empty()).unwrap_or_else(|| vec![file.into()]);
    let mut serials = Vec::new();
    for list in &lists {
        let (_, list) = x509_parser::parse_x509_crl(list).map_err(|_| INVALID)?;
        serials.extend(list.iter_revoked_certificates().map(|it| it.serial().to_bytes_be()));
    }
    serials.sort();
    Ok(serials)
}

/// Returns the DNS names of a certificate, and whether it has IP addresses.
fn alternative_names(certificate: &CertificateDer<'_>) -> Option<(Vec<String>, bool)> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let extension = certificate.subject_alternative_name().ok()?;
    let all = extension.map(|it| &it.value.general_names[..]).unwrap_or_default();
    let dns = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    };
    let has_addresses = all.iter().any(|name| matches!(name, GeneralName::IPAddress(_)));
    Some((all.iter().filter_map(dns).collect(), has_addresses))
}

fn is_valid_for(certificate: &CertificateDer<'_>, host: &str) -> bool {
    match (ParsedCertificate::try_from(certificate), ServerName::try_from(host)) {
        (Ok(certificate), Ok(name)) => verify_server_name(&certificate, &name).is_ok(),
        _ => false,
    }
}

impl Verifier {
    /// Applies the rules beyond the CA to a certificate and its intermediates.
    fn check(&self, first: &CertificateDer<'_>, rest: &[CertificateDer<'_>]) -> Result<(), Error> {
        for certificate in std::iter::once(first).chain(rest) {
            let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
                .map_err(|_| CertificateError::BadEncoding)?;
            if self.revoked_serials.binary_search(&parsed.serial.to_bytes_be()).is_ok() {
                return Err(CertificateError::Revoked.into());
            }
        }
        let (names, hosts) = (&self.allowed_common_names, &self.allowed_hosts);
        if !names.is_empty() && !common_name(first).is_some_and(|name| names.contains(&name)) {
            return Err(Error::General("the common name of the certificate is not allowed".into()));
        }
        if !hosts.is_empty() && !hosts.iter().any(|host| is_valid_for(first, host)) {
            return Err(Error::General("the certificate has no allowed host name".into()));
        }
        Ok(())
    }
}

/// Defines the methods that both traits have in common.
macro_rules! checks_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(message, cert, signature, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(message, cert, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ClientCertVerifier for Verifier {
    fn offer_client_auth(&self) -> bool {
        self.trusted.is_some()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trusted.as_ref().map_or(&[], |(_, clients)| clients.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let (_, clients) = self.trusted.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        let verified = clients.verify_client_cert(end_entity, intermediates, now)?;
        self.check(end_entity, intermediates).map(|()| verified)
    }

    checks_signatures!();
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some((roots, _)) = &self.trusted {
            let (parsed, all) = (ParsedCertificate::try_from(end_entity)?, self.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all)?;
            self.check(end_entity, intermediates)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    checks_signatures!();
}
