//! Checks that the committed Rust code of the proto files equals what `build.rs` generates.
//!
//! The code is committed so that a build of the server or the client needs no proto compiler.
//! `UPDATE_PROTOS=1 cargo test --test protos` rewrites it.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::{env, fs};

#[test]
fn the_generated_code_of_the_server_is_current() {
    check("server", "src/proto/generated");
}

#[test]
fn the_generated_code_of_the_client_is_current() {
    check("client", "client/src/proto/generated");
}

/// Compares the folder `generated` of `OUT_DIR` with the folder `committed` of the checkout.
fn check(generated: &str, committed: &str) {
    let expected = read_files(&Path::new(env!("OUT_DIR")).join(generated));
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(committed);
    assert!(!expected.is_empty(), "build.rs has generated no files");

    if env::var_os("UPDATE_PROTOS").is_some() {
        fs::remove_dir_all(&dir).expect("the old files can be removed");
        fs::create_dir(&dir).expect("the folder can be created");
        for (name, contents) in &expected {
            fs::write(dir.join(name), contents).expect("the file can be written");
        }
    }

    assert!(
        read_files(&dir) == expected,
        "{committed} is out of date; run `UPDATE_PROTOS=1 cargo test --test protos`"
    );
}

/// Returns the contents of the files in `dir`, by name.
fn read_files(dir: &Path) -> BTreeMap<OsString, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("the folder can be listed") {
        let entry = entry.expect("the folder can be listed");
        files.insert(entry.file_name(), fs::read(entry.path()).expect("the file can be read"));
    }
    files
}
