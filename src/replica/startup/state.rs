//! Reads the state of a data directory. Times of files count only where release 0.3.0 may have run
//! last: it ignores files of etcd that are older than its last start, and records nothing.
//!
//! Data that was set aside may be the last copy. So only the operator deletes it, or a voter of the
//! same cluster that has caught up.

use std::fmt;
use std::io;

use super::files::{Durable, EtcdFiles, EtcdMember, Files, Folder, join};
use super::layout::{self, Archive, Home};
use crate::replica::action::Founded;
use crate::replica::config::Restored;
use crate::storage::{FileName, Identity, read_identity, remains};

/// The facts from which [`next`](super::next) chooses.
#[derive(Clone, Debug)]
pub struct DirState {
    /// The folder that has the member's files, or gets them.
    pub home: Home,
    /// The ids in the home, unless they are missing or damaged.
    pub identity: Option<Identity>,
    /// The home has a file that a server would recover.
    pub has_data: bool,
    /// The other home has one, too.
    pub(super) has_rival: bool,
    /// A server of this home has set its files aside.
    pub is_former_member: bool,
    /// An archive that lacks some files, and its home.
    pub(super) unfinished: Option<(Home, String)>,
    pub(super) staged: Staged,
    /// The archives that stand for the member's data until it has caught up.
    pub awaited: Vec<String>,
    /// The files of etcd.
    pub(super) etcd: Option<EtcdFiles>,
    /// The etcd that has run here, unless a member of mökv has data.
    pub(super) etcd_member: Option<EtcdMember>,
    /// The member has their data.
    pub(super) is_imported: bool,
    /// Release 0.3.0 has taken them over, or ignored them.
    pub(super) is_imported_earlier: bool,
    /// A later release has left a file in the home.
    pub(super) is_upgraded: bool,
    pub(super) is_misplaced: bool,
    pub(super) is_expelled: bool,
    pub(super) superseded: Option<String>,
    pub(super) is_forced: bool,
    pub(super) has_forced_backup: bool,
    /// The description of a restored copy, or the reason why it cannot be read.
    pub(super) restored: Option<Result<Restored, String>>,
    pub(super) founded: Option<Founded>,
}

/// The progress of the files of the next server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Staged {
    Nothing,
    /// A crash has interrupted their writing.
    Unfinished(Home),
    /// They are to replace the old ones.
    Complete(Home),
}

impl DirState {
    /// Reads a directory. A new member gets the home `preferred`.
    ///
    /// # Errors
    /// When a folder or a mark cannot be read.
    pub fn read(files: &impl Files, preferred: Home) -> io::Result<DirState> {
        let home = find_home(files, preferred)?;
        let names = files.names(home.dir())?;
        let has = |name: &str| names.iter().any(|it| it == name);
        let mark = |name| files.read_mark(&home.path(name));
        let has_data = names.iter().any(|name| layout::is_data(name));
        let identity =
            has_data.then(|| read_identity(&Folder(files, home.dir()))).transpose()?.flatten();
        let is_former_member =
            has(layout::FORMER_MEMBER) || names.iter().any(|it| Archive::parse(it).is_some());
        let restored = mark(layout::RESTORED)?
            .map(|json| serde_json::from_slice::<Restored>(&json).map_err(|it| it.to_string()))
            .filter(|it| {
                it.as_ref().map_or(true, |it| identity.is_some_and(|id| id.node.0 == it.node))
            });
        let etcd = files.etcd()?;
        let record = mark(layout::IMPORTED)?
            .and_then(|text| u64::from_str_radix(String::from_utf8_lossy(&text).trim(), 16).ok());
        let is_taken_over = files.has(layout::TAKEN_OVER)?;
        let is_imported_earlier = etcd.is_some_and(|etcd| etcd.is_restored)
            && files.read_mark(layout::TAKEN_OVER_EARLIER)?.is_some_and(|text| text.is_empty());
        let may_move = etcd.is_some_and(|it| !it.is_restored) && (!has_data || restored.is_some());
        let etcd_member = may_move.then(|| files.etcd_member()).transpose()?.flatten();
        let is_frozen = etcd_member.as_ref().is_some_and(|it| it.is_frozen);
        let is_imported = etcd.is_some_and(|etcd| match record {
            // A fingerprint covers only a part of the log.
            _ if !is_frozen && matches!(restored, Some(Ok(Restored { etcd_id: 1.., .. }))) => false,
            // Release 0.3.0 keeps no fingerprint.
            _ if is_imported_earlier => true,
            None if etcd.is_restored => is_taken_over && has_data,
            None => !etcd.is_newer && home == Home::Top && (has_data || is_former_member),
            Some(record) => etcd.is_unchanged(record) && (is_taken_over || !etcd.is_restored),
        });
        Ok(DirState {
            home,
            identity,
            has_data,
            has_rival: home == Home::Member
                && has_data
                && files.names("")?.iter().any(|name| layout::is_data(name)),
            is_former_member,
            unfinished: unfinished_archive(files)?,
            staged: staged(files)?,
            awaited: awaited_archives(files, home, identity)?,
            etcd,
            etcd_member,
            is_imported,
            is_imported_earlier,
            is_upgraded: record.is_some() || has(&FileName::LogEnd.to_string()),
            is_misplaced: files.has(layout::MISPLACED)?,
            is_expelled: files.has(layout::EXPELLED)?,
            superseded: mark(layout::SUPERSEDED)?.map(|it| String::from_utf8_lossy(&it).into()),
            is_forced: has(layout::FORCED),
            has_forced_backup: has(layout::FORCED_BACKUP),
            restored,
            founded: mark(layout::FOUNDED)?.and_then(|bytes| Founded::decode(&bytes)),
        })
    }

