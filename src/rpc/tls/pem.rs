//! Reads PEM files of certificates and keys, and turns TLS errors into messages that say how to fix
//! them.

use std::io;
use std::path::Path;

use jiff::Timestamp;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;
use rustls::{AlertDescription, CertificateError, Error, OtherError};

use super::leaf::AdaptedLeaf;
use super::rules::CertificateViolation;

const UNSUPPORTED_SIGNATURE: &str = "the certificate has an unsupported signature, such as one with \
    SHA-1; sign it again with ECDSA, Ed25519 or RSA, and SHA-256, SHA-384 or SHA-512";

/// The first bytes of an Ed25519 key as the library ring 0.16 wrote it: PKCS #8 version 2, in 83
/// bytes. The standard form has 81 bytes, because it has no explicit tag around the public key.
const ED25519_OF_RING: &[u8] = b"\x30\x53\x02\x01\x01\x30\x05\x06\x03\x2b\x65\x70";

/// Reads a PEM or base64 file, and strips byte order marks, indentation and `#` comments. Neither
/// encoding uses these characters, and a PEM parser would silently skip a block that follows them
/// on the same line.
///
/// # Errors
/// When the file cannot be read, or is too long.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    Ok(normalize(&String::from_utf8_lossy(&crate::text::read(path)?)).into_bytes())
}

fn normalize(text: &str) -> String {
    // Concatenated files can each begin with a byte order mark, and may lack the newline between
    // them.
    let text = text.replace('\u{feff}', "\n");
    let lines = text.split(['\r', '\n']).filter_map(|line| line.split('#').next()).map(str::trim);
    let text: String =
        lines.filter(|line| !line.is_empty()).flat_map(|line| [line, "\n"]).collect();
    text.replace("----------BEGIN", "-----\n-----BEGIN")
}

/// Returns the certificates in a PEM file.
///
/// # Errors
/// When the file has no certificate, or one is malformed.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
    match certificates {
        Ok(certificates) if certificates.is_empty() => {
            Err("it has no certificate; give one in PEM (`openssl x509 -inform der` converts DER)"
                .into())
        }
        Ok(certificates) => Ok(certificates),
        Err(error) => Err(describe_malformed(&error)),
    }
}

/// Returns the private key in a PEM file.
///
/// # Errors
/// When the file has no key, or the key is encrypted, malformed or of an unsupported type.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    let key = PrivateKeyDer::from_pem_slice(pem).map_err(|error| match error {
        _ if String::from_utf8_lossy(pem).contains("ENCRYPTED") => {
            "the key is encrypted; remove its passphrase with `openssl pkey -in OLD -out NEW`"
                .into()
        }
        pem::Error::NoItemsFound => "it has no private key; give one in PEM".into(),
        error => describe_malformed(&error),
    })?;
    match rustls::crypto::aws_lc_rs::sign::any_supported_type(&key) {
        Ok(_) => Ok(key),
        Err(_) if key.secret_der().starts_with(ED25519_OF_RING) => {
            Err("the Ed25519 key has the non-standard form of the library ring 0.16; convert it \
                 (docs/reference/certificates.md#accepted-keys)"
                .into())
        }
        Err(_) => {
            Err("unsupported key; use ECDSA P-256, P-384 or P-521, Ed25519, or RSA of 2048 to 8192 bits"
                .into())
        }
    }
}

/// Checks that the first certificate in a PEM file can be used with `key`.
///
/// # Errors
/// When the certificate is invalid, or belongs to another key.
pub fn check_pair(pem: &[u8], key: PrivateKeyDer<'static>) -> Result<(), String> {
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let leaf = AdaptedLeaf::new(&certificates(pem)?[0]).der.into_owned();
    CertifiedKey::from_der(vec![leaf], key, &provider).map(drop).map_err(|error| explain(&error))
}

