//! Replaces a member's files in a crash-safe way: moves the old files into a quarantine directory,
//! and the staged files into their place.
//!
//! A *quarantine directory* is a subfolder that keeps the files of an earlier server. The *staged*
//! files are those of the new member, which are written to `mokv-incoming/` first. `ready` and
//! `moving` are *marker files* in that folder, which record the progress.
//!
//! ```text
//!   write mokv-incoming/ ──> ready ──> quarantine the old files ──> moving ──> move the new files in
//!   a start deletes it       a start continues from here on
//! ```
//!
//! A crash thus leaves either the old member or the new one, and no old file is touched before the
//! new files are durable.

use std::io;

use super::files::{DataDirFiles, DurableFileOps, FileOp, FolderDisk, join};
use super::layout::{self, MemberDir, QuarantineDir, is_data_file, is_storage_file};
use crate::storage::{FileName, verify};
use crate::types::NodeId;

/// Returns an unused quarantine directory for the files of the server `node`. The usual name may
/// already contain files, as after an operator has copied them back; the id is then incremented
/// until the name is free.
pub(in crate::replica::lifecycle::startup) fn unused_quarantine(
    files: &impl DataDirFiles,
    mut node: NodeId,
) -> io::Result<QuarantineDir> {
    let is_used = |node| -> io::Result<bool> {
        let name = QuarantineDir::Left(node).name();
        let [top, member] = [MemberDir::DataDir, MemberDir::EtcdSubdir]
            .map(|member_dir| files.names(&member_dir.path(&name)));
        Ok(!top?.is_empty() || !member?.is_empty())
    };
    while is_used(node)? {
        node = NodeId(node.0.wrapping_add(1));
    }
    Ok(QuarantineDir::Left(node))
}

/// Deletes the files that recovery does not read: spare segments, unfinished snapshots and older
/// snapshots. A member keeps enough space for one more snapshot, so the next server's data then
/// fits next to the remaining files.
///
/// These files may be the last copy of some writes. So the older snapshots are kept if the newest
/// snapshot or the log is corrupt, because a salvage may need them.
pub(in crate::replica::lifecycle::startup) fn remove_excess_files(
    files: &mut impl DataDirFiles,
    member_dir: MemberDir,
) -> io::Result<()> {
    // The newest snapshot may have been renamed just before the server stopped. Make that durable
    // before deleting the older ones.
    files.sync(member_dir.relative_path())?;

    let mut excess = Vec::new();
    let mut snapshots = Vec::new();
    for file in
        files.names(member_dir.relative_path())?.iter().filter_map(|name| FileName::parse(name))
    {
        match file {
            FileName::Spare(_) | FileName::SnapshotTemp(..) => excess.push(file),
            FileName::Snapshot(index) => snapshots.push(index),
            _ => {}
        }
    }

    snapshots.sort_unstable();
    if let [older @ .., _newest] = &snapshots[..]
        && !older.is_empty()
        && let Ok(Some(_)) = verify(&FolderDisk(&*files, member_dir.relative_path()))
    {
        excess.extend(older.iter().copied().map(FileName::Snapshot));
    }
    excess.iter().try_for_each(|file| files.remove_if_exists(&member_dir.path(&file.to_string())))
}

/// Moves the member's identity, log and snapshot files into a quarantine directory, and returns its
/// path.
pub(in crate::replica::lifecycle::startup) fn move_to_quarantine(
    files: &mut impl DataDirFiles,
    member_dir: MemberDir,
    quarantine: QuarantineDir,
) -> io::Result<String> {
    let path = member_dir.path(&quarantine.name());
    files.create_marker(&member_dir.path(layout::FORMER_MEMBER))?;
    files.create_marker(&join(&path, layout::INCOMPLETE))?;
    finish_quarantine(files, member_dir, &path)?;
    Ok(path)
}

/// Moves the member's remaining files into the quarantine directory at `path`, and marks it as
/// complete.
pub(in crate::replica::lifecycle::startup) fn finish_quarantine(
    files: &mut impl DataDirFiles,
    member_dir: MemberDir,
    path: &str,
) -> io::Result<()> {
    files.move_all(member_dir.relative_path(), path, is_storage_file)?;
    // Remove the marker durably. If it reappeared after a power cut, the next start would
    // quarantine the new server's files too.
    files.remove_if_exists(&join(path, layout::INCOMPLETE))
}

