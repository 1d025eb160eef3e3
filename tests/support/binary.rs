//! Selects the executable that tests and benches run.

use std::env;
use std::ffi::OsString;

/// Returns the executable in `MOKV_BINARY`, or else that of `make binaries`.
pub fn mokv() -> OsString {
    let checked = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/checked/mokv");
    env::var_os("MOKV_BINARY").unwrap_or_else(|| checked.into())
}
