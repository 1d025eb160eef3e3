//! Lets rustls present a certificate of X.509 version 1.
//!
//! rustls parses its own certificate only to compare it with the private key, and refuses version 1
//! there. It skips that for a key whose public half is unknown. tonic offers no other way.

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, KeyProvider, ring};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::{Signer, SigningKey};
use rustls::{Error, SignatureAlgorithm, SignatureScheme};

/// Returns the algorithms of `ring`. The caller must compare its key and its certificate with
/// [`check_pair`](super::pem::check_pair).
#[must_use]
pub fn crypto_provider() -> CryptoProvider {
    CryptoProvider { key_provider: &OpaqueKeys, ..ring::default_provider() }
}

#[derive(Debug)]
struct OpaqueKeys;

#[derive(Debug)]
struct OpaqueKey(Arc<dyn SigningKey>);

impl KeyProvider for OpaqueKeys {
    fn load_private_key(&self, key: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        Ok(Arc::new(OpaqueKey(ring::sign::any_supported_type(&key)?)))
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
