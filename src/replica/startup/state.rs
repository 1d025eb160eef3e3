//! Reads a data directory, and classifies its state. The state determines the next step of a start, and `mokv doctor` shows it to operators.
//!
//! ```text
//!   frozen etcd, restored by etcdutl ──> restored ──┐        ┌──> former member ──> member
//!                                                   ├─> member ─> healing ────────> member
//!   empty ─────────────────────> in no cluster yet ─┘        └──> removed, fenced
//! ```
//!
//! A crash during a change of state leaves the directory interrupted, and the next start finishes the change.
//!
//! Quarantined data may be the last copy. So it is deleted only by the operator, or by this server once it is a voter of the same cluster and has caught up.

use std::fmt;
use std::io;

use super::files::{Durable, EtcdFiles, EtcdMember, Files, Folder, join};
use super::foreign::Foreign;
use super::layout::{self, Home, Quarantine};
use crate::replica::action::Founded;
use crate::replica::config::Restored;
use crate::storage::{FileName, Identity, read_identity, remains};
use crate::types::ClusterId;

/// The state of a data directory. If several variants apply, the first one is used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DirState {
    /// A crash has interrupted the move of this member directory's files into the quarantine directory at this path.
    InterruptedQuarantine(Home, String),
    /// The staged files are complete, but have not replaced the files in this member directory yet.
    InterruptedSwitch(Home),
    /// Both `DATA_DIR` and `DATA_DIR/member/mokv` contain the data of a member.
    TwoMembers,
    RestoredByEtcdutl,
    FrozenEtcd,
    UsedByEtcd(EtcdFiles),
    /// `MemberRemove` has removed the member.
    Removed,
    /// A forced recovery has replaced the member's cluster. The string is the message for the operator.
    Superseded(String),
    /// The marker file that describes the restored data cannot be parsed, for this reason.
    DamagedRestore(String),
    /// The data was restored for `listed` members. The second field has the cluster to enter, once the server has bootstrapped or found it.
    Restored {
        listed: usize,
        founded: Option<Box<Founded>>,
    },
    Healing,
    Member(ClusterId),
    /// There is data, but its ids cannot be read.
    Unidentified,
    FormerMember,
    /// A server has started here, but has not entered a cluster.
    Searching,
    Empty,
}

/// A data directory: its state, and the details that the steps of a start need.
#[derive(Clone, Debug)]
pub struct Directory {
    pub(super) state: DirState,
    /// The folder that has the member's files, or in which they will be created.
    pub home: Home,
    /// The node id and cluster id in the member directory, unless they are missing or corrupt.
    pub identity: Option<Identity>,
    /// The member directory has an identity, hard state, log or snapshot file.
    pub has_data: bool,
    /// An earlier server in this directory has quarantined its files.
    pub is_former_member: bool,
    pub(super) staged: Staged,
    /// The quarantine directories whose data this member is copying again from the cluster. They are kept until it has caught up.
    pub awaited: Vec<String>,
    /// The files of etcd.
    pub(super) etcd: Option<EtcdFiles>,
    /// The etcd member that has run on this directory. `None` once mökv has data here, other than a restore that has no cluster yet.
    pub(super) etcd_member: Option<EtcdMember>,
    /// The member has already imported the data in etcd's files.
    is_imported: bool,
    /// etcd's files are one folder too deep, in `member/member`.
    pub(super) is_misplaced: bool,
    /// Data of another program in the directory, which this server does not read.
    pub(super) foreign: Option<Foreign>,
    /// The seeds of an earlier start that was configured to join a cluster. `None` once a later start has found data.
    pub(super) joining: Option<Vec<String>>,
    /// An earlier start has executed or rejected `force-new-cluster`, so the setting is ignored.
    pub(super) is_forced: bool,
    /// The description of the restored data, or the reason why its marker file cannot be parsed.
    pub(super) restored: Option<Result<Restored, String>>,
    /// `DATA_DIR` itself, as opposed to `member/mokv`, has an identity, hard state, log or snapshot file.
    pub(super) has_data_at_top: bool,
    pub(super) traces: Traces,
}

