//! The state machine of an archiver, which copies the changes of a cluster, the *source*, to a
//! bucket or a directory.
//!
//! ```text
//!   watch, probes ──> builder ──> appender ──> log ──┐
//!   snapshot, on the watch's connection ─────> base ─┴─> check, as a reader ──> lag
//! ```
//!
//! | term | meaning |
//! |---|---|
//! | timeline | The archived history of one cluster. An archiver writes one timeline, and leaves it if the source turns out to have another history. |
//! | base backup | A full backup of the source. A restore replays the log on top of it. |
//! | segment | An object of the log, with consecutive revisions. The *tip* is the last segment. |
//! | stored | Written to the bucket. Segments that have to wait are queued in the *spool*, on the local disk. |
//! | probe | A linearizable read of the source's revision. Once that revision is stored, so is every write that was acknowledged before the probe was sent. The *lag* is the time since the newest such probe. |
//! | hole | Revisions that the source compacted before they were archived. |
//! | lineage | A number for consecutive watches of this archiver that are known to follow one history. It rises if the source may have been replaced between two watches. |
//! | reconnect point | The place in the log at which a new lineage begins. |
//! | epoch | The number of a part of the log between reconnect points or holes. Each base backup belongs to one. |
//! | uptime clock | A clock that advances only while an archiver runs, so that a wrong date expires nothing. |
//! | format 1 | The older format of archives. It has no probes, epochs or uptime clock. |
//!
//! The state machine does no I/O. Its *driver* calls [`TimelineArchiver::poll`] after each input
//! and several times a second, executes the returned actions, and reports their results. After
//! [`ArchiverAction::End`] the driver drops all work, and begins with a new [`ArchiverStart`].
//!
//! A base backup is due after a day or half the retention, whichever is shorter, and after a hole,
//! a reconnect point or a change of users. It is also due once the log since the last base backup
//! is larger than both that backup and 16 MiB, which bounds the replay of a restore.
//!
//! Every 30 s the archiver runs a *check*: it lists the archive as a reader would. If an object is
//! missing that a restore of the latest state needs, the reported lag rises until a new base backup
//! is stored.
//!
//! A base backup is stored only once the log has reached its revision. Otherwise, if the source
//! were restored in between, the log could continue with another history up to that backup. The
//! name of a base backup includes its time and a fingerprint of the users, because a change of
//! users has no revision.
//!
//! | if | the archiver |
//! |---|---|
//! | its member fails | continues at another, misses nothing, and reads its certificates and its password file again |
//! | the bucket is down | spools the changes, and pauses once the spool is full |
//! | the bucket or volume is full | falls behind until there is space. After a whole retention it replaces the expired objects by a new base backup, and continues after a hole or a reconnect point |
//! | it gets SIGTERM | stores the last writes, and exits with 1 if that takes longer than `--timeout` |
//! | etcd has keys beyond mökv's limits | stores them, and warns once an hour, because a restore into mökv would reject them |

mod base_backup;
mod output;
mod timer;

use std::collections::{BTreeMap, VecDeque};

use super::appender::{LineageCheck, SegmentAppender, SegmentSpool, leave_timeline};
use super::clock::{ClockReading, is_before};
use super::events::EncodedEvents;
use super::job::{BucketJob, BucketJobResult, TimelineCheck};
use super::layout::{AppendOutcome, ArchiveError, BaseBackup};
use super::merge::FAN_IN;
use super::prune::{PruneInitiator, PruneOptions};
use super::segment::{ArchivePosition, ArchiveSegmentHeader};
use super::segment_builder::{DivergenceReason, RevisionOrder, SegmentBuilder, SourceStatus};
use super::start::{ArchiverCarryOver, ArchiverEndReason, ArchiverStart};
use base_backup::{BaseBackupStage, PendingBaseBackup};
pub use output::{ArchiverAction, ArchiverNotice, ArchiverStatus};
use timer::JobTimer;

