//! The certificates and keys of a server. They are read from files, and again when these change.
//!
//! ```text
//!   connection      this server shows   the other end must show
//!   of a client     cert_file           with client_cert_auth: a certificate of trusted_ca_file
//!   of a peer       cert_file           such a certificate, with the DNS name peer_name
//!   gossip packet   -                   encrypted with a key of gossip_key_file
//! ```
//!
//! A client may have a certificate of the same authority. It does not open the peer port, because
//! only the certificates of members have `peer_name`.
//!
//! A server with etcd's flags has other rules, and separate credentials for each port: [`PortTls`].

mod port;

use std::fmt::Display;
use std::net::IpAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use std::{fmt, io, thread};

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

pub use port::{NamedFile, PortTls};

use super::peer::KeyRing;
use super::short_chain::ShortChain;
use super::stream::Stream;
use super::{grpc, http, pem};
use crate::runtime::TcpStream;

/// The interval at which the files are read again.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The interval between warnings about a certificate that expires soon.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60 * 60);

const CERT_FILE: &str = "tls-cert-file";
const KEY_FILE: &str = "tls-key-file";
const TRUSTED_CA_FILE: &str = "tls-trusted-ca-file";
const GOSSIP_KEY_FILE: &str = "tls-gossip-key-file";

/// The files and rules of TLS. Without files, everything is plaintext.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsSettings {
    /// The certificate of this server and its intermediates, in PEM.
    pub cert_file: PathBuf,
    /// The private key of the certificate, in PEM.
    pub key_file: PathBuf,
    /// The authorities that sign the certificates of members and clients, in PEM.
    pub trusted_ca_file: PathBuf,
    /// The gossip keys, one a line: 32 bytes in base64. The first one encrypts, all decrypt.
    pub gossip_key_file: PathBuf,
    /// Refuses clients without a certificate.
    pub client_cert_auth: bool,
    /// The DNS name that only the certificates of members have.
    pub peer_name: String,
    /// The common names of clients that may change the members or the leader. Members always may.
    pub admin_names: Vec<String>,
    /// Also accepts plaintext, and dials peers that know nothing else. This is for the time in
    /// which the servers of a running cluster are restarted with TLS.
    pub allow_plaintext: bool,
}

/// The current credentials, shared by all executors.
#[derive(Debug)]
pub struct Credentials {
    source: Source,
    current: Mutex<Arc<Loaded>>,
}

#[derive(Debug)]
enum Source {
    /// One certificate for all ports.
    Server(TlsSettings),
    Port(Box<PortTls>),
}

#[derive(Debug)]
struct Loaded {
    files: Files,
    /// The DNS name of all peers.
    peer_name: ServerName<'static>,
    accept_clients: Arc<ServerConfig>,
    accept_peers: Arc<ServerConfig>,
    dial_peers: Arc<ClientConfig>,
    /// `None` if gossip has no key, and needs tunnels.
    key_ring: Option<Arc<KeyRing>>,
    /// The lifetime of the certificate, in Unix seconds.
    valid: Range<u64>,
}

/// The contents of the files.
#[derive(PartialEq, Eq)]
struct Files(Vec<Vec<u8>>);

impl Default for TlsSettings {
    fn default() -> TlsSettings {
        TlsSettings {
            cert_file: PathBuf::new(),
            key_file: PathBuf::new(),
            trusted_ca_file: PathBuf::new(),
            gossip_key_file: PathBuf::new(),
            client_cert_auth: false,
            peer_name: "peer.mokv".to_owned(),
            admin_names: Vec::new(),
            allow_plaintext: false,
        }
    }
}

impl TlsSettings {
    /// Returns the settings that name files, with the files. All or none must be given.
    #[must_use]
    pub fn files(&self) -> [(&'static str, &Path); 4] {
        [
            (CERT_FILE, &self.cert_file),
            (KEY_FILE, &self.key_file),
            (TRUSTED_CA_FILE, &self.trusted_ca_file),
            (GOSSIP_KEY_FILE, &self.gossip_key_file),
        ]
    }

    /// Returns whether TLS is on.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.files().iter().any(|(_, path)| !path.as_os_str().is_empty())
    }

    /// Returns the text of an error about the file of the setting `key`.
    fn fault(&self, key: &'static str, problem: impl Display) -> String {
        let (_, path) =
            self.files().into_iter().find(|(known, _)| *known == key).expect("a file's key");
        format!("{key} {}: {problem}", path.display())
    }
}

