//! Verifies the input as the certificate that a server presents in a TLS handshake.

#![no_main]

use std::sync::LazyLock;
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use mokv::server::certificates::CertificateAuthority;
use mokv::server::server_verifier;
use rustls::pki_types::UnixTime;

static TRUSTED: LazyLock<String> = LazyLock::new(|| CertificateAuthority::new("n0").unwrap().pem());

fuzz_target!(|der: &[u8]| {
    let verifier = server_verifier(TRUSTED.as_bytes()).unwrap();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(1_750_000_000));
    let host = "a.example.org".try_into().unwrap();
    let verified = verifier.verify_server_cert(&der.into(), &[], &host, &[], now);
    assert!(verified.is_err(), "the CA has signed nothing");
});