/// The pause between the end of a watch and the start of the next.
const WATCH_PAUSE_MS: u64 = 100;
/// The maximum interval between two full backups. Half the retention applies if that is shorter.
const MAX_BASE_INTERVAL_MS: u64 = 24 * 3600 * 1000;
/// The maximum interval between two deletions of expired objects. A quarter of the retention
/// applies if that is shorter.
const MAX_PRUNE_INTERVAL_MS: u64 = 3600 * 1000;
/// The interval at which the archiver lists the bucket, to notice lost objects before a restore
/// needs them.
const CHECK_INTERVAL_MS: u64 = 30_000;
/// The interval between merges of small log objects. It also applies to pruning, if the last
/// attempt failed or the volume is still full.
const MAINTENANCE_INTERVAL_MS: u64 = 60_000;
/// The pause before a failed listing of the bucket is retried, and before the first deletion of
/// expired objects.
const RETRY_PAUSE_MS: u64 = 1000;
/// The minimum size of the log since the last base backup at which that size makes a new base
/// backup due.
const MIN_LOG_BYTES: u64 = 16 << 20;

#[derive(Clone, Copy, PartialEq, Eq)]
enum ArchiverWatchState {
    /// No watch is open. The next one opens at this monotonic time.
    Closed(u64),
    Opening,
    Open,
}

/// The state machine of an archiver.
pub struct TimelineArchiver<S> {
    /// The number of the timeline (one cluster's history in the archive) that this archiver writes.
    timeline: u32,
    carried: ArchiverCarryOver,
    /// The value of `--retention`, if it is set.
    retention_flag_ms: Option<u64>,
    /// The retention that is used if `--retention` is not set and this cluster has nothing in the
    /// archive yet: the longest that the archive stores for any cluster, or the default in a new
    /// archive.
    inherited_retention_ms: Option<u64>,
    actions: VecDeque<ArchiverAction>,
    /// The reason for which the archiver ends, as soon as all waiting segments are stored.
    pending_end: Option<ArchiverEndReason>,
    has_ended: bool,

    watch: ArchiverWatchState,
    builder: SegmentBuilder,
    spool: S,
    appender: SegmentAppender,
    /// True if the last append to the log failed because the bucket or volume is full.
    is_full: bool,
    /// True once the source cluster is accepted as the one whose history this archiver is
    /// continuing. Until then the archived objects may belong to another cluster, so the archiver
    /// does not merge them, and `--retention` cannot shorten their life.
    owns_timeline: bool,
    status: ArchiverStatus,

    next_base: PendingBaseBackup,
    /// The source's latest value of [`BaseBackup::auth_fingerprint`]. A change means that users,
    /// roles or quotas have changed. The log does not record those, so a base backup is due.
    auth_fingerprint: Option<u64>,
    /// The result of the last successful check (a listing of the archive). Its `log_bytes` also
    /// counts the segments that were stored since.
    last_check: TimelineCheck,
    /// True if the last listing of the bucket failed, or another archiver may have deleted a backup
    /// since. New writes are then not known to be restorable, so the reported lag keeps growing
    /// until a listing succeeds.
    awaits_check: bool,
    /// The end of the log as this archiver knew it when the current listing of the bucket began. If
    /// that listing finds an earlier end, stored segments were lost.
    tip_at_check_start: Option<ArchivePosition>,
    check: JobTimer,
    prune: JobTimer,
    merge: JobTimer,
    /// The position in the log from which the next merge lists objects.
    merge_from: ArchivePosition,
}

