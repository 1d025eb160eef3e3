//! Verifies the certificate of the other end, whichever end has dialed.
//!
//! A certificate that is itself in the trusted file needs no chain, as in Go.

use std::cell::Cell;
use std::iter::once;
use std::ops::Range;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::crypto::{
    WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature,
};
use rustls::pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use webpki::{EndEntityCert, VerifiedPath};

use super::config::TlsConfig;
use super::leaf::{AdaptedLeaf, OriginalBytesAlgorithm};
use super::x509::{DecodedCertificate, KeyUsage, revoked_serials};
use super::{pem, rules};

/// The most intermediate certificates that the other end may send. `webpki` searches for a path
/// through all of them, which for a long list could block an executor for seconds.
const MAX_INTERMEDIATES: usize = 4;

/// Verifies the other end's certificate chain for rustls, on both the accepting and the dialing
/// side.
#[derive(Debug)]
pub(super) struct ChainVerifier {
    /// The trusted certificates, or `None` to accept every certificate.
    trusted: Option<TrustStore>,
    allows_anonymous: bool,
    allowed_common_names: Vec<String>,
    allowed_hosts: Vec<String>,
    revoked_serials: Vec<Vec<u8>>,
    /// If true, a server's certificate must be valid for the name that was dialed.
    checks_server_name: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

/// The certificates in the file of trusted CAs.
#[derive(Debug)]
struct TrustStore {
    certificates: Vec<CertificateDer<'static>>,
    /// The trust anchor of each of the `certificates`, in the same order.
    anchors: RootCertStore,
    subjects: Vec<DistinguishedName>,
}

/// Returns a verifier for a client that trusts the certificates in a PEM file.
///
/// # Errors
/// When the file has no certificate, or one is malformed.
pub fn server_verifier(trusted: &[u8]) -> Result<Arc<dyn ServerCertVerifier>, String> {
    let trusted = Some(TrustStore::parse(trusted)?);
    let verifier = ChainVerifier::new(&TlsConfig::default(), &[], &[])?;
    Ok(Arc::new(ChainVerifier { trusted, checks_server_name: true, ..verifier }))
}

impl ChainVerifier {
    /// Creates the verifier for `config`. `trusted` and `crl` are the contents of its CA file and
    /// its revocation list.
    pub(super) fn new(
        config: &TlsConfig,
        trusted: &[u8],
        crl: &[u8],
    ) -> Result<ChainVerifier, String> {
        let trusted = config.trusted_ca.is_given().then(|| TrustStore::parse(trusted)).transpose();
        let revoked = config.crl.is_given().then(|| revoked_serials(crl)).transpose();
        Ok(ChainVerifier {
            trusted: trusted.map_err(|error| config.trusted_ca.error_message(error))?,
            allows_anonymous: config.allows_anonymous,
            allowed_common_names: config.allowed_common_names.clone(),
            allowed_hosts: config.allowed_hosts.clone(),
            revoked_serials: revoked
                .map_err(|error| config.crl.error_message(error))?
                .unwrap_or_default(),
            checks_server_name: false,
            algorithms: aws_lc_rs::default_provider().signature_verification_algorithms,
        })
    }

    /// Checks that a certificate is trusted for `usage` at the time `now`.
    pub(super) fn verify_chain(
        &self,
        first: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        usage: KeyUsage,
        now: UnixTime,
    ) -> Result<(), Error> {
        let Some(trusted) = &self.trusted else { return Ok(()) };
        if rest.len() > MAX_INTERMEDIATES {
            let text = format!("the certificate has more than {MAX_INTERMEDIATES} intermediates");
            return Err(Error::General(text));
        }

        let presented = parse_all(once(first).chain(rest))?;
        presented.iter().try_for_each(rules::check_format)?;
        rules::check_key(&presented[0])?;

        if trusted.certificates.contains(first) {
            rules::check_path(&presented[..1], usage, now)?;
            // The presented certificate is itself trusted, so it needs no chain. But `webpki` has
            // parsed it only as a trust anchor, which skips most fields of a version 1 certificate.
            // Parse it as a leaf too, to reject a malformed one.
            return EndEntityCert::try_from(&AdaptedLeaf::new(first).der)
                .map(drop)
                .map_err(convert);
        }

        let result = trusted.find_path(first, rest, usage, now, self.algorithms);
        // `webpki` reports an issuer's short RSA key as a bad signature. Check for that, to give a
        // better error.
        if result == Err(CertificateError::BadSignature.into()) {
            let all = trusted.certificates.iter().chain(rest);
            let is_issuer = |issuer: &DecodedCertificate<'_>| {
                presented
                    .iter()
                    .any(|certificate| certificate.fields.issuer() == issuer.fields.subject())
            };
            let mut issuers =
                all.filter_map(|der| DecodedCertificate::parse(der).ok()).filter(is_issuer);
            issuers.try_for_each(|issuer| rules::check_key(&issuer))?;
        }
        result
    }

