//! Parses the input as the text of `mokv txn`, and checks that single-quoting it gives the same
//! value as escaping it in double quotes.

#![no_main]

use libfuzzer_sys::fuzz_target;
use mokv::cli::parse_txn;

fuzz_target!(|text: &str| {
    let _ = parse_txn(text);
    if !text.contains(['\'', '\n']) {
        let escaped: String = text.bytes().map(|byte| format!("\\x{byte:02x}")).collect();
        assert_eq!(
            parse_txn(&format!("\nput k '{text}'")),
            parse_txn(&format!("\nput k \"{escaped}\""))
        );
    }
});
