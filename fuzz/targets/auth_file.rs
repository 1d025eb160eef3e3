//! Parses the input as the file of `mokv auth apply`, including the lookup of the line number for
//! an error.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &[u8]| {
    let _ = mokv::cli::check_auth_file(text);
});
