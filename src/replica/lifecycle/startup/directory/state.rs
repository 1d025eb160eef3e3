//! Reads a data directory, and classifies its state. The state determines the next step of a start,
//! and `mokv doctor` shows it to operators.
//!
//! ```text
//!   frozen etcd, restored by etcdutl ──> restored ──┐        ┌──> former member ──> member
//!                                                   ├─> member ─> healing ────────> member
//!   empty ─────────────────────> in no cluster yet ─┘        └──> removed, fenced
//! ```
//!
//! A crash during a change of state leaves the directory interrupted, and the next start finishes
//! the change.
//!
//! A server *quarantines* the files of an earlier server by moving them into a subdirectory.
//! Quarantined data may be the last copy. So it is deleted only by the operator, or by this server
//! once it is a voter of the same cluster and has caught up.
//!
//! The *member directory* is the folder with a member's log and snapshots. New files are first
//! *staged* in a separate folder, and then *switched* into place. A *marker file* records one fact
//! for later starts. A member is *fenced* once a forced recovery on another member has replaced its
//! cluster. An etcd is *frozen* for a migration if it accepts no writes, and *thawed* if it accepts
//! them again.

use std::fmt;
use std::io;

use super::files::{DataDirFiles, DurableFileOps, EtcdFiles, EtcdMember, FolderDisk, join};
use super::foreign_data::ForeignData;
use super::layout::{self, MemberDir, QuarantineDir};
use crate::replica::action::BootstrappedCluster;
use crate::replica::config::RestoreRecord;
use crate::storage::{FileName, ServerIdentity, read_identity, read_metadata};
use crate::types::ClusterId;

/// The state of a data directory. If several variants apply, the first one is used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::replica::lifecycle::startup) enum DirState {
    /// A crash has interrupted the move of this member directory's files into the quarantine
    /// directory at this path.
    InterruptedQuarantine(MemberDir, String),
    /// The staged files are complete, but have not replaced the files in this member directory yet.
    InterruptedSwitch(MemberDir),
    /// Both `DATA_DIR` and `DATA_DIR/member/mokv` contain the data of a member.
    TwoMembers,
    /// `etcdutl` has restored a snapshot here, which is not imported yet.
    RestoredByEtcdutl,
    /// etcd was frozen for a migration, and its data is not imported yet.
    FrozenEtcd,
    /// etcd has data here that is neither frozen nor imported.
    UsedByEtcd(EtcdFiles),
    /// `MemberRemove` has removed the member.
    Removed,
    /// A forced recovery has replaced the member's cluster. The string is the message for the
    /// operator.
    Fenced(String),
    /// The marker file that describes the restored data cannot be parsed, for this reason.
    CorruptRestore(String),
    /// The directory has data from a backup, and its server is not a member yet. `listed` is the
    /// number of voters that the backup's etcd database names, or 0 if it names none.
    /// `cluster_choice` is the cluster to enter, once the server has bootstrapped or found one.
    Restored {
        listed: usize,
        cluster_choice: Option<Box<BootstrappedCluster>>,
    },
    /// The server has set its earlier data aside, and is copying the data from the other members.
    Healing,
    /// The server is a member of this cluster.
    Member(ClusterId),
    /// There is data, but its ids cannot be read.
    Unidentified,
    /// The directory has held a member before, but its current server has no cluster. That server
    /// may join a cluster, but never bootstraps an empty one, which clients would take for the old
    /// one.
    FormerMember,
    /// A server has started here, but has not entered a cluster.
    Searching,
    Empty,
}

