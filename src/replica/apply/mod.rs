//! Applies committed entries to the store, and answers requests.
//!
//! ```text
//!   raft ──> backlog ── a budget of work each millisecond ──> store ──> Changed, Written, Serve
//! ```
//!
//! Apply pauses when its budget is spent, within an entry or a command if need be, so that Raft and
//! reads run in between. The applied index and snapshots cover only whole entries.

pub(super) mod comparison;
pub(super) mod lease_clock;
pub(super) mod upgrade;
pub(super) mod upkeep;

use std::collections::VecDeque;

use crate::replica::action::{Action, Event, Failure};
use crate::replica::message::PeerMessage;
use crate::replica::requests::writes::{Placement, Waiter};
use crate::replica::{Replica, Step};
use crate::store::{Applied, Effect, PREFETCH_KEYS};
use crate::types::{Commands, Configuration, Entry, EntryKind, Format, Index, Revision};

/// The length of the backlog at which further committed entries stay in the log.
const MAX_BACKLOG: usize = 16;
/// The size of the unapplied writes that cannot change the cost of a transaction by much.
const FEW_PENDING_BYTES: usize = 16 << 10;

/// The committed entries that are not completely applied.
#[derive(Debug)]
pub(crate) struct Backlog<R> {
    entries: VecDeque<Committed<R>>,
    /// The size of the entries.
    pub(crate) len_bytes: usize,
    /// The work that is left of the budget.
    left: u64,
    /// The time at which apply gets its next budget.
    pub(crate) resume_at_ms: u64,
}

#[derive(Debug)]
struct Committed<R> {
    entry: Entry,
    /// The commands that have not begun.
    commands: Commands,
    /// The number of commands that are applied.
    done: u32,
    /// The most bytes that the commands which this server has admitted copy from present values.
    copied_bytes: usize,
    /// The requesters, each with the number of its first command.
    waiters: VecDeque<(u32, Waiter<R>)>,
}

impl<R> Backlog<R> {
    pub(crate) fn new() -> Backlog<R> {
        Backlog { entries: VecDeque::new(), len_bytes: 0, left: 0, resume_at_ms: 0 }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= MAX_BACKLOG
    }

    pub(crate) fn copied_bytes(&self) -> usize {
        self.entries.iter().map(|committed| committed.copied_bytes).sum()
    }

    pub(crate) fn has_waiters(&self) -> bool {
        self.entries.iter().any(|committed| !committed.waiters.is_empty())
    }
}

impl<R> Replica<R> {
    /// Adds the next committed entry to the backlog.
    pub(crate) fn deliver(&mut self, entry: Entry) {
        self.trace(|_| Step::Applied(entry.clone()));
        let mut superseded = self.writes.find_proposals(&entry);
        superseded.extend(self.writes.superseded(entry.index(), entry.term()));
        self.fail(superseded, Failure::Superseded);
        let uncommitted_bytes = self.writes.copied_bytes();
        let waiters = self.writes.committed(entry.index(), entry.term()).collect();
        self.backlog.len_bytes += entry.len_bytes();
        self.backlog.entries.push_back(Committed {
            commands: entry.commands(),
            entry,
            done: 0,
            copied_bytes: uncommitted_bytes - self.writes.copied_bytes(),
            waiters,
        });
    }

    /// Returns the last entry that is applied or in the backlog.
    pub(crate) fn delivered(&self) -> Index {
        self.backlog.entries.back().map_or(self.applied.index, |last| last.entry.index())
    }

    /// Returns whether so many writes are not applied that a new one may find much more data.
    #[must_use]
    pub fn is_store_behind(&self) -> bool {
        self.backlog.is_full() || self.pending_bytes() > FEW_PENDING_BYTES
    }

    /// Returns whether the store has a part of an entry.
    pub(crate) fn is_within_entry(&self) -> bool {
        self.store.is_paused() || self.backlog.entries.front().is_some_and(|first| first.done > 0)
    }

    /// Applies the backlog as far as the budget goes, and answers the requests that waited for it.
    pub(crate) fn apply_backlog(&mut self, now_ms: u64) {
        let budget = self.config.apply_work;
        if now_ms >= self.backlog.resume_at_ms {
            self.backlog.resume_at_ms = now_ms + 1;
            self.backlog.left = budget;
        }
        // A backup can begin only between two entries, so apply prefers to pause there.
        while self.backlog.left > budget / 4
            && !self.waits_for_snapshot()
            && let Some(mut committed) = self.backlog.entries.pop_front()
        {
            let written = self.apply(&mut committed);
            self.publish_changes();
            self.answer_written(written);
            if committed.done < committed.entry.count() {
                return self.backlog.entries.push_front(committed);
            }
            assert!(committed.commands.next().is_none(), "an entry has more commands than it says");
            // Only a faulty leader names a place that its entry does not have.
            let misplaced = committed.waiters.into_iter().map(|(_, waiter)| waiter).collect();
            self.fail(misplaced, Failure::OutcomeUnknown);
            self.entry_applied(&committed.entry);
            self.check_quota();
            self.cut_snapshot(now_ms);
        }
    }

    /// Discards the backlog, because a snapshot replaces the store.
    pub(crate) fn discard_backlog(&mut self) {
        let entries = std::mem::replace(&mut self.backlog, Backlog::new()).entries;
        let waiters = entries.into_iter().flat_map(|committed| committed.waiters);
        self.fail(waiters.map(|(_, waiter)| waiter).collect(), Failure::OutcomeUnknown);
    }

