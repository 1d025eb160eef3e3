//! Records which files of etcd a member has taken over.
//!
//! A directory of etcd is *frozen* if it has the alarm of `mokv migrate freeze`. A database without keys and without a log
//! counts as empty. A member that has missed the freeze copies the data from the new cluster.
//!
//! Until a member has voted for the new cluster, etcd can start on its directory again, and be frozen later. A member of
//! etcd 3.4 may be refused after that second freeze; the remedy is to thaw etcd, write any key, and freeze it again. If
//! `member/mokv` outlasts such a rollback, the next migration moves it to `member/mokv/left-ID`, where it stays.

use std::io;

use super::files::{Durable, EtcdFiles, FileOp, Files};
use super::layout::{self, Home};
use super::stage::guard;
use super::state::Directory;
use super::switch;

/// Returns the mark that says that a member has the data of the etcd beside it.
pub(super) fn import_record(state: &Directory) -> Vec<u8> {
    state.etcd.map_or("0\n".into(), |etcd| format!("{:016x}\n", etcd.fingerprint).into())
}

/// Lets later starts notice new files of etcd in a directory of release 0.3.0, and keeps etcd out of one
/// whose guard was deleted. Behind a guard, a member renames the database that it began with.
pub(super) fn remember_etcd(
    files: &mut impl Files,
    state: &Directory,
    preferred: Home,
) -> io::Result<()> {
    if state.frozen_copy().is_some() {
        return Ok(());
    } else if state.home == Home::Member {
        guard(files, state.home)?;
        let [from, to] = [layout::DATABASE, layout::OUTDATED_DATABASE].map(String::from);
        // etcd creates an empty database before it meets the guard.
        let has_keys = state.etcd.is_some_and(EtcdFiles::has_keys);
        if state.restored.is_none() && files.has(&from)? {
            if !has_keys && files.has(&to)? {
                return files.clear(&from);
            }
            files.execute(&FileOp::Rename { from, to }).and_then(|()| files.sync("member/snap"))?;
        }
        return Ok(());
    }
    // A `member` that seems empty may be one that this user cannot read.
    let is_known = state.etcd.is_some() || preferred == Home::Member && !files.has("member")?;
    let has_outer_log = state.etcd.is_some_and(|etcd| etcd.has_outer_log);
    if state.traces.has_imported || has_outer_log || is_known && !files.has(layout::IMPORTED)? {
        files.replace(layout::IMPORTED, import_record(state))?;
        switch::mark_taken_over(files)?;
    }
    Ok(())
}
