//! Reads the input as the file of `mokv auth apply`, and looks up the line of its mistake.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &[u8]| {
    let _ = mokv::cli::check_auth_file(text);
});
