//! Appends segments to an archive's log in the bucket, one at a time. A *segment* is one object of
//! the log, with consecutive revisions of the *source*, the cluster that is archived. The
//! `SegmentBuilder` builds the segments from a watch of the source.
//!
//! ```text
//!   builder ──> spool, while the bucket is slow ──> pending ── create ──> tip (last segment) of the log
//! ```
//!
//! Several archivers may write the same log. A segment is created only if its name is free, so one
//! of them wins each position. An archiver that loses reads the winner's segment, compares it with
//! its own, and continues after it.
//!
//! The log is divided into *epochs*, within each of which the source provably had one history. A
//! new epoch begins at a *reconnect point*, where an archiver opened a new watch and could not
//! prove that the source was not replaced. A *lineage* is the same notion within one archiver: a
//! number for consecutive watches that are known to follow one history.
//!
//! The winner's segment may begin a new epoch. The loser joins that epoch only if a *probe* (a
//! linearizable read of the source's revision) still succeeds afterwards on the connection of its
//! own watch, which proves that the cluster was not replaced. Otherwise the loser begins a new
//! epoch too.

use bytes::Bytes;

use super::clock::ClockReading;
use super::layout::AppendOutcome;
use super::segment::{ArchiveSegment, ArchiveSegmentHeader, ArchivedRevision};
use super::segment_builder::{
    DIFFERENT_CLUSTER, DIFFERENT_EVENTS, DivergenceReason, LOWER_REVISION, SegmentBuilder,
};
use super::start::ArchiverEndReason;

/// The minimum interval between two segments that are not full. It limits the cost, since buckets
/// charge for each request.
const SEGMENT_INTERVAL_MS: u64 = 1000;
/// The delay before a hole (a range of missed revisions) is recorded. Another archiver may be about
/// to store those revisions.
const HOLE_DELAY_MS: u64 = 3000;
/// The pause before a failed append is retried.
const RETRY_PAUSE_MS: u64 = 500;

/// A queue on disk for encoded segments that cannot be stored in the bucket yet.
pub trait SegmentSpool {
    /// Adds an item. Returns false if there is no space.
    fn push(&mut self, bytes: &[u8]) -> bool;

    /// Removes the oldest item. Returns empty bytes for an item that cannot be read back.
    fn pop(&mut self) -> Option<Bytes>;
}

/// States whether the next segment of this archiver is known to come from the same cluster history
/// as the last segment in the bucket. It may not be, because the cluster can be rebuilt or restored
/// between two watches. If in doubt, the segment gets a new epoch number, so that a restore does
/// not mix two histories unnoticed.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum LineageCheck {
    /// The cluster was not replaced since the last stored segment, so the next segment gets the
    /// same epoch number, and a restore can replay from one into the other.
    #[default]
    Confirmed,
    /// Another archiver could not rule out that the cluster was replaced, and stored a segment with
    /// a new epoch number, which this archiver read at the given monotonic time. Appends pause
    /// until a later read of the revision succeeds on this archiver's own connection. That shows
    /// that its cluster is still alive, and the state becomes `Confirmed`.
    AwaitingProbe(u64),
    /// The cluster may have been replaced since the last stored segment. The next segment therefore
    /// gets a new epoch number, which tells a restore not to replay into it unchecked.
    Unproven,
}

/// Returns the reason to end an archiver whose source cluster contradicts the archived history, for
/// example because it was restored from a backup. The next archiver then writes to another timeline
/// (a separate history within the archive).
pub(super) fn leave_timeline(divergence: DivergenceReason) -> ArchiverEndReason {
    ArchiverEndReason::LeaveTimeline(format!("the source {divergence}"))
}