impl Credentials {
    /// Reads all files.
    ///
    /// # Errors
    /// When a file cannot be read or does not fit the others: the problem, and what to do.
    pub fn load(settings: TlsSettings) -> Result<Credentials, String> {
        Credentials::new(Source::Server(settings))
    }

    /// Reads the files of one port.
    ///
    /// # Errors
    /// As for [`load`](Credentials::load).
    pub fn load_port(tls: PortTls) -> Result<Credentials, String> {
        Credentials::new(Source::Port(Box::new(tls)))
    }

    fn new(source: Source) -> Result<Credentials, String> {
        let loaded = source.load(source.read()?)?;
        Ok(Credentials { source, current: Mutex::new(Arc::new(loaded)) })
    }

    /// Reads the files again every few seconds, on a thread that runs as long as the process. New
    /// connections use what they contain.
    ///
    /// # Errors
    /// When the thread cannot be started.
    pub fn keep_current(self: Arc<Self>) -> io::Result<()> {
        let reload = move || {
            let (mut last_problem, mut warned) = (None, None);
            loop {
                if let Some(left) = self.current().expires_soon(SystemTime::now())
                    && warned.is_none_or(|at: Instant| at.elapsed() >= EXPIRY_INTERVAL)
                {
                    warned = Some(Instant::now());
                    let minutes = left.as_secs() / 60;
                    tracing::warn!(minutes, "the certificate expires soon; replace its file");
                }
                thread::sleep(RELOAD_INTERVAL);
                let problem = match self.reload() {
                    Ok(true) => {
                        tracing::info!("read the changed certificates and keys");
                        None
                    }
                    Ok(false) => None,
                    Err(problem) => Some(problem),
                };
                // The files may be replaced one after the other, so this can pass by itself.
                if let Some(problem) = problem.as_ref().filter(|_| problem != last_problem) {
                    tracing::warn!(problem, "the old certificates and keys stay in use; retrying");
                }
                last_problem = problem;
            }
        };
        thread::Builder::new().name("mokv-tls".to_owned()).spawn(reload).map(drop)
    }

    /// Reads the files again. Returns whether they have changed.
    fn reload(&self) -> Result<bool, String> {
        let files = self.source.read()?;
        if files == self.current().files {
            return Ok(false);
        }
        let loaded = Arc::new(self.source.load(files)?);
        *self.current.lock().expect("no code panics while it holds this lock") = loaded;
        Ok(true)
    }

    /// Returns the stream of a client that has connected.
    pub(super) fn accept_client(&self, socket: TcpStream, allows_plaintext: bool) -> Stream {
        accept(socket, &self.current().accept_clients, allows_plaintext || self.allow_plaintext())
    }

    /// Returns the stream of a peer that has connected.
    pub(super) fn accept_peer(&self, socket: TcpStream) -> Stream {
        accept(socket, &self.current().accept_peers, self.allow_plaintext())
    }

    /// Returns the stream to a peer that was dialed.
    pub(super) fn dial_peer(&self, socket: TcpStream) -> Stream {
        let current = self.current();
        let dialing =
            ClientConnection::new(Arc::clone(&current.dial_peers), current.peer_name.clone());
        Stream::encrypted(socket, dialing.expect("the configuration is valid").into())
    }

    /// Returns the gossip keys.
    pub(super) fn key_ring(&self) -> Option<Arc<KeyRing>> {
        self.current().key_ring.clone()
    }

    /// Returns whether plaintext is accepted.
    pub(super) fn allow_plaintext(&self) -> bool {
        matches!(&self.source, Source::Server(settings) if settings.allow_plaintext)
    }

    /// Returns whether the other end of a connection is a member. It has shown `certificate`.
    pub(super) async fn is_peer(
        &self,
        certificate: Option<CertificateDer<'static>>,
        ip: IpAddr,
        was_dialed: bool,
    ) -> bool {
        match (&self.source, certificate) {
            (Source::Server(settings), Some(shown)) => has_name(&shown, &settings.peer_name),
            (Source::Server(settings), None) => settings.allow_plaintext,
            (Source::Port(tls), shown) => tls.is_of_peer_at(shown, ip, was_dialed).await,
        }
    }

