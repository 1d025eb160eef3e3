//! Recognizes data of other programs that no start reads, although the operator probably expects it to be served.
//!
//! Bitnami's etcd has its data in `DATA_DIR/data`, and the Go program in `DATA_DIR/raft`. The server changes neither, and
//! warns at each start. It founds no empty cluster beside them, but still joins an existing one, and takes part in a restore.

use std::io::ErrorKind;

use super::files::Files;
use crate::replica::waiting::Waiting;
use crate::storage::FileName;

/// The folder of a volume in which Bitnami's image of etcd has its data directory.
const NESTED: &str = "data";
/// The log and the stable store of the Go program.
const GO_FILES: [&str; 2] = ["raft/log", "raft/stable"];

/// The data of another program in a data directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Foreign {
    /// `data/member` exists.
    NestedEtcd,
    /// A server has had `data` as its directory, as under the chart's `dataSubdirectory`.
    NestedMember,
    /// This user may not enter `data`. etcd closes its directory to others, and not every volume gets the pod's group.
    ClosedFolder,
    /// The Go program that mökv replaces has run here.
    GoProgram,
}

impl Foreign {
    /// Looks for such data. That never fails, since a member needs none of these files.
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

    /// Names the files in the data directory `dir`, for an operator.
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

    /// Returns the reason why a server in `dir` founds no empty cluster.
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
