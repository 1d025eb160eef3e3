//! Decodes the input as a snapshot that arrives in chunks.

#![no_main]

use libfuzzer_sys::fuzz_target;
use mokv::storage::SnapshotDecoder;

fuzz_target!(|chunks: Vec<&[u8]>| {
    let mut decoder = SnapshotDecoder::new();
    for chunk in chunks {
        decoder.feed(chunk.to_vec());
        loop {
            match decoder.next_part() {
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
    let _ = decoder.finish();
});
