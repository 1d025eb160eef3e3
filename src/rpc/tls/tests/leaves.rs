//! Tests leaf certificates of X.509 version 1 and with `CA:TRUE`, and checks that mökv accepts the
//! same chains as Go.

use std::collections::BTreeMap;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, ClientConnection, Connection, Error, ServerConfig, ServerConnection};

use super::*;
use crate::rpc::tls::leaf::AdaptedLeaf;
use crate::rpc::tls::{crypto_provider, server_verifier};
use crate::version_1;

const IN_2025: UnixTime = UnixTime::since_unix_epoch(Duration::from_secs(1_750_000_000));
const LASTING: Edit = |it| it.not_after = date_time_ymd(3000, 1, 1);

/// A CA, and the key of all its leaves.
struct Ca {
    certificate: rcgen::Certificate,
    issuer: Issuer<'static, KeyPair>,
    leaf_key: KeyPair,
}

impl Ca {
    fn new(edit: Edit) -> Ca {
        let params = draft("ca", true, edit);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        Ca { certificate, issuer: Issuer::new(params, key), leaf_key: KeyPair::generate().unwrap() }
    }

    /// Returns a leaf of version 1, and one with `CA:TRUE`.
    fn leaves(&self, edit: Edit) -> [CertificateDer<'static>; 2] {
        let marked = draft("a", true, edit).signed_by(&self.leaf_key, &self.issuer).unwrap();
        [der(&version_1::sign(&marked, version_1::FIELDS, self.issuer.key())), marked.into()]
    }

    fn outcome(&self, leaf: &CertificateDer<'_>) -> Result<(), String> {
        let verified = verifier(&[&self.certificate]).verify_client_cert(leaf, &[], IN_2025);
        verified.map(drop).map_err(|error| pem::explain(&error))
    }
}

fn der(pem: &str) -> CertificateDer<'static> {
    pem::certificates(pem.as_bytes()).unwrap().remove(0)
}

fn given() -> NamedFile {
    NamedFile { flag: "--file".into(), path: "file".into() }
}

#[test]
fn both_kinds_need_valid_dates_and_a_sound_trusted_ca() {
    let cases: [(Edit, Edit, &str); 5] = [
        (UNCHANGED, EXPIRED, "expired"),
        (UNCHANGED, |it| it.not_before = date_time_ymd(2026, 1, 1), "not valid yet"),
        (EXPIRED, UNCHANGED, "expired"),
        (|it| it.is_ca = IsCa::ExplicitNoCa, UNCHANGED, "is no CA"),
        (|it| it.extended_key_usages = vec![Purpose::ServerAuth], UNCHANGED, "clientAuth"),
    ];
    for (of_ca, of_leaf, cause) in cases {
        let ca = Ca::new(of_ca);
        for leaf in ca.leaves(of_leaf) {
            assert!(ca.outcome(&leaf).unwrap_err().contains(cause), "{cause}");
        }
    }
    let ca = Ca::new(LAST_CA);
    for leaf in ca.leaves(UNCHANGED) {
        assert_eq!(ca.outcome(&leaf), Ok(()));
        assert!(Ca::new(UNCHANGED).outcome(&leaf).unwrap_err().contains("unknown CA"));
    }
}

#[test]
fn a_leaf_with_ca_true_keeps_its_usages_and_the_constraints_above_it() {
    let ca = Ca::new(CONSTRAINED);
    let outcome = |edit: Edit| ca.outcome(&ca.leaves(edit)[1]);
    assert_eq!(outcome(UNCHANGED), Ok(()));
    let of_server = outcome(|it| it.extended_key_usages = vec![Purpose::ServerAuth]);
    assert!(of_server.unwrap_err().contains("clientAuth"));
    let elsewhere =
        outcome(|it| it.subject_alt_names.push(SanType::DnsName("a".try_into().unwrap())));
    assert!(elsewhere.unwrap_err().contains("excludes"));
    assert_outcome(&[UNCHANGED, LAST_CA, LAST_CA], "");
    assert_outcome(&[LAST_CA, UNCHANGED, LAST_CA], "pathlen");
}