impl<S: SegmentSpool> TimelineArchiver<S> {
    /// Creates an archiver. `retention_ms` is the value of `--retention`. `spool` must be empty.
    pub fn new(
        now: ClockReading,
        start: ArchiverStart,
        retention_ms: Option<u64>,
        spool: S,
    ) -> TimelineArchiver<S> {
        let ArchiverStart {
            timeline,
            mut carried,
            checked,
            must_match_last_revision,
            uptime_ms,
            inherited_retention_ms,
            ..
        } = start;
        if let Some(stored_ms) = uptime_ms {
            carried.uptime.advance_to(now, stored_ms);
        }
        let log_end = checked.tip.map(|tip| (timeline.number, tip.extent.last_revision()));

        let mut archiver = TimelineArchiver {
            timeline: timeline.number,
            builder: SegmentBuilder::starting_after(
                checked.tip,
                carried.compacted == log_end,
                must_match_last_revision,
            ),
            carried,
            retention_flag_ms: retention_ms,
            inherited_retention_ms,
            actions: VecDeque::new(),
            pending_end: None,
            has_ended: false,
            watch: ArchiverWatchState::Closed(0),
            spool,
            appender: SegmentAppender::starting_after(checked.tip),
            is_full: false,
            owns_timeline: false,
            status: ArchiverStatus::default(),
            next_base: PendingBaseBackup::default(),
            auth_fingerprint: None,
            last_check: TimelineCheck::default(),
            awaits_check: false,
            tip_at_check_start: None,
            check: JobTimer::due_at(now.mono_ms + CHECK_INTERVAL_MS),
            prune: JobTimer::due_at(now.mono_ms + RETRY_PAUSE_MS),
            merge: JobTimer::default(),
            merge_from: ArchivePosition::default(),
        };

        archiver.apply_check(now, checked);
        archiver
    }

    /// Returns how far the archive has caught up with the source.
    pub fn status(&self) -> ArchiverStatus {
        let stored_revision = self.appender.tip.map_or(0, |tip| tip.extent.last_revision());
        let is_flushed = self.builder.last_revision <= stored_revision && self.appender.is_idle();
        ArchiverStatus { stored_revision, is_flushed, ..self.status }
    }

    /// Returns the local queue of the segments that are waiting for the bucket.
    pub fn spool(&self) -> &S {
        &self.spool
    }

    /// Makes the archiver store a probe (a read of the source's revision) that is sent at or after
    /// `mono_ms`, which shows that all earlier writes are archived. During a shutdown, the driver
    /// calls this before each poll.
    pub fn store_probe_after(&mut self, mono_ms: u64) {
        let unconfirmed_ms = self.builder.unconfirmed_probes.back().map(|probe| probe.sent_ms);
        let newest_probe_ms = unconfirmed_ms.max(self.status.complete_until_ms);
        if newest_probe_ms < Some(mono_ms) {
            self.builder.probe_due_ms = self.builder.probe_due_ms.min(mono_ms);
        }
    }

    /// Notes that the watch is open.
    pub fn on_watch_opened(&mut self, now: ClockReading, source: SourceStatus) {
        self.watch = ArchiverWatchState::Open;
        let opened = self.builder.on_watch_opened(now, source);
        self.leave_on_divergence(opened);
    }

    /// Notes the earliest time at which each key lease of the next revisions can expire, or 0 if it
    /// has ended or has become an ordinary lease. The times replace those of the previous call.
    pub fn on_key_lease_ends(&mut self, ends_ms: BTreeMap<i64, u64>) {
        self.builder.key_lease_ends_ms = ends_ms;
    }

    /// Handles a revision from the watch. `leases` has the TTL of each lease that its events refer
    /// to.
    pub fn on_revision(
        &mut self,
        arrival: ClockReading,
        revision: (u64, EncodedEvents),
        leases: &BTreeMap<i64, u64>,
    ) {
        if self.watch == ArchiverWatchState::Open {
            match self.builder.on_revision(arrival, revision, leases) {
                Ok(RevisionOrder::InOrder) => {}
                // The watch has skipped revisions. Treat them as compacted, so that the next
                // archiver records them as missing from the log.
                Ok(RevisionOrder::AfterGap) => {
                    self.end_when_stored(ArchiverEndReason::Compacted(self.builder.last_revision))
                }
                Err(divergence) => self.end_when_stored(leave_timeline(divergence)),
            }
        }
    }

    /// Handles a probe: the source's revision, as a linearizable read on the watch's connection
    /// returned it.
    pub fn on_probe(&mut self, sent: ClockReading, received: ClockReading, revision: u64) {
        if self.watch == ArchiverWatchState::Open {
            // A new watch may have reached a replaced cluster, until its first revision was
            // compared with the archive. Tag its reads with the next `lineage` number meanwhile, so
            // that the appender does not take them as proof that the previous watch's cluster is
            // still alive.
            let current = self.builder.lineage;
            let lineage = if self.builder.is_comparing() { current + 1 } else { current };

            let probed = self.appender.on_probe(sent.mono_ms, revision, lineage);
            let probed = probed.and_then(|()| self.builder.on_probe(sent, received, revision));
            self.leave_on_divergence(probed);
        }
    }