/// A data directory: its state, and the details that the steps of a start need.
#[derive(Clone, Debug)]
pub struct DataDirScan {
    pub(in crate::replica::lifecycle::startup) state: DirState,
    /// The folder that has the member's files, or in which they will be created.
    pub member_dir: MemberDir,
    /// The node id and cluster id in the member directory, unless they are missing or corrupt.
    pub identity: Option<ServerIdentity>,
    /// The member directory has an identity, hard state, log or snapshot file.
    pub has_data: bool,
    /// The directory has held a member before, whose files were moved aside. Its server must not
    /// bootstrap an empty cluster, which clients would take for the old one.
    pub is_former_member: bool,
    pub(in crate::replica::lifecycle::startup) staged: StagingProgress,
    /// The quarantine directories whose data this member is copying again from the cluster. They
    /// are kept until it has caught up.
    pub awaited_quarantines: Vec<String>,
    /// The files of etcd.
    pub(in crate::replica::lifecycle::startup) etcd: Option<EtcdFiles>,
    /// The etcd member that has run on this directory. `None` once mökv has data here, other than a
    /// restore that has no cluster yet.
    pub(in crate::replica::lifecycle::startup) etcd_member: Option<EtcdMember>,
    /// The etcd files in this directory have already been imported, so the start ignores them.
    /// Otherwise it must import them or fail.
    is_imported: bool,
    /// etcd's files are one folder too deep, in `member/member`.
    pub(in crate::replica::lifecycle::startup) is_misplaced: bool,
    /// Data of another program in the directory, which this server does not read.
    pub(in crate::replica::lifecycle::startup) foreign: Option<ForeignData>,
    /// The seeds that an earlier start recorded because it was configured to join an existing
    /// cluster. They keep the server from bootstrapping if it restarts without those flags. `None`
    /// once a later start has found data.
    pub(in crate::replica::lifecycle::startup) joining: Option<Vec<String>>,
    /// An earlier start has executed or rejected `force-new-cluster`, so the setting is ignored.
    pub(in crate::replica::lifecycle::startup) is_force_spent: bool,
    /// The description of the restored data, or the reason why its marker file cannot be parsed.
    pub(in crate::replica::lifecycle::startup) restored: Option<Result<RestoreRecord, String>>,
    /// `DATA_DIR` itself, as opposed to `member/mokv`, has an identity, hard state, log or snapshot
    /// file.
    pub(in crate::replica::lifecycle::startup) has_data_at_top: bool,
    pub(in crate::replica::lifecycle::startup) legacy: LegacyTraces,
}

/// The files that show what release 0.3.0 has done in a directory. `legacy.rs` interprets them.
#[derive(Clone, Copy, Debug)]
pub(in crate::replica::lifecycle::startup) struct LegacyTraces {
    /// mökv 0.3.0 has already handled the snapshot that `etcdutl` restored here, by importing or by
    /// ignoring it. The snapshot must not be imported now.
    pub(in crate::replica::lifecycle::startup) has_imported: bool,
    /// Release 0.3.0 has begun a forced recovery, and has left its backup file behind.
    pub(in crate::replica::lifecycle::startup) has_forced_backup: bool,
    /// A release after mökv 0.3.0 has run here, as shown by an `imported` or `log-end` file, which
    /// only those releases write. The start then does not ignore an `etcdutl` restore just because
    /// its files are older than the member's.
    pub(in crate::replica::lifecycle::startup) is_upgraded: bool,
}

/// The state of the staging folder, whose files are to replace those of the current member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica::lifecycle::startup) enum StagingProgress {
    Nothing,
    /// A crash has interrupted the writing of the staged files, so they must be deleted.
    Unfinished(MemberDir),
    /// The staged files are complete, and must replace the old files.
    Complete(MemberDir),
}

