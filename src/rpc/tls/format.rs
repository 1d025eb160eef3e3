//! Rejects certificates with malformed fields that Go's `crypto/x509`, which etcd uses, would fail
//! to parse. `webpki` alone would accept them, because it skips the fields that it does not need.

use std::collections::BTreeSet;
use std::net::IpAddr;

use x509_parser::extensions::{
    DistributionPointName, GeneralName, NameConstraints, ParsedExtension, X509Extension,
};
use x509_parser::public_key::PublicKey;

use super::encoding::{self, is_parsed_by_go};
use super::x509::{DecodedCertificate, text_of};

/// Checks that the fields of a certificate are well-formed. The error says what is wrong and how to
/// fix it.
pub(super) fn check(certificate: &DecodedCertificate<'_>) -> Result<(), String> {
    let fields = &certificate.fields;
    let mut seen = BTreeSet::new();
    let mut attributes =
        fields.subject().iter_attributes().chain(fields.issuer().iter_attributes());
    let mut is_invalid = |extension: &&X509Extension<'_>| {
        !seen.insert(extension.oid.as_bytes().to_vec()) || !is_valid(extension)
    };
    let problem = if matches!(fields.raw_serial(), [] | [0x80..=0xff, ..] | [0, 0..=0x7f, ..]) {
        "has a negative or malformed serial number; sign it again with a positive one".to_owned()
    } else if !encoding::has_valid_fields(fields.tbs_certificate.as_ref()) {
        "has a malformed name or date; sign it again".to_owned()
    } else if attributes.any(|attribute| text_of(attribute.attr_value()).is_none()) {
        "has a subject or an issuer that is no valid text; sign it again with UTF8String".to_owned()
    } else if matches!(fields.public_key().parsed(), Ok(PublicKey::RSA(key))
        if !key.try_exponent().is_ok_and(|exponent| i32::try_from(exponent).is_ok()))
    {
        "has an RSA key whose exponent is too large; make a key with 65537".to_owned()
    } else if let Some(X509Extension { oid, .. }) = certificate.extensions().find(&mut is_invalid) {
        format!("has an invalid or repeated extension {oid}; sign it again with a correct one")
    } else {
        return Ok(());
    };
    Err(problem)
}

/// Returns whether Go understands an extension. A certificate may mark only such extensions as
/// critical.
pub(super) fn is_understood(extension: &X509Extension<'_>) -> bool {
    let is_known = |name: &GeneralName<'_>| {
        use GeneralName::{DNSName, IPAddress, RFC822Name, URI};
        matches!(name, DNSName(_) | IPAddress(_) | RFC822Name(_) | URI(_))
    };
    match extension.parsed_extension() {
        ParsedExtension::SubjectAlternativeName(names) => names.general_names.iter().any(is_known),
        ParsedExtension::NameConstraints(constraints) => subtrees(constraints).all(is_known),
        _ => is_parsed_by_go(extension),
    }
}

/// Returns whether Go can check a subject alternative name against name constraints.
pub(super) fn is_comparable(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::DNSName(name) => is_domain(name),
        GeneralName::RFC822Name(address) => is_mailbox(address),
        GeneralName::URI(uri) => host_of(uri).is_some_and(|host| {
            !host.is_empty() && !host.starts_with('[') && host.parse::<IpAddr>().is_err()
        }),
        _ => true,
    }
}

/// Returns whether Go would parse this extension without an error.
fn is_valid(extension: &X509Extension<'_>) -> bool {
    match extension.parsed_extension() {
        _ if !encoding::is_valid(extension) => false,
        ParsedExtension::ParseError { .. } => !is_parsed_by_go(extension),
        ParsedExtension::AuthorityKeyIdentifier(_)
        | ParsedExtension::SubjectKeyIdentifier(_)
        | ParsedExtension::AuthorityInfoAccess(_) => !extension.critical,
        ParsedExtension::SubjectAlternativeName(names) => {
            names.general_names.iter().all(is_valid_name)
        }
        ParsedExtension::NameConstraints(constraints) => {
            subtrees(constraints).next().is_some() && subtrees(constraints).all(is_valid_constraint)
        }
        ParsedExtension::CertificatePolicies(policies) => {
            let mut seen = BTreeSet::new();
            policies.iter().all(|policy| seen.insert(policy.policy_id.as_bytes()))
        }
        ParsedExtension::CRLDistributionPoints(points) => points.iter().all(|point| {
            matches!(point.distribution_point, None | Some(DistributionPointName::FullName(_)))
        }),
        _ => true,
    }
}

