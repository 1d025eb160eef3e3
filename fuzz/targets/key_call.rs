//! Parses the path, the query and the headers of `/kv/KEY`, and checks the request that they
//! become.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use mokv::service::{BasicLogin, KeyCall, KeyVerb, TxnLimits};

type Header<'a> = Option<&'a [u8]>;

fuzz_target!(|input: (&[u8], Option<&str>, Header<'_>, Header<'_>)| {
    let (path, query, if_match, if_none_match) = input;
    let _ = BasicLogin::parse(path);
    for verb in [KeyVerb::Get, KeyVerb::Put, KeyVerb::Post, KeyVerb::Delete] {
        let Ok(call) = KeyCall::parse(verb, path, query, if_match, if_none_match) else { continue };
        let request = call.request(Bytes::new());
        assert!(request.len() <= call.overhead_bytes(), "admission covers the request");
        call.method().decode(request, TxnLimits::DEFAULT).expect("the service takes it");
    }
});
