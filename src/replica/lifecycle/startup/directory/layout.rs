//! Defines the names and contents of all files in a data directory, other than those of `storage`.
//! Most are *marker files*, which record one fact for later starts.
//!
//! The *member directory* is the folder with a member's log and snapshots. A *quarantine* is a
//! folder into which the files of an earlier server were moved. A *forced recovery* makes a new
//! cluster from a single member. mökv can also *import* the data that etcd has left in the same
//! directory.
//!
//! ```text
//!  DATA_DIR
//!  +-- member/             etcd's folder, which its tools delete, copy and replace
//!  |   +-- snap/, wal/     etcd's files, the guard file that stops etcd, and the marker of an imported restore
//!  |   +-- imported        release 0.3.0 has imported the restore in this folder
//!  |   +-- removed         `MemberRemove` has removed the member
//!  |   +-- mokv/           the member directory of a member that was created with etcd's flags
//!  +-- ...                 the member directory of any other member
//!
//!  a member directory
//!  +-- identity, wal-<id>, ...    the files of `storage`
//!  +-- restored, founded, ...     marker files
//!  +-- left-<node>/, ...          quarantines: the files of earlier servers
//!  +-- mokv-incoming/             the staging folder: files that are to replace the current ones
//! ```

use bytes::BytesMut;

use super::files::join;
use crate::replica::action::BootstrappedCluster;
use crate::storage::FileName;
use crate::types::{ClusterId, Configuration, NodeId};

/// Marker file: this directory has belonged to a cluster, so its server must not bootstrap an empty
/// one. The folder with the earlier server's files is not enough as evidence, because operators
/// delete such folders to free space.
pub(in crate::replica::lifecycle::startup) const FORMER_MEMBER: &str = "former-member";
/// Marker file: the server was configured to join a cluster, and has none of its data yet. The file
/// lists the seeds, one per line.
pub(in crate::replica::lifecycle::startup) const JOINING: &str = "joining";
/// Marker file: the data is restored, and belongs to no cluster yet. The file contains a
/// [`RestoreRecord`](crate::replica::config::RestoreRecord).
pub(in crate::replica::lifecycle::startup) const RESTORED: &str = "restored";
/// Marker file: the restored server has bootstrapped or found its cluster. The file contains a
/// [`BootstrappedCluster`].
pub(in crate::replica::lifecycle::startup) const CHOSEN_CLUSTER: &str = "founded";
/// Marker file: `force-new-cluster` was executed or rejected, so later starts ignore the setting.
pub(in crate::replica::lifecycle::startup) const FORCED: &str = "forced";
/// The backup file that release 0.3.0 writes during a forced recovery. If it exists, that recovery
/// was interrupted.
pub(in crate::replica::lifecycle::startup) const FORCED_BACKUP: &str = "forced.mokv";
/// Marker file: a forced recovery has replaced this member's cluster, so the member must not start.
/// The file contains the message for the operator.
pub(in crate::replica::lifecycle::startup) const FENCED: &str = "superseded";
/// Marker file: this member has imported etcd's data. The file contains the fingerprint of etcd's
/// files, in hexadecimal.
pub(in crate::replica::lifecycle::startup) const IMPORTED: &str = "imported";
/// Marker file: the store has been within its quota, so the quota is enforced from now on.
pub(in crate::replica::lifecycle::startup) const QUOTA_ENFORCED: &str = "quota-enforced";

/// Marker file: `MemberRemove` has removed the member, so no server may start in this directory.
pub(in crate::replica::lifecycle::startup) const REMOVED_BY_API: &str = "member/removed";
/// Marker file: the restore by `etcdutl` was imported. A second restore replaces the folder and so
/// deletes this marker. That restore is thus recognized as new, even if it is of the same backup.
pub(super) const RESTORE_IMPORTED: &str = "member/snap/imported";
/// Marker file: mökv 0.3.0 has imported the snapshot that `etcdutl` restored into `member`, so it
/// must not be imported again. Later releases invalidate this marker by writing text into it.
pub(in crate::replica::lifecycle::startup) const LEGACY_RESTORE_IMPORTED: &str = "member/imported";
/// The guard file, which has the name of an etcd WAL segment but invalid contents. It stops etcd
/// from starting on a directory whose current data belongs to mökv.
pub const GUARD: &str = "member/wal/ffffffffffffffff-0000000000000000.wal";
/// The contents of the guard file: one complete WAL frame of 48 bytes that does not decode. It must
/// be complete, because etcd would repair a truncated frame and start.
pub const GUARD_TEXT: &str = "0\0\0\0\0\0\0\0This is no log of etcd: the data is in ../mokv.\n";
/// The database of etcd.
pub const DATABASE: &str = "member/snap/db";
/// The name that etcd's database gets once mökv has imported it, so that no backup script copies
/// the outdated data.
pub const OUTDATED_DATABASE: &str = "member/snap/db.outdated";
/// Where etcd's database ends up if an operator moves a restored `member` folder into place with
/// `mv`, but a server has already created `member` again.
pub(super) const MISPLACED: &str = "member/member/snap/db";

