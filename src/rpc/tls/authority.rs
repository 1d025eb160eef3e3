//! Signs certificates, with the extensions that strict clients such as Python 3.13 require.

use std::net::IpAddr;
use std::time::Duration;

use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, Error, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SerialNumber,
};
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

use super::x509::{DecodedCertificate, KeyUsage};

/// The default lifetime of the certificate of a member or a client.
pub const CERTIFICATE_DAYS: u32 = 365;
/// The default lifetime of a CA.
pub const CA_DAYS: u32 = 3650;

const HOUR: Duration = Duration::from_hours(1);

/// Creates an ECDSA key on P-256. rcgen's default is P-384, whose handshakes are several times
/// slower.
pub(super) fn new_key() -> Result<KeyPair, Error> {
    KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
}

/// A certificate authority with its key.
pub struct CertificateAuthority {
    pub(super) issuer: Issuer<'static, KeyPair>,
    /// The certificates that its members and clients trust, in PEM.
    pub(super) trusted: String,
}

/// The member or client that a certificate names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateSubject {
    /// The name of the member, or the client's user.
    pub common_name: String,
    /// DNS names and IP addresses.
    pub hosts: Vec<String>,
    /// True for a member, whose certificate is valid for serving (`serverAuth`) as well as for
    /// dialing (`clientAuth`).
    pub is_member: bool,
}

impl CertificateAuthority {
    /// Creates an authority with a new key, which exists only in memory.
    ///
    /// # Errors
    /// When the system has no randomness.
    pub fn new(common_name: &str) -> Result<CertificateAuthority, Error> {
        CertificateAuthority::with_key(common_name, new_key()?, CA_DAYS)
    }

    pub(super) fn with_key(
        common_name: &str,
        key: KeyPair,
        days: u32,
    ) -> Result<CertificateAuthority, Error> {
        let mut params = parameters(common_name, &[], days)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let trusted = params.self_signed(&key)?.pem();
        Ok(CertificateAuthority { issuer: Issuer::new(params, key), trusted })
    }

    /// Returns the certificate of the authority, in PEM.
    #[must_use]
    pub fn pem(&self) -> String {
        self.trusted.clone()
    }

    /// Returns a new certificate for both `serverAuth` and `clientAuth`, and its key, in PEM.
    /// `names` are DNS names and IP addresses.
    ///
    /// # Errors
    /// When a name is invalid.
    pub fn sign(&self, common_name: &str, names: &[&str]) -> Result<(String, String), Error> {
        let hosts = names.iter().map(|name| (*name).to_owned()).collect();
        let subject =
            CertificateSubject { common_name: common_name.to_owned(), hosts, is_member: true };
        let key = new_key()?;
        Ok((self.certify(&subject, &key, CERTIFICATE_DAYS)?.pem(), key.serialize_pem()))
    }

    pub(super) fn certify(
        &self,
        subject: &CertificateSubject,
        key: &KeyPair,
        days: u32,
    ) -> Result<rcgen::Certificate, Error> {
        let mut params = parameters(&subject.common_name, &subject.hosts, days)?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if subject.is_member {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        params.signed_by(key, &self.issuer)
    }
}

impl CertificateSubject {
    pub(super) fn from_certificate(certificate: &DecodedCertificate<'_>) -> CertificateSubject {
        let host = |name: &GeneralName<'_>| match *name {
            GeneralName::DNSName(name) => Some(name.to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                let ip = v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from));
                Some(ip.ok()?.to_string())
            }
            _ => None,
        };
        CertificateSubject {
            common_name: certificate.common_name().unwrap_or_default(),
            hosts: certificate.alternative_names().iter().filter_map(host).collect(),
            is_member: certificate.allows(KeyUsage::Server),
        }
    }
}

/// Returns the names, dates and serial number of a new certificate.
pub(super) fn parameters(
    common_name: &str,
    hosts: &[String],
    days: u32,
) -> Result<CertificateParams, Error> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name.push(DnType::CommonName, common_name);

    // The certificate is valid from an hour ago, because the clock of the other end may be behind.
    let now = ASN1Time::now().to_datetime();
    params.not_before = now - HOUR;
    params.not_after = now + HOUR * 24 * days;

    // Use a random serial number. rcgen would derive it from the key, so a renewal, which keeps the
    // key, would repeat it.
    params.serial_number = Some(SerialNumber::from_slice(&random::<16>()));
    Ok(params)
}

pub(super) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the system has randomness");
    bytes
}
