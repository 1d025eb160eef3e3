//! Reads a data directory, and names its state. `mokv doctor` shows that name to operators.
//!
//! ```text
//!   frozen etcd, restored by etcdutl ──> restored ──┐        ┌──> former member ──> member
//!                                                   ├─> member ─> healing ────────> member
//!   empty ─────────────────────> in no cluster yet ─┘        └──> removed, superseded
//! ```
//!
//! A crash during a change of state leaves the directory interrupted, and the next start finishes the change.
//!
//! Data that was quarantined may be the last copy. So only the operator deletes it, or a voter of the
//! same cluster that has caught up.

use std::fmt;
use std::io;

use super::files::{Durable, EtcdFiles, EtcdMember, Files, Folder, join};
use super::foreign::Foreign;
use super::layout::{self, Home, Quarantine};
use crate::replica::action::Founded;
use crate::replica::config::Restored;
use crate::storage::{FileName, Identity, read_identity, remains};
use crate::types::ClusterId;

/// The state of a data directory. If several apply, the first one counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DirState {
    /// This quarantine of this home lacks some files.
    InterruptedQuarantine(Home, String),
    /// The files of the next server are complete, and have not replaced those of this home yet.
    InterruptedSwitch(Home),
    /// Both homes have data.
    TwoMembers,
    RestoredByEtcdutl,
    FrozenEtcd,
    UsedByEtcd(EtcdFiles),
    /// A tool has removed the member.
    Removed,
    /// A forced cluster has replaced the member's, as this text explains.
    Superseded(String),
    /// The description of a restored copy cannot be read, for this reason.
    DamagedRestore(String),
    /// A copy for so many members, and the cluster that it has founded or found.
    Restored {
        listed: usize,
        founded: Option<Box<Founded>>,
    },
    Healing,
    Member(ClusterId),
    /// There is data, but its ids cannot be read.
    Unidentified,
    FormerMember,
    /// A server has started here, and has found no cluster.
    Searching,
    Empty,
}

/// A data directory: its state, and the details that the steps of a start need.
#[derive(Clone, Debug)]
pub struct Directory {
    pub(super) state: DirState,
    /// The folder that has the member's files, or gets them.
    pub home: Home,
    /// The ids in the home, unless they are missing or damaged.
    pub identity: Option<Identity>,
    /// The home has a file that a server would recover.
    pub has_data: bool,
    /// A server of this home has quarantined its files.
    pub is_former_member: bool,
    pub(super) staged: Staged,
    /// The quarantines that stand for the member's data until it has caught up.
    pub awaited: Vec<String>,
    /// The files of etcd.
    pub(super) etcd: Option<EtcdFiles>,
    /// The etcd that has run here, unless a member of mökv has data.
    pub(super) etcd_member: Option<EtcdMember>,
    /// The member has their data.
    is_imported: bool,
    /// Files of etcd are one folder too deep.
    pub(super) is_misplaced: bool,
    /// The data of another program, which no start reads.
    pub(super) foreign: Option<Foreign>,
    /// The seeds of an earlier start that was told to join, unless a later one has found data.
    pub(super) joining: Option<Vec<String>>,
    /// `force-new-cluster` is spent.
    pub(super) is_forced: bool,
    /// The description of a restored copy, or the reason why it cannot be read.
    pub(super) restored: Option<Result<Restored, String>>,
    /// The top of the directory has a file that a server would recover.
    pub(super) has_data_at_top: bool,
    pub(super) traces: Traces,
}

/// The traces of release 0.3.0, which `legacy` judges.
#[derive(Clone, Copy, Debug)]
pub(super) struct Traces {
    /// It has taken the restore of `etcdutl` over, or ignored it.
    pub(super) has_imported: bool,
    /// It has begun to force a cluster, and left a backup for that.
    pub(super) has_forced_backup: bool,
    /// A later release has recorded an import, or marked the end of the log.
    pub(super) is_upgraded: bool,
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

impl Directory {
    /// Reads a directory. A new member gets the home `preferred`.
    ///
    /// # Errors
    /// When a folder or a mark cannot be read.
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

    /// Returns whether the member has the data of the etcd beside it. `record` is the fingerprint of its import.
    fn has_imported(&self, record: Option<u64>, is_taken_over: bool) -> bool {
        let Some(etcd) = self.etcd else { return false };
        match record {
            // A fingerprint covers only a part of the log, so it may miss a thaw.
            _ if self.frozen_copy().is_some() && !self.is_frozen() => false,
            _ if self.traces.has_imported => true,
            Some(record) => etcd.is_unchanged(record) && (is_taken_over || !etcd.is_restored),
            None if etcd.is_restored => is_taken_over && self.has_data,
            // Release 0.3.0 has imported or ignored the files that precede its last start.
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

    /// Returns whether a force of release 0.3.0 is unfinished, and no mark or file of etcd comes before that.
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

    /// Names the state of a directory in which only the member's own data counts.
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

    /// Returns whether a forced cluster has fenced the member.
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        matches!(self.state, DirState::Superseded(_))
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

/// Reads the seeds of a start that was told to join.
fn read_joining(files: &impl Files, home: Home) -> io::Result<Option<Vec<String>>> {
    let mark = files.read_mark(&home.path(layout::JOINING))?;
    Ok(mark.map(|text| String::from_utf8_lossy(&text).lines().map(str::to_owned).collect()))
}

/// Reads the description of a restored copy, unless it is left over from another server than `identity`.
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

/// Returns the folder that has a member's files, or else `preferred`.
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

/// Returns the quarantines whose data the server `identity` copies from its cluster. Only it may delete
/// them, once it votes and has caught up. Before it has a cluster, any may be among them.
///
/// # Errors
/// When the home cannot be listed.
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

/// Returns the paths and sizes of the quarantines that only the operator deletes.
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
