//! Builds the HTTPS clients of the commands (for buckets, Kubernetes and a member's HTTP paths),
//! and decides which certificates they trust.
//!
//! `openssl req -x509` marks a self-signed certificate as a CA, and rustls rejects such a server
//! certificate even if it is in the trusted file. Accepting it takes a custom verifier. ureq has no
//! option for one, so this module adds its own TLS layer to ureq's connections.

use std::io::{Read, Write};
use std::path::PathBuf;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{
    ClientConfig, ClientConnection, DigitallySignedStruct, RootCertStore, SignatureScheme,
    StreamOwned,
};
use ureq::config::ConfigBuilder;
use ureq::tls::{RootCerts, TlsConfig};
use ureq::typestate::AgentScope;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{
    Buffers, ConnectProxyConnector, ConnectionDetails, Connector, Either, LazyBuffers, NextTimeout,
    TcpConnector, Transport, TransportAdapter,
};

use crate::cli::quoting::display_name;
use crate::server::{crypto_provider, pem, server_verifier};

/// The paths of the system CA bundle on Debian and on Red Hat.
const SYSTEM_CAS: [&str; 2] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];

/// Returns an agent that trusts the CA bundle named by `AWS_CA_BUNDLE` or `SSL_CERT_FILE`, or else
/// the system's. Without either, as in the container image, it trusts the built-in CAs.
pub(super) fn agent(config: ConfigBuilder<AgentScope>) -> Result<ureq::Agent, String> {
    let given = ["AWS_CA_BUNDLE", "SSL_CERT_FILE"].into_iter().filter_map(std::env::var_os);
    let system = SYSTEM_CAS.into_iter().map(PathBuf::from).filter(|path| path.exists());
    let mut paths = given.filter(|value| !value.is_empty()).map(PathBuf::from).chain(system);
    let Some(path) = paths.next() else {
        let tls = TlsConfig::builder().root_certs(RootCerts::WebPki);
        let tls = tls.unversioned_rustls_crypto_provider(crypto_provider().into());
        return Ok(config.tls_config(tls.build()).build().new_agent());
    };
    let bundle = pem::read(&path).map_err(|error| format!("{}: {error}", display_name(&path)))?;
    trusting(config, &bundle)
        .ok_or_else(|| format!("{} has no certificate in PEM", display_name(&path)))
}

/// Returns an agent that trusts the certificates of a PEM bundle, or `None` if it has no usable
/// one.
pub(super) fn trusting(config: ConfigBuilder<AgentScope>, bundle: &[u8]) -> Option<ureq::Agent> {
    let mut roots = RootCertStore::empty();
    let provider = Arc::new(crypto_provider());
    let trusted = Vec::from_iter(CertificateDer::pem_slice_iter(bundle).flatten());
    roots.add_parsable_certificates(trusted.clone());
    let chains = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone());
    let verifier = Arc::new(BundleVerifier { chains: chains.build().ok()?, trusted });
    let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let tls = tls.expect("the provider has these versions").dangerous();
    Some(with_tls(
        config,
        tls.with_custom_certificate_verifier(verifier).with_no_client_auth(),
        None,
    ))
}

/// Returns an agent with these settings for TLS. A `server_name` replaces the host of each URL in
/// the handshake.
pub(super) fn with_tls(
    config: ConfigBuilder<AgentScope>,
    tls: ClientConfig,
    server_name: Option<String>,
) -> ureq::Agent {
    let tls = HttpsConnector { tls: tls.into(), server_name };
    let tcp = ().chain(ConnectProxyConnector::default()).chain(TcpConnector::default());
    ureq::Agent::with_parts(config.build(), tcp.chain(tls), DefaultResolver::default())
}

