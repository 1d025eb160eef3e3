//! Records the *fingerprint* (the checksums) of the etcd files that a member has imported, so that
//! later starts can detect whether etcd has written to them since.
//!
//! An etcd data directory is *frozen* if it has the alarm that `mokv migrate freeze` raises, which
//! stops all writes. To *thaw* it is to clear that alarm. A database without keys and without a log
//! counts as empty. A member that has missed the freeze copies the data from the new cluster.
//!
//! Until a member has voted for the new cluster, etcd can start on its directory again, and be
//! frozen again later. A member of etcd 3.4 may fail to start after that second freeze; the remedy
//! is to thaw etcd, write any key, and freeze it again. If `member/mokv` still exists after such a
//! rollback, the next migration moves it to `member/mokv/left-ID`, where it stays.

use std::io;

use super::directory::files::{DataDirFiles, DurableFileOps, EtcdFiles, FileOp};
use super::directory::layout::{self, MemberDir};
use super::directory::state::DataDirScan;
use super::directory::switch;
use super::stage::write_etcd_guard;

/// Returns the contents of the marker file `imported`: the checksum of etcd's files in hexadecimal,
/// or 0 if there are none. Later starts compare it with those files, to detect whether etcd has
/// written since the import.
pub(super) fn import_record(state: &DataDirScan) -> Vec<u8> {
    state.etcd.map_or("0\n".into(), |etcd| format!("{:016x}\n", etcd.fingerprint).into())
}

/// Updates the files that relate this member to an etcd in the same data directory.
///
/// For a member in `member/mokv`, writes the guard file that stops etcd from starting, and
/// renames etcd's outdated database. For a member at the top of the directory, as release 0.3.0
/// left it, records the fingerprint of etcd's files, so that later starts detect new ones.
pub(super) fn record_etcd_files(
    files: &mut impl DataDirFiles,
    state: &DataDirScan,
    preferred: MemberDir,
) -> io::Result<()> {
    // The data was imported for a migration from etcd, but the new cluster does not exist yet.
    // Leave etcd's files untouched, so that the operator can still return to etcd.
    if state.frozen_import().is_some() {
        return Ok(());
    } else if state.member_dir == MemberDir::EtcdSubdir {
        write_etcd_guard(files, state.member_dir)?;
        let [from, to] = [layout::DATABASE, layout::OUTDATED_DATABASE].map(String::from);
        // A failed start of etcd creates an empty database before the guard file stops it. Delete
        // that one, so that it does not overwrite the renamed original.
        let has_keys = state.etcd.is_some_and(EtcdFiles::has_keys);
        if state.restored.is_none() && files.exists(&from)? {
            if !has_keys && files.exists(&to)? {
                return files.remove_if_exists(&from);
            }
            files.execute(&FileOp::Rename { from, to }).and_then(|()| files.sync("member/snap"))?;
        }
        return Ok(());
    }

    // Record the checksum of etcd's files only if they were read, or are certainly absent. A
    // `member` folder that appears empty may just be unreadable for this user.
    let is_known =
        state.etcd.is_some() || preferred == MemberDir::EtcdSubdir && !files.exists("member")?;
    let has_outer_log = state.etcd.is_some_and(|etcd| etcd.has_external_wal);
    if state.legacy.has_imported || has_outer_log || is_known && !files.exists(layout::IMPORTED)? {
        files.replace_atomically(layout::IMPORTED, import_record(state))?;
        switch::mark_restore_imported(files)?;
    }
    Ok(())
}
