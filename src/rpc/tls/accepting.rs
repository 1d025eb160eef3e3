//! Chooses the key exchange group for an incoming TLS connection.
//!
//! A rustls server ranks the groups by itself: post-quantum groups first, then P-384, then the
//! others. Most clients without a post-quantum group offer P-384, but send a key share only for
//! X25519. Choosing P-384 would cost them a second round trip, and the server more CPU time. So
//! P-384 is enabled only for a client that offers no cheaper curve.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::server::{Accepted, AcceptedAlert};
use rustls::{Connection, Error, NamedGroup, ServerConfig};

/// The two rustls configurations of a listener, which differ only in their key exchange groups.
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

    /// Continues a TLS handshake after its ClientHello has arrived. Enables key exchange on P-384
    /// only if the client offers neither X25519 nor P-256, because rustls would prefer P-384
    /// although it is slower.
    pub(crate) fn accept_hello(
        &self,
        hello: Accepted,
    ) -> Result<Connection, (Error, AcceptedAlert)> {
        let offered = hello.client_hello().named_groups().unwrap_or_default();
        let has_cheap_curve =
            offered.iter().any(|group| matches!(group, NamedGroup::X25519 | NamedGroup::secp256r1));
        let config = if has_cheap_curve { &self.without_p384 } else { &self.with_p384 };

        hello.into_connection(Arc::clone(config)).map(Connection::Server)
    }
}
