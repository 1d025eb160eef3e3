//! Reads the fields of certificates and revocation lists.

use std::ops::Range;

use rustls::CertificateError;
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, ServerName};
use rustls::server::ParsedCertificate;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::time::ASN1Time;

/// The end of a connection for which a certificate is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyUsage {
    Server,
    Client,
}

/// A parsed certificate. It is not verified.
pub(super) struct Certificate<'a> {
    der: &'a CertificateDer<'a>,
    fields: X509Certificate<'a>,
}

impl<'a> Certificate<'a> {
    pub(super) fn parse(der: &'a CertificateDer<'a>) -> Result<Certificate<'a>, CertificateError> {
        let parsed = x509_parser::parse_x509_certificate(der);
        let (_, fields) = parsed.map_err(|_| CertificateError::BadEncoding)?;
        Ok(Certificate { der, fields })
    }

    pub(super) fn common_name(&self) -> Option<String> {
        let name = self.fields.subject().iter_common_name().next()?;
        name.as_str().ok().map(str::to_owned)
    }

    pub(super) fn serial(&self) -> Vec<u8> {
        self.fields.serial.to_bytes_be()
    }

    /// Returns the time in which it is valid, in Unix seconds.
    pub(super) fn lifetime(&self) -> Range<u64> {
        let unix = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
        let (start, end) = (self.fields.validity().not_before, self.fields.validity().not_after);
        unix(start)..unix(end).max(unix(start))
    }

    /// Returns whether its extended key usage, if it has one, includes `usage`.
    pub(super) fn allows(&self, usage: KeyUsage) -> bool {
        self.fields.extended_key_usage().is_ok_and(|extension| {
            extension.map(|it| it.value).is_none_or(|it| match usage {
                KeyUsage::Server => it.any || it.server_auth,
                KeyUsage::Client => it.any || it.client_auth,
            })
        })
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

    /// Returns whether it has exactly this DNS name. A wildcard does not count.
    pub(super) fn has_name(&self, name: &str) -> bool {
        self.dns_names().any(|known| known.eq_ignore_ascii_case(name))
    }

    /// Returns whether it is valid for a DNS name or an IP address.
    pub(super) fn is_valid_for(&self, host: &str) -> bool {
        match (ParsedCertificate::try_from(self.der), ServerName::try_from(host)) {
            (Ok(certificate), Ok(name)) => verify_server_name(&certificate, &name).is_ok(),
            _ => false,
        }
    }

    fn alternative_names(&self) -> &[GeneralName<'_>] {
        let extension = self.fields.subject_alternative_name().ok().flatten();
        extension.map_or(&[], |it| &it.value.general_names)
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
        serials.extend(list.iter_revoked_certificates().map(|it| it.serial().to_bytes_be()));
    }
    serials.sort();
    Ok(serials)
}