    /// Records the source's current value of [`BaseBackup::auth_fingerprint`].
    pub fn on_auth_fingerprint(&mut self, fingerprint: u64) {
        self.auth_fingerprint = Some(fingerprint);
    }

    /// Notes that the watch has ended, or could not be opened, because the source has compacted the
    /// next revision.
    pub fn on_watch_compacted(&mut self, now: ClockReading) {
        self.pending_end.get_or_insert(ArchiverEndReason::Compacted(self.builder.last_revision));
        self.on_watch_closed(now);
    }

    /// Notes that the watch has ended, or could not be opened.
    pub fn on_watch_closed(&mut self, now: ClockReading) {
        self.watch = ArchiverWatchState::Closed(now.mono_ms + WATCH_PAUSE_MS);
        self.builder.on_watch_closed();
        self.next_base.watched_until = self.next_base.watched_until.min(self.builder.last_revision);
    }

    /// Handles the end of a download. `base` describes the backup, and is `None` after a failure.
    pub fn on_download(&mut self, now: ClockReading, base: Option<BaseBackup>) {
        match base {
            Some(base) => {
                self.auth_fingerprint = Some(base.auth_fingerprint);
                self.next_base.stage = BaseBackupStage::Downloaded(base);
            }
            None => self.next_base.retry(now, BaseBackupStage::Idle),
        }
    }

    /// Handles the result of a job that the driver has run in the bucket.
    pub fn on_job_result(&mut self, now: ClockReading, job_result: BucketJobResult) {
        match job_result {
            BucketJobResult::Stored(result) => self.on_append_result(now, result),
            BucketJobResult::Uploaded(Ok(_)) if self.next_base.replaces_expired => {
                self.actions.push_back(ArchiverAction::Report(ArchiverNotice::Replaced));
                self.end(ArchiverEndReason::Compacted(self.status().stored_revision));
            }
            BucketJobResult::Uploaded(Ok(_)) => {
                self.next_base.stage = BaseBackupStage::Uploaded;
                self.check.due_ms = 0;
            }
            BucketJobResult::Uploaded(Err(error)) => self.next_base.on_upload_failed(now, &error),
            BucketJobResult::TimelineCheck(result) => {
                self.awaits_check = result.is_err();
                self.check
                    .end(now, if result.is_ok() { CHECK_INTERVAL_MS } else { RETRY_PAUSE_MS });
                if let Ok(checked) = result {
                    self.apply_check(now, *checked);
                }
            }
            BucketJobResult::Pruned(result) => {
                let is_urgent = result.is_err() || self.is_full;
                let max_pause_ms =
                    if is_urgent { MAINTENANCE_INTERVAL_MS } else { MAX_PRUNE_INTERVAL_MS };
                self.prune.end(
                    now,
                    self.retention_ms()
                        .map_or(max_pause_ms, |retention_ms| max_pause_ms.min(retention_ms / 4)),
                );
            }
            BucketJobResult::Merged(result) => {
                self.merge_from = result.as_ref().map_or(self.merge_from, |merged| merged.next);
                let has_more =
                    result.is_ok_and(|merged| merged.pack_count > 1 && merged.corruption.is_none());
                self.merge.end(now, if has_more { 0 } else { MAINTENANCE_INTERVAL_MS });
            }
        }
    }