/// The staging folder, in which a restore, import or forced recovery writes the files that will
/// replace the current ones.
pub(in crate::replica::lifecycle::startup) const STAGED: &str = "mokv-incoming";
/// Marker file in the staging folder: the staged files are complete. It contains the name of the
/// quarantine directory for the old files, or is empty if they are to be deleted.
pub(in crate::replica::lifecycle::startup) const READY: &str = "ready";
/// Marker file in the staging folder: the old files are gone, and the staged files are being moved
/// into place.
pub(super) const MOVING: &str = "moving";
/// Marker file in a quarantine directory: not all files have been moved into it yet.
pub(super) const INCOMPLETE: &str = "incomplete";

/// The location of a member's files within the data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberDir {
    /// The data directory itself.
    DataDir,
    /// `member/mokv` within the data directory, where etcd's tools delete and move it together with
    /// etcd's own files.
    EtcdSubdir,
}

impl MemberDir {
    /// Returns the path of this folder, relative to the data directory.
    #[must_use]
    pub fn relative_path(self) -> &'static str {
        match self {
            MemberDir::DataDir => "",
            MemberDir::EtcdSubdir => "member/mokv",
        }
    }

    pub(in crate::replica::lifecycle::startup) fn path(self, name: &str) -> String {
        join(self.relative_path(), name)
    }
}

/// A quarantine directory, which keeps the files of an earlier server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica::lifecycle::startup) enum QuarantineDir {
    /// The server with this id was removed or replaced. Its files are deleted only by the operator,
    /// or by the same process after it has rejoined.
    Left(NodeId),
    /// The files are corrupt. The server with this id replaces them by copying the data from the
    /// other members.
    Corrupt(NodeId),
    /// The server with this id restored these files from a backup, but the new cluster began with
    /// another member's data. The server copies that data from the leader, and keeps these files
    /// until it has caught up.
    Replaced(NodeId),
}

impl QuarantineDir {
    pub(in crate::replica::lifecycle::startup) fn parse(name: &str) -> Option<QuarantineDir> {
        let node = NodeId(u64::from_str_radix(name.split_once('-')?.1, 16).ok()?);
        let kinds = [
            QuarantineDir::Left(node),
            QuarantineDir::Corrupt(node),
            QuarantineDir::Replaced(node),
        ];
        kinds.into_iter().find(|quarantine| quarantine.name() == name)
    }

    pub(in crate::replica::lifecycle::startup) fn name(self) -> String {
        match self {
            QuarantineDir::Left(node) => format!("left-{node}"),
            QuarantineDir::Corrupt(node) => format!("damaged-{node}"),
            QuarantineDir::Replaced(node) => format!("replaced-{node}"),
        }
    }
}

pub(super) fn is_storage_file(name: &str) -> bool {
    FileName::parse(name).is_some()
}

/// Returns whether a file or a folder with this name is one that mökv creates in a member
/// directory.
#[must_use]
pub fn is_own_file(name: &str) -> bool {
    let marks = [FORMER_MEMBER, RESTORED, CHOSEN_CLUSTER, FORCED, FENCED, IMPORTED, QUOTA_ENFORCED];
    is_storage_file(name)
        || QuarantineDir::parse(name).is_some()
        || marks.contains(&name)
        || [JOINING, FORCED_BACKUP, STAGED].contains(&name)
}

/// Returns whether a file with this name holds a member's state: its identity, hard state, log or a
/// snapshot.
pub(in crate::replica::lifecycle::startup) fn is_data_file(name: &str) -> bool {
    use FileName::{HardState, Identity, Segment, Snapshot};
    matches!(FileName::parse(name), Some(Identity | HardState | Segment(_) | Snapshot(_)))
}

impl BootstrappedCluster {
    pub(in crate::replica::lifecycle::startup) fn encode(&self) -> Vec<u8> {
        let first = self.initial_configuration.as_ref().map(|first| {
            let mut bytes = BytesMut::new();
            first.encode(&mut bytes);
            bytes.to_vec()
        });
        serde_json::to_vec(&(self.cluster.0, first, &self.seed)).expect("these are plain values")
    }

    pub(in crate::replica::lifecycle::startup) fn decode(
        bytes: &[u8],
    ) -> Option<BootstrappedCluster> {
        let (cluster, first, seed): (u64, Option<Vec<u8>>, _) =
            serde_json::from_slice(bytes).ok()?;
        let first = first.map(|bytes| Configuration::decode(bytes.into())).transpose().ok()?;
        (cluster != 0).then_some(BootstrappedCluster {
            cluster: ClusterId(cluster),
            initial_configuration: first,
            seed,
        })
    }
}