/// The state of an archiver's appends to the log. Its times are readings of the monotonic clock.
#[derive(Default)]
pub(super) struct SegmentAppender {
    /// True if the disk queue rejected a segment. No push is tried until the next segment is taken
    /// for appending.
    is_spool_full: bool,
    /// The earliest time at which a segment that is not full may be closed.
    close_after_ms: u64,
    /// The oldest segment that is not stored yet, as the `SegmentBuilder` built it.
    pending: Option<ArchiveSegment>,
    /// The pending segment with its final header, from the first attempt to store it on. A retry
    /// must send the same bytes, so that it recognizes its own object if the earlier attempt
    /// succeeded.
    attempt: Option<ArchiveSegment>,
    /// True while an append is in flight. Only one runs at a time.
    is_appending: bool,
    /// The earliest time of the next append, which is delayed after a failure and for a hole.
    append_after_ms: u64,
    /// The header of the last segment that is known to be in the bucket.
    pub(super) tip: Option<ArchiveSegmentHeader>,
    /// The time at which this archiver learned that the newest archived revision is in the bucket.
    /// A linearizable read that is sent later must return at least that revision, or the source
    /// cluster has lost writes.
    tip_seen_ms: u64,
    /// The last segment in the bucket, if another archiver stored it. This archiver compares its
    /// own segments with it, to skip the revisions that are already stored.
    foreign_tip: Option<ArchiveSegment>,
    /// The number of segments built by this archiver whose revisions are in the bucket, whichever
    /// archiver stored them.
    pub(super) stored_count: u64,
    /// The last revision of this archiver's own segments that are in the bucket. A downloaded full
    /// backup is uploaded only once this has reached the backup's revision.
    pub(super) stored_revision: u64,
    /// The value that `SegmentBuilder::lineage` had for the segment that was taken last. That
    /// counter rises whenever the source cluster may have been replaced between two watches, so a
    /// segment with another value must not continue the log unmarked.
    pub(super) lineage: u64,
    pub(super) lineage_check: LineageCheck,
    /// The lowest revision that a new full backup may have. Just before it, the log lacks revisions
    /// or the cluster may have been replaced, so the log could not be replayed on top of an earlier
    /// backup.
    pub(super) min_base_revision: u64,
    /// The epoch number of the newest full backup in the archive. Epochs number the parts of the
    /// log between which the cluster may have been replaced. A new epoch must be greater than this
    /// one, so that its segments are not taken to continue that backup.
    pub(super) base_epoch: u64,
}

impl SegmentAppender {
    /// Creates an appender for a log whose last segment has the header `tip`.
    pub(super) fn starting_after(tip: Option<ArchiveSegmentHeader>) -> SegmentAppender {
        let last = tip.map_or(0, |tip| tip.extent.last_revision());
        SegmentAppender {
            tip,
            stored_revision: last,
            min_base_revision: last,
            ..SegmentAppender::default()
        }
    }

