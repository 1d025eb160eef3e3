//! Checks that the disk and the memory suffice for importing etcd's database. The check also works
//! while etcd is running.

use std::fs::File;

use super::data_dir::DISK_SPACE;
use super::{CheckResult, PreflightCheck, ServerSettings};
use crate::backup::{
    BackupError, BackupFormat, EtcdHashCheck, RestoreTarget, StoredCluster, VerifiedBackup,
    recommended_memory_bytes,
};
use crate::replica::lifecycle::startup::{
    DATABASE, DataDirFiles, StartOptions, import_bytes, snapshot_bytes,
};
use crate::server::data_dir::StdFiles;
use crate::server::host::machine::memory_limit_bytes;

const NAME: &str = "import";
/// The number of attempts to scan the database. A scan may fail because a running etcd overwrites a
/// page.
const ATTEMPTS: usize = 3;

/// The disk space and memory that an import needs, as measured by a dry run.
struct ImportRequirements {
    disk_bytes: u64,
    memory_bytes: usize,
}

/// Reads the whole database as an import would, and compares its requirements with the free disk
/// space and the memory limit.
pub(super) fn check(
    settings: &ServerSettings,
    start_options: &StartOptions,
) -> Vec<PreflightCheck> {
    let files = StdFiles::new(settings);
    let limit = memory_limit_bytes(settings.max_memory_bytes);
    let scan = || scan(&files, start_options, limit);
    match (1..ATTEMPTS).fold(scan(), |result, _| result.or_else(|_| scan())) {
        Ok(needs) => check_requirements(&needs, files.free_bytes(), limit).into(),
        Err(BackupError::Limit(cause)) => {
            vec![PreflightCheck { outcome: CheckResult::Fail, ..PreflightCheck::ok(NAME, cause) }]
        }
        Err(error) => {
            let file_bytes = files.len_bytes(DATABASE).unwrap_or(0);
            let mib = import_bytes(file_bytes, usize::MAX, start_options).div_ceil(1 << 20);
            let cause = format!("cannot measure {DATABASE}, which etcd may be changing: {error}");
            let fix =
                format!("keep {mib} MiB of disk free, and the memory of `mokv migrate check`");
            vec![PreflightCheck::warn(NAME, cause, fix)]
        }
    }
}

/// Measures what an import needs under a memory limit of `limit` bytes, by converting etcd's
/// database without writing the result.
fn scan(
    files: &StdFiles,
    start_options: &StartOptions,
    limit: usize,
) -> Result<ImportRequirements, BackupError> {
    let file = File::open(files.path(DATABASE))?;
    let quiet = |_, _, _| {};
    let listed = StoredCluster::read(&file)?.voters();
    let backup =
        VerifiedBackup::open(file, EtcdHashCheck::WarnOnly, memory_limit_bytes(0), &quiet)?;
    let memory_bytes = backup.min_memory_bytes();
    let target =
        RestoreTarget { memory_bytes: limit, ..RestoreTarget::unlimited(BackupFormat::Mokv) };
    let bytes = snapshot_bytes(backup.restore(&target, quiet)?.1)?;
    Ok(ImportRequirements { disk_bytes: import_bytes(bytes, listed, start_options), memory_bytes })
}

/// Returns the checks of the disk space and of the memory, in that order. Too little disk space is
/// a failure, whereas a memory `limit` below the recommended size is only a warning.
fn check_requirements(
    needs: &ImportRequirements,
    free_bytes: u64,
    limit: usize,
) -> [PreflightCheck; 2] {
    let disk = format!("the import needs {} MiB", needs.disk_bytes.div_ceil(1 << 20));
    let disk = if free_bytes < needs.disk_bytes {
        let cause = format!("{disk}, and {} MiB are free", free_bytes >> 20);
        PreflightCheck::fail(DISK_SPACE, cause, "make room, or compact the history of etcd")
    } else {
        PreflightCheck::ok(DISK_SPACE, disk)
    };
    let [needed, recommended, limit] =
        [needs.memory_bytes, recommended_memory_bytes(needs.memory_bytes), limit]
            .map(|bytes| bytes.div_ceil(1 << 20));
    let memory = format!("the keys need {needed} MiB of the memory limit of {limit} MiB");
    if limit < recommended {
        let fix = format!("raise the limit to {recommended} MiB, for new keys and history");
        return [disk, PreflightCheck::warn(NAME, memory, fix)];
    }
    [disk, PreflightCheck::ok(NAME, memory)]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_little_disk_fails_and_memory_without_headroom_warns() {
        let needs = ImportRequirements { disk_bytes: 300 << 20, memory_bytes: 200 << 20 };
        let outcomes = |free, limit| check_requirements(&needs, free, limit).map(|it| it.outcome);
        assert_eq!(outcomes(299 << 20, 210 << 20), [CheckResult::Fail, CheckResult::Warn]);
        assert_eq!(outcomes(300 << 20, 1 << 30), [CheckResult::Ok; 2]);
    }
}
