//! The state machine of an archiver, which copies a cluster's changes and base backups to one timeline.
//!
//! ```text
//!   watch, probes ──> builder ──> appender ──> log ──┐
//!   snapshot, on the watch's connection ─────> base ─┴─> check, as a reader ──> lag
//! ```
//!
//! The driver calls [`Archiver::poll`] after each input and several times a second, and reports the
//! result of each action. After [`Action::End`] it drops all work, and begins with a new [`Start`].
//!
//! A base backup is due after a day or half the retention, whichever is shorter, and after a hole, a reconnect point or a change of users. It is also due once the log since the last base backup is larger than both that backup and 16 MiB, which bounds the replay of a restore.
//!
//! Every 30 s the archiver lists the archive as a reader would. If an object is missing that a restore of the latest state needs, the reported lag rises until a new base backup is stored.
//!
//! A base backup is stored only once the log has reached its revision. Otherwise, if the source were restored in between, the log could continue with another history up to that backup. The name of a base backup includes its time and a fingerprint of the users, because a change of users has no revision.
//!
//! | if | the archiver |
//! |---|---|
//! | its member fails | continues at another, misses nothing, and reads its certificates and its password file again |
//! | the bucket is down | spools the changes, and pauses once the spool is full |
//! | the bucket or volume is full | falls behind until there is space. After a whole retention it replaces the expired objects by a new base backup, and continues after a hole or a reconnect point |
//! | it gets SIGTERM | stores the last writes, and exits with 1 if that takes longer than `--timeout` |
//! | etcd has keys beyond mökv's limits | stores them, and warns once an hour, because a restore into mökv would reject them |

use std::collections::{BTreeMap, VecDeque};

use super::appender::{Appender, Continuity, Spool, leave};
use super::clock::{Now, is_before};
use super::events::Events;
use super::follower::{Follower, Fork, Source};
use super::job::{Checked, Done, Job};
use super::layout::{Base, Error, Stored};
use super::merge::FAN_IN;
use super::prune::{Policy, Pruner};
use super::segment::{Head, Position};
use super::start::{End, Known, Start};

const WATCH_PAUSE_MS: u64 = 100;
/// The minimum and maximum backoff after a failed base backup. It doubles with each failure.
const BASE_PAUSES_MS: (u64, u64) = (1000, 60_000);
const MAX_BASE_INTERVAL_MS: u64 = 24 * 3600 * 1000;
const MAX_PRUNE_INTERVAL_MS: u64 = 3600 * 1000;
const CHECK_INTERVAL_MS: u64 = 30_000;
/// The interval between merges. It also applies to pruning, if the last attempt failed or the volume is still full.
const TIDY_INTERVAL_MS: u64 = 60_000;
const RETRY_PAUSE_MS: u64 = 1000;
/// The minimum size of the log since the last base backup at which that size makes a new base backup due.
const MIN_LOG_BYTES: u64 = 16 << 20;

/// An action that the archiver asks its driver to execute.
#[derive(Debug)]
pub enum Action {
    /// Opens a watch of all keys from this revision, or with `None` from the source's next revision. The driver then calls [`opened`](Archiver::opened), and [`closed`](Archiver::closed) when the watch ends.
    Watch(Option<u64>),
    /// Cancels the watch. The driver must pass no further input from it.
    Unwatch,
    /// Downloads a backup from the member that serves the watch. The driver then calls [`downloaded`](Archiver::downloaded).
    Download,
    /// Runs a job in the bucket. The driver passes its result to [`finished`](Archiver::finished).
    Run(Job),
    /// Logs a notice for the operator.
    Report(Notice),
    /// Ends this archiver. The driver passes the [`Known`] state on to the next [`Start`].
    End(End, Known),
}

/// An event that is logged for the operator.
#[derive(Debug)]
pub enum Notice {
    /// The revisions from the first number to the second, inclusive, could not be archived.
    Hole(u64, u64),
    /// `--retention` changes the timeline's stored retention from the first value to the second, in milliseconds.
    Retention(Option<u64>, u64),
    /// An object is missing or corrupt, so the latest state cannot be restored until a new base backup is stored.
    Lost(Error),
    /// A new base backup has replaced the expired objects on a full volume.
    Replaced,
}

