//! Lets a watch start below the compacted revision, if it provably missed no event.
//!
//! etcd does not compact by default, so many programs cannot recover from a watch that is cancelled
//! as compacted. The leader here compacts automatically, and that must not break the watches whose
//! keys did not change.
//!
//! Every change between the watch's start and the compacted revision leaves evidence. A put is
//! still the key's version at the compacted revision, unless a later change has replaced it. A
//! delete stays among the keys as a *tombstone*, a version without a value, until the store frees
//! it. It then moves to the *summary of deletes* (`delete_summary.rs`), a short list of key ranges
//! that cover the freed deletes.
//!
//! The check runs in steps, and the store may free a tombstone between two of them. The check
//! therefore reads the keys first and the summary last, so that it finds each delete in one of the
//! two.

use super::range::upper_bound;
use super::watch_events::{EventFilter, WorkBudget};
use crate::store::{Store, Version};
use crate::types::Revision;

/// An incremental check that a watch starting at a compacted revision has missed no event.
#[derive(Debug)]
pub struct ResumeCheck {
    start: Revision,
    /// The store's compacted revision when the search for missed events began. The result is valid
    /// only up to this revision, so after a further compaction the watch may need another search.
    compacted: Revision,
    /// The key of the watched range at which the search for missed events continues, if it has run
    /// out of work budget.
    next: Option<Box<[u8]>>,
    /// A put of a watched key at exactly the watch's start revision. It does not count as missed,
    /// because its version is still stored and can be sent to the client.
    put: Option<Version>,
}

/// The result of checking whether a watch can start at a compacted revision.
#[derive(Debug, PartialEq, Eq)]
pub enum ResumeOutcome {
    /// The watch may have missed an event, and must be cancelled as compacted.
    Missed,
    /// No watched key changed in the compacted revisions that the watch skips, so the watch
    /// continues at revision `next`.
    At {
        /// The revision after the compacted ones that were searched for missed events.
        next: Revision,
        /// A put at the watch's start revision, which must be sent first. etcd's Go client resumes
        /// a watch that has had no events at the revision at which it was created, and that
        /// revision may be a put of the watched key.
        put: Option<Version>,
    },
}

impl Store {
    /// Begins to check whether a watch from revision `start`, which is already compacted, would
    /// miss any event. Returns `None` if that cannot be determined, because the store no longer
    /// knows which keys were deleted since `start`. That is so after a compaction that a client
    /// requested, for example.
    #[must_use]
    pub fn begin_resume_check(&self, start: Revision) -> Option<ResumeCheck> {
        let compacted = self.compacted();
        let is_covered = (self.delete_summary.floor..=compacted).contains(&start);
        is_covered.then_some(ResumeCheck { start, compacted, next: None, put: None })
    }

    /// Continues the check until the budget is used up. Returns the outcome once the check is
    /// complete.
    pub fn advance_resume_check(
        &self,
        check: &mut ResumeCheck,
        filter: &EventFilter,
        budget: &mut WorkBudget,
    ) -> Option<ResumeOutcome> {
        let work_before = self.work();
        let pause_at = self.work.after(budget.visits);
        let outcome = self.check_keys(check, filter, pause_at).map(|keys_are_unchanged| {
            let summary = &self.delete_summary;
            let may_have_missed = !keys_are_unchanged
                || summary.may_have_delete(&filter.key, &filter.range_end, check.start, &self.work);
            if may_have_missed {
                ResumeOutcome::Missed
            } else {
                ResumeOutcome::At { next: check.compacted.next(), put: check.put.take() }
            }
        });
        budget.spend((self.work() - work_before) as usize, 0);
        outcome
    }

    /// Returns whether the stored versions of the watched keys show no change that the watch would
    /// miss between its start and the compacted revision. Returns `None` if the store's work
    /// counter reached `pause_at` first; the caller then yields and calls again.
    fn check_keys(
        &self,
        check: &mut ResumeCheck,
        filter: &EventFilter,
        pause_at: u64,
    ) -> Option<bool> {
        if filter.range_end.is_empty() {
            return Some(
                self.newest
                    .get(&filter.key)
                    .is_none_or(|newest| self.missed_nothing(newest, check, filter)),
            );
        }

        let next = check.next.take();
        let first = next.as_deref().unwrap_or(&filter.key);
        let end = upper_bound(&filter.range_end);
        let mut missed_nothing = true;
        let paused = self.work.walk(
            self.sorted_index().range_changed_since(first, end, check.start),
            pause_at,
            |newest| {
                missed_nothing = self.missed_nothing(newest, check, filter);
                missed_nothing
            },
        );
        check.next = paused.map(|newest| newest.key().into());
        check.next.is_none().then_some(missed_nothing)
    }

    /// Returns whether the watch misses no change of the key of `newest`, because the key has no
    /// version between the watch's start and the compacted revision. One put at exactly the start
    /// is allowed if it can still be sent to the client, and is saved in `check` for that.
    fn missed_nothing(
        &self,
        newest: &Version,
        check: &mut ResumeCheck,
        filter: &EventFilter,
    ) -> bool {
        let versions = self.versions_from(newest, check.start);
        let mut compacted = versions.take_while(|version| version.revision() <= self.compacted());
        compacted.all(|version| {
            let can_be_sent = version.revision() == check.start
                && filter.matches(version)
                && !version.is_deleted();
            can_be_sent
                && filter.previous_after.is_none()
                && check.put.replace(version.clone()).is_none()
        })
    }
}
