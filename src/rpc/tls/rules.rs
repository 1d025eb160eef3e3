//! The rules that Go's `crypto/x509`, which etcd uses, applies to certificate chains, and `webpki`
//! does not.
//!
//! `webpki` finds a path, and checks its signatures and name constraints. It checks dates, usages
//! and path lengths only below the trusted certificate, of which it reads just the name, the key
//! and the name constraints. The rules in this file can only reject: they run on each path that
//! `webpki` has accepted, and after a rejection `webpki` tries the next path.
//!
//! Together, `webpki` and these rules require this of a chain:
//!
//! - Each certificate is within its dates. If it has extended key usages, it has `serverAuth` on
//!   the side that accepts, and `clientAuth` on the side that dials.
//! - None has a negative serial number, or an extension that is malformed, repeated, or both
//!   critical and unknown.
//! - An issuer has `CA:TRUE`, and `keyCertSign` if it has key usages. A trusted one of version 1
//!   needs neither.
//! - The certificates below a CA satisfy its `pathlen`, its name constraints and its required
//!   policies.
//!
//! A certificate in the trusted file needs no chain, so a self-signed one from `openssl req -x509`
//! works. If it is not a CA, only that certificate itself is accepted. The certificate of a client
//! or a member may have `CA:TRUE`. The side that dials may also have a certificate of version 1,
//! which names no host, and which `openssl x509 -req` creates if it is given no extensions.
//!
//! The client crate has the stricter rules of rustls: it presents no certificate of version 1, and
//! accepts no server with `CA:TRUE`.

use rustls::pki_types::UnixTime;
use rustls::{CertificateError, Error, OtherError};
use x509_parser::asn1_rs::{Oid, oid};
use x509_parser::extensions::{ParsedExtension, X509Extension};
use x509_parser::x509::X509Version;

use super::format;
use super::x509::{DecodedCertificate, KeyUsage};

const ANY_POLICY: Oid<'static> = oid!(2.5.29.32.0);
/// The shortest RSA key whose signatures rustls accepts.
const MIN_RSA_BITS: u64 = 2048;
/// The most characters of a subject that an error message quotes. Anyone can send a certificate
/// with a huge subject, which would flood the log.
const MAX_SUBJECT_CHARS: usize = 128;

/// The error for a certificate that breaks a rule. The message names the certificate, the rule, and
/// how to fix it.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct CertificateViolation(String);

impl CertificateViolation {
    fn of(certificate: &DecodedCertificate<'_>, problem: &str) -> CertificateViolation {
        let subject = certificate.fields.subject().to_string();
        let subject: String = subject.chars().take(MAX_SUBJECT_CHARS).collect();
        CertificateViolation(format!("the certificate {subject:?} {problem}"))
    }
}

impl From<CertificateViolation> for Error {
    fn from(violation: CertificateViolation) -> Error {
        CertificateError::Other(OtherError(std::sync::Arc::new(violation))).into()
    }
}