fn subtrees<'a>(constraints: &'a NameConstraints<'a>) -> impl Iterator<Item = &'a GeneralName<'a>> {
    let both = constraints.permitted_subtrees.iter().chain(&constraints.excluded_subtrees);
    both.flatten().map(|subtree| &subtree.base)
}

fn is_valid_name(name: &GeneralName<'_>) -> bool {
    match name {
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) => text.is_ascii(),
        GeneralName::URI(uri) => uri.is_ascii() && host_of(uri).is_some_and(is_domain),
        GeneralName::IPAddress(bytes) => matches!(bytes.len(), 4 | 16),
        // Tags 1, 2, 6 and 7 are an e-mail address, a DNS name, a URI and an IP address. Only those
        // kinds must be well-formed.
        GeneralName::Invalid(tag, _) => !matches!(tag.0, 1 | 2 | 6 | 7),
        _ => true,
    }
}

/// Returns whether Go accepts `base` as a name constraint. An IP constraint is an address followed
/// by a mask, whose one bits must all come first.
fn is_valid_constraint(base: &GeneralName<'_>) -> bool {
    let is_suffix = |text: &str| text != "." && is_domain(text.trim_prefix('.'));
    match base {
        GeneralName::RFC822Name(address) if address.contains('@') => is_mailbox(address),
        GeneralName::DNSName(text) | GeneralName::RFC822Name(text) => is_suffix(text),
        GeneralName::URI(text) => is_suffix(text) && text.parse::<IpAddr>().is_err(),
        GeneralName::IPAddress(bytes) => {
            let mut mask = bytes[bytes.len() / 2..].iter().skip_while(|byte| **byte == 0xff);
            let is_prefix =
                mask.next().is_none_or(|partial| partial.leading_ones() == partial.count_ones());
            matches!(bytes.len(), 8 | 32) && is_prefix && mask.all(|byte| *byte == 0)
        }
        other => is_valid_name(other),
    }
}

fn is_domain(text: &str) -> bool {
    let is_label =
        |label: &str| !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_graphic());
    text.is_empty() || text.split('.').all(is_label)
}

/// Returns whether `address` is a valid e-mail address. A quoted local part is not accepted.
fn is_mailbox(address: &str) -> bool {
    address.split_once('@').is_some_and(|(local, domain)| {
        let has_specials = local.contains(|character| "\"(),:;<>[\\]".contains(character));
        !local.is_empty() && !has_specials && is_domain(local) && is_domain(domain)
    })
}

/// Returns the host of a URI, which may be empty, or `None` if Go's `url.Parse` rejects the URI.
fn host_of(uri: &str) -> Option<&str> {
    let has_valid_escapes = |text: &str| {
        let is_escape =
            |escape: &str| escape.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
        text.split('%').skip(1).all(is_escape)
    };
    let has_only = |text: &str, marks: &str| {
        text.chars().all(|character| character.is_ascii_alphanumeric() || marks.contains(character))
    };

    let (uri, fragment) = uri.split_once('#').unwrap_or((uri, ""));
    if uri.contains(|character: char| character.is_ascii_control()) || !has_valid_escapes(fragment)
    {
        return None;
    }

    let uri = uri.split_once('?').map_or(uri, |(before_query, _)| before_query);
    let rest = match uri.split_once(':').filter(|(scheme, _)| !scheme.contains('/')) {
        None => uri,
        Some((scheme, _)) if !scheme.starts_with(char::is_alphabetic) => return None,
        Some((scheme, _)) if !has_only(scheme, "+-.") => return None,
        // An opaque URI, such as a URN, has no host, and the text after its scheme is not checked.
        Some((_, rest)) if !rest.starts_with('/') => return Some(""),
        Some((_, rest)) => rest,
    };

    let authority = rest
        .strip_prefix("//")
        .and_then(|after_slashes| after_slashes.split('/').next())
        .unwrap_or("");
    let (user, address) = authority.rsplit_once('@').unwrap_or(("", authority));
    let (host, port) =
        address.rsplit_once(':').filter(|_| !address.ends_with(']')).unwrap_or((address, ""));
    let is_host = match host.strip_circumfix('[', ']') {
        Some(literal) => literal.parse::<std::net::Ipv6Addr>().is_ok(),
        None => has_only(host, "-._~!$&'()*+,;=<>\""),
    };

    let is_port = port.bytes().all(|byte| byte.is_ascii_digit());
    (is_host && is_port && has_only(user, "-._:~!$&'()*+,;=%@") && has_valid_escapes(rest))
        .then_some(host)
}
