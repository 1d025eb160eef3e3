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
    /// The compacted revision when the check began. If the store is compacted further meanwhile,
    /// the watch may need another check.
    compacted: Revision,
    /// The first key that was not visited, if the check has paused.
    next: Option<Box<[u8]>>,
    /// A matching put at exactly the start revision, which can still be delivered.
    put: Option<Version>,
}

/// The result of checking whether a watch can start at a compacted revision.
#[derive(Debug, PartialEq, Eq)]
pub enum ResumeOutcome {
    /// The watch may have missed an event, and must be cancelled as compacted.
    Missed,
    /// The watch has missed nothing, and continues at revision `next`.
    At {
        /// The first revision that the check has not covered.
        next: Revision,
        /// A put at the watch's start revision, which must be sent first. etcd's Go client resumes
        /// a watch that has had no events at the revision at which it was created, and that
        /// revision may be a put of the watched key.
        put: Option<Version>,
    },
}

impl Store {
    /// Begins to check whether a watch can start at the compacted revision `start`. Returns `None`
    /// if it cannot, because a client requested that compaction, or the deletes since `start` are
    /// unknown.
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

    /// Returns whether the stored versions in the watched range show no missed event, or `None` if
    /// the check paused.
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

    /// Returns whether a key has no version between the watch's start and the compacted revision.
    /// One put at exactly the start is allowed if it can still be delivered, and is saved in
    /// `check`.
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
