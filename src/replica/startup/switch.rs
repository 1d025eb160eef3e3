//! Replaces a member's files in a crash-safe way: moves the old files into a quarantine directory, and the staged files into their place.
//!
//! ```text
//!   write mokv-incoming/ ──> ready ──> quarantine the old files ──> moving ──> move the new files in
//!   a start deletes it       a start continues from here on
//! ```
//!
//! A crash thus leaves either the old member or the new one, and no old file is touched before the new files are durable.

use std::io;

use super::files::{Durable, FileOp, Files, Folder, join};
use super::layout::{self, Home, Quarantine, is_data, is_of_storage};
use crate::storage::{FileName, verify};
use crate::types::NodeId;

/// Returns an unused quarantine directory for the files of the server `node`. The usual name may already contain files, as after an operator has copied them back; the id is then incremented until the name is free.
pub(super) fn unused_quarantine(files: &impl Files, mut node: NodeId) -> io::Result<Quarantine> {
    let is_used = |node| -> io::Result<bool> {
        let name = Quarantine::Left(node).name();
        let [top, member] = [Home::Top, Home::Member].map(|home| files.names(&home.path(&name)));
        Ok(!top?.is_empty() || !member?.is_empty())
    };
    while is_used(node)? {
        node = NodeId(node.0.wrapping_add(1));
    }
    Ok(Quarantine::Left(node))
}

/// Deletes the files that recovery does not read: spare segments, unfinished snapshots and older snapshots. A member keeps enough space for one more snapshot, so the next server's data then fits next to the quarantine.
///
/// The quarantine may be the last copy of some writes. If the newest snapshot or the log is corrupt, a salvage may need the older snapshots, so they are kept.
pub(super) fn remove_surplus(files: &mut impl Files, home: Home) -> io::Result<()> {
    // The newest snapshot may have been renamed just before the server stopped. Make that durable before deleting the older ones.
    files.sync(home.dir())?;

    let mut surplus = Vec::new();
    let mut snapshots = Vec::new();
    for file in files.names(home.dir())?.iter().filter_map(|name| FileName::parse(name)) {
        match file {
            FileName::Spare(_) | FileName::SnapshotTemp(..) => surplus.push(file),
            FileName::Snapshot(index) => snapshots.push(index),
            _ => {}
        }
    }

    snapshots.sort_unstable();
    if let [older @ .., _newest] = &snapshots[..]
        && !older.is_empty()
        && let Ok(Some(_)) = verify(&Folder(&*files, home.dir()))
    {
        surplus.extend(older.iter().copied().map(FileName::Snapshot));
    }
    surplus.iter().try_for_each(|file| files.clear(&home.path(&file.to_string())))
}

/// Moves the member's identity, log and snapshot files into a quarantine directory, and returns its path.
pub(super) fn move_to_quarantine(
    files: &mut impl Files,
    home: Home,
    quarantine: Quarantine,
) -> io::Result<String> {
    let path = home.path(&quarantine.name());
    files.set(&home.path(layout::FORMER_MEMBER))?;
    files.set(&join(&path, layout::INCOMPLETE))?;
    finish_quarantine(files, home, &path)?;
    Ok(path)
}

pub(super) fn finish_quarantine(files: &mut impl Files, home: Home, path: &str) -> io::Result<()> {
    files.move_all(home.dir(), path, is_of_storage)?;
    // Remove the marker durably. If it reappeared after a power cut, the next start would quarantine the new server's files too.
    files.clear(&join(path, layout::INCOMPLETE))
}

/// Replaces the old files with the files that are staged in `home`, or continues an interrupted replacement. Returns the path of the quarantine directory, if this call has moved the old files there.
pub(super) fn switch(files: &mut impl Files, home: Home) -> io::Result<Option<String>> {
    let staged = home.path(layout::STAGED);
    let mut quarantined = None;
    let [ready, moving] = [layout::READY, layout::MOVING].map(|name| join(&staged, name));

    if let Some(name) = files.read_mark(&ready)? {
        let quarantine = Quarantine::parse(&String::from_utf8_lossy(&name));
        for old in [Home::Top, Home::Member] {
            quarantined =
                quarantined.or(retire(files, old, quarantine)?.map(|it| home.path(&it.name())));
        }

        if home == Home::Member {
            let marks = [layout::FORMER_MEMBER, layout::FORCED, layout::QUOTA_ENFORCED];
            let is_kept = |name: &str| marks.contains(&name) || Quarantine::parse(name).is_some();
            files.move_all("", home.dir(), is_kept)?;
            files.clear(layout::IMPORTED)?;
        }

        if files.has(&join(&staged, layout::IMPORTED))? {
            mark_taken_over(files)?;
        }
        files.clear(layout::EXPELLED)?;

        // The old files are gone. Record that, so that a repeated call does not take the new files for old ones.
        files.execute(&FileOp::Rename { from: ready, to: moving })?;
        files.sync(&staged)?;
    }

    files.move_all(&staged, home.dir(), |name| name != layout::MOVING)?;
    files.clear(&staged)?;
    Ok(quarantined)
}

/// Records that the restore by `etcdutl` was imported, if the directory has such a restore.
pub(super) fn mark_taken_over(files: &mut impl Files) -> io::Result<()> {
    if files.etcd()?.is_some_and(|etcd| etcd.is_restored) {
        files.set(layout::TAKEN_OVER)?;
        // The marker of release 0.3.0 counts only while it is empty. Fill it, or any later restore would count as imported too.
        if files.has(layout::TAKEN_OVER_EARLIER)? {
            files.replace(layout::TAKEN_OVER_EARLIER, "see snap/imported\n")?;
        }
    }
    Ok(())
}

/// Quarantines or deletes the data files in `home`, and deletes the marker files that describe them. Returns `quarantine` if any files were moved there.
fn retire(
    files: &mut impl Files,
    home: Home,
    quarantine: Option<Quarantine>,
) -> io::Result<Option<Quarantine>> {
    let has_data = files.names(home.dir())?.iter().any(|name| is_data(name));
    let quarantine = quarantine.filter(|_| has_data);
    if let Some(quarantine) = quarantine {
        remove_surplus(files, home)?;
        move_to_quarantine(files, home, quarantine)?;
    }

    let marks = [layout::RESTORED, layout::FOUNDED, layout::SUPERSEDED, layout::FORCED_BACKUP];
    let is_old = |name: &String| is_of_storage(name) || marks.contains(&name.as_str());
    for name in files.names(home.dir())?.into_iter().filter(is_old) {
        files.clear(&home.path(&name))?;
    }
    Ok(quarantine)
}

/// Syncs all folders that a killed process may have changed without syncing them. The following steps assume that the names they see are durable.
pub(super) fn settle(files: &mut impl Files) -> io::Result<()> {
    let mut dirs = vec!["member".to_owned()];
    dirs.extend(files.has(layout::TAKEN_OVER)?.then(|| "member/snap".to_owned()));
    for home in [Home::Top, Home::Member] {
        let is_folder = |name: &String| name == layout::STAGED || Quarantine::parse(name).is_some();
        dirs.extend(
            files.names(home.dir())?.into_iter().filter(is_folder).map(|it| home.path(&it)),
        );
        dirs.push(home.dir().to_owned());
    }
    for dir in dirs {
        if !files.names(&dir)?.is_empty() || dir != "member" && files.has(&dir)? {
            files.sync(&dir)?;
        }
    }
    Ok(())
}