impl DataDirScan {
    /// Reads a data directory. If it has no member yet, `preferred` becomes the member directory.
    ///
    /// # Errors
    /// When a folder or a marker file cannot be read.
    pub fn read(files: &impl DataDirFiles, preferred: MemberDir) -> io::Result<DataDirScan> {
        let member_dir = find_member_dir(files, preferred)?;
        let names = files.names(member_dir.relative_path())?;
        let etcd = files.etcd()?;
        let record = files.read_marker(&member_dir.path(layout::IMPORTED))?;
        let record = record
            .and_then(|text| u64::from_str_radix(String::from_utf8_lossy(&text).trim(), 16).ok());
        let legacy = LegacyTraces {
            has_imported: etcd.is_some_and(|etcd| etcd.is_restored)
                && files
                    .read_marker(layout::LEGACY_RESTORE_IMPORTED)?
                    .is_some_and(|text| text.is_empty()),
            has_forced_backup: names.iter().any(|name| name == layout::FORCED_BACKUP),
            is_upgraded: record.is_some() || names.contains(&FileName::LogEnd.to_string()),
        };

        let has_data = names.iter().any(|name| layout::is_data_file(name));
        let identity = if has_data {
            read_identity(&FolderDisk(files, member_dir.relative_path()))?
        } else {
            None
        };
        let restored = read_restored(files, member_dir, identity)?;
        let may_migrate =
            etcd.is_some_and(|etcd| !etcd.is_restored) && (!has_data || restored.is_some());
        let is_trace =
            |name: &String| name == layout::FORMER_MEMBER || QuarantineDir::parse(name).is_some();
        let mut dir = DataDirScan {
            state: DirState::Empty,
            member_dir,
            identity,
            has_data,
            is_former_member: names.iter().any(is_trace),
            staged: staged(files)?,
            awaited_quarantines: awaited_quarantines(files, member_dir, identity)?,
            etcd,
            etcd_member: if may_migrate { files.etcd_member()? } else { None },
            is_imported: false,
            is_misplaced: files.exists(layout::MISPLACED)?,
            foreign: ForeignData::find(files),
            joining: read_joining(files, member_dir)?,
            is_force_spent: names.iter().any(|name| name == layout::FORCED),
            restored,
            has_data_at_top: files.names("")?.iter().any(|name| layout::is_data_file(name)),
            legacy,
        };

        dir.is_imported = dir.has_imported(record, files.exists(layout::RESTORE_IMPORTED)?);
        dir.state = dir.classify(files)?;
        Ok(dir)
    }

    /// Returns whether the etcd files in this directory have already been imported, and have not
    /// changed since. `record` is their checksum from the time of the import. `is_restore_imported`
    /// means that a marker file records the import of an `etcdutl` restore.
    fn has_imported(&self, record: Option<u64>, is_restore_imported: bool) -> bool {
        let Some(etcd) = self.etcd else { return false };
        match record {
            // `mokv migrate freeze` had stopped etcd's writes before the import, but etcd has
            // accepted writes again since. The import is therefore outdated. The checksum of etcd's
            // files could miss that, because it covers only a part of etcd's log.
            _ if self.frozen_import().is_some() && !self.is_frozen() => false,
            _ if self.legacy.has_imported => true,
            Some(record) => etcd.is_unchanged(record) && (is_restore_imported || !etcd.is_restored),
            None if etcd.is_restored => is_restore_imported && self.has_data,
            // mökv 0.3.0 records no checksum of etcd's files. If they are older than its last
            // start, it has already imported or ignored them, so they must not be imported now.
            None => {
                self.member_dir == MemberDir::DataDir
                    && (self.has_data || self.is_former_member)
                    && !etcd.is_newer
            }
        }
    }

    /// Returns the first variant of `DirState` that applies to this directory.
    fn classify(&self, files: &impl DataDirFiles) -> io::Result<DirState> {
        let fence_text = files.read_marker(&self.member_dir.path(layout::FENCED))?;
        let cluster_choice = files.read_marker(&self.member_dir.path(layout::CHOSEN_CLUSTER))?;

        Ok(if let Some((member_dir, path)) = unfinished_quarantine(files)? {
            DirState::InterruptedQuarantine(member_dir, path)
        } else if let StagingProgress::Complete(member_dir) = self.staged {
            DirState::InterruptedSwitch(member_dir)
        } else if self.member_dir == MemberDir::EtcdSubdir && self.has_data && self.has_data_at_top
        {
            DirState::TwoMembers
        } else if let Some(etcd) = self.etcd
            && !self.is_imported
        {
            match etcd.is_restored {
                true => DirState::RestoredByEtcdutl,
                false if self.is_frozen() => DirState::FrozenEtcd,
                false => DirState::UsedByEtcd(etcd),
            }
        } else if files.exists(layout::REMOVED_BY_API)? {
            DirState::Removed
        } else if let Some(text) = fence_text {
            DirState::Fenced(String::from_utf8_lossy(&text).into())
        } else {
            self.classify_data(cluster_choice.and_then(|bytes| BootstrappedCluster::decode(&bytes)))
        })
    }

