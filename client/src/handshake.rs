//! Translates a failed TLS handshake into advice for the user: the cause, and how to fix it.

use std::error::Error as StdError;
use std::io;

use rustls::{AlertDescription as Alert, CertificateError, Error, InvalidMessage};
use tonic::ConnectError;

const NO_TLS: &str =
    "the server does not answer in TLS; if it serves plaintext, omit the CA (--cacert)";

/// The TLS alerts with which a server rejects the client's certificate, and the advice for each.
const ALERTS: &[(&[Alert], &str)] = &[
    (
        &[Alert::CertificateRequired],
        "the server requires a client certificate; give one (--cert and --key)",
    ),
    (
        &[Alert::UnknownCA, Alert::DecryptError],
        "the server does not trust the client certificate; use one that its tls-trusted-ca-file signed",
    ),
    (&[Alert::CertificateExpired], "the client certificate is not valid now; renew it"),
    (
        &[Alert::UnsupportedCertificate, Alert::BadCertificate, Alert::CertificateUnknown],
        "the server refused the client certificate; it must allow clientAuth, and its CA must be \
         valid; the server's log has the cause",
    ),
];

/// Returns the advice for a failed connection, or `None` if TLS is not the cause. `causes` is the
/// error chain, outermost first.
pub(crate) fn advice<'a>(
    mut causes: impl Iterator<Item = &'a (dyn StdError + 'static)>,
) -> Option<&'static str> {
    let mut is_connecting = false;
    causes.find_map(|cause| {
        is_connecting |= cause.is::<ConnectError>();
        let error: &io::Error =
            cause.downcast_ref().or_else(|| cause.downcast_ref::<h2::Error>()?.get_io())?;
        match error.get_ref()?.downcast_ref() {
            Some(Error::InvalidCertificate(certificate_error)) => {
                certificate_advice(certificate_error)
            }
            Some(Error::InvalidMessage(InvalidMessage::InvalidContentType)) => Some(NO_TLS),
            None if is_connecting && error.kind() == io::ErrorKind::UnexpectedEof => Some(NO_TLS),
            _ => alert_advice(&error.to_string()),
        }
    })
}

/// Returns the message with which a custom verifier rejected a certificate. rustls would print only
/// its `Debug` form.
pub(crate) fn verifier_reason(error: &(dyn StdError + 'static)) -> Option<String> {
    match error.downcast_ref::<io::Error>()?.get_ref()?.downcast_ref()? {
        Error::InvalidCertificate(CertificateError::Other(reason)) => Some(reason.to_string()),
        _ => None,
    }
}

fn certificate_advice(certificate_error: &CertificateError) -> Option<&'static str> {
    use CertificateError::*;
    Some(match certificate_error {
        UnknownIssuer | BadSignature => {
            "the server's certificate is from another CA; give that CA (--cacert)"
        }
        NotValidForName | NotValidForNameContext { .. } => {
            "the server's certificate lacks this host; add it as a subjectAltName, or give a name \
             that it has (--tls-server-name)"
        }
        Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. } => {
            "the server's certificate is not valid now; renew it, or correct the clock"
        }
        Other(_) => "the server's certificate or its CA is not valid",
        _ => return None,
    })
}

/// Returns the advice for the TLS alert whose error message is `text`.
///
/// In TLS 1.3, the alert arrives through h2, which keeps only the text of the error. So each known
/// alert is formatted by rustls and compared with that text.
fn alert_advice(text: &str) -> Option<&'static str> {
    let matches_text = |alert: &Alert| Error::AlertReceived(*alert).to_string() == text;
    ALERTS.iter().find(|(alerts, _)| alerts.iter().any(matches_text)).map(|(_, advice)| *advice)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_type_of_an_error_chooses_the_advice() {
        let misleading = CertificateError::NotValidForNameContext {
            expected: "UnknownIssuer".try_into().unwrap(),
            presented: Vec::new(),
        };
        let alert = Error::AlertReceived(Alert::CertificateRequired);
        for (error, expected) in [
            (io::Error::other(Error::from(misleading)), "lacks this host"),
            (io::Error::other(Error::from(CertificateError::Expired)), "not valid now"),
            (io::Error::other(Error::from(InvalidMessage::InvalidContentType)), NO_TLS),
            (io::Error::new(io::ErrorKind::UnexpectedEof, "closed"), NO_TLS),
            (io::Error::other(alert.to_string()), "requires a client certificate"),
            (io::Error::other(alert), "requires a client certificate"),
            (io::Error::other("cannot resolve CertificateRequired"), "no advice"),
        ] {
            let error = ConnectError(error.into());
            let causes: [&dyn StdError; 2] = [&error, error.source().unwrap()];
            let found = advice(causes.into_iter()).unwrap_or("no advice");
            assert!(found.contains(expected), "{error:?}: {found}");
        }
    }
}