#[test]
fn only_the_bytes_that_the_ca_has_signed_are_accepted() {
    let ca = Ca::new(UNCHANGED);
    for leaf in ca.leaves(UNCHANGED) {
        assert!(ca.outcome(&AdaptedLeaf::new(&leaf).der).unwrap_err().contains("unknown CA"));
        let padded_length = [&[leaf[0], leaf[1] + 1, 0], &leaf[2..]].concat();
        let flipped = (0..leaf.len()).map(|at| {
            let mut bytes = leaf.to_vec();
            bytes[at] ^= 1 << (at % 8);
            bytes
        });
        for bytes in flipped.chain([padded_length, [&leaf[..], &[0]].concat()]) {
            assert!(ca.outcome(&bytes[..].into()).is_err(), "{bytes:x?}");
        }
    }
}

#[test]
fn version_1_has_no_host_and_signs_no_other_certificate() {
    let ca = Ca::new(UNCHANGED);
    let [old, marked] = ca.leaves(|it| it.distinguished_name.push(DnType::CommonName, "a.example"));
    let client = server_verifier(ca.certificate.pem().as_bytes()).unwrap();
    let verify = |leaf, host| {
        client.verify_server_cert(leaf, &[], &ServerName::try_from(host).unwrap(), &[], IN_2025)
    };
    assert!(verify(&marked, "a.example").is_ok() && verify(&marked, "b.example").is_err());
    assert!(verify(&old, "a.example").unwrap_err().to_string().contains("not valid for name"));

    let named = draft("a", false, UNCHANGED).signed_by(&ca.leaf_key, &ca.issuer).unwrap();
    let extended = der(&version_1::sign(&named, version_1::FIELDS + 1, ca.issuer.key()));
    assert!(ca.outcome(&extended).unwrap_err().contains("version 3"));

    let holder = Issuer::new(draft("a", true, UNCHANGED), &ca.leaf_key);
    let below =
        draft("b", false, UNCHANGED).signed_by(&KeyPair::generate().unwrap(), &holder).unwrap();
    let server = verifier(&[&ca.certificate]);
    let passes = |between| server.verify_client_cert(below.der(), &[between], IN_2025).is_ok();
    assert_eq!(ca.leaves(UNCHANGED).map(passes), [false, true]);
}

