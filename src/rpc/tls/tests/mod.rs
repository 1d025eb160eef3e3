//! Tests which chains are accepted, and which user a certificate names.

mod leaves;

use std::time::Duration;

use rcgen::string::{BmpString, Ia5String, PrintableString, TeletexString, UniversalString};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose as Purpose, GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    NameConstraints, SanType, date_time_ymd,
};
use rustls::pki_types::UnixTime;

use super::verifier::ChainVerifier;
use super::x509::{DecodedCertificate, KeyUsage, text_of};
use super::{NamedFile, TlsConfig, pem};

/// A modification of the parameters of a valid certificate.
type Edit = fn(&mut CertificateParams);

const UNCHANGED: Edit = |_| {};
const EXPIRED: Edit = |it| it.not_after = date_time_ymd(2024, 1, 1);
const LAST_CA: Edit = |it| it.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
const CONSTRAINED: Edit = |it| {
    let permitted_subtrees = vec![GeneralSubtree::DnsName("example".into())];
    it.name_constraints = Some(NameConstraints { permitted_subtrees, excluded_subtrees: vec![] });
};
const REQUIRES_POLICY: Edit = |it| {
    extend(it, &[2, 5, 29, 36], false, &[0x30, 3, 0x80, 1, 0]);
    POLICY(it);
};
const POLICY: Edit = |it| extend(it, &[2, 5, 29, 32], false, &[0x30, 6, 0x30, 4, 6, 2, 42, 3]);

fn extend(params: &mut CertificateParams, oid: &[u64], is_critical: bool, der: &[u8]) {
    let mut extension = CustomExtension::from_oid_content(oid, der.to_vec());
    extension.set_criticality(is_critical);
    params.custom_extensions.push(extension);
}

fn add_uri(params: &mut CertificateParams, uri: &str) {
    params.subject_alt_names.push(SanType::URI(uri.try_into().unwrap()));
}

/// Returns the parameters of an unsigned certificate that is valid in the 2020s.
fn draft(name: &str, is_ca: bool, edit: Edit) -> CertificateParams {
    let mut params = CertificateParams::new([format!("{name}.example")]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::NoCa };
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2030, 1, 1);
    edit(&mut params);
    params
}

/// Returns a chain in which each certificate has signed the next.
fn chain(edits: &[Edit]) -> Vec<rcgen::Certificate> {
    let mut issuer: Option<Issuer<'_, KeyPair>> = None;
    let sign = |(depth, edit): (usize, &Edit)| {
        let params = draft(&format!("n{depth}"), depth + 1 < edits.len(), *edit);
        let key = KeyPair::generate().unwrap();
        let signed = match &issuer {
            Some(issuer) => params.signed_by(&key, issuer),
            None => params.self_signed(&key),
        };
        issuer = Some(Issuer::new(params, key));
        signed.unwrap()
    };
    edits.iter().enumerate().map(sign).collect()
}

fn verifier(trusted: &[&rcgen::Certificate]) -> ChainVerifier {
    let trusted_ca = NamedFile { flag: "--ca".into(), path: "ca".into() };
    let file: String = trusted.iter().map(|it| it.pem()).collect();
    ChainVerifier::new(&TlsConfig { trusted_ca, ..TlsConfig::default() }, file.as_bytes(), &[])
        .unwrap()
}

/// Verifies the last certificate of `presented`. Returns the error message, which is empty if the
/// certificate is accepted.
fn verify_error(
    verifier: &ChainVerifier,
    presented: &[rcgen::Certificate],
    usage: KeyUsage,
    year: u64,
) -> String {
    let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 31_557_600));
    let presented: Vec<_> = presented.iter().rev().map(|it| it.der().clone()).collect();
    let verified = verifier.verify_chain(&presented[0], &presented[1..], usage, now);
    verified.err().map_or_default(|error| pem::explain(&error))
}

/// Asserts the result of verifying a chain whose first certificate is trusted, both as a server's
/// and as a client's.
#[track_caller]
fn assert_outcome(edits: &[Edit], expected: &str) {
    let chain = chain(edits);
    for usage in [KeyUsage::Client, KeyUsage::Server] {
        let presented = &chain[usize::from(chain.len() > 1)..];
        let found = verify_error(&verifier(&[&chain[0]]), presented, usage, 2025);
        assert!(found.contains(expected) && found.is_empty() == expected.is_empty(), "{found:?}");
    }
}

