//! Treats the input as the first bytes that a client sends to a starting server, which holds some connections until it has a leader. Checks that a port for both TLS and plaintext holds exactly the connections that a port for only one of them would hold.

#![no_main]

use libfuzzer_sys::fuzz_target;
use mokv::rpc::Scheme;
use mokv::rpc::client::awaits_greeting;

fuzz_target!(|first: &[u8]| {
    let [either, tls, plaintext] =
        [Scheme::Either, Scheme::Tls, Scheme::Plaintext].map(|it| awaits_greeting(first, it));
    assert_eq!(either, tls || plaintext);
});
