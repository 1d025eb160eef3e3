//! Parses the input as etcd's configuration: a line of arguments, a line of environment variables,
//! and a config file.

#![no_main]

use std::ffi::OsString;

use libfuzzer_sys::fuzz_target;
use mokv::cli::check_etcd_flags;

fuzz_target!(|text: &str| {
    let mut parts = text.splitn(3, '\n');
    let mut next = || parts.next().unwrap_or_default();
    let words: Vec<OsString> = next().split_whitespace().map(Into::into).collect();
    let variables = next().split_whitespace().filter_map(|word| word.split_once('='));
    let env: Vec<_> =
        variables.map(|(name, value)| (format!("ETCD_{name}").into(), value.into())).collect();
    let _ = check_etcd_flags(&words, &env, next().as_bytes());
});
