//! Detects data of other programs in the data directory. The server does not read that data, although the operator probably expects it to be served.
//!
//! Bitnami's etcd keeps its data in `DATA_DIR/data`, and the Go program that mökv replaces keeps its data in `DATA_DIR/raft`. The server changes neither, and warns at each start. It does not bootstrap an empty cluster in such a directory, but still joins an existing cluster, and takes part in a restore.

use std::io::ErrorKind;

use super::files::Files;
use crate::replica::waiting::Waiting;
use crate::storage::FileName;

/// The folder within a volume that Bitnami's etcd image uses as its data directory.
const NESTED: &str = "data";
/// The Raft log and the stable store of the Go program that mökv replaces.
const GO_FILES: [&str; 2] = ["raft/log", "raft/stable"];

/// The data of another program in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Foreign {
    /// `data/member` exists, so etcd has used `data` as its data directory.
    NestedEtcd,
    /// A mökv server has used `data` as its data directory, as with the Helm chart's `dataSubdirectory`.
    NestedMember,
    /// This user may not enter `data`, so it may belong to etcd. etcd makes its directory private, and Kubernetes does not give every volume the pod's group.
    ClosedFolder,
    /// The Go program that mökv replaces has run here.
    GoProgram,
}

impl Foreign {
    /// Looks for data of another program. I/O errors are ignored, because a member needs none of these files.
    pub fn find(files: &impl Files) -> Option<Foreign> {
        let exists = |path: &str| files.len_bytes(path).is_ok();
        match files.len_bytes(&format!("{NESTED}/member")) {
            Ok(_) => Some(Foreign::NestedEtcd),
            Err(error) if error.kind() == ErrorKind::PermissionDenied && exists(NESTED) => {
                Some(Foreign::ClosedFolder)
            }
            Err(_) if exists(&format!("{NESTED}/{}", FileName::Identity)) => {
                Some(Foreign::NestedMember)
            }
            Err(_) => GO_FILES.into_iter().any(exists).then_some(Foreign::GoProgram),
        }
    }

    /// Describes, for an operator, what was found in the data directory `dir`.
    #[must_use]
    pub fn describe(self, dir: &str) -> String {
        let dir = dir.trim_end_matches('/');
        match self {
            Foreign::NestedEtcd => {
                format!("{dir}/{NESTED} is a data directory of etcd, as on Bitnami's volumes")
            }
            Foreign::NestedMember => format!("{dir}/{NESTED} is the data directory of a server"),
            Foreign::ClosedFolder => format!(
                "{dir}/{NESTED} is closed to this user, and may be a data directory of etcd, as on Bitnami's volumes"
            ),
            Foreign::GoProgram => format!("{dir}/raft has the files of the Go program"),
        }
    }

    /// Returns the reason why a server in `dir` must not bootstrap an empty cluster.
    ///
    /// The clients of the other program would take that cluster for theirs, and find their keys gone.
    pub(super) fn bootstrap_ban(self, dir: &str) -> Waiting {
        match self {
            Foreign::GoProgram => Waiting::BesideGoProgram(self.describe(dir)),
            Foreign::NestedEtcd | Foreign::NestedMember | Foreign::ClosedFolder => {
                Waiting::BesideEtcd(self.describe(dir))
            }
        }
    }
}
