//! Treats the input as the first bytes that a client sends to a starting server, which holds some
//! connections until it has a leader. Checks that a port for both TLS and plaintext holds exactly
//! the connections that a port for only one of them would hold.

#![no_main]

use libfuzzer_sys::fuzz_target;
use mokv::rpc::ListenerScheme;
use mokv::rpc::client_port::awaits_server_preface;

fuzz_target!(|first: &[u8]| {
    let [either, tls, plaintext] =
        [ListenerScheme::Either, ListenerScheme::Tls, ListenerScheme::Plaintext]
            .map(|it| awaits_server_preface(first, it));
    assert_eq!(either, tls || plaintext);
});
