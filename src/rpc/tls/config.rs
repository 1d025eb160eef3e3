//! Describes the TLS of one side. Both command lines produce this description.

use std::fmt::Display;
use std::path::PathBuf;

/// A file, and the flag that names it in errors.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NamedFile {
    /// The flag.
    pub flag: String,
    /// Empty if the flag is not given.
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
    /// The authorities of the other end, or its own certificate.
    pub trusted_ca: NamedFile,
    /// A revocation list, in DER or PEM. As in etcd, only its serial numbers count.
    pub crl: NamedFile,
    /// The gossip keys, one a line: 32 bytes in base64. The first one encrypts, all decrypt.
    pub gossip_keys: NamedFile,
    /// If `cert` and `key` are made by this server when they are missing: their lifetime in years.
    pub self_signed_years: Option<u16>,
    /// A self-signed certificate and key that are used in place of `cert` and `key` if they exist.
    /// The server cannot use the key that etcd has left in those.
    pub preferred_pair: Option<[PathBuf; 2]>,
    /// The names and addresses of a self-signed certificate. For peers also those of the other
    /// members, which a wildcard certificate is compared with.
    pub hosts: Vec<String>,

    /// Accepts a client without a certificate, although there is a CA.
    pub allows_anonymous: bool,
    /// If not empty, the other end must have one of these common names.
    pub allowed_common_names: Vec<String>,
    /// If not empty, the certificate of the other end must be valid for one of these hosts.
    pub allowed_hosts: Vec<String>,
    /// The rule that tells the certificate of a member from others of its CA.
    pub peer_rule: PeerRule,
    /// The common name of a client's certificate is its user.
    pub names_users: bool,
    /// The common names of the clients that may change the members or the leader, beside the members
    /// themselves. With `None`, only access control restricts that.
    pub admin_names: Option<Vec<String>>,

    /// Refuses TLS 1.2.
    pub refuses_tls12: bool,
    /// Refuses TLS 1.3.
    pub refuses_tls13: bool,
    /// If not empty, the only cipher suites for TLS 1.2, by their IANA names.
    pub cipher_suites: Vec<String>,
}

/// What the certificate of a member has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum PeerRule {
    /// Its address, or a name that resolves to it.
    #[default]
    Address,
    /// The same, but only the end that dials checks it.
    DialedAddress,
    /// Exactly this DNS name, which no client's certificate has.
    Name(String),
}

impl NamedFile {
    /// Returns whether the flag is given.
    #[must_use]
    pub fn is_given(&self) -> bool {
        !self.path.is_empty()
    }

    /// Returns the text of an error about this file.
    pub(super) fn fault(&self, problem: impl Display) -> String {
        format!("{} {}: {problem}", self.flag, self.path.display())
    }
}

impl PeerRule {
    /// Returns what a certificate lacks that breaks this rule.
    pub(crate) fn requirement(&self) -> String {
        match self {
            PeerRule::Name(name) => format!("the DNS name {name} (tls-peer-name)"),
            _ => "its address, or a name that resolves to it".to_owned(),
        }
    }
}
