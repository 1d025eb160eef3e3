//! Measures and corrupts the files of a member.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::cluster::Cluster;

/// Returns the path of the ballast file, which takes up space on a member's volume. The volume is
/// mounted only in the member's namespace.
pub fn ballast_of(cluster: &Cluster, number: usize) -> PathBuf {
    let data_dir = &cluster.nodes[number].data_dir;
    let root = PathBuf::from(format!("/proc/{}/root", cluster.nodes[number].id()));
    root.join(data_dir.strip_prefix("/").expect("it is absolute")).join("ballast")
}

/// Returns the disk space of the files in a directory.
pub fn disk_bytes(directory: &Path) -> u64 {
    let files = fs::read_dir(directory).expect("the directory exists");
    let blocks = files.filter_map(|file| file.and_then(|file| file.metadata()).ok());
    blocks.map(|file| 512 * file.blocks()).sum()
}

pub fn flip(path: &Path, offset: u64) {
    let file = File::options().read(true).write(true).open(path).expect("it exists");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("it has that byte");
    file.write_all_at(&[byte[0] ^ 1], offset).expect("it is writable");
}

pub fn count_snapshots(data_dir: &Path) -> usize {
    let entries = fs::read_dir(data_dir).expect("the server made it").flatten();
    let names = entries.map(|entry| entry.file_name().display().to_string());
    names.filter(|name| name.starts_with("snapshot-") && !name.contains('.')).count()
}
