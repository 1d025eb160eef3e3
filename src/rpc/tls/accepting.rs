//! Chooses the key exchange for an end that has connected.
//!
//! A server of rustls ranks the groups by itself: post-quantum ones, then P-384, then the others. Most clients
//! without a post-quantum group offer P-384, but send a key share for X25519. They would need a second round
//! trip, and cost the server more CPU time. So P-384 is only for a client that has no cheaper curve.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::server::{Accepted, AcceptedAlert};
use rustls::{Connection, Error, NamedGroup, ServerConfig};

/// The configurations of a listener, which differ only in their groups.
pub(crate) struct AcceptConfigs {
    without_p384: Arc<ServerConfig>,
    with_p384: Arc<ServerConfig>,
}

impl AcceptConfigs {
    pub(super) fn new(
        provider: &CryptoProvider,
        build: impl Fn(CryptoProvider) -> Result<ServerConfig, Error>,
    ) -> Result<AcceptConfigs, Error> {
        let mut cheap = provider.clone();
        cheap.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);

        Ok(AcceptConfigs {
            without_p384: build(cheap)?.into(),
            with_p384: build(provider.clone())?.into(),
        })
    }

    /// Continues the handshake after the hello of the other end.
    pub(crate) fn answer(&self, hello: Accepted) -> Result<Connection, (Error, AcceptedAlert)> {
        let offered = hello.client_hello().named_groups().unwrap_or_default();
        let has_cheap_curve =
            offered.iter().any(|group| matches!(group, NamedGroup::X25519 | NamedGroup::secp256r1));
        let config = if has_cheap_curve { &self.without_p384 } else { &self.with_p384 };

        hello.into_connection(Arc::clone(config)).map(Connection::Server)
    }
}
