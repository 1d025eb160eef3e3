//! The TLS settings for either the client port or the peer port. Both `mokv serve` and `mokv etcd`
//! translate their flags into them.

use std::fmt::Display;
use std::path::PathBuf;

/// The path of a file, and the flag that has set it, for error messages.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamedFile {
    /// The name of the flag.
    pub flag: String,
    /// The path, which is empty if the flag is not given.
    pub path: PathBuf,
}

/// The files and rules of TLS for clients, or for peers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsConfig {
    /// The certificate of this server and its intermediates.
    pub cert: NamedFile,
    /// The key of `cert`.
    pub key: NamedFile,
    /// The certificate with which this server dials, if it is not `cert`.
    pub dial_cert: NamedFile,
    /// The key of `dial_cert`.
    pub dial_key: NamedFile,
    /// The trusted CAs. The file may also hold the other end's own certificate, which is then
    /// trusted directly.
    pub trusted_ca: NamedFile,
    /// A revocation list, in DER or PEM. As in etcd, only its serial numbers are used.
    pub crl: NamedFile,
    /// The gossip keys, one per line: 32 bytes in base64. The first key encrypts, and all keys can
    /// decrypt.
    pub gossip_keys: NamedFile,
    /// If set, the server generates a self-signed `cert` and `key` when they are missing, valid for
    /// this many years.
    pub self_signed_years: Option<u16>,
    /// The paths of a self-signed certificate and key that replace `cert` and `key` if they exist.
    /// The key that etcd leaves at the usual paths is on the curve P-521, which is slow and which
    /// some clients lack.
    pub preferred_pair: Option<[PathBuf; 2]>,
    /// The DNS names and IP addresses to put into a self-signed certificate. For the peer port, the
    /// list also has the hosts of the other members, against which a peer's wildcard certificate is
    /// matched.
    pub hosts: Vec<String>,

    /// If true, a client without a certificate is accepted even though a CA is configured.
    pub allows_anonymous: bool,
    /// If not empty, the other end must have one of these common names.
    pub allowed_common_names: Vec<String>,
    /// If not empty, the certificate of the other end must be valid for one of these hosts.
    pub allowed_hosts: Vec<String>,
    /// The rule that distinguishes a member's certificate from other certificates of the same CA.
    pub peer_rule: PeerRule,
    /// If true, the common name of a client's certificate authenticates the client as that user.
    pub common_name_is_user: bool,
    /// The common names of the clients that may change the membership or transfer the leadership,
    /// besides the members themselves. With `None`, only access control restricts those calls.
    pub admin_names: Option<Vec<String>>,

    /// Disables TLS 1.2.
    pub disables_tls12: bool,
    /// Disables TLS 1.3.
    pub disables_tls13: bool,
    /// If not empty, the only cipher suites for TLS 1.2, by their IANA names.
    pub cipher_suites: Vec<String>,
}

/// What a certificate must contain to be accepted as a member's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PeerRule {
    /// The certificate must contain the peer's IP address, or a name that resolves to it.
    #[default]
    Address,
    /// Like `Address`, but only the dialing end checks the certificate's address.
    DialedAddress,
    /// The certificate must contain exactly this DNS name, which no client's certificate has.
    Name(String),
}

impl NamedFile {
    /// Returns whether the flag is given.
    #[must_use]
    pub fn is_given(&self) -> bool {
        !self.path.is_empty()
    }

    /// Returns an error message that names the flag, the path and the problem.
    pub(super) fn error_message(&self, problem: impl Display) -> String {
        format!("{} {}: {problem}", self.flag, self.path.display())
    }
}

impl PeerRule {
    /// Describes what this rule requires of a certificate, for error messages.
    pub(crate) fn requirement(&self) -> String {
        match self {
            PeerRule::Name(name) => format!("the DNS name {name} (tls-peer-name)"),
            _ => "its address, or a name that resolves to it".to_owned(),
        }
    }
}
