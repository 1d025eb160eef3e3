//! Lets a watch start below the compacted revision, if it has missed nothing.
//!
//! etcd does not compact by default, so many programs never list their keys again after a cancelled watch. The leader's
//! own compaction must not stop those whose keys were quiet.
//!
//! A change between the start and the compacted revision leaves a trace. A put is still the key's version at that
//! revision, unless a later change has replaced it. A delete is in the store until it is trimmed, and in the summary
//! afterwards (`deletes`). So the check reads the keys first, and the summary last.

use super::events::{Allowance, Filter};
use super::range::upper_bound;
use super::{Store, Version};
use crate::types::Revision;

/// The check of a watch that starts below the kept events.
#[derive(Debug)]
pub struct Resumption {
    start: Revision,
    /// The compacted revision at its beginning. If that rises, the watch may need another check.
    compacted: Revision,
    /// The first key that was not visited, after a pause.
    next: Option<Box<[u8]>>,
    put: Option<Version>,
}

/// The verdict on such a watch.
#[derive(Debug, PartialEq, Eq)]
pub enum Resumed {
    /// It may have missed an event.
    Missed,
    /// It continues at revision `next`.
    At {
        /// The first revision that the check has not covered.
        next: Revision,
        /// Its only earlier event, which has the revision of its start. etcd's Go client resumes a watch without
        /// events at the revision of its creation, which may be a put of its own key.
        put: Option<Version>,
    },
}

impl Store {
    /// Begins to check a watch from a compacted revision. Returns `None` if a client has asked for that compaction, or
    /// the deletes since `start` are unknown.
    #[must_use]
    pub fn resumption(&self, start: Revision) -> Option<Resumption> {
        let compacted = self.compacted();
        let is_covered = (self.deletes.floor..=compacted).contains(&start);
        is_covered.then_some(Resumption { start, compacted, next: None, put: None })
    }

    /// Continues a check as far as the allowance goes. Returns the verdict at its end.
    pub fn resume_on(
        &self,
        check: &mut Resumption,
        filter: &Filter,
        allowance: &mut Allowance,
    ) -> Option<Resumed> {
        let began = self.work();
        let verdict =
            self.check_keys(check, filter, self.work.after(allowance.visits)).map(|is_quiet| {
                if is_quiet
                    && !self.deletes.may_have(
                        &filter.key,
                        &filter.range_end,
                        check.start,
                        &self.work,
                    )
                {
                    Resumed::At { next: check.compacted.next(), put: check.put.take() }
                } else {
                    Resumed::Missed
                }
            });
        allowance.spend((self.work() - began) as usize, 0);
        verdict
    }

    /// Returns whether the keys show no missed event, or `None` at a pause.
    fn check_keys(&self, check: &mut Resumption, filter: &Filter, until: u64) -> Option<bool> {
        if filter.range_end.is_empty() {
            return Some(
                self.newest.get(&filter.key).is_none_or(|it| self.is_quiet(it, check, filter)),
            );
        }

        let next = check.next.take();
        let first = next.as_deref().unwrap_or(&filter.key);
        let end = upper_bound(&filter.range_end);
        let mut is_quiet = true;
        let paused = self.work.walk(
            self.order().range_changed_from(first, end, check.start),
            until,
            |newest| {
                is_quiet = self.is_quiet(newest, check, filter);
                is_quiet
            },
        );
        check.next = paused.map(|newest| newest.key().into());
        check.next.is_none().then_some(is_quiet)
    }

    /// Returns whether the compacted versions of a key show no event of the watch, or only one that it can be sent.
    fn is_quiet(&self, newest: &Version, check: &mut Resumption, filter: &Filter) -> bool {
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
