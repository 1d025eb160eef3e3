//! Chooses the algorithms of TLS, and lets rustls present a certificate of X.509 version 1.
//!
//! rustls parses its own certificate only to check that it matches the private key, and rejects
//! version 1 there. It skips that check if the key does not expose its public half, so this module
//! wraps keys to hide it. tonic offers no other way to bypass the check.

use std::sync::Arc;

use rustls::crypto::aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};
use rustls::crypto::{CryptoProvider, KeyProvider, aws_lc_rs};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};

/// Returns the crypto provider for all of mökv's TLS. With it, rustls does not check that a key
/// matches its certificate, so the caller must do that with [`check_pair`](super::pem::check_pair).
#[must_use]
pub fn crypto_provider() -> CryptoProvider {
    CryptoProvider {
        // The post-quantum group comes first, as in etcd. rustls's default order has P-384 second,
        // although it is the slowest.
        kx_groups: vec![X25519MLKEM768, X25519, SECP256R1, SECP384R1],
        key_provider: &OpaqueKeys,
        ..aws_lc_rs::default_provider()
    }
}

/// Loads each private key as an [`OpaqueKey`].
#[derive(Debug)]
struct OpaqueKeys;

/// A signing key that does not expose its public key. rustls then skips its check that the key
/// matches the certificate, which would reject a certificate of X.509 version 1.
#[derive(Debug)]
struct OpaqueKey(Arc<dyn SigningKey>);

impl KeyProvider for OpaqueKeys {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        Ok(Arc::new(OpaqueKey(aws_lc_rs::sign::any_supported_type(&key)?)))
    }
}

impl SigningKey for OpaqueKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        self.0.choose_scheme(offered)
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.0.algorithm()
    }
}