/// Replaces the old files with the files that are staged in `member_dir`, or continues an
/// interrupted replacement. Returns the path of the quarantine directory, if this call has moved
/// the old files there.
pub(in crate::replica::lifecycle::startup) fn switch(
    files: &mut impl DataDirFiles,
    member_dir: MemberDir,
) -> io::Result<Option<String>> {
    let staged = member_dir.path(layout::STAGED);
    let mut quarantined = None;
    let [ready, moving] = [layout::READY, layout::MOVING].map(|name| join(&staged, name));

    if let Some(name) = files.read_marker(&ready)? {
        let quarantine = QuarantineDir::parse(&String::from_utf8_lossy(&name));
        for old in [MemberDir::DataDir, MemberDir::EtcdSubdir] {
            quarantined =
                quarantined
                    .or(retire(files, old, quarantine)?
                        .map(|retired| member_dir.path(&retired.name())));
        }

        if member_dir == MemberDir::EtcdSubdir {
            let marks = [layout::FORMER_MEMBER, layout::FORCED, layout::QUOTA_ENFORCED];
            let is_kept =
                |name: &str| marks.contains(&name) || QuarantineDir::parse(name).is_some();
            files.move_all("", member_dir.relative_path(), is_kept)?;
            files.remove_if_exists(layout::IMPORTED)?;
        }

        if files.exists(&join(&staged, layout::IMPORTED))? {
            mark_restore_imported(files)?;
        }
        files.remove_if_exists(layout::REMOVED_BY_API)?;

        // The old files are gone. Record that, so that a repeated call does not take the new files
        // for old ones.
        files.execute(&FileOp::Rename { from: ready, to: moving })?;
        files.sync(&staged)?;
    }

    files.move_all(&staged, member_dir.relative_path(), |name| name != layout::MOVING)?;
    files.remove_if_exists(&staged)?;
    Ok(quarantined)
}

/// Records that the restore by `etcdutl` was imported, if the directory has such a restore.
pub(in crate::replica::lifecycle::startup) fn mark_restore_imported(
    files: &mut impl DataDirFiles,
) -> io::Result<()> {
    if files.etcd()?.is_some_and(|etcd| etcd.is_restored) {
        files.create_marker(layout::RESTORE_IMPORTED)?;
        // mökv 0.3.0 marks an imported restore with an empty file, which survives a later `etcdutl`
        // restore. Write text into that file to invalidate it, or the later restore would count as
        // imported too.
        if files.exists(layout::LEGACY_RESTORE_IMPORTED)? {
            files.replace_atomically(layout::LEGACY_RESTORE_IMPORTED, "see snap/imported\n")?;
        }
    }
    Ok(())
}

/// Moves the data files in `member_dir` into `quarantine`, or deletes them if that is `None`. Also
/// deletes the marker files that describe them. Returns `quarantine` if any files were moved there.
fn retire(
    files: &mut impl DataDirFiles,
    member_dir: MemberDir,
    quarantine: Option<QuarantineDir>,
) -> io::Result<Option<QuarantineDir>> {
    let has_data = files.names(member_dir.relative_path())?.iter().any(|name| is_data_file(name));
    let quarantine = quarantine.filter(|_| has_data);
    if let Some(quarantine) = quarantine {
        remove_excess_files(files, member_dir)?;
        move_to_quarantine(files, member_dir, quarantine)?;
    }

    let marks = [layout::RESTORED, layout::CHOSEN_CLUSTER, layout::FENCED, layout::FORCED_BACKUP];
    let is_old = |name: &String| is_storage_file(name) || marks.contains(&name.as_str());
    for name in files.names(member_dir.relative_path())?.into_iter().filter(is_old) {
        files.remove_if_exists(&member_dir.path(&name))?;
    }
    Ok(quarantine)
}

/// Syncs all folders that a killed process may have changed without syncing them. The following
/// steps assume that the names they see are durable.
pub(in crate::replica::lifecycle::startup) fn sync_all_dirs(
    files: &mut impl DataDirFiles,
) -> io::Result<()> {
    let mut dirs = vec!["member".to_owned()];
    dirs.extend(files.exists(layout::RESTORE_IMPORTED)?.then(|| "member/snap".to_owned()));
    for member_dir in [MemberDir::DataDir, MemberDir::EtcdSubdir] {
        let is_folder =
            |name: &String| name == layout::STAGED || QuarantineDir::parse(name).is_some();
        dirs.extend(
            files
                .names(member_dir.relative_path())?
                .into_iter()
                .filter(is_folder)
                .map(|name| member_dir.path(&name)),
        );
        dirs.push(member_dir.relative_path().to_owned());
    }
    for dir in dirs {
        if !files.names(&dir)?.is_empty() || dir != "member" && files.exists(&dir)? {
            files.sync(&dir)?;
        }
    }
    Ok(())
}