#[test]
fn a_defect_is_rejected_at_every_position_of_a_chain() {
    let defects: [(Edit, &str); 15] = [
        (EXPIRED, "expired"),
        (|it| it.not_before = date_time_ymd(2026, 1, 1), "not valid yet"),
        (|it| it.extended_key_usages = vec![Purpose::CodeSigning], "extended key usage"),
        (|it| extend(it, &[1, 2, 3, 4], true, &[5, 0]), "critical extension"),
        (|it| (0..2).for_each(|_| extend(it, &[1, 2, 3, 4], false, &[5, 0])), "repeated"),
        (|it| extend(it, &[2, 5, 29, 32], false, &[5, 0]), "invalid"),
        (|it| extend(it, &[1, 3, 6, 1, 5, 5, 7, 1, 1], true, &[0x30, 0]), "invalid"),
        (|it| extend(it, &[1, 2, 1 << 31], false, &[5, 0]), "invalid"),
        (|it| extend(it, &[2, 5, 29, 15], false, &[3, 2, 2, 0x85]), "invalid"),
        (|it| extend(it, &[2, 5, 29, 32], false, &[0x30, 6, 0x30, 3, 6, 1, 42, 0]), "invalid"),
        (|it| add_uri(it, "spiffe://a..b/c"), "invalid"),
        (|it| add_uri(it, "https://a:port"), "invalid"),
        (|it| add_uri(it, "https://a/%zz"), "invalid"),
        (|it| add_uri(it, "://a"), "invalid"),
        (
            |it| {
                let text = DnValue::UniversalString(UniversalString::try_from("x").unwrap());
                it.distinguished_name.push(DnType::OrganizationName, text);
            },
            "no valid text",
        ),
    ];
    for (defect, cause) in defects {
        assert_outcome(&[defect], cause);
        assert_outcome(&[defect, UNCHANGED], cause);
        assert_outcome(&[UNCHANGED, defect], cause);
        assert_outcome(&[defect, UNCHANGED, UNCHANGED], cause);
        assert_outcome(&[UNCHANGED, defect, UNCHANGED], cause);
    }
}

#[test]
fn only_a_ca_that_may_sign_certificates_issues_others() {
    let defects: [(Edit, &str); 3] = [
        (|it| it.is_ca = IsCa::ExplicitNoCa, "is no CA"),
        (|it| it.is_ca = IsCa::NoCa, "is no CA"),
        (|it| it.key_usages = vec![KeyUsagePurpose::DigitalSignature], "keyCertSign"),
    ];
    for (defect, cause) in defects {
        assert_outcome(&[defect], "");
        assert_outcome(&[defect, UNCHANGED], cause);
        assert_outcome(&[UNCHANGED, defect, UNCHANGED], cause);
    }
}

#[test]
fn the_constraints_of_a_ca_bind_all_below_it() {
    assert_outcome(&[LAST_CA, UNCHANGED], "");
    assert_outcome(&[LAST_CA, UNCHANGED, UNCHANGED], "pathlen");
    assert_outcome(&[UNCHANGED, LAST_CA, UNCHANGED, UNCHANGED], "pathlen");
    let elsewhere: Edit =
        |it| it.subject_alt_names = vec![SanType::DnsName("a".try_into().unwrap())];
    assert_outcome(&[CONSTRAINED, UNCHANGED, UNCHANGED], "");
    assert_outcome(&[CONSTRAINED, UNCHANGED, elsewhere], "excludes");
    assert_outcome(&[CONSTRAINED, |it| add_uri(it, "spiffe://example/a")], "");
    assert_outcome(&[CONSTRAINED, |it| add_uri(it, "urn:a")], "cannot judge");
    assert_outcome(&[UNCHANGED, REQUIRES_POLICY, POLICY], "");
    assert_outcome(&[UNCHANGED, REQUIRES_POLICY, UNCHANGED], "requires a policy");
    assert_outcome(&[REQUIRES_POLICY, UNCHANGED], "");

    let chain = chain(&[|it| it.extended_key_usages = vec![Purpose::ServerAuth], UNCHANGED]);
    let verify_error = |usage| verify_error(&verifier(&[&chain[0]]), &chain[1..], usage, 2025);
    assert!(
        verify_error(KeyUsage::Server).is_empty()
            && verify_error(KeyUsage::Client).contains("clientAuth")
    );
}