    /// Handles the result of appending a segment to the log. Tracks whether the volume is full, and
    /// reports a segment that records a hole (a range of missed revisions).
    fn on_append_result(&mut self, now: ClockReading, result: Result<AppendOutcome, ArchiveError>) {
        let is_full = result.as_ref().is_err_and(ArchiveError::is_full);
        let was_full = std::mem::replace(&mut self.is_full, is_full);
        if is_full && !was_full {
            self.prune.due_ms = 0;
        } else if was_full && !is_full {
            // The volume is no longer full. Another archiver may have freed the space by deleting
            // the backup on which this archiver's log builds, so list the bucket again before
            // reporting new writes as restorable.
            self.awaits_check = true;
            self.check.due_ms = 0;
        }

        let previous = self.appender.tip;
        match self.appender.on_append_result(now, result.ok()) {
            Ok(bytes) => self.last_check.log_bytes += bytes,
            Err(end) => return self.end(end),
        }

        let Some(tip) = self.appender.tip.filter(|tip| Some(*tip) != previous) else { return };
        self.carried.uptime.advance_to(now, tip.uptime_ms);
        if tip.extent.is_hole() && previous.is_some() {
            let missed = tip.extent.start.revision..=tip.extent.last_revision();
            self.actions.push_back(ArchiverAction::Report(ArchiverNotice::Hole(missed)));
        }
    }

    /// Handles a fresh listing of the bucket. Reports if the log or the backup that a restore of
    /// the latest state needs has been lost, and corrects the reported lag. Ends the archiver if
    /// the end of the log was lost, so that its successor resumes from what is left.
    fn apply_check(&mut self, now: ClockReading, checked: TimelineCheck) {
        let is_truncated = checked.tip.map(|tip| tip.extent.end) < self.tip_at_check_start;
        let epoch = checked.tip.map_or(0, |tip| tip.extent.epoch);
        if self.current_base().is_some_and(|base| {
            is_truncated || checked.current_base.is_none() && base.epoch == epoch
        }) {
            let lost = if is_truncated { "the end of the log" } else { "the base" };
            let loss = checked.loss.clone().unwrap_or(ArchiveError::Missing(lost.to_owned()));
            self.actions.push_back(ArchiverAction::Report(ArchiverNotice::Lost(loss)));
        }

        // The reported lag is the age of the newest state that can be restored. If objects were
        // lost, or this archiver has not measured that age yet, take it from the listing of the
        // bucket.
        if is_truncated || checked.current_base.is_none() || self.status.lag_from_ms.is_none() {
            let age_ms = checked
                .complete_until_ms
                .and_then(|complete_ms| now.wall_ms.checked_sub(complete_ms));
            let lag_from_ms = age_ms.map(|age| now.mono_ms.cast_signed() - age.cast_signed());
            self.status = ArchiverStatus { lag_from_ms, ..ArchiverStatus::default() };
        }

        self.appender.base_epoch = checked.newest_base.map_or(0, |base| base.epoch);
        if self.appender.base_epoch > epoch {
            self.appender.lineage_check = LineageCheck::Unproven;
        } else if self.appender.tip.is_some_and(|tip| tip.extent.epoch < epoch) {
            // The listing shows that another archiver has extended the log past a reconnect that
            // this one has not seen. Force an append, even if the cluster is idle: it will find its
            // position taken, which makes this archiver read the new segments.
            self.builder.probe_due_ms = 0;
        }

        self.next_base.on_check(now, checked.current_base);
        self.last_check = checked;
        if is_truncated {
            self.end(ArchiverEndReason::Reopen);
        }
    }

    /// Returns the next action, if there is one now.
    pub fn poll(&mut self, now: ClockReading) -> Option<ArchiverAction> {
        if self.actions.is_empty() && !self.has_ended {
            self.advance_watch(now);
            self.advance_log(now);
            if self.pending_end.is_none() {
                self.advance_status();
                self.advance_bases(now);
            }
            self.advance_timers(now);
        }
        self.actions.pop_front()
    }

    /// Returns how long archived objects are kept. `--retention` takes precedence over the value in
    /// the log's last segment. If the log is still empty, the value comes from the other clusters
    /// in the archive, or is the default.
    fn retention_ms(&self) -> Option<u64> {
        self.retention_flag_ms
            .or(self.appender.tip.map_or(self.inherited_retention_ms, |tip| tip.retention_ms))
    }

    /// Returns the base backup from which an unbroken log leads to the last stored segment, if
    /// there is one.
    fn current_base(&self) -> Option<BaseBackup> {
        let tip = self.appender.tip?.extent;
        self.last_check
            .current_base
            .filter(|base| base.epoch == tip.epoch && base.revision >= tip.hole_end)
    }