/// The state of an archiver, for its operator. The times are monotonic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The last revision in the bucket.
    pub stored: u64,
    /// True if all revisions that were received are stored in the bucket.
    pub is_flushed: bool,
    /// Every write that the source acknowledged before this time can be restored. `None` until one of this archiver's own probes has confirmed such a time.
    pub current_ms: Option<u64>,
    /// The time from which the archive's lag is measured, if known. It is negative if it precedes the start of the monotonic clock.
    pub lag_from_ms: Option<i64>,
}

/// Schedules a periodic job, so that at most one run is in progress.
#[derive(Default)]
struct Timer {
    due_ms: u64,
    is_running: bool,
}

impl Timer {
    /// Marks the job as running and returns true, if it is due and not running yet.
    fn starts(&mut self, now: Now) -> bool {
        let starts = !self.is_running && now.mono_ms >= self.due_ms;
        if starts {
            *self = Timer { due_ms: u64::MAX, is_running: true };
        }
        starts
    }

    /// Marks the job as finished, and schedules the next run after `pause_ms`. An earlier due time that was set during the run is kept.
    fn end(&mut self, now: Now, pause_ms: u64) {
        *self = Timer { due_ms: self.due_ms.min(now.mono_ms + pause_ms), is_running: false };
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Watch {
    /// No watch is open. The next one opens at this monotonic time.
    Closed(u64),
    Opening,
    Open,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Idle,
    Downloading,
    Downloaded(Base),
    Uploading(Base),
    /// The backup is in the bucket, but is only relied on once the next check has found it in a listing.
    Uploaded,
    Checking,
}

/// The state of the next base backup, from its download to the check after its upload.
#[derive(Default)]
struct NextBase {
    stage: Stage,
    due_ms: u64,
    pause_ms: u64,
    /// The lineage (see `Follower::lineage`) of the watch that was open when the download began. The backup is discarded if the log continues with another lineage, which may be another history.
    lineage: u64,
    /// The last revision that this watch delivered, or `u64::MAX` while it is open. A backup with a later revision is discarded, because the next watch may follow another history.
    watched_until: u64,
    /// True if the backup is to replace the objects on a full volume, all of which have expired.
    replaces: bool,
}

impl NextBase {
    fn retry(&mut self, now: Now, stage: Stage) {
        self.pause_ms = (self.pause_ms * 2).clamp(BASE_PAUSES_MS.0, BASE_PAUSES_MS.1);
        self.stage = stage;
        self.due_ms = now.mono_ms + self.pause_ms;
    }
}

/// The state machine of an archiver.
pub struct Archiver<S> {
    timeline: u32,
    known: Known,
    flag_ms: Option<u64>,
    /// The retention that a new timeline gets if `--retention` is not set.
    inherited_ms: Option<u64>,
    actions: VecDeque<Action>,
    /// The reason for which the archiver ends, as soon as all waiting segments are stored.
    ending: Option<End>,
    has_ended: bool,

    watch: Watch,
    follower: Follower,
    spool: S,
    appender: Appender,
    /// True if the last store failed for lack of space.
    is_full: bool,
    /// True once the source is confirmed to continue this timeline. Only then does `--retention` apply to the timeline.
    is_own: bool,
    progress: Progress,

    next_base: NextBase,
    /// The source's latest value of [`Base::users`]. A change makes a base backup due.
    users: Option<u64>,
    /// The result of the last successful check. Its `log_bytes` also counts the segments that were stored since.
    checked: Checked,
    /// True if `checked` may be outdated. The reported lag then keeps growing until the next check succeeds.
    awaits_check: bool,
    /// The end of the log when the running check began. If the check finds an earlier end, segments were lost.
    checked_end: Option<Position>,
    check: Timer,
    prune: Timer,
    merge: Timer,
    merge_from: Position,
}

impl<S: Spool> Archiver<S> {
    /// Creates an archiver. `retention_ms` is the value of `--retention`. `spool` must be empty.
    pub fn new(now: Now, start: Start, retention_ms: Option<u64>, spool: S) -> Archiver<S> {
        let Start { timeline, mut known, checked, needs_match, steady_ms, inherited_ms, .. } =
            start;
        steady_ms.into_iter().for_each(|it| known.steady.reach(now, it));
        let end = checked.tip.map(|tip| (timeline.number, tip.extent.last()));

        let mut archiver = Archiver {
            timeline: timeline.number,
            follower: Follower::after(checked.tip, known.compacted == end, needs_match),
            known,
            flag_ms: retention_ms,
            inherited_ms,
            actions: VecDeque::new(),
            ending: None,
            has_ended: false,
            watch: Watch::Closed(0),
            spool,
            appender: Appender::after(checked.tip),
            is_full: false,
            is_own: false,
            progress: Progress::default(),
            next_base: NextBase::default(),
            users: None,
            checked: Checked::default(),
            awaits_check: false,
            checked_end: None,
            check: Timer { due_ms: now.mono_ms + CHECK_INTERVAL_MS, is_running: false },
            prune: Timer { due_ms: now.mono_ms + RETRY_PAUSE_MS, is_running: false },
            merge: Timer::default(),
            merge_from: Position::default(),
        };

        archiver.take_check(now, checked);
        archiver
    }

    /// Returns how far the archive has caught up with the source.
    pub fn progress(&self) -> Progress {
        let stored = self.appender.tip.map_or(0, |tip| tip.extent.last());
        let is_flushed = self.follower.last <= stored && self.appender.is_idle();
        Progress { stored, is_flushed, ..self.progress }
    }

    /// Returns the spool.
    pub fn spool(&self) -> &S {
        &self.spool
    }

    /// Makes the archiver store a probe that is sent at or after `mono_ms`, which shows that all earlier writes are archived. During a shutdown, the driver calls this before each poll.
    pub fn store_probe_after(&mut self, mono_ms: u64) {
        let held_ms = self.follower.claims.back().map(|it| it.1).max(self.progress.current_ms);
        if held_ms < Some(mono_ms) {
            self.follower.probe_due_ms = self.follower.probe_due_ms.min(mono_ms);
        }
    }

    /// Notes that the watch is open.
    pub fn opened(&mut self, now: Now, source: Source) {
        self.watch = Watch::Open;
        let opened = self.follower.opened(now, source);
        self.leave_after(opened);
    }

    /// Handles a revision from the watch. `leases` has the TTL of each lease that its events refer to.
    pub fn received(&mut self, arrival: Now, revision: (u64, Events), leases: &BTreeMap<i64, u64>) {
        if self.watch == Watch::Open {
            match self.follower.received(arrival, revision, leases) {
                // The watch skipped revisions, which is handled like a compaction.
                Ok(false) => self.end_when_stored(End::Compacted(self.follower.last)),
                received => self.leave_after(received.map(drop)),
            }
        }
    }

    /// Handles a probe: the source's revision, as a linearizable read on the watch's connection returned it.
    pub fn probed(&mut self, sent: Now, answered: Now, revision: u64) {
        if self.watch == Watch::Open {
            // A new watch that is still being compared with the log is not known to continue the lineage, so its probes must not confirm that lineage.
            let current = self.follower.lineage;
            let lineage = if self.follower.is_comparing() { current + 1 } else { current };

            let probed = self.appender.probed(sent.mono_ms, revision, lineage);
            let probed = probed.and_then(|()| self.follower.probed(sent, answered, revision));
            self.leave_after(probed);
        }
    }

    /// Records the source's current value of [`Base::users`].
    pub fn users(&mut self, fingerprint: u64) {
        self.users = Some(fingerprint);
    }

    /// Notes that the watch has ended, or could not be opened.
    pub fn closed(&mut self, now: Now, is_compacted: bool) {
        if is_compacted {
            self.ending.get_or_insert(End::Compacted(self.follower.last));
        }
        self.watch = Watch::Closed(now.mono_ms + WATCH_PAUSE_MS);
        self.follower.interrupted();
        self.next_base.watched_until = self.next_base.watched_until.min(self.follower.last);
    }

    /// Handles the end of a download. `base` describes the backup, and is `None` after a failure.
    pub fn downloaded(&mut self, now: Now, base: Option<Base>) {
        match base {
            Some(base) => {
                self.users = Some(base.users);
                self.next_base.stage = Stage::Downloaded(base);
            }
            None => self.next_base.retry(now, Stage::Idle),
        }
    }

    /// Handles the result of a job.
    pub fn finished(&mut self, now: Now, done: Done) {
        match done {
            Done::Stored(result) => self.stored(now, result),
            Done::Uploaded(result) => match (result, self.next_base.stage) {
                (Ok(_), _) if self.next_base.replaces => {
                    self.actions.push_back(Action::Report(Notice::Replaced));
                    self.end(End::Compacted(self.progress().stored));
                }
                (Ok(_), _) => {
                    self.next_base.stage = Stage::Uploaded;
                    self.check.due_ms = 0;
                }
                (Err(error), Stage::Uploading(base))
                    if !error.is_full() && !self.next_base.replaces =>
                {
                    self.next_base.retry(now, Stage::Downloaded(base));
                }
                // Start over with a new download, because a later backup may be small enough to fit.
                (Err(_), _) => self.next_base.retry(now, Stage::Idle),
            },
            Done::Checked(result) => {
                self.awaits_check = result.is_err();
                self.check
                    .end(now, if result.is_ok() { CHECK_INTERVAL_MS } else { RETRY_PAUSE_MS });
                result.into_iter().for_each(|checked| self.take_check(now, *checked));
            }
            Done::Pruned(result) => {
                let is_urgent = result.is_err() || self.is_full;
                let most_ms = if is_urgent { TIDY_INTERVAL_MS } else { MAX_PRUNE_INTERVAL_MS };
                self.prune.end(now, self.retention_ms().map_or(most_ms, |it| most_ms.min(it / 4)));
            }
            Done::Merged(result) => {
                self.merge_from = result.as_ref().map_or(self.merge_from, |it| it.next);
                let has_more = result.is_ok_and(|it| it.packs > 1 && it.damage.is_none());
                self.merge.end(now, if has_more { 0 } else { TIDY_INTERVAL_MS });
            }
        }
    }

    fn stored(&mut self, now: Now, result: Result<Stored, Error>) {
        let is_full = result.as_ref().is_err_and(Error::is_full);
        let was_full = std::mem::replace(&mut self.is_full, is_full);
        if is_full && !was_full {
            self.prune.due_ms = 0;
        } else if was_full && !is_full {
            // Another archiver may have freed the space by deleting the base backup that this one relies on, so list the timeline again.
            self.awaits_check = true;
            self.check.due_ms = 0;
        }

        let previous = self.appender.tip;
        match self.appender.stored(now, result.ok()) {
            Ok(bytes) => self.checked.log_bytes += bytes,
            Err(end) => return self.end(end),
        }

        let Some(tip) = self.appender.tip.filter(|tip| Some(*tip) != previous) else { return };
        self.known.steady.reach(now, tip.steady_ms);
        if tip.extent.is_hole() && previous.is_some() {
            let hole = Notice::Hole(tip.extent.start.revision, tip.extent.last());
            self.actions.push_back(Action::Report(hole));
        }
    }

    /// Updates the archiver's view of the timeline from a listing, and reports lost objects.
    fn take_check(&mut self, now: Now, checked: Checked) {
        let is_cut = checked.tip.map(|tip| tip.extent.end) < self.checked_end;
        let era = checked.tip.map_or(0, |tip| tip.extent.era);
        if self.base().is_some_and(|it| is_cut || checked.base.is_none() && it.era == era) {
            let lost = if is_cut { "the end of the log" } else { "the base" };
            let loss = checked.loss.clone().unwrap_or(Error::Missing(lost.to_owned()));
            self.actions.push_back(Action::Report(Notice::Lost(loss)));
        }

        // After a loss, and until the lag is first known, measure it from what the listing shows to be restorable.
        if is_cut || checked.base.is_none() || self.progress.lag_from_ms.is_none() {
            let age_ms = checked.current_ms.and_then(|it| now.wall_ms.checked_sub(it));
            let lag_from_ms = age_ms.map(|it| now.mono_ms.cast_signed() - it.cast_signed());
            self.progress = Progress { lag_from_ms, ..Progress::default() };
        }

        self.appender.base_era = checked.newest.map_or(0, |base| base.era);
        if self.appender.base_era > era {
            self.appender.continuity = Continuity::Unproven;
        } else if self.appender.tip.is_some_and(|tip| tip.extent.era < era) {
            // Another archiver has begun a later epoch. Force a store, whose conflict makes this archiver read the new segments.
            self.follower.probe_due_ms = 0;
        }

        match (self.next_base.stage, checked.base) {
            (Stage::Checking, Some(_)) => self.next_base = NextBase::default(),
            (Stage::Checking, None) => self.next_base.retry(now, Stage::Idle),
            _ => {}
        }

        self.checked = checked;
        if is_cut {
            self.end(End::Reopen);
        }
    }

    /// Returns the next action, if there is one now.
    pub fn poll(&mut self, now: Now) -> Option<Action> {
        if self.actions.is_empty() && !self.has_ended {
            self.advance_watch(now);
            self.advance_log(now);
            if self.ending.is_none() {
                self.advance_progress();
                self.advance_bases(now);
            }
            self.advance_timers(now);
        }
        self.actions.pop_front()
    }

    fn retention_ms(&self) -> Option<u64> {
        self.flag_ms.or(self.appender.tip.map_or(self.inherited_ms, |tip| tip.retention_ms))
    }

    /// Returns the base backup from which an unbroken log leads to the last stored segment, if there is one.
    fn base(&self) -> Option<Base> {
        let tip = self.appender.tip?.extent;
        self.checked.base.filter(|base| base.era == tip.era && base.revision >= tip.since)
    }

    /// Returns true if the volume is full, and the whole timeline has expired.
    fn is_stuck(&self, now: Now) -> bool {
        let has_expired = |time_ms: u64, stamp_ms: u64| {
            let horizon =
                |it| [now.wall_ms, self.known.steady.at(now)].map(|now| now.saturating_sub(it));
            self.retention_ms().is_some_and(|it| is_before([time_ms, stamp_ms], horizon(it)))
        };
        self.is_full
            && self.appender.tip.is_some_and(|it| has_expired(it.extent.to_ms, it.stamp_ms()))
            && self.checked.newest.is_none_or(|it| has_expired(it.time_ms, it.stamp_ms()))
    }

    fn advance_log(&mut self, now: Now) {
        // Store a probe at least every half retention, even if the source is idle. A timeline without writes for its whole retention counts as ended, and the operator could delete it.
        let due_ms = self.retention_ms().map_or(u64::MAX, |it| now.mono_ms + it / 2);
        self.follower.probe_due_ms = self.follower.probe_due_ms.min(due_ms);

        // In a new archive the uptime clock is not set yet, so the first segment starts it at the wall clock.
        let steady_ms = Some(self.known.steady.at(now)).filter(|it| *it > 0);
        let stamps = (steady_ms.unwrap_or(now.wall_ms.max(1)), self.retention_ms());
        let stamp = |header: &mut Head| (header.steady_ms, header.retention_ms) = stamps;

        let is_watching = self.watch == Watch::Open;
        let next = self.appender.next(now, &mut self.follower, &mut self.spool, is_watching, stamp);
        match (next, self.ending.clone()) {
            (Ok(Some(segment)), _) => {
                let previous = self.appender.tip.map(|tip| tip.extent.start);
                self.actions.push_back(Action::Run(Job::Store(segment.into(), previous)));
            }
            (Err(end), _) => self.end(end),
            (_, Some(end)) if self.appender.is_idle() || self.is_stuck(now) => self.end(end),
            _ => {}
        }

        self.appender.spool(&mut self.follower, &mut self.spool);
        // The spool is full. Cancel the watch, because unread events would pile up in the source's memory.
        if !self.follower.closed.is_empty() {
            self.unwatch();
        }
    }

    fn advance_watch(&mut self, now: Now) {
        let has_room = self.ending.is_none() && self.follower.closed.is_empty();
        if matches!(self.watch, Watch::Closed(due_ms) if has_room && now.mono_ms >= due_ms) {
            self.watch = Watch::Opening;
            self.actions.push_back(Action::Watch(self.follower.resume_at()));
        }
    }

    /// Advances the time up to which all writes can be restored, by the probes whose segments are stored.
    fn advance_progress(&mut self) {
        let Appender { passed, continuity, .. } = self.appender;
        let is_safe = self.base().is_some() && continuity == Continuity::Same && !self.awaits_check;
        while let Some((_, sent_ms)) =
            self.follower.claims.pop_front_if(|it| is_safe && it.0 <= passed)
        {
            self.progress.current_ms = Some(sent_ms);
            self.progress.lag_from_ms = Some(sent_ms.cast_signed());
            // The archive is up to date, so forget the rejected timelines: if the source changes again, it may match any of them.
            self.known.left.clear();
        }
    }

    /// Starts, uploads or discards the next base backup.
    fn advance_bases(&mut self, now: Now) {
        let Some(tip) = self.appender.tip.filter(|_| now.mono_ms >= self.next_base.due_ms) else {
            return;
        };

        let steady_ms = self.known.steady.at(now);
        let is_stuck = self.is_stuck(now);
        let interval_ms = MAX_BASE_INTERVAL_MS.min(self.retention_ms().unwrap_or(u64::MAX) / 2);
        let is_due = self.base().is_none_or(|base| {
            self.checked.log_bytes >= base.bytes.max(MIN_LOG_BYTES)
                || self.users.is_some_and(|users| users != base.users)
                // This is always true for a base backup of format 1, whose uptime clock is 0. It needs replacing, since a check does not read all of its log.
                || steady_ms >= base.steady_ms + interval_ms
        });

        let Appender { lineage, continuity, first_state, .. } = &self.appender;
        let next = &mut self.next_base;
        let is_watching = self.watch == Watch::Open && !self.follower.is_comparing();
        let is_joined = *continuity == Continuity::Same;
        let is_ready =
            is_due && is_joined && *lineage == self.follower.lineage && !tip.is_format_1();
        // If the newest base backup belongs to a later epoch, this archiver must first read that epoch's segments.
        let is_ready = is_ready && self.appender.base_era <= tip.extent.era;

        match next.stage {
            Stage::Idle if is_watching && (is_ready || is_stuck) => {
                next.stage = Stage::Downloading;
                next.replaces = is_stuck;
                next.lineage = self.follower.lineage;
                next.watched_until = u64::MAX;
                self.actions.push_back(Action::Download);
            }
            // A download needs an open watch, which the full spool prevents. Restart with an empty spool.
            Stage::Idle if is_stuck && !self.follower.closed.is_empty() => self.end(End::Reopen),
            Stage::Downloaded(_) if is_stuck != next.replaces => next.stage = Stage::Idle,
            Stage::Downloaded(base) if is_stuck => {
                let base = Base { era: tip.extent.era + 1, steady_ms, ..base };
                next.stage = Stage::Uploading(base);
                let expired_tip = tip.into();
                let expired_base = self.checked.newest;
                self.actions.push_back(Action::Run(Job::Replace {
                    base,
                    expired_tip,
                    expired_base,
                }));
            }
            // The log may not continue this backup's history, so download another.
            Stage::Downloaded(base)
                if *lineage != next.lineage
                    || !(*first_state..=next.watched_until).contains(&base.revision) =>
            {
                next.retry(now, Stage::Idle);
            }
            Stage::Downloaded(base)
                if is_joined && base.revision <= self.appender.passed_revision =>
            {
                let base = Base { era: tip.extent.era, steady_ms, ..base };
                next.stage = Stage::Uploading(base);
                self.actions.push_back(Action::Run(Job::Upload(base)));
            }
            _ => {}
        }
    }

    fn advance_timers(&mut self, now: Now) {
        let tip = self.appender.tip;
        if let Some(tip) = tip.filter(|_| self.follower.has_matched && !self.is_own) {
            self.is_own = true;
            self.prune.due_ms = 0;
            let changed = self.flag_ms.filter(|it| Some(*it) != tip.retention_ms);
            self.actions
                .extend(changed.map(|it| Action::Report(Notice::Retention(tip.retention_ms, it))));
        }

        if self.check.starts(now) {
            self.checked_end = tip.map(|tip| tip.extent.end);
            if self.next_base.stage == Stage::Uploaded {
                self.next_base.stage = Stage::Checking;
            }
            self.actions.push_back(Action::Run(Job::Check));
        }

        if self.prune.starts(now) {
            let own = self.is_own.then_some(self.timeline);
            let by = Pruner::Archiver { own, steady_ms: self.known.steady.at(now) };
            let policy = Policy { by, retention_ms: self.flag_ms, is_dry: false };
            self.actions.push_back(Action::Run(Job::Prune(policy)));
        }

        if self.is_own
            && !self.is_full
            && tip.is_some_and(|it| !it.is_format_1())
            && self.merge.starts(now)
        {
            self.actions.push_back(Action::Run(Job::Merge(FAN_IN, self.merge_from)));
        }
    }

    fn unwatch(&mut self) {
        if !matches!(self.watch, Watch::Closed(_)) {
            self.closed(Now::default(), false);
            self.actions.push_back(Action::Unwatch);
        }
    }

    fn leave_after(&mut self, result: Result<(), Fork>) {
        if let Err(fork) = result {
            self.end_when_stored(leave(fork));
        }
    }

    /// Cancels the watch, and ends the archiver once the waiting segments are stored. They must not be dropped, because they may hold the last writes of a lost cluster.
    fn end_when_stored(&mut self, end: End) {
        self.ending = Some(end);
        self.unwatch();
    }

    fn end(&mut self, end: End) {
        let mut known = self.known.clone();
        match end {
            End::Reopen => {}
            End::Compacted(revision) => known.compacted = Some((self.timeline, revision)),
            End::Leave(_) => drop(known.left.insert(self.timeline)),
        }
        self.ending = Some(end.clone());
        self.has_ended = true;
        self.actions.push_back(Action::End(end, known));
    }
}
