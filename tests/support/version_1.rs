//! Creates X.509 version 1 certificates, which rcgen cannot do.

use base64::prelude::{BASE64_STANDARD, Engine};
use rcgen::{KeyPair, SigningKey};

/// The number of certificate fields from the serial number to the public key. The extensions follow
/// them.
pub const FIELDS: usize = 6;

/// Builds a certificate from the `count` fields that follow the version field of `certificate`, and
/// signs it. Returns it as PEM.
pub fn sign(certificate: &rcgen::Certificate, count: usize, issuer: &KeyPair) -> String {
    let split = |der: &[u8]| {
        yasna::parse_der(der, |it| it.collect_sequence_of(|it| it.read_der())).expect("a sequence")
    };
    let join = |parts: &[Vec<u8>]| {
        yasna::construct_der(|der| der.write_sequence(|it| it.next().write_der(&parts.concat())))
    };
    let mut parts = split(certificate.der());
    parts[0] = join(&split(&parts[0])[1..=count]);
    let signature = issuer.sign(&parts[0]).expect("a signature");
    parts[2] = yasna::construct_der(|it| it.write_bitvec_bytes(&signature, signature.len() * 8));
    let body = BASE64_STANDARD.encode(join(&parts));
    format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n")
}