    /// Returns true if the volume is full, and even the last segment and the newest backup are
    /// older than the retention. Pruning never deletes the latest state, so the archiver must then
    /// replace it with a new backup to make progress.
    fn is_full_and_expired(&self, now: ClockReading) -> bool {
        let has_expired = |time_ms: u64, uptime_or_wall_ms: u64| {
            let cutoff = |retention_ms| {
                [now.wall_ms, self.carried.uptime.read(now)]
                    .map(|now| now.saturating_sub(retention_ms))
            };
            self.retention_ms().is_some_and(|retention_ms| {
                is_before([time_ms, uptime_or_wall_ms], cutoff(retention_ms))
            })
        };
        self.is_full
            && self
                .appender
                .tip
                .is_some_and(|tip| has_expired(tip.extent.to_ms, tip.uptime_or_wall_ms()))
            && self
                .last_check
                .newest_base
                .is_none_or(|base| has_expired(base.time_ms, base.uptime_or_wall_ms()))
    }

    /// Starts the append of the next segment, and moves the other waiting segments to the spool.
    /// Ends the archiver if it was only waiting for its segments to be stored.
    fn advance_log(&mut self, now: ClockReading) {
        // Even if the cluster is idle, store a segment with a read of its revision at least every
        // half retention. If nothing were stored for a whole retention, the cluster would look shut
        // down, and the operator could delete its archived history.
        let due_ms =
            self.retention_ms().map_or(u64::MAX, |retention_ms| now.mono_ms + retention_ms / 2);
        self.builder.probe_due_ms = self.builder.probe_due_ms.min(due_ms);

        // Each segment stores the total running time of archivers, so that a wrong date alone
        // cannot expire it. That clock reads 0 in a new archive, and the first segment starts it at
        // the wall-clock time.
        let uptime_ms = Some(self.carried.uptime.read(now)).filter(|reading_ms| *reading_ms > 0);
        let stamps = (uptime_ms.unwrap_or(now.wall_ms.max(1)), self.retention_ms());
        let stamp =
            |header: &mut ArchiveSegmentHeader| (header.uptime_ms, header.retention_ms) = stamps;

        let is_watching = self.watch == ArchiverWatchState::Open;
        let next = self.appender.next_to_append(
            now,
            &mut self.builder,
            &mut self.spool,
            is_watching,
            stamp,
        );
        match (next, self.pending_end.clone()) {
            (Ok(Some(segment)), _) => {
                let previous = self.appender.tip.map(|tip| tip.extent.start);
                self.actions
                    .push_back(ArchiverAction::Run(BucketJob::Store(segment.into(), previous)));
            }
            (Err(end), _) => self.end(end),
            (_, Some(end)) if self.appender.is_idle() || self.is_full_and_expired(now) => {
                self.end(end)
            }
            _ => {}
        }

        self.appender.spool(&mut self.builder, &mut self.spool);
        // Segments that are still in memory did not fit into the spool. Cancel the watch, because
        // unread events would pile up in the source's memory.
        if !self.builder.closed.is_empty() {
            self.unwatch();
        }
    }

    /// Opens a new watch of the source cluster if none is open and the reconnect pause is over.
    /// Waits while the disk queue of unstored segments is full, because further events would pile
    /// up in memory.
    fn advance_watch(&mut self, now: ClockReading) {
        let has_space = self.pending_end.is_none() && self.builder.closed.is_empty();
        if matches!(self.watch, ArchiverWatchState::Closed(due_ms) if has_space && now.mono_ms >= due_ms)
        {
            self.watch = ArchiverWatchState::Opening;
            self.actions.push_back(ArchiverAction::Watch(self.builder.resume_at()));
        }
    }

    /// Updates the reported lag. The archiver regularly reads the source cluster's revision. Once
    /// the revision from such a read is in the bucket, every write that was acknowledged before the
    /// read was sent can be restored, so the lag counts from that time.
    fn advance_status(&mut self) {
        let SegmentAppender { stored_count, lineage_check, .. } = self.appender;
        let is_safe = self.current_base().is_some()
            && lineage_check == LineageCheck::Confirmed
            && !self.awaits_check;
        let probes = &mut self.builder.unconfirmed_probes;
        while let Some(probe) =
            probes.pop_front_if(|probe| is_safe && probe.needed_segments <= stored_count)
        {
            self.status.complete_until_ms = Some(probe.sent_ms);
            self.status.lag_from_ms = Some(probe.sent_ms.cast_signed());
            // Archiving works, so forget which archived histories (timelines) this cluster has
            // contradicted. If the cluster is replaced again, the new one may continue any of them.
            self.carried.rejected_timelines.clear();
        }
    }

