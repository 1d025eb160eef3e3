//! Parses the input as the text of `mokv txn`, and checks that both kinds of quotes agree on it.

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
