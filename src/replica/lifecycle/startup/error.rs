//! Defines the errors that prevent a server from starting, each with its remedy.
//!
//! A *forced recovery* makes a new cluster from a single member. The members of the old cluster are
//! then *fenced*: they must not start again. An etcd is *frozen* once `mokv migrate freeze` has
//! stopped its writes. To *salvage* is to save the intact parts of corrupt files as a backup.

use std::{fmt, io};

use super::directory::layout::MemberDir;
use super::rebuild::RebuildError;
use crate::replica::failure::FENCED_REMEDY;
use crate::storage::RecoveryError;

/// The reason why a server does not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartError {
    /// The description of the problem.
    pub cause: String,
    /// The instructions for the operator, unless `cause` already contains them.
    pub fix: Option<String>,
    /// The kind of action that fixes the problem, for code that reacts to the error.
    pub remedy: StartRemedy,
}

/// The action that an operator must take before a server can start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartRemedy {
    /// Repair the disk or free space on it, and start again.
    Retry,
    /// Run the release that wrote the files.
    Upgrade,
    /// The directory has etcd's files. Freeze that etcd, or restore a snapshot of it.
    Import,
    /// The directory has two conflicting sets of files. Move one of them away.
    KeepOne,
    /// Restore the backup again, in an empty directory.
    RestoreAgain,
    /// Add the member again, and empty its directory.
    Rejoin,
    /// A forced recovery has replaced the member's cluster. Either add the member again with an
    /// empty directory, or stop the new cluster and run `mokv resume`.
    RejoinOrResume,
    /// Just start again. The rejected `force-new-cluster` is recorded, and the next start ignores
    /// it.
    RestartWithoutForce,
    /// If the other members are serving, empty the directory. Otherwise salvage the data in this
    /// folder, and restore the result.
    Salvage(String),
}

impl StartError {
    fn new(cause: impl Into<String>, fix: impl Into<String>, remedy: StartRemedy) -> StartError {
        StartError { cause: cause.into(), fix: Some(fix.into()), remedy }
    }

    pub(super) fn two_members(dir: &str) -> StartError {
        let inner = MemberDir::EtcdSubdir.relative_path();
        StartError::new(
            format!("both {dir} and {dir}/{inner} have the data of a member"),
            "move `member` out of it, or all but `member`",
            StartRemedy::KeepOne,
        )
    }

    pub(super) fn ambiguous_restore(dir: &str) -> StartError {
        StartError::new(
            format!(
                "cannot tell whether the restore in {dir}/member should replace the data in {dir}"
            ),
            "to keep the data, move `member` out of it; to use the restore, move all but `member` out of it",
            StartRemedy::KeepOne,
        )
    }

    pub(super) fn misplaced(dir: &str) -> StartError {
        StartError::new(
            format!("{dir}/member/member has the files of etcd, one folder too deep"),
            "to use that restore, put it in the place of `member`; otherwise move it away",
            StartRemedy::KeepOne,
        )
    }

    pub(super) fn used_by_both(dir: &str, member_dir: MemberDir) -> StartError {
        let (of_mokv, of_etcd) = match member_dir {
            MemberDir::DataDir => ("all but `member`", "`member`"),
            MemberDir::EtcdSubdir => ("`member/mokv`", "`member/snap` and `member/wal`"),
        };
        let fix = format!(
            "to keep those writes, move {of_mokv} out of it and import again; to keep the data of \
             mokv, move {of_etcd} out of it"
        );
        StartError::new(
            format!("etcd has written to {dir} since the import"),
            fix,
            StartRemedy::KeepOne,
        )
    }

    pub(super) fn used_by_etcd(dir: &str) -> StartError {
        StartError::new(
            format!("{dir} has etcd's data, which is not frozen"),
            "start etcd, run `mokv migrate freeze`, and then start mokv on every member; one that \
             missed the freeze joins once the others serve. Or run `etcdutl snapshot restore` for \
             every member, each with all members in --initial-cluster; see docs/migrate.md",
            StartRemedy::Import,
        )
    }

    pub(super) fn no_space(dir: &str, missing_bytes: u64) -> StartError {
        let mib = missing_bytes.div_ceil(1 << 20);
        StartError::new(
            format!("the migration needs {mib} MiB more free space in {dir}"),
            "make room and start again; etcd can still start on this directory",
            StartRemedy::Retry,
        )
    }

    pub(super) fn removed_by_api(dir: &str) -> StartError {
        StartError::new(
            "the member has been permanently removed from the cluster",
            format!("to return, run `etcdctl member add` and empty {dir}"),
            StartRemedy::Rejoin,
        )
    }

