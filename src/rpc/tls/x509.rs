//! Reads the fields of certificates and revocation lists.

use std::ops::Range;

use rustls::CertificateError;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName};
use rustls::server::ParsedCertificate;
use x509_parser::asn1_rs::{Any, Class, Oid, Tag};
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension, X509Extension};
use x509_parser::num_bigint::BigUint;
use x509_parser::public_key::PublicKey;
use x509_parser::time::ASN1Time;

/// The role for which a certificate is used: `serverAuth` or `clientAuth`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyUsage {
    Server,
    Client,
}

/// A certificate that is parsed, but not verified.
pub(super) struct DecodedCertificate<'a> {
    der: &'a CertificateDer<'a>,
    pub(super) fields: X509Certificate<'a>,
}

impl<'a> DecodedCertificate<'a> {
    pub(super) fn parse(
        der: &'a CertificateDer<'a>,
    ) -> Result<DecodedCertificate<'a>, CertificateError> {
        let parsed = x509_parser::parse_x509_certificate(der);
        let Ok(([], fields)) = parsed else { return Err(CertificateError::BadEncoding) };
        Ok(DecodedCertificate { der, fields })
    }

    /// Returns the subject's last common name, as Go does: for `/CN=Users/CN=alice`, that is
    /// `alice`.
    pub(super) fn common_name(&self) -> Option<String> {
        let name = self.fields.subject().iter_common_name().last()?;
        text_of(name.attr_value()).filter(|name| !name.is_empty())
    }

    pub(super) fn serial(&self) -> Vec<u8> {
        self.fields.serial.to_bytes_be()
    }

    /// Returns the certificate's validity period, in Unix seconds.
    pub(super) fn lifetime(&self) -> Range<u64> {
        let unix = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let start = self.fields.validity().not_before;
        let end = self.fields.validity().not_after;
        unix(start)..unix(end).max(unix(start))
    }

    /// Returns whether the certificate's extended key usages include `usage`. A certificate without
    /// any allows every usage.
    pub(super) fn allows(&self, usage: KeyUsage) -> bool {
        const EMPTY_SEQUENCE: [u8; 2] = [0x30, 0];
        self.extensions().all(|extension| match extension.parsed_extension() {
            ParsedExtension::ExtendedKeyUsage(usages) if extension.value != EMPTY_SEQUENCE => {
                usages.any
                    || if usage == KeyUsage::Server {
                        usages.server_auth
                    } else {
                        usages.client_auth
                    }
            }
            _ => true,
        })
    }

    /// Returns the length of the certificate's key in bits, if it is an RSA key.
    pub(super) fn rsa_bits(&self) -> Option<u64> {
        let Ok(PublicKey::RSA(key)) = self.fields.public_key().parsed() else { return None };
        Some(BigUint::from_bytes_be(key.modulus).bits())
    }

    pub(super) fn extensions(&self) -> impl Iterator<Item = &X509Extension<'a>> {
        self.fields.iter_extensions()
    }

    pub(super) fn policies(&self) -> impl Iterator<Item = &Oid<'a>> {
        let lists = self.extensions().filter_map(|extension| match extension.parsed_extension() {
            ParsedExtension::CertificatePolicies(policies) => Some(policies),
            _ => None,
        });
        lists.flatten().map(|policy| &policy.policy_id)
    }

    pub(super) fn dns_names(&self) -> impl Iterator<Item = &str> {
        self.alternative_names().iter().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some(*name),
            _ => None,
        })
    }

    pub(super) fn has_addresses(&self) -> bool {
        self.alternative_names().iter().any(|name| matches!(name, GeneralName::IPAddress(_)))
    }

    /// Returns whether the certificate has exactly this DNS name. A wildcard does not match.
    pub(super) fn has_name(&self, name: &str) -> bool {
        self.dns_names().any(|known| known.eq_ignore_ascii_case(name))
    }

    /// Returns whether the certificate is valid for a DNS name or an IP address.
    pub(super) fn is_valid_for(&self, host: &str) -> bool {
        match (ParsedCertificate::try_from(self.der), ServerName::try_from(host)) {
            (Ok(certificate), Ok(name)) => verify_server_name(&certificate, &name).is_ok(),
            _ => false,
        }
    }

    pub(super) fn alternative_names(&self) -> &[GeneralName<'_>] {
        let extension = self.fields.subject_alternative_name().ok().flatten();
        extension.map_or(&[], |names| &names.value.general_names)
    }
}

/// Decodes an attribute of a distinguished name as Go does. Returns `None` if Go would reject its
/// string type or its bytes.
pub(super) fn text_of(value: &Any<'_>) -> Option<String> {
    let bytes = value.data;
    let latin1 = |is_allowed: fn(&u8) -> bool| {
        bytes.iter().map(|byte| is_allowed(byte).then_some(char::from(*byte))).collect()
    };
    match value.tag() {
        _ if value.class() != Class::Universal || value.header.is_constructed() => None,
        Tag::Utf8String => String::from_utf8(bytes.to_vec()).ok(),
        Tag::T61String => latin1(|_| true),
        Tag::Ia5String => latin1(u8::is_ascii),
        Tag::NumericString => latin1(|byte| byte.is_ascii_digit() || *byte == b' '),
        Tag::PrintableString => {
            latin1(|byte| byte.is_ascii_alphanumeric() || b" &'()*+,-./:=?".contains(byte))
        }
        Tag::BmpString => {
            let (units, []) = bytes.trim_suffix(&[0, 0]).as_chunks() else {
                return None;
            };
            let character = |unit: &[u8; 2]| match u16::from_be_bytes(*unit) {
                0xfdd0..=0xfdef | 0xfffe.. => None,
                unit => char::from_u32(unit.into()),
            };
            units.iter().map(character).collect()
        }
        _ => None,
    }
}

/// Returns the sorted serial numbers of a revocation list in DER, or of all lists in PEM.
pub(super) fn revoked_serials(file: &[u8]) -> Result<Vec<Vec<u8>>, &'static str> {
    const INVALID: &str = "it is not a revocation list; give one in DER or PEM";
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(file).collect();
    let lists = lists.ok().filter(|lists| !lists.is_empty()).unwrap_or_else(|| vec![file.into()]);
    let mut serials = Vec::new();
    for list in &lists {
        let (_, list) = x509_parser::parse_x509_crl(list).map_err(|_| INVALID)?;
        serials
            .extend(list.iter_revoked_certificates().map(|revoked| revoked.serial().to_bytes_be()));
    }
    serials.sort();
    Ok(serials)
}