    /// Returns the lifetime of the trusted CA that has issued `certificate`. If the file has
    /// several copies of that CA, as after a renewal, the one that expires last counts. If it has
    /// none, because only the other ends use these CAs, returns the lifetime of the trusted CA that
    /// expires last.
    pub(super) fn lifetime_of_issuer(
        &self,
        certificate: &DecodedCertificate<'_>,
    ) -> Option<Range<u64>> {
        let trusted = self.trusted.iter().flat_map(|store| &store.certificates);
        let rank = |ca: &DecodedCertificate<'_>| {
            (ca.fields.subject() == certificate.fields.issuer(), ca.lifetime().end)
        };
        let issuer =
            trusted.filter_map(|der| DecodedCertificate::parse(der).ok()).max_by_key(rank)?;
        Some(issuer.lifetime())
    }

    /// Checks that no certificate of the chain is revoked, and that the leaf has an allowed common
    /// name and host.
    fn check_revocation_and_names(
        &self,
        first: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        for certificate in once(first).chain(rest).take(1 + MAX_INTERMEDIATES) {
            if self
                .revoked_serials
                .binary_search(&DecodedCertificate::parse(certificate)?.serial())
                .is_ok()
            {
                return Err(CertificateError::Revoked.into());
            }
        }

        let first = DecodedCertificate::parse(first)?;
        let names = &self.allowed_common_names;
        let hosts = &self.allowed_hosts;
        if !names.is_empty() && !first.common_name().is_some_and(|name| names.contains(&name)) {
            return Err(Error::General("the common name of the certificate is not allowed".into()));
        }
        if !hosts.is_empty() && !hosts.iter().any(|host| first.is_valid_for(host)) {
            return Err(Error::General("the certificate has no allowed host name".into()));
        }
        Ok(())
    }
}

fn parse_all<'a>(
    certificates: impl Iterator<Item = &'a CertificateDer<'a>>,
) -> Result<Vec<DecodedCertificate<'a>>, CertificateError> {
    certificates.map(DecodedCertificate::parse).collect()
}