    /// Starts, uploads or discards the next base backup.
    fn advance_bases(&mut self, now: ClockReading) {
        let Some(tip) = self.appender.tip else { return };
        if now.mono_ms < self.next_base.due_ms {
            return;
        }

        let uptime_ms = self.carried.uptime.read(now);
        let is_full_and_expired = self.is_full_and_expired(now);
        let interval_ms = MAX_BASE_INTERVAL_MS.min(self.retention_ms().unwrap_or(u64::MAX) / 2);
        let is_due = self.current_base().is_none_or(|base| {
            self.last_check.log_bytes >= base.bytes.max(MIN_LOG_BYTES)
                || self.auth_fingerprint.is_some_and(|users| users != base.auth_fingerprint)
                // This is always true for a base backup in the older format 1, whose `uptime_ms`
                // is 0. Such a backup needs replacing, because a listing reads only the newest
                // segments of its log, and so can miss a lost one.
                || uptime_ms >= base.uptime_ms + interval_ms
        });

        let SegmentAppender { lineage, lineage_check, min_base_revision, .. } = &self.appender;
        let next = &mut self.next_base;
        let is_watching = self.watch == ArchiverWatchState::Open && !self.builder.is_comparing();
        let is_lineage_confirmed = *lineage_check == LineageCheck::Confirmed;
        // A new backup is useful only if the log in the bucket can be replayed on top of it, so
        // that log must be known to come from the same cluster as the open watch. If another
        // archiver has stored a backup from after a later reconnect, this archiver must first read
        // the segments that follow that reconnect.
        let is_log_current = is_lineage_confirmed
            && *lineage == self.builder.lineage
            && !tip.is_format_1()
            && self.appender.base_epoch <= tip.extent.epoch;
        let needs_download = is_due && is_log_current || is_full_and_expired;
        let is_spool_full = !self.builder.closed.is_empty();

        // The log can be replayed on top of a downloaded backup only if the cluster cannot have
        // been replaced since the download began, and the log has no break after the backup's
        // revision.
        let is_same_lineage = *lineage == next.lineage;
        let continued_revisions = *min_base_revision..=next.watched_until;

        match next.stage {
            BaseBackupStage::Idle if is_watching && needs_download => {
                next.begin_download(self.builder.lineage, is_full_and_expired);
                self.actions.push_back(ArchiverAction::Download);
            }
            // A new backup must replace the expired objects on the full volume. Downloading it
            // needs an open watch, but none is opened while the disk queue of unstored segments is
            // full. So restart the archiver, which discards that queue.
            BaseBackupStage::Idle if is_full_and_expired && is_spool_full => {
                self.end(ArchiverEndReason::Reopen)
            }
            // The volume's state changed during the download: either it is now full of expired
            // objects that the backup must replace, or it no longer is. The two cases store the
            // backup differently, so download a new one.
            BaseBackupStage::Downloaded(_) if is_full_and_expired != next.replaces_expired => {
                next.stage = BaseBackupStage::Idle
            }
            // The volume is full and everything on it has expired, so store this backup in its
            // place. The backup gets an epoch number that no segment has, because the old log does
            // not lead to it.
            BaseBackupStage::Downloaded(base) if is_full_and_expired => {
                let base = BaseBackup { epoch: tip.extent.epoch + 1, uptime_ms, ..base };
                next.stage = BaseBackupStage::Uploading(base);
                let expired_tip = tip.into();
                let expired_base = self.last_check.newest_base;
                self.actions.push_back(ArchiverAction::Run(BucketJob::Replace {
                    base,
                    expired_tip,
                    expired_base,
                }));
            }
            // The cluster may have been replaced since the download began, or the log has a break
            // after the backup's revision. The log cannot safely be replayed on top of this backup,
            // so download another.
            BaseBackupStage::Downloaded(base)
                if !is_same_lineage || !continued_revisions.contains(&base.revision) =>
            {
                next.retry(now, BaseBackupStage::Idle);
            }
            // Upload a backup only once the log in the bucket has reached its revision. Otherwise
            // the cluster could be restored to an earlier state in between, and the log would then
            // reach that revision with other writes than the backup contains.
            BaseBackupStage::Downloaded(base)
                if is_lineage_confirmed && base.revision <= self.appender.stored_revision =>
            {
                let base = BaseBackup { epoch: tip.extent.epoch, uptime_ms, ..base };
                next.stage = BaseBackupStage::Uploading(base);
                self.actions.push_back(ArchiverAction::Run(BucketJob::Upload(base)));
            }
            _ => {}
        }
    }

