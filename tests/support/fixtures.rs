//! Unpacks the etcd files that the script `tests/fixtures/import/record` created.

use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::process::Command;

use flate2::read::GzDecoder;

use crate::cli;
use crate::cluster::Cluster;
use crate::site::EtcdFlagsSite;

/// Unpacks the data directories of one recorded `state` of a frozen etcd over those of `site`.
pub fn unpack_frozen(site: &EtcdFlagsSite, state: &str) {
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/import/frozen.tar.gz");
    let mut tar = Command::new("tar");
    tar.args(["--strip-components=1", "-xozf", archive, state]).current_dir(site.machine.path());
    assert!(tar.status().expect("tar is installed").success());
}

pub fn fixture(name: &str) -> Vec<u8> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../fixtures/import/{name}.gz"));
    let mut bytes = Vec::new();
    GzDecoder::new(File::open(path).expect(name)).read_to_end(&mut bytes).expect(name);
    bytes
}

/// Restores a fixture with its revision and history, and starts its member.
pub async fn start_from(name: &str, flags: &str) -> Cluster {
    start_with(name, &format!(" --bump-revision=0{flags}")).await
}

/// Restores a fixture with only `flags`, and starts its member.
pub async fn start_with(name: &str, flags: &str) -> Cluster {
    let mut cluster = Cluster::empty();
    let dir = cluster.directory().to_owned();
    fs::write(dir.join("db"), fixture(&format!("{name}.db"))).expect("the directory is writable");
    cluster.add_node();
    cli::within(&dir, &format!("snapshot restore db --config-file node-0.yaml{flags}")).await.ok();
    cluster.start_node(0);
    cluster.wait_until_ready().await;
    cluster
}