    /// Returns whether the next start must finish a forced recovery that mökv 0.3.0 began, and of
    /// which it left a backup file. Returns false if the directory has a more urgent state, such as
    /// an interrupted move of files or etcd data to import.
    pub(in crate::replica::lifecycle::startup) fn has_interrupted_force(&self) -> bool {
        use DirState::{
            Fenced, FrozenEtcd, InterruptedQuarantine, InterruptedSwitch, Removed,
            RestoredByEtcdutl, TwoMembers, UsedByEtcd,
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
                | Fenced(_)
        );
        self.legacy.has_forced_backup && !is_preceded
    }

    /// Classifies a directory by mökv's own data in it, for example as restored, a member, or
    /// empty. `classify` has already ruled out the states that take precedence, such as etcd files
    /// that still have to be imported.
    fn classify_data(&self, cluster_choice: Option<BootstrappedCluster>) -> DirState {
        match (&self.restored, self.identity) {
            (Some(Err(cause)), _) => DirState::CorruptRestore(cause.clone()),
            (Some(Ok(copy)), _) => DirState::Restored {
                listed: copy.listed,
                cluster_choice: cluster_choice.map(Box::new),
            },
            _ if !self.awaited_quarantines.is_empty() => DirState::Healing,
            (_, Some(ServerIdentity { cluster: Some(cluster), .. })) => DirState::Member(cluster),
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
    pub fn is_fenced(&self) -> bool {
        matches!(self.state, DirState::Fenced(_))
    }

    /// Returns whether the server's cluster or its members can be read from the directory, so that
    /// its settings need not list the initial members. That holds for a member's data, for etcd
    /// files that await an import, and for a restore that names its members.
    #[must_use]
    pub fn has_member_list(&self) -> bool {
        let is_listed = |restored: &Result<RestoreRecord, _>| {
            restored.as_ref().is_ok_and(|copy| copy.listed > 0)
        };
        self.has_data && self.restored.as_ref().is_none_or(is_listed) || self.awaits_import()
    }

    /// Returns whether the directory has etcd files whose data has not been imported.
    #[must_use]
    pub fn awaits_import(&self) -> bool {
        self.etcd.is_some() && !self.is_imported
    }

    /// Returns the description of the restored data, if it was imported from a frozen etcd. That
    /// etcd may still be started on this directory.
    pub(in crate::replica::lifecycle::startup) fn frozen_import(&self) -> Option<&RestoreRecord> {
        self.restored.iter().flatten().find(|copy| copy.etcd_id != 0)
    }
}

/// Describes the state for an operator.
impl fmt::Display for DataDirScan {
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
            DirState::Fenced(_) => "superseded by a forced cluster",
            DirState::CorruptRestore(_) | DirState::Restored { .. } => {
                "restored, and in no cluster yet"
            }
            DirState::Healing => "healing",
            DirState::Member(cluster) if self.is_force_spent && self.is_former_member => {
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
fn read_joining(
    files: &impl DataDirFiles,
    member_dir: MemberDir,
) -> io::Result<Option<Vec<String>>> {
    let mark = files.read_marker(&member_dir.path(layout::JOINING))?;
    Ok(mark.map(|text| String::from_utf8_lossy(&text).lines().map(str::to_owned).collect()))
}

/// Reads the marker file that describes restored data. Returns `None` if it is missing, or is left
/// over from a server other than `identity`. The inner error is the reason why it cannot be parsed.
fn read_restored(
    files: &impl DataDirFiles,
    member_dir: MemberDir,
    identity: Option<ServerIdentity>,
) -> io::Result<Option<Result<RestoreRecord, String>>> {
    let Some(json) = files.read_marker(&member_dir.path(layout::RESTORED))? else {
        return Ok(None);
    };
    Ok(match serde_json::from_slice::<RestoreRecord>(&json) {
        Ok(copy) => identity.is_some_and(|own| own.node.0 == copy.node).then_some(Ok(copy)),
        Err(error) => Some(Err(error.to_string())),
    })
}

/// Returns the folder that has a member's data, or else one that has traces of a member, or else
/// `preferred`.
///
/// # Errors
/// When a folder cannot be listed.
pub fn find_member_dir(files: &impl DataDirFiles, preferred: MemberDir) -> io::Result<MemberDir> {
    let is_trace = |name: &str| {
        QuarantineDir::parse(name).is_some()
            || [layout::FORMER_MEMBER, layout::FORCED_BACKUP, layout::STAGED].contains(&name)
    };
    let member = files.names(MemberDir::EtcdSubdir.relative_path())?;
    let top = files.names("")?;
    let tests: [&dyn Fn(&str) -> bool; 2] = [&layout::is_data_file, &is_trace];
    let found = tests.iter().find_map(|test| {
        let candidates = [(MemberDir::EtcdSubdir, &member), (MemberDir::DataDir, &top)];
        candidates
            .into_iter()
            .find(|(_, names)| names.iter().any(|name| test(name)))
            .map(|(member_dir, _)| member_dir)
    });
    Ok(found.unwrap_or(preferred))
}

/// Returns the quarantine directories whose data the server `identity` is copying again from its
/// cluster.
///
/// Only that server may delete them, once it votes and has caught up. While the server has no
/// cluster, this returns all quarantines of corrupt or replaced data, because any of them may
/// belong to the cluster that it will join.
///
/// # Errors
/// When the member directory cannot be listed.
pub fn awaited_quarantines(
    files: &impl DataDirFiles,
    member_dir: MemberDir,
    identity: Option<ServerIdentity>,
) -> io::Result<Vec<String>> {
    let is_awaited = |name: &String| {
        let (QuarantineDir::Corrupt(successor) | QuarantineDir::Replaced(successor)) =
            QuarantineDir::parse(name)?
        else {
            return None;
        };
        let path = member_dir.path(name);
        let Some(ServerIdentity { node, cluster: Some(cluster) }) = identity else {
            return Some(path);
        };
        let is_own = successor == node
            || read_metadata(&FolderDisk(files, &path))
                .is_ok_and(|old| old.cluster == Some(Some(cluster)));
        is_own.then_some(path)
    };
    Ok(files.names(member_dir.relative_path())?.iter().filter_map(is_awaited).collect())
}

/// Returns the paths and sizes of the quarantine directories of removed or replaced servers, which
/// the operator must delete.
///
/// # Errors
/// When a folder or a file cannot be read.
pub fn quarantined(
    files: &impl DataDirFiles,
    member_dir: MemberDir,
) -> io::Result<Vec<(String, u64)>> {
    let is_left =
        |name: &&String| matches!(QuarantineDir::parse(name), Some(QuarantineDir::Left(_)));
    let measure = |name: &String| {
        let path = member_dir.path(name);
        let sizes =
            files.names(&path)?.into_iter().map(|file| files.len_bytes(&join(&path, &file)));
        let bytes = sizes.sum::<io::Result<u64>>()?;
        Ok((path, bytes))
    };
    files.names(member_dir.relative_path())?.iter().filter(is_left).map(measure).collect()
}

/// Returns the member directory and the path of a quarantine that a crash has interrupted, if any.
fn unfinished_quarantine(files: &impl DataDirFiles) -> io::Result<Option<(MemberDir, String)>> {
    for member_dir in [MemberDir::DataDir, MemberDir::EtcdSubdir] {
        for name in files
            .names(member_dir.relative_path())?
            .iter()
            .filter(|entry| QuarantineDir::parse(entry).is_some())
        {
            if files.exists(&join(&member_dir.path(name), layout::INCOMPLETE))? {
                return Ok(Some((member_dir, member_dir.path(name))));
            }
        }
    }
    Ok(None)
}

/// Returns the state of the first staging folder that exists.
fn staged(files: &impl DataDirFiles) -> io::Result<StagingProgress> {
    for member_dir in [MemberDir::DataDir, MemberDir::EtcdSubdir] {
        let dir = member_dir.path(layout::STAGED);
        if files.names(&dir)?.iter().any(|name| [layout::READY, layout::MOVING].contains(&&**name))
        {
            return Ok(StagingProgress::Complete(member_dir));
        } else if files.exists(&dir)? {
            return Ok(StagingProgress::Unfinished(member_dir));
        }
    }
    Ok(StagingProgress::Nothing)
}