#[test]
fn revocations_and_allowed_names_apply_to_both_kinds() {
    let ca = Ca::new(UNCHANGED);
    let day = date_time_ymd(2020, 1, 1);
    let list = rcgen::CertificateRevocationListParams {
        this_update: day,
        next_update: date_time_ymd(2030, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![rcgen::RevokedCertParams {
            serial_number: 7.into(),
            revocation_time: day,
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    let list = list.signed_by(&ca.issuer).unwrap();
    let allowed_common_names = vec!["a".into()];
    let config =
        TlsConfig { trusted_ca: given(), crl: given(), allowed_common_names, ..Default::default() };
    let server = ChainVerifier::new(&config, ca.certificate.pem().as_bytes(), list.der()).unwrap();
    let pass =
        |edit: Edit| ca.leaves(edit).map(|it| server.verify_client_cert(&it, &[], IN_2025).is_ok());
    assert_eq!(pass(UNCHANGED), [true; 2]);
    assert_eq!(pass(|it| it.serial_number = Some(7.into())), [false; 2]);
    assert_eq!(pass(|it| it.distinguished_name.push(DnType::CommonName, "b")), [false; 2]);
}

/// Runs a handshake in which both ends present `leaf`, and sign with these keys.
fn handshake(
    ca: &Ca,
    leaf: &CertificateDer<'static>,
    version: &'static rustls::SupportedProtocolVersion,
    keys: [&KeyPair; 2],
) -> Result<(), Error> {
    let [of_client, of_server] = keys.map(|it| PrivateKeyDer::Pkcs8(it.serialize_der().into()));
    let verifier = Arc::new(verifier(&[&ca.certificate]));
    let client = ClientConfig::builder_with_provider(crypto_provider().into())
        .with_protocol_versions(&[version])?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_client_auth_cert(vec![leaf.clone()], of_client)?;
    let server = ServerConfig::builder_with_provider(crypto_provider().into())
        .with_protocol_versions(&[version])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![leaf.clone()], of_server)?;
    let mut ends: [Connection; 2] = [
        ClientConnection::new(client.into(), "a".try_into().unwrap())?.into(),
        ServerConnection::new(server.into())?.into(),
    ];
    while ends.iter().any(|end| end.is_handshaking()) {
        let mut flight = Vec::new();
        assert!(ends[0].write_tls(&mut flight).unwrap() > 0);
        assert_eq!(ends[1].read_tls(&mut &flight[..]).unwrap(), flight.len());
        ends[1].process_new_packets()?;
        ends.reverse();
    }
    Ok(())
}

#[test]
fn each_end_of_a_handshake_needs_the_key_of_its_certificate() {
    let ca = Ca::new(LASTING);
    let own = &ca.leaf_key;
    let other = &KeyPair::generate().unwrap();
    let refused = Err(rustls::CertificateError::BadSignature.into());
    for leaf in &ca.leaves(LASTING) {
        for version in rustls::ALL_VERSIONS {
            assert_eq!(handshake(&ca, leaf, version, [own, own]), Ok(()));
            assert_eq!(handshake(&ca, leaf, version, [other, own]), refused);
            assert_eq!(handshake(&ca, leaf, version, [own, other]), refused);
        }
    }
}

/// A line that `tests/interop/x509` prints.
#[derive(Debug, serde::Deserialize)]
struct Case {
    kind: String,
    trusted: String,
    #[serde(rename = "shown")]
    presented: String,
    /// Empty for the certificate of a client.
    host: String,
    /// Go's error, or empty.
    #[serde(rename = "refusal")]
    go_error: String,
    #[serde(rename = "is_damaged")]
    is_corrupt: bool,
}

impl Case {
    fn outcome(&self) -> Result<(), String> {
        let trusted = self.trusted.as_bytes();
        let presented = pem::certificates(self.presented.as_bytes())?;
        let config = TlsConfig { trusted_ca: given(), ..TlsConfig::default() };
        let verified = match ServerName::try_from(&*self.host) {
            Ok(host) => server_verifier(trusted)?
                .verify_server_cert(&presented[0], &presented[1..], &host, &[], IN_2025)
                .map(drop),
            Err(_) => ChainVerifier::new(&config, trusted, &[])?
                .verify_client_cert(&presented[0], &presented[1..], IN_2025)
                .map(drop),
        };
        verified.map_err(|error| pem::explain(&error))
    }
}

#[test]
#[ignore = "needs Go; run `make x509`"]
fn outcomes_agree_with_go() {
    let lines = std::fs::read_to_string(std::env::var("MOKV_CHAINS").unwrap()).unwrap();
    let mut counts = BTreeMap::<_, u32>::new();
    let mut wrong = BTreeMap::new();
    for line in lines.lines() {
        let case: Case = serde_json::from_str(line).unwrap();
        let result = case.outcome();
        let outcome = match (case.go_error.is_empty(), result.is_ok()) {
            (true, true) => "both accept",
            (false, false) => "both refuse",
            (true, false) if case.is_corrupt => "damaged, and only Go accepts",
            _ => {
                wrong.insert(format!("Go: {:?}, mokv: {result:?}", case.go_error), line);
                "wrong"
            }
        };
        *counts.entry((case.kind, outcome)).or_default() += 1;
    }
    counts.iter().for_each(|((kind, outcome), count)| eprintln!("{kind}: {outcome}: {count}"));
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert_eq!(counts.keys().filter(|it| it.1.starts_with("both")).count(), 3 * 2);
}
