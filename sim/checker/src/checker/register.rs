//! Searches for a linearization of one register's operations, using Wing & Gong's algorithm with
//! Lowe's improvements.
//!
//! Invocations and completions form a doubly linked list in time order. Any step that is invoked
//! before the first completion in the list may take effect next. The search *lifts* that step,
//! which removes its invocation and completion from the list, and continues. An empty list means
//! that a linearization was found. If no step fits, the search backtracks.
//!
//! ```text
//!   list     invoke a   invoke b   complete b   invoke c   complete a   complete c
//!            |-- may be next --|   ^ the frontier: all steps that completed before it are ordered
//!
//!   choose b:  invoke a   invoke c   complete a   complete c     the frontier moves to complete a
//! ```
//!
//! - No configuration is searched twice (Lowe 2017). A configuration consists of the frontier, the
//!   ordered steps that complete after it, and the register's value.
//! - No value is written twice. So the search never overwrites a value that still has unordered
//!   reads, and it orders a matching read immediately.
//! - Writes are tried in revision order, so that a linearizable history needs hardly any
//!   backtracking. The result is the same in any order.
//! - Each indeterminate delete can explain one read of a missing key (`projection.rs`). An order
//!   that uses up fewer of these deletes is preferred.
//!
//! Sources: Wing and Gong, "Testing and verifying concurrent objects" (1993); Lowe, "Testing for
//! linearizability" (2017); Horn and Kroening, "Faster linearizability checking" (2015), on lists.

use std::collections::BTreeMap;
use std::ops::Range;

use crate::history::WorkloadValue;

use super::projection::{RegisterEffect, RegisterHistory};

/// The search of one key gives up after it has stored this many configurations.
pub(super) const MAX_CONFIGURATIONS: usize = 200_000;

/// The result of a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SearchOutcome {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists.
    NotLinearizable {
        /// The step with the latest completion that the search reached.
        step: usize,
    },
    /// The search exceeded its limit of configurations.
    GaveUp,
}

/// Searches for a linearization of one key's steps. Gives up after storing `max_configurations`
/// configurations.
pub(super) fn search(projection: &RegisterHistory, max_configurations: usize) -> SearchOutcome {
    RegisterSearch::new(projection).run(max_configurations)
}

/// The invocation or the completion of the step with this index.
#[derive(Clone, Copy, Debug)]
enum StepEvent {
    Invoke(usize),
    Complete(usize),
}

struct RegisterSearch<'a> {
    projection: &'a RegisterHistory,
    /// All invocations and completions in time order. At equal times invocations come first,
    /// because the operations may have overlapped.
    entries: Vec<StepEvent>,
    /// The indexes of the `entries` whose steps are not ordered yet.
    list: DancingLinks,
    /// For every step, the indexes of its invocation and its completion in `entries`.
    entry_indexes: Vec<(usize, usize)>,
    /// For every step, the range of `open` that belongs to it.
    open_ranges: Vec<Range<usize>>,
    /// For every step, the other steps that were in flight when it completed. The lists are
    /// concatenated; `open_ranges` has their bounds.
    open: Vec<usize>,
    /// For every value, the number of its reads that are not ordered yet.
    unordered_reads: BTreeMap<WorkloadValue, usize>,
    /// The configurations that were already searched, each with the lowest number of indeterminate
    /// deletes that was used to reach it.
    seen: BTreeMap<SearchConfiguration, usize>,
    /// The index in `entries` of the latest completion that the search has reached.
    farthest: usize,
}

/// The memoization key of the search. Together with the number of indeterminate deletes used, it
/// determines whether the remaining steps can be ordered.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct SearchConfiguration {
    /// The index of the first completion whose step is not ordered yet.
    frontier: usize,
    /// The steps that are already ordered, although they complete after the frontier.
    ahead: Vec<usize>,
    value: Option<WorkloadValue>,
}

/// The state of the register after some steps.
#[derive(Clone, Copy)]
struct RegisterState {
    value: Option<WorkloadValue>,
    deletes_used: usize,
}

/// A backtracking point: one position in the order that the search is trying.
struct ChoicePoint {
    /// The steps that were ordered at this position: the chosen step, and the reads that matched
    /// afterwards. Backtracking puts them back into the list.
    lifted: Vec<usize>,
    /// The state of the register after the `lifted` steps.
    state: RegisterState,
    /// The steps that may follow. The last one is tried first.
    candidates: Vec<usize>,
}

