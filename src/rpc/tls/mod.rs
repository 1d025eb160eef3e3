//! TLS for one side of a server: its clients or its peers.
//!
//! ```text
//!   config         the files, and the rules for the other end
//!   context        what the files contain now; they are read again when they change
//!   verifier       checks the certificate of the other end, whichever end has dialed
//!   rules          what Go refuses in a chain, and `webpki` does not
//!   format         the same for the fields of one certificate
//!   encoding       the same for their DER
//!   leaf           what Go accepts in the first certificate, and `webpki` does not
//!   provider       the algorithms; lets this end present such a certificate
//!   accepting      chooses the key exchange by the hello of an end that has connected
//!   x509           reads names, dates and revocations
//!   expiry         decides when a certificate is due for renewal
//!   pem            reads files as people save them, and explains refusals
//!   key_ring       the keys of gossip packets
//!   authority      signs certificates
//!   folders        keeps a CA and its certificates in files, for `mokv tls`
//!   certificates   makes those that a server needs without an operator
//! ```
//!
//! Without a CA there is encryption only: no certificate is requested or verified. With one, the other
//! end needs a certificate that it has signed, or one that is itself in the trusted file.
//!
//! This module knows no protocol. Missing on purpose: resumed sessions, which would not check the
//! certificate again.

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
pub use context::Tls;
pub(crate) use expiry::{Lifetimes, expires_soon};
pub(super) use key_ring::KeyRing;
pub use provider::crypto_provider;
pub use verifier::server_verifier;