/// Checks a path from the other end's certificate (first) to a trusted certificate (last). The path
/// has one element if that certificate is itself trusted.
pub(super) fn check_path(
    path: &[DecodedCertificate<'_>],
    usage: KeyUsage,
    now: UnixTime,
) -> Result<(), CertificateViolation> {
    for (depth, certificate) in path.iter().enumerate() {
        check_format(certificate)?;
        let below = &path[..depth];
        let above = &path[depth + 1..];
        check_use(certificate, usage, now)
            .and_then(|()| check_issuer(certificate, below))
            .and_then(|()| check_constrained(certificate, above))
            .map_err(|problem| CertificateViolation::of(certificate, &problem))?;
    }
    check_policies(&path[..path.len() - 1])
}

/// Checks that a certificate is well-formed. This applies to every presented certificate, even one
/// that is not part of a path.
pub(super) fn check_format(
    certificate: &DecodedCertificate<'_>,
) -> Result<(), CertificateViolation> {
    format::check(certificate).map_err(|problem| CertificateViolation::of(certificate, &problem))
}

/// Checks that an RSA key is long enough. `webpki` would report a short key only as a bad
/// signature.
pub(super) fn check_key(certificate: &DecodedCertificate<'_>) -> Result<(), CertificateViolation> {
    let Some(bits) = certificate.rsa_bits().filter(|bits| *bits < MIN_RSA_BITS) else {
        return Ok(());
    };
    let problem = format!("has an RSA key of {bits} bits; make one of {MIN_RSA_BITS} or more");
    Err(CertificateViolation::of(certificate, &problem))
}

/// Checks that a certificate is valid at `now`, allows `usage`, and has no unknown critical
/// extension.
fn check_use(
    certificate: &DecodedCertificate<'_>,
    usage: KeyUsage,
    now: UnixTime,
) -> Result<(), String> {
    let valid = certificate.fields.validity();
    let now = now.as_secs().cast_signed();
    let is_unknown =
        |extension: &&X509Extension<'_>| extension.critical && !format::is_understood(extension);
    let problem = if now < valid.not_before.timestamp() {
        format!("is not valid yet, only from {}; correct the clock, or wait", valid.not_before)
    } else if now > valid.not_after.timestamp() {
        format!("expired on {}; renew it", valid.not_after)
    } else if !certificate.allows(usage) {
        let name = if usage == KeyUsage::Server { "serverAuth" } else { "clientAuth" };
        format!("lacks the extended key usage {name}; sign it again with that usage")
    } else if let Some(X509Extension { oid, .. }) = certificate.extensions().find(is_unknown) {
        format!("has the unsupported critical extension {oid}; sign it again without it")
    } else {
        return Ok(());
    };
    Err(problem)
}

/// Checks that `issuer` may sign the last certificate of `below`, the part of the path under it.
/// Does nothing for the leaf.
fn check_issuer(
    issuer: &DecodedCertificate<'_>,
    below: &[DecodedCertificate<'_>],
) -> Result<(), String> {
    let Some(intermediates) = below.len().checked_sub(1) else { return Ok(()) };
    let fields = &issuer.fields;
    let basic = fields.basic_constraints().ok().flatten().map(|extension| extension.value);
    let usage = fields.key_usage().ok().flatten().map(|extension| extension.value);
    let has_same_identity = |other: &DecodedCertificate<'_>| {
        other.fields.subject().as_raw() == fields.subject().as_raw()
            && other.fields.public_key().raw == fields.public_key().raw
            && other.alternative_names() == issuer.alternative_names()
    };

    // A version 1 certificate has no extensions, so it cannot have `CA:TRUE`. It counts as a CA
    // because it is in the trusted file.
    let problem = if fields.version() == X509Version::V3
        && !basic.is_some_and(|constraints| constraints.ca)
    {
        "has signed another, but is no CA; sign with one that has basicConstraints=CA:TRUE"
    } else if usage.is_some_and(|key_usage| key_usage.flags != 0 && !key_usage.key_cert_sign()) {
        "has signed another, but lacks the key usage keyCertSign; sign it again with that usage"
    } else if basic
        .and_then(|constraints| constraints.path_len_constraint)
        .is_some_and(|max_depth| intermediates > max_depth as _)
    {
        "has more intermediates below it than its pathlen allows; use fewer, or raise pathlen"
    } else if below.iter().any(has_same_identity) {
        "has signed one with its own names and key; add that one to the trusted file"
    } else {
        return Ok(());
    };
    Err(problem.to_owned())
}

/// If any of `issuers` has name constraints, checks that all names of `certificate` have a form
/// that can be compared with them.
fn check_constrained(
    certificate: &DecodedCertificate<'_>,
    issuers: &[DecodedCertificate<'_>],
) -> Result<(), String> {
    let constrains =
        |issuer: &DecodedCertificate<'_>| matches!(issuer.fields.name_constraints(), Ok(Some(_)));
    let is_comparable = certificate.alternative_names().iter().all(format::is_comparable);
    if is_comparable || !issuers.iter().any(constrains) {
        return Ok(());
    }
    Err("has a subjectAltName that name constraints cannot judge; sign it again without it".into())
}

/// Checks the certificate policies of a path, which must not include its trusted certificate. If a
/// certificate requires an explicit policy, all must have one policy in common. That is stricter
/// than the algorithm of RFC 5280, section 6.1.
fn check_policies(path: &[DecodedCertificate<'_>]) -> Result<(), CertificateViolation> {
    let mut requiring = None;
    let mut has_mappings = false;
    let mut inhibits_any = false;
    for (depth, certificate) in path.iter().enumerate() {
        for extension in certificate.extensions().map(X509Extension::parsed_extension) {
            match extension {
                ParsedExtension::PolicyConstraints(constraints)
                    if constraints
                        .require_explicit_policy
                        .is_some_and(|skip_certs| depth >= skip_certs as _) =>
                {
                    requiring = Some(certificate);
                }
                ParsedExtension::InhibitAnyPolicy(inhibit) => {
                    inhibits_any |= depth > inhibit.skip_certs as _
                }
                ParsedExtension::PolicyMappings(policies) if depth > 0 => {
                    let mut mapped = (policies.mappings.iter()).flat_map(|mapping| {
                        [&mapping.issuer_domain_policy, &mapping.subject_domain_policy]
                    });
                    if mapped.any(|policy_id| *policy_id == ANY_POLICY) {
                        return Err(CertificateViolation::of(
                            certificate,
                            "maps anyPolicy; remove that mapping",
                        ));
                    }
                    has_mappings = true;
                }
                _ => {}
            }
        }
    }

    let Some(requiring) = requiring else { return Ok(()) };
    let is_shared = |policy: &Oid<'_>| {
        let covers =
            |listed: &Oid<'_>| if *listed == ANY_POLICY { !inhibits_any } else { listed == policy };
        path.iter().all(|certificate| certificate.policies().any(covers))
    };
    if !has_mappings && path.iter().flat_map(DecodedCertificate::policies).any(is_shared) {
        return Ok(());
    }
    let problem = "requires a policy; name the same in all certificates of the chain, unmapped";
    Err(CertificateViolation::of(requiring, problem))
}