    pub(super) fn fenced(text: &str) -> StartError {
        // `text` explains that a forced recovery has replaced this member's cluster. It comes from
        // a marker file, which is empty if the disk was full when it was written. Show the general
        // advice in that case.
        let cause = if text.is_empty() { FENCED_REMEDY } else { text };
        StartError { cause: cause.to_owned(), fix: None, remedy: StartRemedy::RejoinOrResume }
    }

    pub(super) fn corrupt_restore(what: &str, cause: impl fmt::Display) -> StartError {
        StartError::new(
            format!("{what} is damaged: {cause}"),
            "restore the backup again, in an empty directory",
            StartRemedy::RestoreAgain,
        )
    }

    pub(super) fn unreadable_restore(dir: &str, cause: impl fmt::Display) -> StartError {
        let cause = format!("{dir}/member/snap/db: {cause}");
        StartError { cause, fix: None, remedy: StartRemedy::RestoreAgain }
    }

    pub(super) fn still_healing(dir: &str, quarantines: &[String]) -> StartError {
        let quarantine = quarantines.first().cloned().unwrap_or_default();
        let path = quoted(&format!("{dir}/{quarantine}"));
        StartError::new(
            format!(
                "force-new-cluster: this member has not finished healing, and {path} may be the last \
                 copy of the data"
            ),
            format!(
                "force another member, or salvage: `mokv snapshot save FILE --salvage --data-dir \
                 {path}`, the same with --data-dir {}, and restore the one with the higher revision \
                 in an empty directory",
                quoted(dir)
            ),
            StartRemedy::Salvage(quarantine),
        )
    }

    pub(super) fn force_not_needed(name: &str, finding: &str) -> StartError {
        let cause = format!("force-new-cluster: the member {name:?} {finding}");
        StartError::new(
            cause,
            "remove the setting, or stop the other members",
            StartRemedy::RestartWithoutForce,
        )
    }

    pub(super) fn fenced_by_peer(name: &str, finding: &str) -> StartError {
        let StartError { cause, .. } = StartError::force_not_needed(name, finding);
        StartError::fenced(&format!("{cause}. {FENCED_REMEDY}"))
    }

    /// Turns this error into one that keeps the member from starting until `mokv resume`. It is
    /// used for a directory at a new address, which may be a copy and could evict the original
    /// member if it ran.
    pub(super) fn into_fenced_copy(self) -> StartError {
        let fix = "This directory may be a copy; if the member has moved here, run `mokv resume`";
        StartError::fenced(&format!("{}. {fix}", self.cause))
    }

    pub(super) fn nothing_to_force() -> StartError {
        StartError::new(
            "force-new-cluster: this server has received none of its cluster's data",
            "remove the setting, and force a member that has the data, or restore a backup",
            StartRemedy::RestartWithoutForce,
        )
    }

    pub(super) fn failed(cause: impl fmt::Display) -> StartError {
        StartError { cause: cause.to_string(), fix: None, remedy: StartRemedy::Retry }
    }

    /// Returns the error for corruption that the server found while it was running.
    pub(super) fn corrupt(finding: &str, member_dir: MemberDir) -> StartError {
        StartError {
            remedy: StartRemedy::Salvage(member_dir.relative_path().to_owned()),
            ..StartError::failed(finding)
        }
    }

    pub(super) fn from_rebuild_error(error: &RebuildError, member_dir: MemberDir) -> StartError {
        match error {
            RebuildError::Recovery(error) => StartError::from_recovery_error(error, member_dir),
            RebuildError::Command(_) | RebuildError::Format(_) | RebuildError::NoCluster => {
                StartError::failed(error)
            }
        }
    }

    /// Returns the error for files in `member_dir` that cannot be recovered, with the remedy that
    /// suits the cause.
    pub(super) fn from_recovery_error(error: &RecoveryError, member_dir: MemberDir) -> StartError {
        let remedy = match error {
            RecoveryError::Version { .. } | RecoveryError::Format { .. } => StartRemedy::Upgrade,
            RecoveryError::Foreign { .. } => {
                StartRemedy::Salvage(member_dir.relative_path().to_owned())
            }
            _ if error.is_corruption() => {
                StartRemedy::Salvage(member_dir.relative_path().to_owned())
            }
            _ => StartRemedy::Retry,
        };
        StartError { remedy, ..StartError::failed(error) }
    }
}

impl From<io::Error> for StartError {
    fn from(error: io::Error) -> StartError {
        StartError::failed(format!("cannot open the data directory: {error}"))
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)?;
        if let Some(fix) = &self.fix {
            write!(f, "; {fix}")?;
        }
        Ok(())
    }
}

fn quoted(word: &str) -> String {
    shlex::try_quote(word).map_or_else(|_| word.into(), String::from)
}