/// Accepts a server certificate that chains to a trusted one, or that is itself in the trusted
/// bundle.
#[derive(Debug)]
struct BundleVerifier {
    chains: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for BundleVerifier {
    fn verify_server_cert(
        &self,
        first: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let chained = self.chains.verify_server_cert(first, rest, name, ocsp, now);
        if chained.is_ok() || !self.trusted.contains(first) {
            return chained;
        }
        // Chain verification has failed, but the server's certificate is itself in the trusted
        // bundle, as a self-signed one is. Verify it with only itself as the root, using the
        // verifier of mökv's gRPC clients. That accepts a server certificate that is marked as a
        // CA, and still checks its name, dates and key usage.
        let body = BASE64_STANDARD.encode(first);
        let own = format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
        let pinned = server_verifier(own.as_bytes()).map_err(rustls::Error::General)?;
        pinned.verify_server_cert(first, &[], name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chains.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chains.supported_verify_schemes()
    }
}

/// A ureq connector that wraps the connections for `https` URLs in TLS.
#[derive(Debug)]
struct HttpsConnector {
    tls: Arc<ClientConfig>,
    server_name: Option<String>,
}

impl<Plain: Transport> Connector<Plain> for HttpsConnector {
    type Out = Either<Plain, HttpsTransport>;

    fn connect(
        &self,
        to: &ConnectionDetails<'_>,
        plain: Option<Plain>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        let mut socket = match plain {
            Some(transport) if to.needs_tls() => {
                TransportAdapter::new(transport.boxed(), to.current_time.clone())
            }
            plain => return Ok(plain.map(Either::A)),
        };

        let host = to.uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let host = self.server_name.as_deref().unwrap_or(host).to_owned();
        let name = host.try_into().map_err(|_| ureq::Error::Tls("the host name is invalid"))?;
        let mut tls = ClientConnection::new(self.tls.clone(), name)?;
        socket.set_timeout(to.timeout);
        tls.complete_io(&mut socket)?;

        let buffers =
            LazyBuffers::new(to.config.input_buffer_size(), to.config.output_buffer_size());
        Ok(Some(Either::B(HttpsTransport { tls: StreamOwned::new(tls, socket), buffers })))
    }
}

struct HttpsTransport {
    tls: StreamOwned<ClientConnection, TransportAdapter>,
    buffers: LazyBuffers,
}

impl std::fmt::Debug for HttpsTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Omit the buffers, which may contain credentials.
        f.write_str("Session")
    }
}

impl Transport for HttpsTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, len: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        self.tls.sock.set_timeout(timeout);
        self.tls.write_all(&self.buffers.output()[..len])?;
        Ok(self.tls.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, ureq::Error> {
        self.tls.sock.set_timeout(timeout);
        let len = self.tls.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(len);
        Ok(len > 0)
    }

    fn is_open(&mut self) -> bool {
        self.tls.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::net::TcpListener;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
    use rustls::{ServerConfig, ServerConnection};

    use super::*;
    use crate::server::certificates::CertificateAuthority;

    const HOST: &str = "127.0.0.1";

    fn self_signed(name: &str, is_ca: IsCa, [from, until]: [i32; 2]) -> (String, String) {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        let key = KeyPair::generate().unwrap();
        params.is_ca = is_ca;
        params.not_before = date_time_ymd(from, 1, 1);
        params.not_after = date_time_ymd(until, 1, 1);
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    /// Returns the status of a request to a server with this certificate and key, or the error.
    fn get((certificate, key): &(String, String), bundle: &str) -> String {
        let config = ServerConfig::builder_with_provider(crypto_provider().into());
        let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let chain = pem::certificates(certificate.as_bytes()).unwrap();
        let config = config.with_single_cert(chain, pem::private_key(key.as_bytes()).unwrap());
        let tls = ServerConnection::new(config.unwrap().into()).unwrap();
        let listener = TcpListener::bind((HOST, 0)).unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let mut stream = StreamOwned::new(tls, listener.accept()?.0);
            BufReader::new(&mut stream).lines().map_while(Result::ok).find(String::is_empty);
            stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
        });
        let agent = trusting(ureq::Agent::config_builder().proxy(None), bundle.as_bytes()).unwrap();
        agent.get(url).call().map_or_else(|it| it.to_string(), |it| it.status().to_string())
    }

    #[test]
    fn a_bucket_needs_a_valid_certificate_that_is_trusted_or_has_a_trusted_issuer() {
        const CA: IsCa = IsCa::Ca(BasicConstraints::Unconstrained);
        let ours = CertificateAuthority::new("ours").unwrap();
        let other = CertificateAuthority::new("other").unwrap();
        let junk = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        for (pair, is_in_bundle, expected) in [
            (ours.sign("s3", &[HOST]).unwrap(), false, "204 No Content"),
            (ours.sign("s3", &["elsewhere"]).unwrap(), false, "not valid for name"),
            (other.sign("s3", &[HOST]).unwrap(), false, "UnknownIssuer"),
            (other.sign("s3", &[HOST]).unwrap(), true, "204 No Content"),
            (self_signed(HOST, IsCa::ExplicitNoCa, [2000, 3000]), true, "204 No Content"),
            (self_signed(HOST, CA, [2000, 3000]), true, "204 No Content"),
            (self_signed(HOST, CA, [2000, 3000]), false, "invalid peer certificate"),
            (self_signed("elsewhere", CA, [2000, 3000]), true, "not valid for name"),
            (self_signed(HOST, CA, [2000, 2001]), true, "expired"),
            (self_signed(HOST, CA, [2999, 3000]), true, "not valid yet"),
        ] {
            let found =
                get(&pair, &[junk, &ours.pem(), if is_in_bundle { &pair.0 } else { "" }].concat());
            assert!(found.contains(expected), "{expected}: {found}");
        }
        for bundle in ["", junk, "-----BEGIN CERTIFICATE-----\nAA", "-----BEGIN X\n"] {
            assert!(trusting(ureq::Agent::config_builder(), bundle.as_bytes()).is_none());
        }
    }
}
