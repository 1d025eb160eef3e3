//! TLS for a server's client port or its peer port. Certificates are checked by the rules of Go,
//! which etcd uses.
//!
//! ```text
//!   config         the paths of the files, and the rules for the other end
//!   context        the loaded files, which are reloaded when they change
//!   verifier       checks the certificate of the other end, whichever end has dialed
//!   rules          rejects the chains that Go rejects but `webpki` accepts
//!   format         rejects the malformed certificate fields that Go rejects
//!   encoding       rejects the DER encodings of those fields that Go rejects
//!   leaf           accepts the leaf certificates that Go accepts but `webpki` rejects
//!   provider       chooses the algorithms, and lets this end present such a leaf
//!   accepting      chooses the key exchange for an incoming connection
//!   x509           reads names, dates and revocation lists
//!   expiry         decides when a certificate is due for renewal
//!   pem            reads PEM files leniently, and explains TLS errors
//!   key_ring       the keys of gossip packets
//!   authority      signs certificates
//!   folders        stores a CA and its certificates in files, for `mokv tls`
//!   certificates   generates the certificates that a server creates for itself
//! ```
//!
//! Without a CA there is only encryption: no certificate is requested or verified. With a CA, the
//! other end needs a certificate that this CA has signed, or one that is itself in the trusted
//! file.
//!
//! This module is independent of the application protocols. Session resumption is deliberately
//! disabled, because a resumed session would not check the certificate again.

mod accepting;
mod authority;
pub mod certificates;
mod config;
mod context;
mod encoding;
mod expiry;
mod folders;
mod format;
mod key_ring;
mod leaf;
pub mod pem;
mod provider;
mod rules;
#[cfg(test)]
mod tests;
mod verifier;
mod x509;

pub(crate) use accepting::AcceptConfigs;
pub use config::{NamedFile, PeerRule, TlsConfig};
pub use context::TlsContext;
pub(crate) use expiry::{CertificateLifetimes, expires_soon};
pub(super) use key_ring::KeyRing;
pub use provider::crypto_provider;
pub use verifier::server_verifier;
