//! Reads the input of `mokv import`, and checks that its pairs do not depend on the size of the reads.

#![no_main]

use std::io::Read;

use libfuzzer_sys::fuzz_target;
use mokv::cli::ImportedPairs;

fuzz_target!(|text: &[u8]| {
    let (first, second) = text.split_at(text.len() / 2);
    let whole = ImportedPairs::new(text).map_while(Result::ok);
    assert!(whole.eq(ImportedPairs::new(first.chain(second)).map_while(Result::ok)));
});