    fn entry_applied(&mut self, entry: &Entry) {
        self.backlog.len_bytes -= entry.len_bytes();
        assert!(entry.index() == self.applied.index.next(), "committed entries come without a gap");
        assert!(entry.term() >= self.applied.term, "terms in the log never decrease");
        self.applied.index = entry.index();
        self.applied.term = entry.term();
        self.snapshots.applied(entry.index(), entry.log_bytes());
        if entry.kind() == EntryKind::Configuration {
            let configuration = Configuration::decode(entry.body())
                .expect("an entry that passed its checksum was written by this code");
            self.applied.configuration = configuration.clone();
            // A restart applies the log again. Only the latest configuration is reported.
            if self.raft.configuration_place().0 == entry.index() {
                self.event(Event::Configured(configuration));
            }
        }
        self.trace_applied(entry);
        self.hash_if_applied();
    }

    /// Applies further commands of an entry. Returns the results that clients of this server wait for.
    fn apply(&mut self, committed: &mut Committed<R>) -> Vec<(R, Applied)> {
        let Committed { entry, commands, done, waiters, .. } = committed;
        let (began, done_before) = (self.store.work(), *done);
        let until = began.saturating_add(self.backlog.left);
        let mut written = Vec::with_capacity(waiters.len());
        while *done < entry.count() && self.store.work() < until {
            let applied = if self.store.is_paused() {
                self.store.resume(until)
            } else {
                if (*done as usize).is_multiple_of(PREFETCH_KEYS) {
                    self.store.prefetch_writes(commands.keys(PREFETCH_KEYS));
                }
                let command = commands.next().and_then(Result::ok);
                let command =
                    command.expect("an entry's commands were checked before it was proposed");
                let responds = waiters.front().is_some_and(|(at, waiter)| {
                    at == done && matches!(waiter, Waiter::Local(_) | Waiter::Delegated { .. })
                });
                self.store.begin(command, responds, until)
            };
            let Some(applied) = applied else { break };
            match waiters.pop_front_if(|(at, _)| at == done) {
                Some((_, Waiter::Local(reply))) => written.push((reply, applied)),
                Some((_, Waiter::Forwarded { from, id, placement: Placement::Untold, .. })) => {
                    // The follower numbers the commands from this revision on. That is wrong after
                    // the upgrade, which does not wait for a member that was removed.
                    let outcome = match self.store.format() {
                        Format::FIRST => Ok(applied.revision),
                        _ => Err(Failure::OutcomeUnknown),
                    };
                    self.send(from, PeerMessage::ForwardReply { id, outcome });
                }
                Some((_, Waiter::Delegated { from, id })) => self.send_outcome(from, id, applied),
                Some((_, Waiter::Upkeep)) => self.upkeep.is_busy = false,
                Some((_, Waiter::Forwarded { .. })) | None => {}
            }
            *done += 1;
        }
        self.backlog.left = until.saturating_sub(self.store.work());
        self.snapshots.worked(*done - done_before, self.store.work() - began);
        written
    }

    /// Removes everything from the store.
    pub(crate) fn clear_store(&mut self) {
        let garbage = self.store.clear();
        self.actions.push_back(Action::Free(garbage));
        if self.config.publishes_changes {
            self.actions.push_back(Action::Cleared);
        }
    }

    pub(crate) fn publish_changes(&mut self) {
        let changes = self.store.take_changes();
        if !changes.is_empty() {
            self.actions.push_back(Action::Changed(changes));
        }
    }

    /// Answers the clients of a batch that a leader of the first format committed. There, every
    /// command has a revision of its own, and only single keys are written.
    pub(crate) fn answer_numbered(&mut self, waiters: Vec<Waiter<R>>, first_revision: Revision) {
        let mut next = first_revision;
        let mut written = Vec::with_capacity(waiters.len());
        for waiter in waiters {
            let revision = next;
            next.0 += u64::from(waiter.count());
            if let Waiter::Local(reply) = waiter {
                written.push((reply, Applied { revision, result: Ok(Effect::Changed) }));
            }
        }
        self.answer_written(written);
    }

    fn answer_written(&mut self, written: Vec<(R, Applied)>) {
        if !written.is_empty() {
            self.answers.push_back(crate::replica::Answer::Written(written));
        }
    }

    /// Answers the waiters of failed commands.
    pub(crate) fn fail(&mut self, waiters: Vec<Waiter<R>>, failure: Failure) {
        let mut replies: Vec<R> = Vec::new();
        for waiter in waiters {
            match waiter {
                Waiter::Local(reply) => replies.push(reply),
                // The follower sees the outcome in its own log.
                Waiter::Forwarded { placement: Placement::Known, .. } => {}
                Waiter::Forwarded { from, id, .. } | Waiter::Delegated { from, id } => {
                    let failure =
                        if failure == Failure::Superseded { Failure::NoLeader } else { failure };
                    self.send(from, PeerMessage::ForwardReply { id, outcome: Err(failure) });
                }
                Waiter::Upkeep => self.upkeep.is_busy = false,
            }
        }
        self.fail_all(replies, failure);
    }

    pub(crate) fn fail_all(&mut self, replies: Vec<R>, failure: Failure) {
        if !replies.is_empty() {
            self.answers.push_back(crate::replica::Answer::Failed(replies, failure));
        }
    }

    /// Serves the reads whose index has been applied.
    pub(crate) fn serve_reads(&mut self) {
        // While a snapshot is being installed, the store holds only a part of it.
        if !self.raft.is_installing()
            && !self.upkeep.is_founding
            && let Some(replies) = self.reads.ready(self.applied.index)
        {
            self.caught_up_in = Some(self.leadership);
            self.answers.push_back(crate::replica::Answer::Serve(replies));
        }
    }
}