    /// Returns whether the client of `stream` may change the members and the leader. Valid after
    /// the first read.
    pub(super) fn is_admin(&self, stream: &Stream) -> bool {
        // etcd restricts that by its users only.
        let Source::Server(settings) = &self.source else { return true };
        let names = &settings.admin_names;
        let is_named = |certificate: &CertificateDer<'_>| {
            common_name(certificate).is_some_and(|name| names.contains(&name))
                || has_name(certificate, &settings.peer_name)
        };
        stream.certificate().map_or(settings.allow_plaintext, is_named)
    }

    /// Returns the common name of the client of `stream`, if all clients must have a certificate.
    pub(super) fn user_name(&self, stream: &Stream) -> Option<String> {
        let names_users = match &self.source {
            Source::Server(settings) => settings.client_cert_auth,
            Source::Port(tls) => tls.names_users,
        };
        common_name(stream.certificate().filter(|_| names_users)?)
    }

    fn current(&self) -> Arc<Loaded> {
        Arc::clone(&self.current.lock().expect("no code panics while it holds this lock"))
    }
}

impl Source {
    fn read(&self) -> Result<Files, String> {
        let settings = match self {
            Source::Server(settings) => settings,
            Source::Port(tls) => return tls.read(),
        };
        let read = |(key, path)| {
            pem::read(path).map_err(|error| {
                settings.fault(key, format!("{error}; give a file that this user can read"))
            })
        };
        settings.files().into_iter().map(read).collect::<Result<_, _>>().map(Files)
    }

    fn load(&self, files: Files) -> Result<Loaded, String> {
        match self {
            Source::Server(settings) => Loaded::new(settings, files),
            Source::Port(tls) => tls.load(files),
        }
    }
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Files(..)")
    }
}

impl Loaded {
    fn new(settings: &TlsSettings, files: Files) -> Result<Loaded, String> {
        let [cert, key, trusted_ca, gossip_key] = &files.0[..] else {
            unreachable!("read() returns these files");
        };
        let chain = pem::certificates(cert).map_err(|error| settings.fault(CERT_FILE, error))?;
        let key = pem::private_key(key).map_err(|error| settings.fault(KEY_FILE, error))?;
        pem::check_pair(cert, key.clone_key()).map_err(|error| settings.fault(CERT_FILE, error))?;
        let in_ca = |error: &dyn Display| settings.fault(TRUSTED_CA_FILE, error);
        let roots = roots(trusted_ca).map_err(|error| in_ca(&error))?;
        let key_ring =
            KeyRing::parse(gossip_key).map_err(|error| settings.fault(GOSSIP_KEY_FILE, error))?;

        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = || {
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
        };
        let required = verifier().build().map_err(|error| in_ca(&error))?;
        let optional = verifier().allow_unauthenticated().build().map_err(|error| in_ca(&error))?;
        let [required, optional] = [required, optional].map(|it| Arc::new(ShortChain(it)));
        let of_peers = WebPkiServerVerifier::builder_with_provider(roots, Arc::clone(&provider));
        let of_peers = ShortChain(of_peers.build().map_err(|error| in_ca(&error))? as _);
        let peer_name = ServerName::try_from(settings.peer_name.clone());
        let peer_name = peer_name.expect("validate() checked that it is a DNS name");
        check_chain(&chain, &peer_name, &*required, &of_peers)
            .map_err(|error| settings.fault(CERT_FILE, error))?;

        let server = |verifier: Arc<ShortChain<_>>| {
            ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_safe_default_protocol_versions()
                .map(|builder| builder.with_client_cert_verifier(verifier))
                .and_then(|builder| builder.with_single_cert(chain.clone(), key.clone_key()))
                .map(without_resumption)
                .map_err(|error| settings.fault(CERT_FILE, error))
        };
        let of_clients = if settings.client_cert_auth { Arc::clone(&required) } else { optional };
        let accept_clients = for_clients(server(of_clients)?);
        let dial_peers = ClientConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .map(|builder| builder.dangerous().with_custom_certificate_verifier(Arc::new(of_peers)))
            .and_then(|builder| builder.with_client_auth_cert(chain.clone(), key.clone_key()))
            .map_err(|error| settings.fault(CERT_FILE, error))?;
        Ok(Loaded {
            files,
            peer_name,
            accept_clients: Arc::new(accept_clients),
            accept_peers: Arc::new(server(required)?),
            dial_peers: Arc::new(dial_peers),
            key_ring: Some(Arc::new(key_ring)),
            valid: lifetime(&chain[0]).map_err(|error| settings.fault(CERT_FILE, error))?,
        })
    }