#[test]
fn a_rejection_of_what_go_accepts_says_how_to_sign_again() {
    assert_outcome(
        &[UNCHANGED, |it| it.extended_key_usages = vec![Purpose::Any]],
        "with clientAuth",
    );
}

#[test]
fn harmless_fields_are_accepted() {
    assert_outcome(&[|it| it.extended_key_usages = vec![Purpose::Any], UNCHANGED], "");
    assert_outcome(&[|it| extend(it, &[2, 5, 29, 54], true, &[2, 1, 0]), UNCHANGED], "");
    assert_outcome(&[UNCHANGED, |it| extend(it, &[1, 2, 3, 4], false, b"any")], "");
    assert_outcome(&[UNCHANGED, |it| add_uri(it, "https://u@[::1]:80/a%20b?%#c")], "");
    assert_outcome(&[UNCHANGED, |it| add_uri(it, "urn:uuid:1")], "");
}

#[test]
fn a_ca_expires_while_it_is_in_use_unless_it_is_renewed() {
    let key = KeyPair::generate().unwrap();
    let [old, renewed] =
        [EXPIRED, UNCHANGED].map(|it| draft("ca", true, it).self_signed(&key).unwrap());
    let issuer = Issuer::new(draft("ca", true, UNCHANGED), key);
    let leaf =
        draft("a", false, UNCHANGED).signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();
    let alone = verifier(&[&old]);
    let presented = [leaf];
    assert_eq!(verify_error(&alone, &presented, KeyUsage::Client, 2023), "");
    assert!(verify_error(&alone, &presented, KeyUsage::Client, 2025).contains("\"CN=ca\" expired"));
    for both in [[&old, &renewed], [&renewed, &old]] {
        assert_eq!(verify_error(&verifier(&both), &presented, KeyUsage::Client, 2025), "");
        let [leaf, renewed] =
            [&presented[0], &renewed].map(|it| DecodedCertificate::parse(it.der()).unwrap());
        assert_eq!(verifier(&both).lifetime_of_issuer(&leaf), Some(renewed.lifetime()));
    }
}

#[test]
fn the_user_is_the_last_common_name_in_any_type_of_string() {
    for (last, expected) in [
        (DnValue::Utf8String("jörg".into()), Some("jörg")),
        (DnValue::BmpString(BmpString::try_from("jörg\0").unwrap()), Some("jörg")),
        (DnValue::TeletexString(TeletexString::try_from("a_1").unwrap()), Some("a_1")),
        (DnValue::Ia5String(Ia5String::try_from("a@b").unwrap()), Some("a@b")),
        (DnValue::PrintableString(PrintableString::try_from("a").unwrap()), Some("a")),
        (DnValue::Utf8String(String::new()), None),
    ] {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "root");
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), last);
        let signed = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        assert_eq!(
            DecodedCertificate::parse(signed.der()).unwrap().common_name().as_deref(),
            expected
        );
    }
}

#[test]
fn bytes_that_do_not_fit_their_type_of_string_are_no_text() {
    use x509_parser::asn1_rs::{Any, Tag};
    for (tag, bytes, expected) in [
        (Tag::T61String, &b"j\xf6rg"[..], Some("jörg")),
        (Tag::NumericString, b"4 2", Some("4 2")),
        (Tag::NumericString, b"root", None),
        (Tag::PrintableString, b"a_1", None),
        (Tag::Ia5String, "ö".as_bytes(), None),
        (Tag::Utf8String, b"\xf6", None),
        (Tag::BmpString, b"\0a\0", None),
        (Tag::BmpString, b"\xd8\x3d\xde\x00", None),
        (Tag::VisibleString, b"root", None),
    ] {
        assert_eq!(text_of(&Any::from_tag_and_data(tag, bytes)).as_deref(), expected, "{tag:?}");
    }
}