    /// Returns true if no segment is waiting to be appended to the bucket, as of the last call of
    /// [`next_to_append`](Self::next_to_append).
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_none()
    }

    /// Handles a linearizable read of the source cluster's revision, sent at `sent_ms`. If appends
    /// are paused because another archiver suspects that the cluster was replaced, a later read
    /// resumes them. It must come from the watch that produced the waiting segments, or one with
    /// provably the same history, which equal `lineage` numbers show.
    ///
    /// Fails if `revision` is below one that was already archived when the read was sent, because
    /// the cluster has then lost writes.
    pub(super) fn on_probe(
        &mut self,
        sent_ms: u64,
        revision: u64,
        lineage: u64,
    ) -> Result<(), DivergenceReason> {
        if sent_ms > self.tip_seen_ms
            && self.tip.is_some_and(|tip| revision < tip.extent.last_revision())
        {
            return Err(LOWER_REVISION);
        } else if matches!(self.lineage_check, LineageCheck::AwaitingProbe(seen_ms) if sent_ms > seen_ms)
            && lineage == self.lineage
        {
            self.lineage_check = LineageCheck::Confirmed;
        }
        Ok(())
    }

    /// Moves closed segments from memory to the spool, until it is full.
    pub(super) fn spool(&mut self, builder: &mut SegmentBuilder, spool: &mut impl SegmentSpool) {
        while !self.is_spool_full
            && let Some(segment) = builder.closed.front()
        {
            if spool.push(&segment.encode()) {
                builder.closed.pop_front();
            } else {
                self.is_spool_full = true;
            }
        }
    }

    /// Returns the segment to append to the log now, if there is one. The caller's `stamp` adds the
    /// archivers' total running time and the retention to its header.
    pub(super) fn next_to_append(
        &mut self,
        now: ClockReading,
        builder: &mut SegmentBuilder,
        spool: &mut impl SegmentSpool,
        is_watching: bool,
        stamp: impl FnOnce(&mut ArchiveSegmentHeader),
    ) -> Result<Option<ArchiveSegment>, ArchiverEndReason> {
        if self.attempt.is_none() {
            self.find_pending(now, builder, spool)?;
        }

        match self.lineage_check {
            // Another archiver has recorded that the cluster may have been replaced. Append nothing
            // until a read on this archiver's own connection shows that its cluster is still the
            // live one.
            LineageCheck::AwaitingProbe(_) if is_watching && builder.lineage == self.lineage => {
                return Ok(None);
            }
            LineageCheck::AwaitingProbe(_) => self.lineage_check = LineageCheck::Unproven,
            // The log must record that the cluster may have been replaced, but no write is waiting
            // to carry that mark. So have the builder make a segment from the next read of the
            // revision alone.
            LineageCheck::Unproven if self.pending.is_none() => builder.probe_due_ms = 0,
            LineageCheck::Unproven | LineageCheck::Confirmed => {}
        }

        let is_due = !self.is_appending && now.mono_ms >= self.append_after_ms;
        if !is_due {
            return Ok(None);
        }
        let Some(mut segment) = self.pending.clone() else { return Ok(None) };

        // Attach the segment to the end of the stored log.
        let extent = &mut segment.header.extent;
        if let Some(tip) = self.tip.map(|tip| tip.extent) {
            extent.begin_at(tip.end);
            extent.hole_end = extent.hole_end.max(tip.hole_end);
            extent.complete_until_ms = if extent.complete_until_ms == 0 {
                tip.complete_until_ms
            } else {
                extent.complete_until_ms
            };
            extent.epoch = match self.lineage_check == LineageCheck::Confirmed && !extent.is_hole()
            {
                true => tip.epoch,
                // The cluster may have been replaced, so mark this part of the log with a new epoch
                // number. Skip one number, which is reserved for a backup that replaces the log on
                // a full volume. Use at least the wall clock, so that the number differs from that
                // of any segments that were lost from the end of the log.
                false => (tip.epoch.max(self.base_epoch) + 2).max(now.wall_ms),
            };
        } else {
            extent.complete_until_ms = extent.from_ms;
        }

        segment.header.begin_ms = self.tip.map_or(extent.from_ms, |tip| tip.begin_ms);
        stamp(&mut segment.header);

        self.is_appending = true;
        Ok(Some(self.attempt.get_or_insert(segment).clone()))
    }

    /// Sets `pending` to the next segment to append, if there is one. A second archiver may have
    /// stored some of its revisions already. Those are left out, after a check that both archivers
    /// saw the same events; if they did not, the call fails.
    fn find_pending(
        &mut self,
        now: ClockReading,
        builder: &mut SegmentBuilder,
        spool: &mut impl SegmentSpool,
    ) -> Result<(), ArchiverEndReason> {
        loop {
            if self.pending.is_none() {
                self.take_pending(now, builder, spool)?;
            }

            let (Some(pending), Some(foreign_tip)) = (&mut self.pending, &self.foreign_tip) else {
                return Ok(());
            };

            let own = pending.header.extent;
            let tip = foreign_tip.header.extent;
            if pending.header.cluster != foreign_tip.header.cluster {
                return Err(leave_timeline(DIFFERENT_CLUSTER));
            } else if own.start.revision >= tip.end.revision {
                return Ok(());
            }

            // Another archiver has already stored some of the revisions in this segment. Compare
            // them: different events at one revision mean that the two archivers watch different
            // clusters.
            let mut content =
                pending.content_unvalidated().map_err(|_| ArchiverEndReason::Reopen)?;
            let stored = foreign_tip.content().map_err(|cause| {
                ArchiverEndReason::LeaveTimeline(format!("the last segment is damaged: {cause}"))
            })?;
            let stored = stored
                .changes
                .iter()
                .skip(own.start.revision.saturating_sub(tip.start.revision) as usize);
            let differs = |(own, stored): (&ArchivedRevision, &ArchivedRevision)| {
                own.encoded != stored.encoded && own.events().ne(stored.events())
            };
            if content.changes.iter().zip(stored).any(differs) {
                return Err(leave_timeline(DIFFERENT_EVENTS));
            }

            content.changes.drain(
                ..content.changes.len().min((tip.end.revision - own.start.revision) as usize),
            );

            // A segment without new revisions only records that the source was idle. It is worth
            // storing only if its last probe (a read of the source's revision) is clearly more
            // recent than the stored one.
            let has_later_probe = own.last_revision() == tip.last_revision()
                && own.complete_until_ms > tip.complete_until_ms + SEGMENT_INTERVAL_MS;
            if own.last_revision() <= tip.last_revision() && !has_later_probe {
                self.complete_pending();
                continue;
            }

            content.probes.retain(|probe| probe.revision >= tip.last_revision());
            pending.header.extent.begin_at(tip.end);
            *pending = ArchiveSegment::new(pending.header, &content);
            return Ok(());
        }
    }

    /// Takes the oldest unstored segment: from the spool, or else from the `SegmentBuilder`.
    fn take_pending(
        &mut self,
        now: ClockReading,
        builder: &mut SegmentBuilder,
        spool: &mut impl SegmentSpool,
    ) -> Result<(), ArchiverEndReason> {
        self.is_spool_full = false;
        if let Some(mut bytes) = spool.pop() {
            let read = ArchiveSegment::take(&mut bytes)
                .and_then(|segment| segment.verify_checksum().map(|()| segment));
            self.pending = Some(read.map_err(|_| ArchiverEndReason::Reopen)?);
        } else {
            // Segments are normally spaced out to save requests. Skip that delay if the log has yet
            // to record that this archiver's cluster may have been replaced. Otherwise a second
            // archiver could win every append, and that record would never be written.
            let after_ms =
                if self.lineage_check == LineageCheck::Confirmed { self.close_after_ms } else { 0 };
            let is_due =
                builder.close_due_ms.is_some_and(|due_ms| now.mono_ms >= due_ms.max(after_ms));
            if builder.closed.is_empty() && is_due {
                builder.close();
            }
            self.pending = builder.closed.pop_front();
        }

        let Some(extent) = self.pending.as_ref().map(|segment| segment.header.extent) else {
            return Ok(());
        };
        // Until a segment is stored, its `epoch` field holds the builder's count of the reconnects
        // at which the cluster may have been replaced. If that count has changed, the segment is
        // not known to continue the history in the bucket.
        if self.lineage != extent.epoch {
            self.lineage = extent.epoch;
            self.lineage_check = LineageCheck::Unproven;
        }

        if !extent.is_hole() {
            self.close_after_ms = now.mono_ms + SEGMENT_INTERVAL_MS;
        } else if self.tip.is_some() {
            self.append_after_ms = now.mono_ms + HOLE_DELAY_MS;
        }
        Ok(())
    }

    /// Counts the segment that was waiting to be appended as stored, and drops it. Either this
    /// archiver or another one has written its revisions to the bucket.
    fn complete_pending(&mut self) {
        let pending = self.pending.take().expect("a segment was taken");
        self.stored_count += 1;
        self.stored_revision = pending.header.extent.last_revision();
    }

    /// Handles the result of an append. `None` means that the outcome is unknown, so the append is
    /// retried. Returns the size of the log's new last segment, or 0 for a retry.
    pub(super) fn on_append_result(
        &mut self,
        now: ClockReading,
        result: Option<AppendOutcome>,
    ) -> Result<u64, ArchiverEndReason> {
        self.is_appending = false;
        let Some(result) = result else {
            self.append_after_ms = now.mono_ms + RETRY_PAUSE_MS;
            return Ok(0);
        };

        let attempt = self.attempt.take().expect("a store has ended");
        let (foreign_tip, bytes) = match result {
            AppendOutcome::Created(bytes) => (None, bytes),
            AppendOutcome::Existing(segment, bytes) if self.tip.is_some() => {
                (Some(*segment), bytes)
            }
            AppendOutcome::Existing(..) | AppendOutcome::Detached => {
                return Err(ArchiverEndReason::Reopen);
            }
            AppendOutcome::Blocked(corruption) => {
                return Err(ArchiverEndReason::LeaveTimeline(corruption.to_string()));
            }
        };

        let header @ ArchiveSegmentHeader { extent, .. } =
            foreign_tip.as_ref().unwrap_or(&attempt).header;
        let previous = self.tip.replace(header).map(|tip| tip.extent);
        // The log starts or breaks at the new segment: revisions are missing there, or the cluster
        // may have been replaced. A restore cannot simply replay across that point, so the next
        // full backup must be from after it.
        if previous.is_none_or(|old| (old.epoch, old.hole_end) != (extent.epoch, extent.hole_end)) {
            self.min_base_revision = extent.hole_end.max(extent.start.revision.saturating_sub(1));
            self.lineage_check = match (&foreign_tip, self.lineage_check) {
                (None, _) => LineageCheck::Confirmed,
                (Some(_), LineageCheck::Unproven) => LineageCheck::Unproven,
                (Some(_), _) => LineageCheck::AwaitingProbe(now.mono_ms),
            };
        }

        if extent.start.revision < extent.end.revision {
            self.tip_seen_ms = now.mono_ms;
        }
        if foreign_tip.is_none() {
            self.complete_pending();
        }
        self.foreign_tip = foreign_tip;
        Ok(bytes)
    }
}