/// The files that show what release 0.3.0 has done in a directory. `legacy.rs` interprets them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Traces {
    /// Release 0.3.0 has imported or ignored the restore by `etcdutl`.
    pub(super) has_imported: bool,
    /// Release 0.3.0 has begun a forced recovery, and has left its backup file behind.
    pub(super) has_forced_backup: bool,
    /// A release after 0.3.0 has run here: it has recorded an import, or the end of the log.
    pub(super) is_upgraded: bool,
}

/// The state of the staging folder, whose files are to replace those of the current member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Staged {
    Nothing,
    /// A crash has interrupted the writing of the staged files, so they must be deleted.
    Unfinished(Home),
    /// The staged files are complete, and must replace the old files.
    Complete(Home),
}

impl Directory {
    /// Reads a data directory. If it has no member yet, `preferred` becomes the member directory.
    ///
    /// # Errors
    /// When a folder or a marker file cannot be read.
    pub fn read(files: &impl Files, preferred: Home) -> io::Result<Directory> {
        let home = find_home(files, preferred)?;
        let names = files.names(home.dir())?;
        let etcd = files.etcd()?;
        let record = files.read_mark(&home.path(layout::IMPORTED))?;
        let record = record
            .and_then(|text| u64::from_str_radix(String::from_utf8_lossy(&text).trim(), 16).ok());
        let traces = Traces {
            has_imported: etcd.is_some_and(|etcd| etcd.is_restored)
                && files.read_mark(layout::TAKEN_OVER_EARLIER)?.is_some_and(|text| text.is_empty()),
            has_forced_backup: names.iter().any(|name| name == layout::FORCED_BACKUP),
            is_upgraded: record.is_some() || names.contains(&FileName::LogEnd.to_string()),
        };

        let has_data = names.iter().any(|name| layout::is_data(name));
        let identity = if has_data { read_identity(&Folder(files, home.dir()))? } else { None };
        let restored = read_restored(files, home, identity)?;
        let may_migrate =
            etcd.is_some_and(|etcd| !etcd.is_restored) && (!has_data || restored.is_some());
        let is_trace =
            |name: &String| name == layout::FORMER_MEMBER || Quarantine::parse(name).is_some();
        let mut dir = Directory {
            state: DirState::Empty,
            home,
            identity,
            has_data,
            is_former_member: names.iter().any(is_trace),
            staged: staged(files)?,
            awaited: awaited_quarantines(files, home, identity)?,
            etcd,
            etcd_member: if may_migrate { files.etcd_member()? } else { None },
            is_imported: false,
            is_misplaced: files.has(layout::MISPLACED)?,
            foreign: Foreign::find(files),
            joining: read_joining(files, home)?,
            is_forced: names.iter().any(|name| name == layout::FORCED),
            restored,
            has_data_at_top: files.names("")?.iter().any(|name| layout::is_data(name)),
            traces,
        };

        dir.is_imported = dir.has_imported(record, files.has(layout::TAKEN_OVER)?);
        dir.state = dir.classify(files)?;
        Ok(dir)
    }

    /// Returns whether the member has already imported the data in etcd's files. `record` is the fingerprint that was recorded at the import.
    fn has_imported(&self, record: Option<u64>, is_taken_over: bool) -> bool {
        let Some(etcd) = self.etcd else { return false };
        match record {
            // etcd was thawed after the import, so the import is outdated. The fingerprint could miss that, because it covers only a part of etcd's log.
            _ if self.frozen_copy().is_some() && !self.is_frozen() => false,
            _ if self.traces.has_imported => true,
            Some(record) => etcd.is_unchanged(record) && (is_taken_over || !etcd.is_restored),
            None if etcd.is_restored => is_taken_over && self.has_data,
            // No fingerprint is recorded. Release 0.3.0 has imported or ignored etcd's files if they are older than its last start.
            None => {
                self.home == Home::Top && (self.has_data || self.is_former_member) && !etcd.is_newer
            }
        }
    }

