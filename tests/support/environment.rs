//! Reads the settings of a test run from its environment.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{env, fs};

/// Returns the parsed value of the environment variable `name`, or `usual` if it is unset.
pub fn setting<T: FromStr>(name: &str, usual: T) -> T {
    let number =
        |text: String| text.parse().ok().unwrap_or_else(|| panic!("{name}={text}: no number"));
    env::var(name).map_or(usual, number)
}

/// Returns cargo's directory for the files of tests. Unlike `/tmp`, it is rarely a tmpfs, so tests
/// use a real disk.
pub fn temporary_directory() -> PathBuf {
    // Cargo gives `CARGO_TARGET_TMPDIR` only to test programs, not to their libraries.
    let build = option_env!("CARGO_BUILD_BUILD_DIR").or(option_env!("CARGO_TARGET_DIR"));
    let directory = root().join(build.unwrap_or("target")).join("tmp");
    fs::create_dir_all(&directory).expect("the target directory is writable");
    directory
}

/// Returns the root of the checkout.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the package is in tests/")
}