    /// Returns whether the server needs no list of members to find its cluster.
    #[must_use]
    pub fn knows_members(&self) -> bool {
        let is_listed = |it: &Result<Restored, _>| it.as_ref().is_ok_and(|it| it.listed > 0);
        self.has_data && self.restored.as_ref().is_none_or(is_listed) || self.awaits_import()
    }

    /// Returns whether the directory has files of etcd whose data no member has.
    #[must_use]
    pub fn awaits_import(&self) -> bool {
        self.etcd.is_some() && !self.is_imported
    }

    /// Returns the restored copy, if it has the data of a frozen etcd. That etcd can still start.
    pub(super) fn frozen_copy(&self) -> Option<&Restored> {
        self.restored.iter().flatten().find(|copy| copy.etcd_id != 0)
    }
}

/// Names the state for an operator.
impl fmt::Display for DirState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let new_etcd = self.etcd.filter(|_| !self.is_imported);
        let state = match (new_etcd, self.identity.and_then(|it| it.cluster)) {
            _ if self.unfinished.is_some() => "interrupted while it set files aside",
            _ if matches!(self.staged, Staged::Complete(_)) || self.has_forced_backup => {
                "interrupted while it replaced its data"
            }
            _ if self.has_rival => "two members",
            (Some(etcd), _) if etcd.is_restored => "restored by etcdutl",
            (Some(_), _) if self.etcd_member.iter().any(|it| it.is_frozen) => {
                "used by etcd, frozen"
            }
            (Some(_), _) => "used by etcd",
            _ if self.is_expelled => "removed from its cluster",
            _ if self.superseded.is_some() => "superseded by a forced cluster",
            _ if self.restored.is_some() => "restored, and in no cluster yet",
            _ if !self.awaited.is_empty() => "healing",
            (None, Some(cluster)) if self.is_forced && self.is_former_member => {
                return write!(f, "member of the forced cluster {cluster}");
            }
            (None, Some(cluster)) => return write!(f, "member of cluster {cluster}"),
            _ if self.has_data && self.identity.is_none() => "data without a readable identity",
            _ if self.is_former_member => "former member",
            _ if self.has_data => "in no cluster yet",
            _ => "empty",
        };
        f.write_str(state)
    }
}

/// Returns the folder that has a member's files, or else `preferred`.
///
/// # Errors
/// When a folder cannot be listed.
pub fn find_home(files: &impl Files, preferred: Home) -> io::Result<Home> {
    let is_trace = |name: &str| {
        Archive::parse(name).is_some()
            || [layout::FORMER_MEMBER, layout::FORCED_BACKUP, layout::STAGED].contains(&name)
    };
    let (member, top) = (files.names(Home::Member.dir())?, files.names("")?);
    let tests: [&dyn Fn(&str) -> bool; 2] = [&layout::is_data, &is_trace];
    let found = tests.iter().find_map(|test| {
        let homes = [(Home::Member, &member), (Home::Top, &top)];
        homes.into_iter().find(|(_, names)| names.iter().any(|it| test(it))).map(|(home, _)| home)
    });
    Ok(found.unwrap_or(preferred))
}

/// Returns the archives whose data the server `identity` copies from its cluster. Only it may delete
/// them, once it votes and has caught up. Before it has a cluster, any may be among them.
///
/// # Errors
/// When the home cannot be listed.
pub fn awaited_archives(
    files: &impl Files,
    home: Home,
    identity: Option<Identity>,
) -> io::Result<Vec<String>> {
    let is_awaited = |name: &String| {
        let (Archive::Damaged(successor) | Archive::Replaced(successor)) = Archive::parse(name)?
        else {
            return None;
        };
        let path = home.path(name);
        let Some(Identity { node, cluster: Some(cluster) }) = identity else { return Some(path) };
        let is_own = successor == node
            || remains(&Folder(files, &path)).is_ok_and(|it| it.cluster == Some(Some(cluster)));
        is_own.then_some(path)
    };
    Ok(files.names(home.dir())?.iter().filter_map(is_awaited).collect())
}

fn unfinished_archive(files: &impl Files) -> io::Result<Option<(Home, String)>> {
    for home in [Home::Top, Home::Member] {
        for name in files.names(home.dir())?.iter().filter(|it| Archive::parse(it).is_some()) {
            if files.has(&join(&home.path(name), layout::INCOMPLETE))? {
                return Ok(Some((home, home.path(name))));
            }
        }
    }
    Ok(None)
}

fn staged(files: &impl Files) -> io::Result<Staged> {
    for home in [Home::Top, Home::Member] {
        let dir = home.path(layout::STAGED);
        if files.names(&dir)?.iter().any(|it| [layout::READY, layout::MOVING].contains(&&**it)) {
            return Ok(Staged::Complete(home));
        } else if files.has(&dir)? {
            return Ok(Staged::Unfinished(home));
        }
    }
    Ok(Staged::Nothing)
}
