//! Reads the input of `mokv import`, and checks that its pairs do not depend on the size of the reads.

#![no_main]

use std::io::Read;

use libfuzzer_sys::fuzz_target;
use mokv::cli::ImportedPairs;

/// The starts that lead into each format, so that the fuzzer need not find them.
const STARTS: [&str; 4] = [
    "",
    r#"[{"Key":"k","Flags":0,"Value":"dg==""#,
    r#"{"header":{}"#,
    r#"{"kvs":[{"key":"aw=="},{"key":"bA==","value":"dg==""#,
];

fuzz_target!(|text: &[u8]| {
    for start in STARTS {
        let text = [start.as_bytes(), text].concat();
        let (first, second) = text.split_at(text.len() / 2);
        let whole = ImportedPairs::new(&text[..]).map_while(Result::ok);
        assert!(whole.eq(ImportedPairs::new(first.chain(second)).map_while(Result::ok)));
    }
});