fn describe_malformed(error: &pem::Error) -> String {
    let problem = match error {
        pem::Error::MissingSectionEnd { .. } => "a PEM block has no END line",
        pem::Error::IllegalSectionStart { .. } => "a PEM block has an invalid BEGIN line",
        _ => "a PEM block is not valid base64",
    };
    format!("{problem}; copy the whole file again, with its line breaks")
}

/// Returns the cause of a TLS error and how to fix it. rustls itself often prints only the name of
/// an enum variant.
pub(crate) fn explain(error: &Error) -> String {
    if let Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) = error
        && cause.is::<CertificateViolation>()
    {
        return cause.to_string();
    }
    // rustls maps some `webpki` errors to its own variants, and wraps the others in `Other`, so
    // both forms are handled below.
    let text = error.to_string();
    let explained = match error {
        Error::InconsistentKeys(_) => {
            "the certificate belongs to another key; give the key that it was made with"
        }
        Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => {
            "the certificate is from an unknown CA; add that CA to the trusted file, or append \
             the intermediates to the certificate"
        }
        Error::InvalidCertificate(CertificateError::BadEncoding) => {
            "the certificate is damaged; copy it again"
        }
        Error::InvalidCertificate(CertificateError::InvalidPurpose) => {
            "the certificate or an intermediate lacks an extended key usage; sign it again with \
             clientAuth for a client, serverAuth for a server, and both for a member"
        }
        Error::InvalidCertificate(CertificateError::Expired) => {
            "the certificate expired before it began; sign it again with valid dates"
        }
        Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }) => {
            return format!("the certificate expired on {}; renew it", date(*not_after));
        }
        Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. }) => {
            let start = date(*not_before);
            return format!(
                "the certificate is not valid yet, only from {start}; correct the clock, or wait"
            );
        }
        Error::NoCertificatesPresented => {
            "peer sent no certificates; it needs one of the CA, with a key of type ECDSA, Ed25519 or RSA"
        }
        Error::AlertReceived(AlertDescription::HandshakeFailure) => {
            "the other end found no common TLS algorithm; use keys of type ECDSA P-256 or P-384, Ed25519 or RSA"
        }
        Error::AlertReceived(AlertDescription::CertificateUnknown) => {
            "the other end refused this certificate or its CA; its log has the cause"
        }
        Error::AlertReceived(AlertDescription::UnknownCA | AlertDescription::BadCertificate) => {
            return format!(
                "the other end refused this certificate; check its CA and hosts ({text})"
            );
        }
        Error::InvalidCertificate(
            CertificateError::UnsupportedSignatureAlgorithmContext { .. }
            | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. },
        ) => UNSUPPORTED_SIGNATURE,
        Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) => {
            cause.downcast_ref().and_then(explain_webpki).unwrap_or(&text)
        }
        _ => &text,
    };
    explained.to_owned()
}

fn date(time: UnixTime) -> String {
    let time = Timestamp::from_second(time.as_secs().cast_signed()).unwrap_or(Timestamp::MAX);
    time.strftime("%F %T UTC").to_string()
}