    /// Starts the periodic jobs that are due: listing the bucket to detect lost objects, deleting
    /// expired objects, and merging small ones. Once the source cluster is accepted as the one
    /// whose history is being continued, also applies `--retention` to that history, and reports if
    /// this changes it.
    fn advance_timers(&mut self, now: ClockReading) {
        let tip = self.appender.tip;
        if let Some(tip) = tip
            && self.builder.has_accepted_source
            && !self.owns_timeline
        {
            self.owns_timeline = true;
            self.prune.due_ms = 0;
            if let Some(flag_ms) = self.retention_flag_ms
                && Some(flag_ms) != tip.retention_ms
            {
                let notice = ArchiverNotice::Retention(tip.retention_ms, flag_ms);
                self.actions.push_back(ArchiverAction::Report(notice));
            }
        }

        if self.check.try_start(now) {
            self.tip_at_check_start = tip.map(|tip| tip.extent.end);
            if self.next_base.stage == BaseBackupStage::Uploaded {
                self.next_base.stage = BaseBackupStage::Checking;
            }
            self.actions.push_back(ArchiverAction::Run(BucketJob::Check));
        }

        if self.prune.try_start(now) {
            let own_timeline = self.owns_timeline.then_some(self.timeline);
            let uptime_ms = self.carried.uptime.read(now);
            let initiator = PruneInitiator::Archiver { own_timeline, uptime_ms };
            let options =
                PruneOptions { initiator, retention_ms: self.retention_flag_ms, is_dry_run: false };
            self.actions.push_back(ArchiverAction::Run(BucketJob::Prune(options)));
        }

        if self.owns_timeline
            && !self.is_full
            && tip.is_some_and(|tip| !tip.is_format_1())
            && self.merge.try_start(now)
        {
            self.actions.push_back(ArchiverAction::Run(BucketJob::Merge(FAN_IN, self.merge_from)));
        }
    }

    fn unwatch(&mut self) {
        if !matches!(self.watch, ArchiverWatchState::Closed(_)) {
            self.on_watch_closed(ClockReading::default());
            self.actions.push_back(ArchiverAction::Unwatch);
        }
    }

    fn leave_on_divergence(&mut self, result: Result<(), DivergenceReason>) {
        if let Err(divergence) = result {
            self.end_when_stored(leave_timeline(divergence));
        }
    }

    /// Cancels the watch, and ends the archiver once the waiting segments are stored. They must not
    /// be dropped, because they may hold the last writes of a lost cluster.
    fn end_when_stored(&mut self, end: ArchiverEndReason) {
        self.pending_end = Some(end);
        self.unwatch();
    }

    /// Ends the archiver at once, and records what its successor must know about the reason.
    fn end(&mut self, end: ArchiverEndReason) {
        let mut carried = self.carried.clone();
        match end {
            ArchiverEndReason::Reopen => {}
            ArchiverEndReason::Compacted(revision) => {
                carried.compacted = Some((self.timeline, revision))
            }
            ArchiverEndReason::LeaveTimeline(_) => {
                carried.rejected_timelines.insert(self.timeline);
            }
        }
        self.pending_end = Some(end.clone());
        self.has_ended = true;
        self.actions.push_back(ArchiverAction::End(end, carried));
    }
}
