//! Decides what happens to the file that a new backup or export replaces.
//!
//! A scheduled job may run against a cluster that has lost data, and would then overwrite the last
//! good file. It must not stop on a suspicion either. So it always writes the new file, and looks
//! for two signs of a loss: the new file lacks over half of the keys, and its history does not
//! continue that of the old file.
//!
//! Healthy clusters often show one sign. So one sign is only a *suspicion*, which renames the old
//! file to the single `FILE.previous`. Both signs together are a *proof*, which keeps the old file
//! for good as `FILE.kept-N`, and so takes more space with each run.
//!
//! | | a suspicion | what turns it into a proof |
//! |---|---|---|
//! | export | Most keys of the old file are gone, as happens in a queue. | The cluster was rolled back, or the export's prefix excludes those keys. |
//! | backup | The new file does not continue the old one's history, as after a restore. | The new file has under half as many keys. |
//!
//! Without a suspicion, the old file is overwritten. Keys with a lease disappear when their clients
//! stop, so they count towards a suspicion, but not towards a proof.

/// What to do with the existing file at the path of a new backup or export. If the cluster may have
/// lost data, that file may be the last good copy, so it is renamed instead of overwritten. The
/// string in a variant is the reason, for the warning to the user.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::cli) enum OldFileDecision {
    /// Rename the old file to `FILE.kept-N`, which no command removes. Used if a data loss is
    /// proven, and if the old file is unreadable or of another kind, such as a backup that an
    /// export would overwrite.
    Keep(String),
    /// Rename the old file to `FILE.previous`, which replaces any earlier file of that name. Used
    /// if a data loss is only suspected, so that repeated false alarms do not fill the disk.
    Previous(String),
    Overwrite,
}

/// The number of keys in the previous backup or export, and how many of them the new one lacks. A
/// large share suggests that the cluster has lost data.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::cli) struct MissingKeys {
    pub(in crate::cli) missing: u64,
    pub(in crate::cli) total: u64,
}

impl OldFileDecision {
    /// Decides whether a new backup or export may overwrite the old file. `suspicion` describes a
    /// sign that the cluster has lost data, such as most keys missing. Without one, the old file is
    /// overwritten.
    ///
    /// With one, the old file is kept for good if `prove` returns further evidence, and as
    /// `FILE.previous` otherwise. `prove` may read whole files or call the cluster, so it runs only
    /// in this case.
    pub(in crate::cli) fn decide(
        suspicion: Option<String>,
        prove: impl FnOnce() -> Option<String>,
    ) -> OldFileDecision {
        let Some(suspicion) = suspicion else { return OldFileDecision::Overwrite };
        match prove() {
            Some(proof) => OldFileDecision::Keep(format!("{suspicion}; {proof}")),
            None => OldFileDecision::Previous(suspicion),
        }
    }
}

impl MissingKeys {
    /// Counts one key of the old file.
    pub(in crate::cli) fn add(&mut self, is_missing: bool) {
        self.missing += u64::from(is_missing);
        self.total += 1;
    }

    /// Returns true if the new file lacks over half of the old file's keys, which counts as a sign
    /// of data loss.
    pub(in crate::cli) fn is_most(self) -> bool {
        2 * self.missing > self.total
    }
}
