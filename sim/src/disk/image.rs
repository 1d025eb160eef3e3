//! Changes a simulated disk as an operator does with `rm -r`, `cp -r` and `etcdutl`. These changes
//! never fail, and are durable at once.

use super::dir::{ETCD_DATABASE, ETCD_LOG};
use super::ledger::BlockLedger;
use super::{RestoredBackup, SimDisk};
use mokv::storage::{CrashDisk, FileName};

/// A copy of a directory: the paths of its folders, and of its files with their bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct DirImage(Vec<(String, Option<Vec<u8>>)>);

impl SimDisk {
    /// Returns the paths of all files and folders.
    pub(crate) fn paths(&self) -> Vec<String> {
        paths(&self.bytes, "").split_off(1)
    }

    /// Removes a file or a folder, if it exists. The directory itself stays.
    pub(crate) fn delete(&mut self, path: &str) {
        for path in paths(&self.bytes, path).iter().rev().filter(|path| !path.is_empty()) {
            // Ignores the error for a path that does not exist, as `rm -rf` does.
            let _ = self.bytes.remove(path);
        }
        self.sync_all();
    }

    /// Returns a copy of the directory.
    pub(crate) fn to_image(&self) -> DirImage {
        let copy = |path: String| {
            let bytes = self.bytes.bytes_of(&path).ok().map(<[u8]>::to_vec);
            (path, bytes)
        };
        DirImage(self.paths().into_iter().map(copy).collect())
    }

    /// Copies files into the directory. Other files stay.
    pub(crate) fn write_image(&mut self, image: &DirImage) {
        for (path, bytes) in &image.0 {
            match bytes {
                Some(bytes) => self.bytes.put(path, bytes).expect("its folder precedes a file"),
                // Ignores the error for a folder that already exists.
                None => drop(self.bytes.make_dir(path)),
            }
        }
        self.ledger = BlockLedger::default();
        self.suspect_files.insert(FileName::LogEnd);
        self.sync_all();
    }

    /// Writes a folder as `etcdutl snapshot restore` does.
    pub(crate) fn restore_as_etcdutl(&mut self, dir: &str, backup: RestoredBackup) {
        let folders = ["member".into(), dir.into(), join(dir, "snap"), join(dir, "wal")]
            .map(|folder| (folder, None));
        let bytes = backup.origin.to_le_bytes().to_vec();
        let files = [ETCD_DATABASE, ETCD_LOG]
            .map(|path| (path.replacen("member", dir, 1), Some(bytes.clone())));
        self.restored_backups.insert(backup.origin, backup);
        self.write_image(&DirImage(folders.into_iter().chain(files).collect()));
    }

    /// Writes the stub files of an etcd member whose database and log both end at `entry`.
    pub(crate) fn write_etcd_database(&mut self, entry: u8, data: RestoredBackup) {
        let bytes = [&data.origin.to_le_bytes()[..], &[entry]].concat();
        self.restore_as_etcdutl("member", data);
        self.write_image(&DirImage(
            [ETCD_DATABASE, ETCD_LOG].map(|path| (path.into(), Some(bytes.clone()))).into(),
        ));
    }

    /// Appends `entry` to the stub log of etcd. `None` stands for the record that etcd writes at
    /// each start: it changes the file, but repeats the last entry.
    pub(crate) fn append_etcd_log(&mut self, entry: Option<u8>) {
        let mut log = self.bytes.bytes_of(ETCD_LOG).expect("etcd has run").to_vec();
        log.extend(entry.or(log.last().copied()));
        self.write_image(&DirImage(vec![(ETCD_LOG.into(), Some(log))]));
    }

    /// Makes all changes of names durable, and drops the block positions of deleted segments.
    fn sync_all(&mut self) {
        assert!(self.in_flight.is_empty(), "the operator stops a server first");
        for path in paths(&self.bytes, "") {
            // Ignores the error for paths that are files rather than folders.
            let _ = self.bytes.sync_dir(&path);
        }
        self.bytes.set_current_dir(self.member_dir.relative_path());
        self.ledger.keep_only(self.bytes.files());
        self.has_offline_changes = true;
    }
}

/// Returns `path` and all paths below it. A folder precedes its contents.
pub(super) fn paths(disk: &CrashDisk, path: &str) -> Vec<String> {
    let names = disk.names_in(path).unwrap_or_default();
    let below = names.iter().flat_map(|name| paths(disk, &join(path, name)));
    [path.to_owned()].into_iter().chain(below).collect()
}

pub(super) fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}
