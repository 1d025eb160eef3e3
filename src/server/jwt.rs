//! Loads the JWT signing and verification keys of `auth-token`, in all formats that etcd accepts.

use std::path::{Path, PathBuf};

use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_FIXED_SIGNING, ECDSA_P384_SHA384_FIXED_SIGNING, EcdsaKeyPair,
    EcdsaSigningAlgorithm,
};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use rustls::pki_types::PrivateKeyDer;
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};

use crate::rpc::tls::pem;
use crate::service::JwtKeys;

/// The options of `auth-token=jwt`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JwtConfig {
    /// The name of the algorithm, such as `RS256`.
    pub method: String,
    /// The file with the signing key, or with the secret for an HMAC algorithm.
    pub private_key: Option<PathBuf>,
    /// The file with the verification key, or with a certificate that contains it. If it is
    /// missing, the key is derived from the private key.
    pub public_key: Option<PathBuf>,
    /// The lifetime of a token, in seconds.
    pub ttl_s: u64,
    /// The names of unknown options, which are ignored.
    pub unknown: Vec<String>,
}

impl JwtConfig {
    /// Loads the keys from their files, and checks that they fit the algorithm.
    pub(super) fn load(&self) -> Result<JwtKeys, String> {
        use Algorithm::{ES256, ES384, EdDSA, HS256, HS384, HS512};
        let algorithm: Algorithm = self.method.parse().map_err(|_| {
            format!(
                "the sign-method {:?} is not supported; give RS256, RS384, RS512, PS256, PS384, PS512, \
                 ES256, ES384, EdDSA, HS256, HS384 or HS512",
                self.method
            )
        })?;

        if let HS256 | HS384 | HS512 = algorithm {
            let path =
                self.private_key.as_ref().ok_or("give priv-key, the file with the secret")?;
            let secret = std::fs::read(path).map_err(|error| with_path(path, error))?;
            let (Ok(signing), Ok(verifying)) =
                (EncodingKey::from_secret(&secret), DecodingKey::from_secret(&secret))
            else {
                return Err(with_path(path, "the secret is empty"));
            };
            return JwtKeys::new(algorithm, Some(signing), verifying, self.ttl_s);
        }

        let private = read(self.private_key.as_deref(), |text| key_pair(algorithm, text))?;
        let (signing, derived_public) = private.unzip();
        let public = read(self.public_key.as_deref(), public_key)?
            .or(derived_public)
            .ok_or("give priv-key or pub-key")?;

        let verifying = match algorithm {
            ES256 | ES384 => DecodingKey::from_ec_der(&public),
            EdDSA => DecodingKey::from_ed_der(&public),
            _ => DecodingKey::from_rsa_der(&public),
        };
        JwtKeys::new(algorithm, signing, verifying, self.ttl_s)
    }
}

/// Reads and parses the PEM file at `path`, if a path is given. An error message names the file.
fn read<T>(
    path: Option<&Path>,
    parse: impl Fn(&[u8]) -> Result<T, String>,
) -> Result<Option<T>, String> {
    let read = |path| {
        parse(&pem::read(path).map_err(|error| with_path(path, error))?)
            .map_err(|problem| with_path(path, problem))
    };
    path.map(read).transpose()
}

fn with_path(path: &Path, problem: impl std::fmt::Display) -> String {
    format!("{}: {problem}", path.display())
}

/// Parses the private key in a PEM file. Returns it with the raw bits of the matching public key.
fn key_pair(algorithm: Algorithm, text: &[u8]) -> Result<(EncodingKey, Vec<u8>), String> {
    let key = pem::private_key(text)?;
    let signer = rustls::crypto::aws_lc_rs::sign::any_supported_type(&key)
        .map_err(|error| error.to_string())?;
    let public =
        signer.public_key().and_then(|info| key_bits(&info)).ok_or("it has no public key")?;
    let signing = match (algorithm, &key) {
        (Algorithm::ES256, key) => ecdsa_key(&ECDSA_P256_SHA256_FIXED_SIGNING, key)
            .ok_or("it is no ECDSA key on P-256, as the sign-method needs")?,
        (Algorithm::ES384, key) => ecdsa_key(&ECDSA_P384_SHA384_FIXED_SIGNING, key)
            .ok_or("it is no ECDSA key on P-384, as the sign-method needs")?,
        (Algorithm::EdDSA, key) => EncodingKey::from_ed_der(key.secret_der()),
        (_, PrivateKeyDer::Pkcs1(key)) => EncodingKey::from_rsa_der(key.secret_pkcs1_der()),
        _ => EncodingKey::from_rsa_pem(text)
            .map_err(|_| "it is no RSA key, as the sign-method needs")?,
    };
    Ok((signing, public))
}

/// Converts an ECDSA key on `curve` to PKCS #8, the only format that `jsonwebtoken` signs with.
/// `openssl ecparam` writes SEC 1 instead.
fn ecdsa_key(
    curve: &'static EcdsaSigningAlgorithm,
    key: &PrivateKeyDer<'_>,
) -> Option<EncodingKey> {
    let key = EcdsaKeyPair::from_private_key_der(curve, key.secret_der()).ok()?;
    Some(EncodingKey::from_ec_der(key.to_pkcs8v1().ok()?.as_ref()))
}

/// Returns the raw bits of the first public key in a PEM file. The key may also be inside a
/// certificate.
fn public_key(text: &[u8]) -> Result<Vec<u8>, String> {
    let bits =
        Pem::iter_from_buffer(text).map_while(Result::ok).find_map(|block| match &*block.label {
            "PUBLIC KEY" => key_bits(&block.contents),
            "RSA PUBLIC KEY" => Some(block.contents),
            _ => key_bits(block.parse_x509().ok()?.public_key().raw),
        });
    bits.ok_or_else(|| "it has no public key or certificate; give one in PEM".to_owned())
}

/// Returns the raw bits of the key in a DER-encoded `SubjectPublicKeyInfo`.
fn key_bits(info: &[u8]) -> Option<Vec<u8>> {
    Some(SubjectPublicKeyInfo::from_der(info).ok()?.1.subject_public_key.data.to_vec())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use aws_lc_rs::encoding::AsDer;
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD as BASE64;

    use super::*;

    #[test]
    fn an_ecdsa_key_signs_in_both_forms_but_only_on_its_curve() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let load = |method: &str| {
            let private_key = Some(file.path().to_owned());
            JwtConfig { method: method.to_owned(), private_key, ..JwtConfig::default() }.load()
        };

        for (curve, method, other) in [
            (&ECDSA_P256_SHA256_FIXED_SIGNING, "ES256", "ES384"),
            (&ECDSA_P384_SHA384_FIXED_SIGNING, "ES384", "ES256"),
        ] {
            let key = EcdsaKeyPair::generate(curve).unwrap();
            for (label, body) in [
                ("PRIVATE KEY", BASE64.encode(key.to_pkcs8v1().unwrap())),
                ("EC PRIVATE KEY", BASE64.encode(key.private_key().as_der().unwrap().as_ref())),
            ] {
                let text = format!("-----BEGIN {label}-----\n{body}\n-----END {label}-----\n");
                std::fs::write(file.path(), text).unwrap();

                // Loading signs and verifies a token, so success proves that the key works.
                assert_matches!(load(method), Ok(_), "{label}");
                assert_matches!(load(other), Err(it) if it.contains("no ECDSA key on P-"));
            }
        }
    }
}
