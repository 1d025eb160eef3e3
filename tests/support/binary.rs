//! Selects the executable that tests and benches run.

use std::env;
use std::ffi::OsString;

/// Returns the executable in `MOKV_BINARY`. Cargo does not build it with this program, so a default
/// could be stale.
pub(crate) fn mokv() -> OsString {
    env::var_os("MOKV_BINARY").expect("MOKV_BINARY is unset; use `make process` or `make bench`")
}
