//! Judges the input as the first bytes of a client of a starting server, and checks that TLS on or off only narrows
//! the set of those that are held.

#![no_main]

use libfuzzer_sys::fuzz_target;
use mokv::rpc::Scheme;
use mokv::rpc::client::awaits_greeting;

fuzz_target!(|first: &[u8]| {
    let [either, tls, plaintext] =
        [Scheme::Either, Scheme::Tls, Scheme::Plaintext].map(|it| awaits_greeting(first, it));
    assert_eq!(either, tls || plaintext);
});
