//! Parses the input as `mokv import` does, and checks that the key-value pairs do not depend on how
//! the input is split into reads.

#![no_main]

use std::io::Read;

use libfuzzer_sys::fuzz_target;
use mokv::cli::ImportedPairs;

/// Prefixes that select each input format, so that the fuzzer need not discover them.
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