    /// Returns how long the certificate is still valid, if that is less than a tenth of its
    /// lifetime.
    fn expires_soon(&self, now: SystemTime) -> Option<Duration> {
        let now = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let left = self.valid.end.saturating_sub(now);
        let is_soon = left < (self.valid.end - self.valid.start) / 10;
        is_soon.then_some(Duration::from_secs(left))
    }
}

fn accept(socket: TcpStream, config: &Arc<ServerConfig>, allows_plaintext: bool) -> Stream {
    let accepting = ServerConnection::new(Arc::clone(config));
    let accepting = accepting.expect("the configuration is valid").into();
    match allows_plaintext {
        true => Stream::either(socket, accepting),
        false => Stream::encrypted(socket, accepting),
    }
}

/// Returns the authorities in a PEM file.
fn roots(file: &[u8]) -> Result<Arc<RootCertStore>, String> {
    let mut roots = RootCertStore::empty();
    for authority in pem::certificates(file)? {
        roots.add(authority).map_err(|error| pem::explain(&error))?;
    }
    Ok(Arc::new(roots))
}

/// Disables resumed sessions, which would not check the certificate again.
fn without_resumption(mut config: ServerConfig) -> ServerConfig {
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config
}

/// Offers the protocols of the client port.
fn for_clients(mut config: ServerConfig) -> ServerConfig {
    config.alpn_protocols = [grpc::ALPN].into_iter().chain(http::ALPN).map(Vec::from).collect();
    config
}

/// Checks that peers will accept the certificate of this server, when they dial it and when it
/// dials them.
fn check_chain(
    chain: &[CertificateDer<'static>],
    peer_name: &ServerName<'_>,
    as_client: &dyn ClientCertVerifier,
    as_server: &dyn ServerCertVerifier,
) -> Result<(), String> {
    let (first, rest, now) = (&chain[0], &chain[1..], UnixTime::now());
    let name = peer_name.to_str();
    if !has_name(first, &name) {
        return Err(format!(
            "it does not have the DNS name {name}, by which members know each other; add it to the \
             certificate, or set tls-peer-name"
        ));
    }
    as_server
        .verify_server_cert(first, rest, peer_name, &[], now)
        .and_then(|_| as_client.verify_client_cert(first, rest, now))
        .map(drop)
        .map_err(|error| {
let error = pem::explain(&error);
            format!(
                "peers would refuse it: {error}; it must be signed by tls-trusted-ca-file, for servers and \
                 for clients"
            )
        })
}

/// Returns whether a certificate has exactly this DNS name. A wildcard does not count.
fn has_name(certificate: &CertificateDer<'_>, name: &str) -> bool {
    let Ok((_, certificate)) = x509_parser::parse_x509_certificate(certificate) else {
        return false;
    };
    let is_same = |known: &GeneralName<'_>| matches!(known, GeneralName::DNSName(known) if known.eq_ignore_ascii_case(name));
    let names = certificate.subject_alternative_name().ok().flatten();
    names.is_some_and(|names| names.value.general_names.iter().any(is_same))
}

fn lifetime(certificate: &CertificateDer<'_>) -> Result<Range<u64>, &'static str> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|_| "the certificate is damaged; copy it again")?;
    let unix = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
    let (start, end) = (certificate.validity().not_before, certificate.validity().not_after);
    Ok(unix(start)..unix(end).max(unix(start)))
}

fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let name = certificate.subject().iter_common_name().next()?;
    name.as_str().ok().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rpc::certificates;

    #[test]
    fn a_certificate_expires_soon_in_the_last_tenth_of_its_lifetime() {
        let dir = tempfile::tempdir().expect("a directory");
        let settings = certificates::local(dir.path()).expect("the directory is writable");
        let credentials = Credentials::load(settings).expect("sound files");
        let Range { start, end } = credentials.current().valid;
        let last_tenth = end - (end - start) / 10;
        let soon = |at| credentials.current().expires_soon(UNIX_EPOCH + Duration::from_secs(at));
        assert_eq!(soon(last_tenth), None);
        assert_eq!(soon(end - 60), Some(Duration::from_secs(60)));
        assert_eq!(soon(end + 60), Some(Duration::ZERO));
    }
}