    fn classify(&self, files: &impl Files) -> io::Result<DirState> {
        let superseded = files.read_mark(&self.home.path(layout::SUPERSEDED))?;
        let founded = files.read_mark(&self.home.path(layout::FOUNDED))?;

        Ok(if let Some((home, path)) = unfinished_quarantine(files)? {
            DirState::InterruptedQuarantine(home, path)
        } else if let Staged::Complete(home) = self.staged {
            DirState::InterruptedSwitch(home)
        } else if self.home == Home::Member && self.has_data && self.has_data_at_top {
            DirState::TwoMembers
        } else if let Some(etcd) = self.etcd
            && !self.is_imported
        {
            match etcd.is_restored {
                true => DirState::RestoredByEtcdutl,
                false if self.is_frozen() => DirState::FrozenEtcd,
                false => DirState::UsedByEtcd(etcd),
            }
        } else if files.has(layout::EXPELLED)? {
            DirState::Removed
        } else if let Some(text) = superseded {
            DirState::Superseded(String::from_utf8_lossy(&text).into())
        } else {
            self.classify_data(founded.and_then(|bytes| Founded::decode(&bytes)))
        })
    }

    /// Returns whether release 0.3.0 has left a forced recovery unfinished, and the directory is in no state that takes precedence over that.
    pub(super) fn has_interrupted_force(&self) -> bool {
        use DirState::{
            FrozenEtcd, InterruptedQuarantine, InterruptedSwitch, Removed, RestoredByEtcdutl,
            Superseded, TwoMembers, UsedByEtcd,
        };
        let is_preceded = matches!(
            self.state,
            InterruptedQuarantine(..)
                | InterruptedSwitch(_)
                | TwoMembers
                | RestoredByEtcdutl
                | FrozenEtcd
                | UsedByEtcd(_)
                | Removed
                | Superseded(_)
        );
        self.traces.has_forced_backup && !is_preceded
    }

    /// Classifies a directory by the member's own data, once interrupted changes, etcd's files, a removal and a fence are ruled out.
    fn classify_data(&self, founded: Option<Founded>) -> DirState {
        match (&self.restored, self.identity) {
            (Some(Err(cause)), _) => DirState::DamagedRestore(cause.clone()),
            (Some(Ok(copy)), _) => {
                DirState::Restored { listed: copy.listed, founded: founded.map(Box::new) }
            }
            _ if !self.awaited.is_empty() => DirState::Healing,
            (_, Some(Identity { cluster: Some(cluster), .. })) => DirState::Member(cluster),
            (_, None) if self.has_data => DirState::Unidentified,
            _ if self.is_former_member => DirState::FormerMember,
            (_, Some(_)) => DirState::Searching,
            (_, None) => DirState::Empty,
        }
    }

    fn is_frozen(&self) -> bool {
        self.etcd_member.as_ref().is_some_and(|member| member.is_frozen)
    }

    /// Returns whether the member is fenced, because a forced recovery has replaced its cluster.
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        matches!(self.state, DirState::Superseded(_))
    }

    /// Returns whether the directory identifies the server's cluster or its members, so that the server needs no initial member list in its settings.
    #[must_use]
    pub fn knows_members(&self) -> bool {
        let is_listed = |it: &Result<Restored, _>| it.as_ref().is_ok_and(|it| it.listed > 0);
        self.has_data && self.restored.as_ref().is_none_or(is_listed) || self.awaits_import()
    }

    /// Returns whether the directory has etcd files whose data has not been imported.
    #[must_use]
    pub fn awaits_import(&self) -> bool {
        self.etcd.is_some() && !self.is_imported
    }

    /// Returns the description of the restored data, if it was imported from a frozen etcd. That etcd may still be started on this directory.
    pub(super) fn frozen_copy(&self) -> Option<&Restored> {
        self.restored.iter().flatten().find(|copy| copy.etcd_id != 0)
    }
}

