//! Names all files of a data directory other than those of `storage`, and defines their contents.
//!
//! ```text
//!  DATA_DIR
//!  +-- member/             etcd's folder, which its tools delete, copy and replace
//!  |   +-- snap/, wal/     etcd's files, the guard, and the mark of a restore that was taken over
//!  |   +-- imported        release 0.3.0 has taken the restore in this folder over
//!  |   +-- removed         a tool has removed the member
//!  |   +-- mokv/           the home of a member that began under etcd's flags
//!  +-- ...                 the home of any other member
//!
//!  a home
//!  +-- identity, wal-<id>, ...    the files of `storage`
//!  +-- restored, founded, ...     marks
//!  +-- left-<node>/, ...          quarantines: the files of earlier servers
//!  +-- mokv-incoming/             the files of the next server
//! ```

use bytes::BytesMut;

use super::files::join;
use crate::replica::action::Founded;
use crate::storage::FileName;
use crate::types::{ClusterId, Configuration, NodeId};

/// The home has belonged to a cluster, so its server founds no other. This is no quarantine, because
/// operators delete those to free space.
pub(super) const FORMER_MEMBER: &str = "former-member";
/// The server was told to join a cluster, and has none of its data yet. The file has its seeds, one on each line.
pub(super) const JOINING: &str = "joining";
/// The data is restored, and belongs to no cluster yet: [`Restored`](crate::replica::config::Restored).
pub(super) const RESTORED: &str = "restored";
/// The restored server knows its cluster: [`Founded`].
pub(super) const FOUNDED: &str = "founded";
/// `force-new-cluster` has acted, or was refused.
pub(super) const FORCED: &str = "forced";
/// The backup with which release 0.3.0 has begun to force a cluster.
pub(super) const FORCED_BACKUP: &str = "forced.mokv";
/// A forced cluster has replaced that of this member. The file has the text for the operator.
pub(super) const SUPERSEDED: &str = "superseded";
/// The fingerprint of the files of etcd whose data this member has, in hexadecimal.
pub(super) const IMPORTED: &str = "imported";
/// The store has been within its quota, so the quota applies.
pub(super) const QUOTA_ENFORCED: &str = "quota-enforced";

/// A tool has removed the member, so no server starts.
pub(super) const EXPELLED: &str = "member/removed";
/// Tells a restore that was taken over from a second one of the same backup, which replaces this folder.
pub(super) const TAKEN_OVER: &str = "member/snap/imported";
/// The same mark of release 0.3.0. It counts only while it is empty.
pub(super) const TAKEN_OVER_EARLIER: &str = "member/imported";
/// A file with the name of a log of etcd. It makes etcd refuse a directory whose data it would not find.
pub const GUARD: &str = "member/wal/ffffffffffffffff-0000000000000000.wal";
/// One whole frame of 48 bytes that does not decode. etcd would repair a frame that is cut short.
pub const GUARD_TEXT: &str = "0\0\0\0\0\0\0\0This is no log of etcd: the data is in ../mokv.\n";
/// The database of etcd.
pub const DATABASE: &str = "member/snap/db";
/// Its name once it is outdated, so that no backup script copies it.
pub const OUTDATED_DATABASE: &str = "member/snap/db.outdated";
/// `mv` puts a restored `member` here, if a server has created `member` again.
pub(super) const MISPLACED: &str = "member/member/snap/db";

/// The folder in which the files of the next server are written.
pub(super) const STAGED: &str = "mokv-incoming";
/// In that folder: its files are complete. Names the quarantine for the old ones, or is empty.
pub(super) const READY: &str = "ready";
/// In that folder: the old files are gone.
pub(super) const MOVING: &str = "moving";
/// In a quarantine: not all files are moved into it yet.
pub(super) const INCOMPLETE: &str = "incomplete";

/// The folder that has a member's files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Home {
    /// The data directory itself.
    Top,
    /// `member/mokv` in it.
    Member,
}

impl Home {
    /// Returns the path below the data directory.
    #[must_use]
    pub fn dir(self) -> &'static str {
        match self {
            Home::Top => "",
            Home::Member => "member/mokv",
        }
    }

    pub(super) fn path(self, name: &str) -> String {
        join(self.dir(), name)
    }
}

/// A folder with the files of an earlier server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quarantine {
    /// This server was removed or replaced. Only the operator deletes its files, or the process that rejoins.
    Left(NodeId),
    /// The files are damaged, and this server copies their data from the others.
    Damaged(NodeId),
    /// This server has restored them, and copies the data of another founder instead.
    Replaced(NodeId),
}

impl Quarantine {
    pub(super) fn parse(name: &str) -> Option<Quarantine> {
        let node = NodeId(u64::from_str_radix(name.split_once('-')?.1, 16).ok()?);
        let kinds = [Quarantine::Left(node), Quarantine::Damaged(node), Quarantine::Replaced(node)];
        kinds.into_iter().find(|quarantine| quarantine.name() == name)
    }

    pub(super) fn name(self) -> String {
        match self {
            Quarantine::Left(node) => format!("left-{node}"),
            Quarantine::Damaged(node) => format!("damaged-{node}"),
            Quarantine::Replaced(node) => format!("replaced-{node}"),
        }
    }
}

pub(super) fn is_of_storage(name: &str) -> bool {
    FileName::parse(name).is_some()
}

/// Returns whether a server writes a file or a folder with this name into its home.
#[must_use]
pub fn is_own(name: &str) -> bool {
    let marks = [FORMER_MEMBER, RESTORED, FOUNDED, FORCED, SUPERSEDED, IMPORTED, QUOTA_ENFORCED];
    is_of_storage(name)
        || Quarantine::parse(name).is_some()
        || marks.contains(&name)
        || [JOINING, FORCED_BACKUP, STAGED].contains(&name)
}

/// Returns whether a server would recover a file with this name.
pub(super) fn is_data(name: &str) -> bool {
    use FileName::{HardState, Identity, Segment, Snapshot};
    matches!(FileName::parse(name), Some(Identity | HardState | Segment(_) | Snapshot(_)))
}

impl Founded {
    pub(super) fn encode(&self) -> Vec<u8> {
        let first = self.first.as_ref().map(|first| {
            let mut bytes = BytesMut::new();
            first.encode(&mut bytes);
            bytes.to_vec()
        });
        serde_json::to_vec(&(self.cluster.0, first, &self.seed)).expect("these are plain values")
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Founded> {
        let (cluster, first, seed): (u64, Option<Vec<u8>>, _) =
            serde_json::from_slice(bytes).ok()?;
        let first = first.map(|bytes| Configuration::decode(bytes.into())).transpose().ok()?;
        (cluster != 0).then_some(Founded { cluster: ClusterId(cluster), first, seed })
    }
}
