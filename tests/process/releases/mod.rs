//! Tests that the data and the interfaces of each release keep working.
//!
//! `tests/fixtures/releases/COMMIT/` has the files that the executable of that release wrote, and
//! its responses. [`record`] creates these fixtures once; they never change afterwards. It also
//! adds the release's interfaces to `tests/fixtures/releases/interfaces.txt`.

mod clusters;
mod contents;
mod data;
mod extensions;
mod finalize;
mod interfaces;
mod life_cycle;
mod locks;
mod members;
mod outdated;
mod reports;
mod rolling;
mod states;

use std::env;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use mokv_test_support::binary::mokv;
use mokv_test_support::environment::root;

/// The first release. It has single keys, without history or backups.
const FIRST: &str = "45b0ea4";

/// The second release, which has the same version number as the first. It has history, but no
/// leases or users.
const SECOND: &str = "4694981";

/// The release whose import could write a delete and a put of one key in one revision, and then
/// lost that key.
const FIRST_IMPORT: &str = "576a86a";

const V0_3: &str = "b2ae629";
const V0_4: &str = "c201b82";
const V0_5: &str = "12db46f";
const V0_6: &str = "33c8625a";
const V0_7: &str = "7f0ce54f";
const V0_8: &str = "90579c84";
const V0_9: &str = "ef673f15";
const V0_10: &str = "24fbe96c";
const V0_11: &str = "35f98f52";
const V0_12: &str = "55c712dc";

/// The only release with which this build forms a cluster.
const PREVIOUS: &str = V0_12;

/// The directory of fixtures for formats that are not released yet. They have data, but no
/// interfaces.
const UNRELEASED: &str = "unreleased";

#[tokio::test]
#[ignore = "writes the fixtures of the commit RELEASE, whose executable is MOKV_BINARY"]
async fn record() {
    let release = env::var("RELEASE").expect("RELEASE names a commit");
    assert!(env::var_os("MOKV_BINARY").is_some(), "MOKV_BINARY names the released executable");
    fs::create_dir(fixtures().join(&release)).expect("the release has no fixtures yet");
    data::record(&release).await;
    extensions::record_archive(&release).await;
    if release != UNRELEASED {
        interfaces::record(&release).await;
    }
    if release == FIRST_IMPORT {
        data::record_import().await;
    }
}

#[test]
fn the_version_has_the_commit_and_the_formats_on_request() {
    let short = run(Command::new(mokv()).arg("version"));
    assert_eq!(short, concat!("mokv ", env!("CARGO_PKG_VERSION"), "\n"));
    let long = run(Command::new(mokv()).args(["version", "--verbose"]));
    let rest = long.strip_prefix(&format!("{short}commit: ")).and_then(|it| it.split_once('\n'));
    let (commit, formats) = rest.expect("the second line has the commit");
    assert!(formats.starts_with("WAL formats: 1 to 5\nsnapshot formats: 1 to "), "{long}");
    assert!(formats.ends_with("\narchive formats: 1 to 2\n"), "{long}");
    // Only a release build has its commit embedded. `make install-test` checks that it does.
    if commit != "unknown" {
        assert_eq!(run(Command::new("git").args(["cat-file", "-t", commit])), "commit\n");
    }
}

fn fixtures() -> PathBuf {
    root().join("tests/fixtures/releases")
}

/// Returns the executable that `tests/interop/upgrade` has built of a commit.
fn executable(release: &str) -> OsString {
    let dir = env::var_os("RELEASES_DIR").expect("RELEASES_DIR has the released executables");
    Path::new(&dir).join(format!("mokv-{release}")).into()
}

/// Returns the commits that have fixtures.
fn releases() -> Vec<String> {
    let entries = fs::read_dir(fixtures()).expect("the fixtures exist").flatten();
    let directories = entries.filter(|entry| entry.path().is_dir());
    let releases: Vec<_> = directories.map(|it| it.file_name().display().to_string()).collect();
    assert!(!releases.is_empty(), "there are no fixtures");
    releases
}

/// Runs a command that must succeed. Returns what it prints.
fn run(command: &mut Command) -> String {
    let output = command.output().expect("the program can be started");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).expect("it prints text")
}
