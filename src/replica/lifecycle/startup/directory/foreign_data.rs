//! Detects data of other programs in the data directory. The server does not read that data,
//! although the operator probably expects it to be served.
//!
//! Bitnami's etcd keeps its data in `DATA_DIR/data`, and the Go program that mökv replaces keeps
//! its data in `DATA_DIR/raft`. The server changes neither, and warns at each start. It does not
//! bootstrap an empty cluster in such a directory, but still joins an existing cluster, and takes
//! part in a restore.

use std::io::ErrorKind;

use super::files::DataDirFiles;
use crate::replica::wait_reason::ClusterWaitReason;
use crate::storage::FileName;

/// The folder within a volume that Bitnami's etcd image uses as its data directory.
const NESTED: &str = "data";
/// The Raft log and the stable store of the Go program that mökv replaces.
const GO_FILES: [&str; 2] = ["raft/log", "raft/stable"];

/// The data of another program in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForeignData {
    /// `data/member` exists, so etcd has used `data` as its data directory.
    NestedEtcd,
    /// A mökv server has used `data` as its data directory, as with the Helm chart's
    /// `dataSubdirectory`.
    NestedMember,
    /// This user may not enter `data`, so it may belong to etcd. etcd makes its directory private,
    /// and Kubernetes does not give every volume the pod's group.
    UnreadableFolder,
    /// The Go program that mökv replaces has run here.
    GoProgram,
}

impl ForeignData {
    /// Looks for data of another program. I/O errors are ignored, because a member needs none of
    /// these files.
    pub fn find(files: &impl DataDirFiles) -> Option<ForeignData> {
        let exists = |path: &str| files.len_bytes(path).is_ok();
        match files.len_bytes(&format!("{NESTED}/member")) {
            Ok(_) => Some(ForeignData::NestedEtcd),
            Err(error) if error.kind() == ErrorKind::PermissionDenied && exists(NESTED) => {
                Some(ForeignData::UnreadableFolder)
            }
            Err(_) if exists(&format!("{NESTED}/{}", FileName::Identity)) => {
                Some(ForeignData::NestedMember)
            }
            Err(_) => GO_FILES.into_iter().any(exists).then_some(ForeignData::GoProgram),
        }
    }

    /// Describes, for an operator, what was found in the data directory `dir`.
    #[must_use]
    pub fn describe(self, dir: &str) -> String {
        let dir = dir.trim_end_matches('/');
        match self {
            ForeignData::NestedEtcd => {
                format!("{dir}/{NESTED} is a data directory of etcd, as on Bitnami's volumes")
            }
            ForeignData::NestedMember => {
                format!("{dir}/{NESTED} is the data directory of a server")
            }
            ForeignData::UnreadableFolder => format!(
                "{dir}/{NESTED} is closed to this user, and may be a data directory of etcd, as on Bitnami's volumes"
            ),
            ForeignData::GoProgram => format!("{dir}/raft has the files of the Go program"),
        }
    }

    /// Returns the reason why a server in `dir` must not bootstrap an empty cluster.
    ///
    /// The clients of the other program would take that cluster for theirs, and find their keys
    /// gone.
    pub(in crate::replica::lifecycle::startup) fn bootstrap_ban(
        self,
        dir: &str,
    ) -> ClusterWaitReason {
        match self {
            ForeignData::GoProgram => ClusterWaitReason::BesideGoProgram(self.describe(dir)),
            ForeignData::NestedEtcd | ForeignData::NestedMember | ForeignData::UnreadableFolder => {
                ClusterWaitReason::BesideEtcd(self.describe(dir))
            }
        }
    }
}
