//! Defines the errors that prevent a server from starting, each with its remedy.

use std::{fmt, io};

use super::layout::Home;
use super::rebuilt::RebuildError;
use crate::replica::failure::SUPERSEDED_REMEDY;
use crate::storage::RecoveryError;

/// The reason why a server does not start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The description of the problem.
    pub cause: String,
    /// The instructions for the operator, unless `cause` already contains them.
    pub fix: Option<String>,
    /// The kind of action that fixes the problem, for code that reacts to the error.
    pub remedy: Remedy,
}

/// The action that an operator must take before a server can start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Remedy {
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
    /// The member is fenced. Either add it again with an empty directory, or stop the cluster that replaced its own and run `mokv resume`.
    RejoinOrResume,
    /// Just start again. The rejected `force-new-cluster` is recorded, and the next start ignores it.
    Unforce,
    /// If the other members are serving, empty the directory. Otherwise salvage the data in this folder, and restore the result.
    Salvage(String),
}

impl Refusal {
    fn new(cause: impl Into<String>, fix: impl Into<String>, remedy: Remedy) -> Refusal {
        Refusal { cause: cause.into(), fix: Some(fix.into()), remedy }
    }

    pub(super) fn two_members(dir: &str) -> Refusal {
        let inner = Home::Member.dir();
        Refusal::new(
            format!("both {dir} and {dir}/{inner} have the data of a member"),
            "move `member` out of it, or all but `member`",
            Remedy::KeepOne,
        )
    }

    pub(super) fn ambiguous_restore(dir: &str) -> Refusal {
        Refusal::new(
            format!(
                "cannot tell whether the restore in {dir}/member should replace the data in {dir}"
            ),
            "to keep the data, move `member` out of it; to use the restore, move all but `member` out of it",
            Remedy::KeepOne,
        )
    }

    pub(super) fn misplaced(dir: &str) -> Refusal {
        Refusal::new(
            format!("{dir}/member/member has the files of etcd, one folder too deep"),
            "to use that restore, put it in the place of `member`; otherwise move it away",
            Remedy::KeepOne,
        )
    }

    pub(super) fn used_by_both(dir: &str, home: Home) -> Refusal {
        let (of_mokv, of_etcd) = match home {
            Home::Top => ("all but `member`", "`member`"),
            Home::Member => ("`member/mokv`", "`member/snap` and `member/wal`"),
        };
        let fix = format!(
            "to keep those writes, move {of_mokv} out of it and import again; to keep the data of \
             mokv, move {of_etcd} out of it"
        );
        Refusal::new(format!("etcd has written to {dir} since the import"), fix, Remedy::KeepOne)
    }

    pub(super) fn used_by_etcd(dir: &str) -> Refusal {
        Refusal::new(
            format!("{dir} has etcd's data, which is not frozen"),
            "start etcd, run `mokv migrate freeze`, and then start mokv on every member; one that \
             missed the freeze joins once the others serve. Or run `etcdutl snapshot restore` for \
             every member, each with all members in --initial-cluster; see docs/migrate.md",
            Remedy::Import,
        )
    }

    pub(super) fn no_room(dir: &str, missing_bytes: u64) -> Refusal {
        let mib = missing_bytes.div_ceil(1 << 20);
        Refusal::new(
            format!("the migration needs {mib} MiB more free space in {dir}"),
            "make room and start again; etcd can still start on this directory",
            Remedy::Retry,
        )
    }

    pub(super) fn expelled(dir: &str) -> Refusal {
        Refusal::new(
            "the member has been permanently removed from the cluster",
            format!("to return, run `etcdctl member add` and empty {dir}"),
            Remedy::Rejoin,
        )
    }

    pub(super) fn superseded(text: &str) -> Refusal {
        // The marker file is empty if the disk was full when it was written, so fall back to the general advice.
        let cause = if text.is_empty() { SUPERSEDED_REMEDY } else { text };
        Refusal { cause: cause.to_owned(), fix: None, remedy: Remedy::RejoinOrResume }
    }

    pub(super) fn damaged_restore(what: &str, cause: impl fmt::Display) -> Refusal {
        Refusal::new(
            format!("{what} is damaged: {cause}"),
            "restore the backup again, in an empty directory",
            Remedy::RestoreAgain,
        )
    }

    pub(super) fn unreadable_restore(dir: &str, cause: impl fmt::Display) -> Refusal {
        let cause = format!("{dir}/member/snap/db: {cause}");
        Refusal { cause, fix: None, remedy: Remedy::RestoreAgain }
    }

    pub(super) fn still_healing(dir: &str, quarantines: &[String]) -> Refusal {
        let quarantine = quarantines.first().cloned().unwrap_or_default();
        let path = quoted(&format!("{dir}/{quarantine}"));
        Refusal::new(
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
            Remedy::Salvage(quarantine),
        )
    }

    pub(super) fn needless(name: &str, finding: &str) -> Refusal {
        let cause = format!("force-new-cluster: the member {name:?} {finding}");
        Refusal::new(cause, "remove the setting, or stop the other members", Remedy::Unforce)
    }

    pub(super) fn outranked(name: &str, finding: &str) -> Refusal {
        let Refusal { cause, .. } = Refusal::needless(name, finding);
        Refusal::superseded(&format!("{cause}. {SUPERSEDED_REMEDY}"))
    }

    /// Turns this error into one that fences the member. It is used for a directory at a new address, which may be a copy and could evict the original member if it ran.
    pub(super) fn of_copy(self) -> Refusal {
        let fix = "This directory may be a copy; if the member has moved here, run `mokv resume`";
        Refusal::superseded(&format!("{}. {fix}", self.cause))
    }

    pub(super) fn nothing_to_force() -> Refusal {
        Refusal::new(
            "force-new-cluster: this server has received none of its cluster's data",
            "remove the setting, and force a member that has the data, or restore a backup",
            Remedy::Unforce,
        )
    }

    pub(super) fn failed(cause: impl fmt::Display) -> Refusal {
        Refusal { cause: cause.to_string(), fix: None, remedy: Remedy::Retry }
    }

    /// Returns the error for corruption that the server found while it was running.
    pub(super) fn damaged(finding: &str, home: Home) -> Refusal {
        Refusal { remedy: Remedy::Salvage(home.dir().to_owned()), ..Refusal::failed(finding) }
    }

    pub(super) fn not_rebuilt(error: &RebuildError, home: Home) -> Refusal {
        match error {
            RebuildError::Recovery(error) => Refusal::unrecovered(error, home),
            RebuildError::Command(_) | RebuildError::Format(_) | RebuildError::NoCluster => {
                Refusal::failed(error)
            }
        }
    }

    /// Returns the error for files in `home` that cannot be recovered, with the remedy that suits the cause.
    pub(super) fn unrecovered(error: &RecoveryError, home: Home) -> Refusal {
        let remedy = match error {
            RecoveryError::Version { .. } | RecoveryError::Format { .. } => Remedy::Upgrade,
            RecoveryError::Foreign { .. } => Remedy::Salvage(home.dir().to_owned()),
            _ if error.is_damage() => Remedy::Salvage(home.dir().to_owned()),
            _ => Remedy::Retry,
        };
        Refusal { remedy, ..Refusal::failed(error) }
    }
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Refusal {
        Refusal::failed(format!("cannot open the data directory: {error}"))
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.cause)?;
        self.fix.iter().try_for_each(|fix| write!(f, "; {fix}"))
    }
}

fn quoted(word: &str) -> String {
    shlex::try_quote(word).map_or_else(|_| word.into(), String::from)
}
