//! Parses the path and the preconditions of `/kv/KEY`, and checks the request that they become.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use mokv::service::{KeyCall, KeyVerb, TxnLimits};

type Header<'a> = Option<&'a [u8]>;

fuzz_target!(|input: (&[u8], Header<'_>, Header<'_>)| {
    let (path, if_match, if_none_match) = input;
    for verb in [KeyVerb::Get, KeyVerb::Put, KeyVerb::Delete] {
        let Ok(call) = KeyCall::parse(verb, path, if_match, if_none_match) else { return };
        let request = call.request(Bytes::new());
        assert!(request.len() <= call.overhead_bytes(), "admission covers the request");
        call.method().decode(request, TxnLimits::DEFAULT).expect("the service takes it");
    }
});
