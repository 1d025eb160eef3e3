//! Decides when a certificate is due for renewal.

use std::ops::Range;

use rustls::pki_types::CertificateDer;

use super::verifier::ChainVerifier;
use super::x509::DecodedCertificate;

/// The longest time before its end at which a certificate counts as expiring soon: 90 days. Without
/// this cap, the warning would last for the last tenth of the lifetime, which for a CA is a year.
const MAX_WARNING_S: u64 = 90 * 24 * 60 * 60;

/// The lifetimes of the certificates on which a server's connections depend, in Unix seconds.
#[derive(Clone, Default)]
pub(crate) struct CertificateLifetimes {
    /// The lifetimes of this server's own certificates.
    pub(crate) own: Vec<Range<u64>>,
    /// The lifetimes of the intermediates and of the trusted CAs.
    pub(crate) authorities: Vec<Range<u64>>,
}

impl CertificateLifetimes {
    /// Collects the lifetimes in the chains with which this server accepts and dials, and those of
    /// the trusted CAs that have issued them.
    pub(super) fn of(
        chains: [&[CertificateDer<'_>]; 2],
        verifier: &ChainVerifier,
    ) -> CertificateLifetimes {
        let mut all = CertificateLifetimes::default();
        for chain in chains {
            let chain =
                Vec::from_iter(chain.iter().filter_map(|der| DecodedCertificate::parse(der).ok()));
            all.own.extend(chain.first().map(DecodedCertificate::lifetime));

            // Skip a self-signed root in the chain. The trusted file may have a renewed copy of it,
            // whose dates are the ones that apply.
            let intermediates =
                chain.iter().skip(1).filter(|ca| ca.fields.subject() != ca.fields.issuer());
            all.authorities.extend(intermediates.map(DecodedCertificate::lifetime));
            all.authorities.extend(chain.last().and_then(|last| verifier.lifetime_of_issuer(last)));
        }
        all
    }
}

/// Returns whether less than a tenth of the certificate's lifetime is left, and less than 90 days.
/// The threshold is relative, so that a short-lived certificate which is renewed in time never
/// raises the warning.
pub(crate) fn expires_soon(valid: &Range<u64>, unix_s: u64) -> bool {
    valid.end.saturating_sub(unix_s) < ((valid.end - valid.start) / 10).clamp(1, MAX_WARNING_S)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_expires_soon_in_its_last_tenth_and_at_most_90_days_ahead() {
        let of_an_hour = [2400, 3240, 3241, 4000].map(|now| expires_soon(&(0..3600), now));
        assert_eq!(of_an_hour, [false, false, true, true]);

        let day = 86_400;
        let of_a_decade = [3559, 3561].map(|days| expires_soon(&(0..3650 * day), days * day));
        assert_eq!(of_a_decade, [false, true]);
    }
}
