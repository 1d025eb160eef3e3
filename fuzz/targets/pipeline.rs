//! Decodes the input as a pipeline message with the server's own parser, and compares the calls
//! with those that prost decodes.

#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use mokv::proto::mokv::v1::PipelineRequest;
use mokv::service::pipeline::take_call;
use mokv::service::{Error, TxnLimits};
use prost::Message;

/// Returns the id and the timeout of each call, and whether its request is well-formed.
fn calls(mut message: Bytes) -> Option<Vec<(u64, u32, bool)>> {
    let mut calls = Vec::new();
    while let Some(call) = take_call(&mut message).ok()? {
        let request = call.request.and_then(|(method, it)| method.decode(it, TxnLimits::DEFAULT));
        calls.push((
            call.id,
            call.timeout_ms,
            matches!(request, Ok(_) | Err(Error::MisplacedExtension)),
        ));
    }
    Some(calls)
}

fuzz_target!(|bytes: &[u8]| {
    let found = calls(Bytes::copy_from_slice(bytes));
    let Ok(whole) = PipelineRequest::decode(bytes) else { return };
    let expected =
        Vec::from_iter(whole.calls.iter().map(|it| (it.id, it.timeout_ms, it.request.is_some())));
    // Compare only ids and timeouts: if a call has several requests, prost merges them, while the
    // server rejects them.
    let found = found.expect("prost divides it").into_iter().map(|it| (it.0, it.1));
    assert!(found.eq(expected.iter().map(|it| (it.0, it.1))));
    // Check the round trip only for short messages, because a longer one may exceed the limit on
    // operations.
    if bytes.len() < 256 {
        assert_eq!(calls(whole.encode_to_vec().into()), Some(expected));
    }
});
