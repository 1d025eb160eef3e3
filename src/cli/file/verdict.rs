//! Decides what happens to the file that a new backup or export replaces.
//!
//! A scheduled job cannot know whether its cluster has lost data, and must not stop. So it always writes the new
//! file, and looks for two signs of a loss: the new file lacks over half of the keys, and it does not continue the
//! old one. Harmless jobs show one sign often, so only both together may take more space with each run.
//!
//! | the old file | signs | for an export | for a backup |
//! |---|---|---|---|
//! | is overwritten | no doubt | at least half of its keys are left | the new one continues it |
//! | replaces `FILE.previous` | a doubt | most keys are gone, as from a queue | it has another history, as after a restore |
//! | becomes `FILE.kept-N` | and a proof | the cluster has gone back, or the prefix excludes those keys | the new one has under half as many keys |
//!
//! Keys with a lease end with their owners, so they can raise a doubt, but are no part of a proof.

/// The fate of the old file. Each text gives the user the reason.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::cli) enum Verdict {
    /// It is renamed to `FILE.kept-N`, which no command removes. That also suits a file of another kind.
    Keep(String),
    /// It replaces `FILE.previous`.
    Previous(String),
    Overwrite,
}

/// The number of keys in the old file, and how many of them the new one lacks.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::cli) struct Shortfall {
    pub(in crate::cli) missing: u64,
    pub(in crate::cli) all: u64,
}

impl Verdict {
    /// Applies the rule. `prove` may read whole files or call the cluster, so it runs only after a doubt.
    pub(in crate::cli) fn of(
        doubt: Option<String>,
        prove: impl FnOnce() -> Option<String>,
    ) -> Verdict {
        let Some(doubt) = doubt else { return Verdict::Overwrite };
        match prove() {
            Some(proof) => Verdict::Keep(format!("{doubt}; {proof}")),
            None => Verdict::Previous(doubt),
        }
    }
}

impl Shortfall {
    /// Counts one key of the old file.
    pub(in crate::cli) fn add(&mut self, is_missing: bool) {
        self.missing += u64::from(is_missing);
        self.all += 1;
    }

    /// Returns true if over half of the keys are missing.
    pub(in crate::cli) fn is_most(self) -> bool {
        2 * self.missing > self.all
    }
}