fn explain_webpki(error: &webpki::Error) -> Option<&'static str> {
    use webpki::Error as Pki;
    Some(match error {
        Pki::EndEntityUsedAsCa => {
            "an intermediate certificate is no CA; sign it again with basicConstraints=CA:TRUE"
        }
        Pki::PathLenConstraintViolated => {
            "an intermediate certificate has more below it than its pathlen allows; use fewer"
        }
        Pki::NameConstraintViolation => {
            "the certificate has a name that its CA excludes, or the CA constrains URIs, e-mail \
             addresses or subjects, which is not supported; sign it again with allowed DNS names \
             and IP addresses"
        }
        Pki::UnsupportedCertVersion => {
            "only a leaf without extensions or a trusted CA may be X.509 version 1; sign it again as \
             version 3, with the extension basicConstraints"
        }
        Pki::UnsupportedCriticalExtension => {
            "the certificate has an unknown critical extension; sign it again without it"
        }
        Pki::MalformedDnsIdentifier => {
            "the certificate has an invalid DNS name, such as one with a final dot; correct it"
        }
        Pki::UnsupportedSignatureAlgorithmContext(_)
        | Pki::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => UNSUPPORTED_SIGNATURE,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use aws_lc_rs::signature::Ed25519KeyPair;
    use base64::Engine;

    use super::*;
    use crate::rpc::tls::certificates::CertificateAuthority;

    #[test]
    fn a_name_in_a_certificate_does_not_choose_the_explanation() {
        let error = Error::from(CertificateError::NotValidForNameContext {
            expected: "a".try_into().expect("a name"),
            presented: vec!["EndEntityUsedAsCa".into()],
        });
        assert_eq!(explain(&error), error.to_string());
    }

    #[test]
    fn no_editor_or_concatenation_hides_a_certificate() {
        let [a, b] =
            ["a", "b"].map(|name| CertificateAuthority::new(name).expect("an authority").pem());
        let clean = format!("{a}{b}");
        for text in [
            format!("\u{feff}{a}\u{feff}{b}"),
            format!("{}{b}", a.trim_end()),
            format!("# old\n{a}\n# {}\n{b}", a.replace('\n', "\n# ")),
            clean.replace('\n', " \r\n    "),
            clean.replace('\n', "\r"),
        ] {
            assert_eq!(normalize(&text), clean);
        }
    }

    #[test]
    fn an_unusable_key_is_explained() {
        let block = |kind, body| format!("-----BEGIN {kind}-----\n{body}\n-----END {kind}-----\n");
        for (text, cause) in [
            (block("ENCRYPTED PRIVATE KEY", "AAAA"), "is encrypted"),
            (block("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\nAAAA"), "is encrypted"),
            (block("CERTIFICATE", "AAAA"), "no private key"),
            (block("PRIVATE KEY", "AAAA"), "unsupported key"),
            (block("PRIVATE KEY", "AAAA")[..33].to_owned(), "no END line"),
        ] {
            let error = private_key(text.as_bytes()).expect_err(cause);
            assert!(error.contains(cause), "{error}");
        }
    }

    #[test]
    fn an_ed25519_key_from_ring_0_16_is_recognized_and_rejected() {
        let key = Ed25519KeyPair::generate().expect("a key");
        let read = |der: &[u8]| {
            let body = base64::engine::general_purpose::STANDARD.encode(der);
            let text = format!("-----BEGIN PRIVATE KEY-----\n{body}\n-----END PRIVATE KEY-----\n");
            private_key(text.as_bytes())
        };
        let standard = key.to_pkcs8().expect("version 2");
        let standard = standard.as_ref();
        assert_matches!(read(standard), Ok(_));

        let private = &standard[2..48];
        let public = &standard[51..];
        let of_ring = [b"\x30\x53", private, b"\xa1\x23\x03\x21\x00", public].concat();
        assert_matches!(read(&of_ring), Err(error) if error.contains("ring 0.16; convert it"));

        // The conversion that docs/reference/certificates.md describes yields a usable key.
        assert_matches!(read(&[b"\x30\x2e\x02\x01\x00", &of_ring[5..48]].concat()), Ok(_));
    }

    #[test]
    fn a_certificate_of_another_key_or_version_is_explained() {
        let authority = CertificateAuthority::new("a").expect("an authority");
        let [(cert, key), (other, _)] =
            ["b", "c"].map(|it| authority.sign(it, &[it]).expect("valid"));
        let check = |cert: &str| check_pair(cert.as_bytes(), private_key(key.as_bytes())?);
        assert_eq!(check(&cert), Ok(()));
        assert!(check(&other).is_err_and(|error| error.contains("another key")));
        let mut der = certificates(cert.as_bytes()).expect("valid")[0].to_vec();
        let version = der.windows(5).position(|it| it == [0xa0, 3, 2, 1, 2]).expect("version 3");
        der[version + 4] = 0;
        let body = base64::engine::general_purpose::STANDARD.encode(der);
        let old = format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
        assert!(check(&old).is_err_and(|error| error.contains("X.509 version 1")));
    }
}