/// Describes the state for an operator.
impl fmt::Display for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.state {
            DirState::InterruptedQuarantine(..) => "interrupted while it set files aside",
            DirState::InterruptedSwitch(_) => "interrupted while it replaced its data",
            _ if self.has_interrupted_force() => "interrupted while it replaced its data",
            DirState::TwoMembers => "two members",
            DirState::RestoredByEtcdutl => "restored by etcdutl",
            DirState::FrozenEtcd => "used by etcd, frozen",
            DirState::UsedByEtcd(_) => "used by etcd",
            DirState::Removed => "removed from its cluster",
            DirState::Superseded(_) => "superseded by a forced cluster",
            DirState::DamagedRestore(_) | DirState::Restored { .. } => {
                "restored, and in no cluster yet"
            }
            DirState::Healing => "healing",
            DirState::Member(cluster) if self.is_forced && self.is_former_member => {
                return write!(f, "member of the forced cluster {cluster}");
            }
            DirState::Member(cluster) => return write!(f, "member of cluster {cluster}"),
            DirState::Unidentified => "data without a readable identity",
            DirState::FormerMember => "former member",
            DirState::Searching => "in no cluster yet",
            DirState::Empty if self.foreign.is_some() => "only data of another program",
            DirState::Empty => "empty",
        })
    }
}

/// Reads the seeds that were recorded by an earlier start that was configured to join a cluster.
fn read_joining(files: &impl Files, home: Home) -> io::Result<Option<Vec<String>>> {
    let mark = files.read_mark(&home.path(layout::JOINING))?;
    Ok(mark.map(|text| String::from_utf8_lossy(&text).lines().map(str::to_owned).collect()))
}

/// Reads the marker file that describes restored data. Returns `None` if it is missing, or is left over from a server other than `identity`.
fn read_restored(
    files: &impl Files,
    home: Home,
    identity: Option<Identity>,
) -> io::Result<Option<Result<Restored, String>>> {
    let Some(json) = files.read_mark(&home.path(layout::RESTORED))? else { return Ok(None) };
    Ok(match serde_json::from_slice::<Restored>(&json) {
        Ok(copy) => identity.is_some_and(|own| own.node.0 == copy.node).then_some(Ok(copy)),
        Err(error) => Some(Err(error.to_string())),
    })
}

/// Returns the folder that has a member's data, or else one that has traces of a member, or else `preferred`.
///
/// # Errors
/// When a folder cannot be listed.
pub fn find_home(files: &impl Files, preferred: Home) -> io::Result<Home> {
    let is_trace = |name: &str| {
        Quarantine::parse(name).is_some()
            || [layout::FORMER_MEMBER, layout::FORCED_BACKUP, layout::STAGED].contains(&name)
    };
    let member = files.names(Home::Member.dir())?;
    let top = files.names("")?;
    let tests: [&dyn Fn(&str) -> bool; 2] = [&layout::is_data, &is_trace];
    let found = tests.iter().find_map(|test| {
        let homes = [(Home::Member, &member), (Home::Top, &top)];
        homes.into_iter().find(|(_, names)| names.iter().any(|it| test(it))).map(|(home, _)| home)
    });
    Ok(found.unwrap_or(preferred))
}

/// Returns the quarantine directories whose data the server `identity` is copying again from its cluster.
///
/// Only that server may delete them, once it votes and has caught up. While it has no cluster, all quarantines of corrupt or replaced data are returned, because any of them may belong to the cluster that it will join.
///
/// # Errors
/// When the member directory cannot be listed.
pub fn awaited_quarantines(
    files: &impl Files,
    home: Home,
    identity: Option<Identity>,
) -> io::Result<Vec<String>> {
    let is_awaited = |name: &String| {
        let (Quarantine::Damaged(successor) | Quarantine::Replaced(successor)) =
            Quarantine::parse(name)?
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

/// Returns the paths and sizes of the quarantine directories of removed or replaced servers, which the operator must delete.
///
/// # Errors
/// When a folder or a file cannot be read.
pub fn quarantined(files: &impl Files, home: Home) -> io::Result<Vec<(String, u64)>> {
    let is_left = |name: &&String| matches!(Quarantine::parse(name), Some(Quarantine::Left(_)));
    let measure = |name: &String| {
        let path = home.path(name);
        let sizes =
            files.names(&path)?.into_iter().map(|file| files.len_bytes(&join(&path, &file)));
        let bytes = sizes.sum::<io::Result<u64>>()?;
        Ok((path, bytes))
    };
    files.names(home.dir())?.iter().filter(is_left).map(measure).collect()
}

fn unfinished_quarantine(files: &impl Files) -> io::Result<Option<(Home, String)>> {
    for home in [Home::Top, Home::Member] {
        for name in files.names(home.dir())?.iter().filter(|it| Quarantine::parse(it).is_some()) {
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
