//! Reads the keys of `auth-token`, in the forms that etcd accepts.

use std::path::{Path, PathBuf};

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey};
use rustls::pki_types::PrivateKeyDer;
use x509_parser::pem::Pem;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo};
use yasna::models::ObjectIdentifier;

use crate::rpc::tls::pem;
use crate::service::Jwt;

/// The options of `auth-token=jwt`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JwtConfig {
    /// The name of the algorithm, such as `RS256`.
    pub method: String,
    /// The key that signs, or the secret of an HMAC.
    pub private_key: Option<PathBuf>,
    /// The key that verifies, or a certificate with it. The private key implies it.
    pub public_key: Option<PathBuf>,
    /// The time after which a token ends, in seconds.
    pub ttl_s: u64,
    /// The names of further options, which have no effect.
    pub unknown: Vec<String>,
}

impl JwtConfig {
    /// Reads the keys.
    pub(super) fn load(&self) -> Result<Jwt, String> {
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
            let secret = std::fs::read(path).map_err(|error| about(path, error))?;
            let (Ok(signing), Ok(verifying)) =
                (EncodingKey::from_secret(&secret), DecodingKey::from_secret(&secret))
            else {
                return Err(about(path, "the secret is empty"));
            };
            return Jwt::new(algorithm, Some(signing), verifying, self.ttl_s);
        }
        let private = read(self.private_key.as_deref(), |text| key_pair(algorithm, text))?;
        let (signing, implied) = private.unzip();
        let public = read(self.public_key.as_deref(), public_key)?
            .or(implied)
            .ok_or("give priv-key or pub-key")?;
        let verifying = match algorithm {
            ES256 | ES384 => DecodingKey::from_ec_der(&public),
            EdDSA => DecodingKey::from_ed_der(&public),
            _ => DecodingKey::from_rsa_der(&public),
        };
        Jwt::new(algorithm, signing, verifying, self.ttl_s)
    }
}

fn read<T>(
    path: Option<&Path>,
    parse: impl Fn(&[u8]) -> Result<T, String>,
) -> Result<Option<T>, String> {
    let read = |path| {
        parse(&pem::read(path).map_err(|error| about(path, error))?).map_err(|it| about(path, it))
    };
    path.map(read).transpose()
}

fn about(path: &Path, problem: impl std::fmt::Display) -> String {
    format!("{}: {problem}", path.display())
}

/// Returns the private key in a PEM file, and the bits of its public key.
fn key_pair(algorithm: Algorithm, text: &[u8]) -> Result<(EncodingKey, Vec<u8>), String> {
    let key = pem::private_key(text)?;
    let signer =
        rustls::crypto::aws_lc_rs::sign::any_supported_type(&key).map_err(|it| it.to_string())?;
    let public =
        signer.public_key().and_then(|info| key_bits(&info)).ok_or("it has no public key")?;
    let signing = match (algorithm, &key) {
        (Algorithm::ES256 | Algorithm::ES384, PrivateKeyDer::Sec1(key)) => {
            EncodingKey::from_ec_der(&to_pkcs8(algorithm, key.secret_sec1_der()))
        }
        (Algorithm::ES256 | Algorithm::ES384, key) => EncodingKey::from_ec_der(key.secret_der()),
        (Algorithm::EdDSA, key) => EncodingKey::from_ed_der(key.secret_der()),
        (_, PrivateKeyDer::Pkcs1(key)) => EncodingKey::from_rsa_der(key.secret_pkcs1_der()),
        _ => EncodingKey::from_rsa_pem(text)
            .map_err(|_| "it is no RSA key, as the sign-method needs")?,
    };
    Ok((signing, public))
}

/// Returns the bits of the first public key in a PEM file, which may be that of a certificate.
fn public_key(text: &[u8]) -> Result<Vec<u8>, String> {
    let bits =
        Pem::iter_from_buffer(text).map_while(Result::ok).find_map(|block| match &*block.label {
            "PUBLIC KEY" => key_bits(&block.contents),
            "RSA PUBLIC KEY" => Some(block.contents),
            _ => key_bits(block.parse_x509().ok()?.public_key().raw),
        });
    bits.ok_or_else(|| "it has no public key or certificate; give one in PEM".to_owned())
}

fn key_bits(info: &[u8]) -> Option<Vec<u8>> {
    Some(SubjectPublicKeyInfo::from_der(info).ok()?.1.subject_public_key.data.to_vec())
}

/// Wraps a key of `openssl ecparam` (RFC 5915) in the only form that signs (RFC 5208).
fn to_pkcs8(algorithm: Algorithm, key: &[u8]) -> Vec<u8> {
    let curve: &[u64] = if algorithm == Algorithm::ES256 {
        &[1, 2, 840, 10045, 3, 1, 7]
    } else {
        &[1, 3, 132, 0, 34]
    };
    let kind = [&[1, 2, 840, 10045, 2, 1], curve].map(ObjectIdentifier::from_slice);
    yasna::encode_der(&(0_u16, kind.to_vec(), key.to_vec()))
}
