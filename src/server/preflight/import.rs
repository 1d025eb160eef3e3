//! Checks that the disk and the memory suffice for importing etcd's database. The check also works while etcd is running.

use std::fs::File;

use super::data_dir::DISK_SPACE;
use super::{Check, Outcome, Settings};
use crate::backup::{Backup, Error, Kind, StoredCluster, Target, recommended_memory_bytes};
use crate::replica::startup::{DATABASE, Files, Intent, import_bytes, snapshot_bytes};
use crate::server::data_dir::StdFiles;
use crate::server::host::machine::memory_limit_bytes;

const NAME: &str = "import";
/// The number of attempts to scan the database. A scan may fail because a running etcd overwrites a page.
const ATTEMPTS: usize = 3;

/// The disk space and memory that an import needs, as measured by a dry run.
struct Needs {
    disk_bytes: u64,
    memory_bytes: usize,
}

/// Reads the whole database as an import would, and compares its requirements with the free disk space and the memory limit.
pub(super) fn check(settings: &Settings, intent: &Intent) -> Vec<Check> {
    let files = StdFiles::new(settings);
    let limit = memory_limit_bytes(settings.max_memory_bytes);
    let scan = || scan(&files, intent, limit);
    match (1..ATTEMPTS).fold(scan(), |result, _| result.or_else(|_| scan())) {
        Ok(needs) => judge(&needs, files.free_bytes(), limit).into(),
        Err(Error::Limit(cause)) => {
            vec![Check { outcome: Outcome::Fail, ..Check::ok(NAME, cause) }]
        }
        Err(error) => {
            let file_bytes = files.len_bytes(DATABASE).unwrap_or(0);
            let mib = import_bytes(file_bytes, usize::MAX, intent).div_ceil(1 << 20);
            let cause = format!("cannot measure {DATABASE}, which etcd may be changing: {error}");
            let fix =
                format!("keep {mib} MiB of disk free, and the memory of `mokv migrate check`");
            vec![Check::warn(NAME, cause, fix)]
        }
    }
}

fn scan(files: &StdFiles, intent: &Intent, limit: usize) -> Result<Needs, Error> {
    let file = File::open(files.path(DATABASE))?;
    let quiet = |_, _, _| {};
    let listed = StoredCluster::read(&file)?.voters();
    let backup = Backup::open(file, true, memory_limit_bytes(0), &quiet)?;
    let memory_bytes = backup.min_memory_bytes();
    let target = Target { memory_bytes: limit, ..Target::unlimited(Kind::Mokv) };
    let bytes = snapshot_bytes(backup.restore(&target, quiet)?.1)?;
    Ok(Needs { disk_bytes: import_bytes(bytes, listed, intent), memory_bytes })
}

fn judge(needs: &Needs, free_bytes: u64, limit: usize) -> [Check; 2] {
    let disk = format!("the import needs {} MiB", needs.disk_bytes.div_ceil(1 << 20));
    let disk = if free_bytes < needs.disk_bytes {
        let cause = format!("{disk}, and {} MiB are free", free_bytes >> 20);
        Check::fail(DISK_SPACE, cause, "make room, or compact the history of etcd")
    } else {
        Check::ok(DISK_SPACE, disk)
    };
    let [needed, recommended, limit] =
        [needs.memory_bytes, recommended_memory_bytes(needs.memory_bytes), limit]
            .map(|bytes| bytes.div_ceil(1 << 20));
    let memory = format!("the keys need {needed} MiB of the memory limit of {limit} MiB");
    if limit < recommended {
        let fix = format!("raise the limit to {recommended} MiB, for new keys and history");
        return [disk, Check::warn(NAME, memory, fix)];
    }
    [disk, Check::ok(NAME, memory)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_little_disk_fails_and_memory_without_room_warns() {
        let needs = Needs { disk_bytes: 300 << 20, memory_bytes: 200 << 20 };
        let outcomes = |free, limit| judge(&needs, free, limit).map(|it| it.outcome);
        assert_eq!(outcomes(299 << 20, 210 << 20), [Outcome::Fail, Outcome::Warn]);
        assert_eq!(outcomes(300 << 20, 1 << 30), [Outcome::Ok; 2]);
    }
}