impl<'a> RegisterSearch<'a> {
    fn new(projection: &'a RegisterHistory) -> RegisterSearch<'a> {
        let steps = &projection.steps;
        let mut events = Vec::with_capacity(2 * steps.len());
        for (at, step) in steps.iter().enumerate() {
            events.push((step.invoked_us, false, at));
            events.push((step.completed_us, true, at));
        }
        events.sort_unstable();

        let mut entry_indexes = vec![(0, 0); steps.len()];
        let mut open = Vec::new();
        let mut open_ranges = vec![0..0; steps.len()];
        let mut now_open: Vec<usize> = Vec::new();
        let mut entries = Vec::with_capacity(events.len());
        for (entry_index, (_, is_completion, step)) in events.into_iter().enumerate() {
            if is_completion {
                entry_indexes[step].1 = entry_index;
                now_open.retain(|other| *other != step);
                open_ranges[step] = open.len()..open.len() + now_open.len();
                open.extend_from_slice(&now_open);
                entries.push(StepEvent::Complete(step));
            } else {
                entry_indexes[step].0 = entry_index;
                now_open.push(step);
                entries.push(StepEvent::Invoke(step));
            }
        }

        let mut unread = BTreeMap::new();
        for step in steps {
            if let RegisterEffect::Read(Some(value)) = step.effect {
                *unread.entry(value).or_insert(0) += 1;
            }
        }

        let list = DancingLinks::of(entries.len());
        let seen = BTreeMap::new();
        RegisterSearch {
            projection,
            entries,
            list,
            entry_indexes,
            open_ranges,
            open,
            unordered_reads: unread,
            seen,
            farthest: 0,
        }
    }

    fn run(mut self, max_configurations: usize) -> SearchOutcome {
        let mut trail = vec![
            self.next_choice_point(Vec::new(), RegisterState { value: None, deletes_used: 0 }),
        ];
        while let Some(choice) = trail.last_mut() {
            if self.list.is_empty() {
                return SearchOutcome::Linearizable;
            }
            if self.seen.len() > max_configurations {
                return SearchOutcome::GaveUp;
            }

            let state = choice.state;
            let Some(step) = choice.candidates.pop() else {
                let undone = trail.pop().expect("it was looked at").lifted;
                undone.into_iter().rev().for_each(|step| self.put_back(step));
                continue;
            };

            let after = self.state_after(step, state);
            self.lift(step);
            if self.visit(after) {
                trail.push(self.next_choice_point(vec![step], after));
            } else {
                self.put_back(step);
            }
        }

        match self.entries.get(self.farthest) {
            Some(StepEvent::Complete(step) | StepEvent::Invoke(step)) => {
                SearchOutcome::NotLinearizable { step: *step }
            }
            None => unreachable!("a search that is stuck has entries"),
        }
    }

    /// Returns the state of the register after `step`. A read that does not match the current value
    /// uses up one indeterminate delete.
    fn state_after(&self, step: usize, state: RegisterState) -> RegisterState {
        match self.projection.steps[step].effect {
            RegisterEffect::Write { after, .. } => RegisterState { value: after, ..state },
            RegisterEffect::Read(found) if found == state.value => state,
            RegisterEffect::Read(found) => {
                RegisterState { value: found, deletes_used: state.deletes_used + 1 }
            }
        }
    }

    /// Orders all reads that match `state`, after the steps in `lifted`. Returns the resulting
    /// backtracking point, with the steps that may come next.
    fn next_choice_point(&mut self, mut lifted: Vec<usize>, state: RegisterState) -> ChoicePoint {
        let (callable, frontier) = self.lift_reads_of(state.value, &mut lifted);
        self.farthest = self.farthest.max(frontier.unwrap_or(0));

        // No value is written twice, so a value that still has unordered reads must not be
        // overwritten.
        let steps = &self.projection.steps;
        let has_unordered_reads = state
            .value
            .is_some_and(|value| self.unordered_reads.get(&value).is_some_and(|n| *n > 0));
        let (Some(frontier), false) = (frontier, has_unordered_reads) else {
            return ChoicePoint { lifted, state, candidates: Vec::new() };
        };
        let StepEvent::Complete(frontier_step) = self.entries[frontier] else {
            unreachable!("the frontier is an answer");
        };

        let frontier_us = steps[frontier_step].completed_us;
        let deletes_us = &self.projection.unknown_deletes_us;
        let deletes = deletes_us.partition_point(|invoked_us| *invoked_us <= frontier_us);
        let may_delete = state.deletes_used < deletes;

        // First try an indeterminate delete for the read that completes at the frontier, then the
        // writes in revision order, then an indeterminate delete for any other read.
        let mut candidates: Vec<_> = callable
            .into_iter()
            .filter_map(|step| match steps[step].effect {
                RegisterEffect::Write { revision, .. } => Some((1, revision.0, step)),
                RegisterEffect::Read(None) if may_delete && step == frontier_step => {
                    Some((0, 0, step))
                }
                RegisterEffect::Read(None) if may_delete => Some((2, 0, step)),
                RegisterEffect::Read(_) => None,
            })
            .collect();
        candidates.sort_unstable_by(|a, b| b.cmp(a));
        let candidates = candidates.into_iter().map(|(_, _, step)| step).collect();
        ChoicePoint { lifted, state, candidates }
    }

    /// Orders every read of `value` that was invoked before the first completion in the list, and
    /// appends it to `lifted`. Returns the other steps invoked before that completion, and the
    /// index of the completion.
    fn lift_reads_of(
        &mut self,
        value: Option<WorkloadValue>,
        lifted: &mut Vec<usize>,
    ) -> (Vec<usize>, Option<usize>) {
        let mut callable = Vec::new();
        let mut next = self.list.first();
        while let Some(entry) = next {
            match self.entries[entry] {
                StepEvent::Invoke(step) => {
                    if self.projection.steps[step].effect == RegisterEffect::Read(value) {
                        self.lift(step);
                        lifted.push(step);
                    } else {
                        callable.push(step);
                    }
                    next = self.list.after(entry);
                }
                StepEvent::Complete(_) => return (callable, Some(entry)),
            }
        }
        (callable, None)
    }

    /// Records the current configuration. Returns false if it was already searched with the same or
    /// a lower number of indeterminate deletes used.
    fn visit(&mut self, state: RegisterState) -> bool {
        let mut entries = std::iter::successors(self.list.first(), |at| self.list.after(*at));
        let first_answer = entries.find_map(|entry| match self.entries[entry] {
            StepEvent::Invoke(_) => None,
            StepEvent::Complete(step) => Some((entry, step)),
        });
        let Some((frontier, step)) = first_answer else { return true };

        let is_ordered = |step: &&usize| !self.list.contains(self.entry_indexes[**step].0);
        let open = &self.open[self.open_ranges[step].clone()];
        let ahead = open.iter().filter(is_ordered).copied().collect();
        let configuration = SearchConfiguration { frontier, ahead, value: state.value };

        let spent = self.seen.entry(configuration).or_insert(usize::MAX);
        let is_new = state.deletes_used < *spent;
        *spent = state.deletes_used.min(*spent);
        is_new
    }

    fn lift(&mut self, step: usize) {
        let (invocation, completion) = self.entry_indexes[step];
        self.list.lift(completion);
        self.list.lift(invocation);
        self.update_unordered_reads(step, |unread| unread - 1);
    }

    fn put_back(&mut self, step: usize) {
        let (invocation, completion) = self.entry_indexes[step];
        self.list.put_back(invocation);
        self.list.put_back(completion);
        self.update_unordered_reads(step, |unread| unread + 1);
    }

    fn update_unordered_reads(&mut self, step: usize, change: fn(usize) -> usize) {
        if let RegisterEffect::Read(Some(value)) = self.projection.steps[step].effect {
            let unread = self.unordered_reads.get_mut(&value).expect("all reads were counted");
            *unread = change(*unread);
        }
    }
}

/// A doubly linked list of the numbers `0..length`. Any number can be removed, and removals can be
/// undone in reverse order (Knuth's dancing links).
struct DancingLinks {
    /// The successor of each number. The extra last slot is the list head, and points to the first
    /// number.
    next: Vec<usize>,
    /// The predecessor of each number. The slot of the list head points to the last number.
    previous: Vec<usize>,
    is_lifted: Vec<bool>,
}

impl DancingLinks {
    fn of(length: usize) -> DancingLinks {
        let next = (0..=length).map(|at| if at == length { 0 } else { at + 1 }).collect();
        let previous = (0..=length).map(|at| if at == 0 { length } else { at - 1 }).collect();
        DancingLinks { next, previous, is_lifted: vec![false; length] }
    }

    fn head(&self) -> usize {
        self.is_lifted.len()
    }

    fn is_empty(&self) -> bool {
        self.next[self.head()] == self.head()
    }

    fn contains(&self, at: usize) -> bool {
        !self.is_lifted[at]
    }

    fn first(&self) -> Option<usize> {
        self.after(self.head())
    }

    /// Returns the successor of `at`. This also works if `at` is the number that was removed last.
    fn after(&self, at: usize) -> Option<usize> {
        Some(self.next[at]).filter(|next| *next != self.head())
    }

    fn lift(&mut self, at: usize) {
        let previous = self.previous[at];
        let next = self.next[at];
        self.next[previous] = next;
        self.previous[next] = previous;
        self.is_lifted[at] = true;
    }

    fn put_back(&mut self, at: usize) {
        let previous = self.previous[at];
        let next = self.next[at];
        self.next[previous] = at;
        self.previous[next] = at;
        self.is_lifted[at] = false;
    }
}