/// Converts a `webpki` error to the matching rustls variant, which determines the TLS alert that
/// the other end gets.
fn convert(error: webpki::Error) -> Error {
    use webpki::Error as Pki;
    Error::InvalidCertificate(match error {
        Pki::BadDer | Pki::BadDerTime | Pki::TrailingData(_) => CertificateError::BadEncoding,
        Pki::UnknownIssuer => CertificateError::UnknownIssuer,
        Pki::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Pki::InvalidCertValidity => CertificateError::Expired,
        Pki::CertExpired { time, not_after } => {
            CertificateError::ExpiredContext { time, not_after }
        }
        Pki::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        Pki::RequiredEkuNotFoundContext(_) | Pki::EmptyEkuExtension => {
            CertificateError::InvalidPurpose
        }
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}

impl TrustStore {
    fn parse(file: &[u8]) -> Result<TrustStore, String> {
        let certificates = pem::certificates(file)?;
        let mut anchors = RootCertStore::empty();
        for authority in &certificates {
            anchors.add(authority.clone()).map_err(|error| pem::explain(&error))?;
        }
        Ok(TrustStore { certificates, subjects: anchors.subjects(), anchors })
    }

    /// Searches for a chain from the leaf `first`, through the intermediates `rest`, to a trusted
    /// certificate. The chain must pass both the checks of `webpki` and the additional ones in
    /// [`rules`].
    fn find_path(
        &self,
        first: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        usage: KeyUsage,
        now: UnixTime,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Result<(), Error> {
        let anchors = &self.anchors.roots;
        let rule_error = Cell::new(None);
        let check = |path: &VerifiedPath<'_>| -> Result<(), Error> {
            // Compare by pointer: a renewed CA has the same name and key as the old one, so their
            // anchors are equal by value.
            let index = anchors.iter().position(|anchor| std::ptr::eq(anchor, path.anchor()));
            let trusted = &self.certificates[index.ok_or(CertificateError::UnknownIssuer)?];
            let between: Vec<_> =
                path.intermediate_certificates().map(|intermediate| intermediate.der()).collect();
            let path = parse_all(once(first).chain(&between).chain([trusted]))?;
            Ok(rules::check_path(&path, usage, now)?)
        };

        // The callback can return only a `webpki` error, so the real reason is stored in
        // `rule_error`.
        let accept = |path: &VerifiedPath<'_>| {
            check(path).map_err(|error| {
                rule_error.set(Some(error));
                webpki::Error::UnknownIssuer
            })
        };

        let purpose = match usage {
            KeyUsage::Server => webpki::KeyUsage::server_auth(),
            KeyUsage::Client => webpki::KeyUsage::client_auth(),
        };
        let leaf = &AdaptedLeaf::new(first);
        let algorithms = Vec::from_iter(
            algorithms.all.iter().map(|&algorithm| OriginalBytesAlgorithm { leaf, algorithm }),
        );

        let first = EndEntityCert::try_from(&leaf.der).map_err(convert)?;
        let result = first.verify_for_usage(
            &Vec::from_iter(
                algorithms.iter().map(|algorithm| algorithm as &dyn SignatureVerificationAlgorithm),
            ),
            anchors,
            rest,
            now,
            purpose,
            None,
            Some(&accept),
        );
        result.map(drop).map_err(|error| rule_error.take().unwrap_or_else(|| convert(error)))
    }
}

/// Defines the signature methods that `ClientCertVerifier` and `ServerCertVerifier` have in common.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls12_signature(
                message,
                &AdaptedLeaf::new(cert).der,
                signature,
                &self.algorithms,
            )
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            cert: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_tls13_signature(
                message,
                &AdaptedLeaf::new(cert).der,
                signature,
                &self.algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ClientCertVerifier for ChainVerifier {
    fn offer_client_auth(&self) -> bool {
        self.trusted.is_some()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.trusted.is_some() && !self.allows_anonymous
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.trusted.as_ref().map_or(&[], |trusted| &trusted.subjects)
    }

    fn verify_client_cert(
        &self,
        first: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.trusted.as_ref().ok_or(CertificateError::UnknownIssuer)?;
        self.verify_chain(first, rest, KeyUsage::Client, now)?;
        self.check_revocation_and_names(first, rest).map(|()| ClientCertVerified::assertion())
    }

    signature_methods!();
}

impl ServerCertVerifier for ChainVerifier {
    fn verify_server_cert(
        &self,
        first: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_chain(first, rest, KeyUsage::Server, now)?;
        if self.checks_server_name {
            verify_server_name(&ParsedCertificate::try_from(&AdaptedLeaf::new(first).der)?, name)?;
        }
        self.check_revocation_and_names(first, rest).map(|()| ServerCertVerified::assertion())
    }

    signature_methods!();
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, KeyPair, date_time_ymd,
    };

    use super::*;

    /// Returns a certificate for `kv` as `openssl req -x509` makes it, valid in the 2020s.
    fn self_signed(usages: &[ExtendedKeyUsagePurpose]) -> rcgen::Certificate {
        let mut params = CertificateParams::new(["kv".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.extended_key_usages = usages.to_vec();
        params.not_before = date_time_ymd(2020, 1, 1);
        params.not_after = date_time_ymd(2030, 1, 1);
        params.self_signed(&KeyPair::generate().unwrap()).unwrap()
    }

    #[test]
    fn a_certificate_in_the_trusted_file_is_accepted_with_its_names_dates_and_usage() {
        let [trusted, twin] = [(); 2].map(|()| self_signed(&[]));
        let of_client = self_signed(&[ExtendedKeyUsagePurpose::ClientAuth]);
        let verifier = server_verifier((trusted.pem() + &of_client.pem()).as_bytes()).unwrap();
        let verify = |cert: &rcgen::Certificate, name: &str, year: u64, intermediates: usize| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_557_600));
            let rest = vec![twin.der().clone(); intermediates];
            let name = ServerName::try_from(name).unwrap();
            verifier.verify_server_cert(cert.der(), &rest, &name, &[], now).is_ok()
        };
        assert!(verify(&trusted, "kv", 2025, MAX_INTERMEDIATES));
        assert!(!verify(&trusted, "other", 2025, 0));
        assert!(!verify(&trusted, "kv", 2019, 0) && !verify(&trusted, "kv", 2031, 0));
        assert!(!verify(&twin, "kv", 2025, 0), "it has only the same names");
        assert!(!verify(&of_client, "kv", 2025, 0));
        assert!(!verify(&trusted, "kv", 2025, MAX_INTERMEDIATES + 1), "that could take seconds");
    }
}
