//! Appends the segments that the `Follower` has built to the log in the bucket, one at a time.
//!
//! ```text
//!   builder ──> spool, while the bucket is slow ──> pending ── create ──> tip (last segment) of the log
//! ```
//!
//! Several archivers may write the same log. A segment is created only if its name is free, so one of them wins each position. An archiver that loses reads the winner's segment, compares it with its own, and continues after it.
//!
//! The winner's segment may begin a new epoch, because the winner had to reconnect to the source cluster. The loser joins that epoch only if its own watch still gets a probe response afterwards, which proves that the cluster was not replaced. Otherwise the loser begins a new epoch too.

use bytes::Bytes;

use super::clock::Now;
use super::follower::{DIFFERENT_CLUSTER, DIFFERENT_EVENTS, Follower, Fork, LOWER_REVISION};
use super::layout::Stored;
use super::segment::{Change, Head, Segment};
use super::start::End;

/// The minimum interval between two segments that are not full. It limits the cost, since buckets charge for each request.
const SEGMENT_INTERVAL_MS: u64 = 1000;
/// The delay before a hole (a range of missed revisions) is recorded. Another archiver may be about to store those revisions.
const HOLE_DELAY_MS: u64 = 3000;
const RETRY_PAUSE_MS: u64 = 500;

/// A queue on disk for encoded segments that cannot be stored in the bucket yet.
pub trait Spool {
    /// Adds an item. Returns false if there is no space.
    fn push(&mut self, bytes: &[u8]) -> bool;

    /// Removes the oldest item. Returns empty bytes for an item that cannot be read back.
    fn pop(&mut self) -> Option<Bytes>;
}

/// States whether this archiver's watch is known to follow the same history as the last stored segment.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Continuity {
    /// The history is the same, so the next segment continues the current epoch.
    #[default]
    Same,
    /// Another archiver began a new epoch, which this one read at the given monotonic time. Storing pauses until a later probe shows that the own source is still alive; the state then becomes `Same`.
    Foreign(u64),
    /// The history may differ, so the next segment begins a new epoch.
    Unproven,
}

pub(super) fn leave(fork: Fork) -> End {
    End::Leave(format!("the source {fork}"))
}

/// The state of an archiver's appends to the log. Its times are readings of the monotonic clock.
#[derive(Default)]
pub(super) struct Appender {
    is_spool_full: bool,
    /// The earliest time at which a segment that is not full may be closed.
    close_after_ms: u64,
    /// The oldest segment that is not stored yet, as the `Follower` built it.
    front: Option<Segment>,
    /// The pending segment with its final header, from the first attempt to store it on. A retry must send the same bytes, so that it recognizes its own object if the earlier attempt succeeded.
    attempt: Option<Segment>,
    is_storing: bool,
    store_after_ms: u64,
    /// The header of the last segment that is known to be in the bucket.
    pub(super) tip: Option<Head>,
    /// The time at which this archiver learned that the last revision of `tip` is stored.
    tip_ms: u64,
    /// The last segment in the bucket, if another archiver stored it. Own segments are compared with it.
    foreign: Option<Segment>,
    /// The number of own segments that are in the bucket, whichever archiver stored their revisions.
    pub(super) passed: u64,
    /// The last revision of the segments that `passed` counts.
    pub(super) passed_revision: u64,
    /// The lineage (see `Follower::lineage`) of the pending segment, or without one that of the last completed segment.
    pub(super) lineage: u64,
    pub(super) continuity: Continuity,
    /// The lowest revision that a base backup may have for the current epoch's log to continue it.
    pub(super) first_state: u64,
    /// The epoch of the newest base backup.
    pub(super) base_era: u64,
}

impl Appender {
    pub(super) fn after(tip: Option<Head>) -> Appender {
        let last = tip.map_or(0, |tip| tip.extent.last());
        Appender { tip, passed_revision: last, first_state: last, ..Appender::default() }
    }

    /// Returns true if the last call of [`next`](Self::next) found no segment to store.
    pub(super) fn is_idle(&self) -> bool {
        self.front.is_none()
    }

    /// Handles a probe (a read of the source's revision) by a watch of the given lineage.
    ///
    /// Fails if the source reports a revision below one that was already archived when the probe was sent.
    pub(super) fn probed(&mut self, sent_ms: u64, revision: u64, lineage: u64) -> Result<(), Fork> {
        if sent_ms > self.tip_ms && self.tip.is_some_and(|tip| revision < tip.extent.last()) {
            return Err(LOWER_REVISION);
        } else if matches!(self.continuity, Continuity::Foreign(it) if sent_ms > it)
            && lineage == self.lineage
        {
            self.continuity = Continuity::Same;
        }
        Ok(())
    }

    /// Moves closed segments from memory to the spool, until it is full.
    pub(super) fn spool(&mut self, follower: &mut Follower, spool: &mut impl Spool) {
        while !self.is_spool_full && let Some(segment) = follower.closed.front() {
            if spool.push(&segment.encode()) {
                follower.closed.pop_front();
            } else {
                self.is_spool_full = true;
            }
        }
    }

    /// Returns the segment to store now, if there is one. `stamp` adds the uptime clock and the retention to its header.
    pub(super) fn next(
        &mut self,
        now: Now,
        follower: &mut Follower,
        spool: &mut impl Spool,
        is_watching: bool,
        stamp: impl FnOnce(&mut Head),
    ) -> Result<Option<Segment>, End> {
        if self.attempt.is_none() {
            self.find_front(now, follower, spool)?;
        }

        match self.continuity {
            // Wait for a probe of the current watch to confirm the other archiver's epoch.
            Continuity::Foreign(_) if is_watching && follower.lineage == self.lineage => {
                return Ok(None);
            }
            Continuity::Foreign(_) => self.continuity = Continuity::Unproven,
            // Request a segment with only a probe, so that the new epoch begins even if the source is idle.
            Continuity::Unproven if self.front.is_none() => follower.probe_due_ms = 0,
            Continuity::Unproven | Continuity::Same => {}
        }

        let is_due = !self.is_storing && now.mono_ms >= self.store_after_ms;
        let Some(mut next) = self.front.clone().filter(|_| is_due) else { return Ok(None) };

        // Attach the segment to the end of the stored log.
        let extent = &mut next.head.extent;
        if let Some(tip) = self.tip.map(|tip| tip.extent) {
            extent.begin_at(tip.end);
            extent.since = extent.since.max(tip.since);
            extent.current_ms =
                if extent.current_ms == 0 { tip.current_ms } else { extent.current_ms };
            extent.era = match self.continuity == Continuity::Same && !extent.is_hole() {
                true => tip.era,
                // A new epoch skips one number, which is reserved for a base backup that replaces the log on a full volume. The wall clock keeps the number unique even if the last segments are lost.
                false => (tip.era.max(self.base_era) + 2).max(now.wall_ms),
            };
        } else {
            extent.current_ms = extent.from_ms;
        }

        next.head.begin_ms = self.tip.map_or(extent.from_ms, |tip| tip.begin_ms);
        stamp(&mut next.head);

        self.is_storing = true;
        Ok(Some(self.attempt.get_or_insert(next).clone()))
    }

    /// Sets `front` to the own segment that follows the last stored one, if there is any. Revisions that another archiver has already stored are compared with the own ones, and then dropped.
    fn find_front(
        &mut self,
        now: Now,
        follower: &mut Follower,
        spool: &mut impl Spool,
    ) -> Result<(), End> {
        loop {
            if self.front.is_none() {
                self.take_front(now, follower, spool)?;
            }

            let (Some(front), Some(foreign)) = (&mut self.front, &self.foreign) else {
                return Ok(());
            };

            let own = front.head.extent;
            let tip = foreign.head.extent;
            if front.head.cluster != foreign.head.cluster {
                return Err(leave(DIFFERENT_CLUSTER));
            } else if own.start.revision >= tip.end.revision {
                return Ok(());
            }

            // The two segments overlap. Different events at one revision mean different histories.
            let mut content = front.known_content().map_err(|_| End::Reopen)?;
            let stored = foreign
                .content()
                .map_err(|it| End::Leave(format!("the last segment is damaged: {it}")))?;
            let stored = stored
                .changes
                .iter()
                .skip(own.start.revision.saturating_sub(tip.start.revision) as usize);
            let differs = |(own, stored): (&Change, &Change)| {
                own.encoded != stored.encoded && own.events().ne(stored.events())
            };
            if content.changes.iter().zip(stored).any(differs) {
                return Err(leave(DIFFERENT_EVENTS));
            }

            content.changes.drain(
                ..content.changes.len().min((tip.end.revision - own.start.revision) as usize),
            );

            // A segment without new revisions is only worth storing if its last probe is clearly more recent.
            let has_later_probe =
                own.last() == tip.last() && own.current_ms > tip.current_ms + SEGMENT_INTERVAL_MS;
            if own.last() <= tip.last() && !has_later_probe {
                self.pass();
                continue;
            }

            content.probes.retain(|probe| probe.revision >= tip.last());
            front.head.extent.begin_at(tip.end);
            *front = Segment::new(front.head, &content);
            return Ok(());
        }
    }

    /// Takes the oldest unstored segment: from the spool, or else from the `Follower`.
    fn take_front(
        &mut self,
        now: Now,
        follower: &mut Follower,
        spool: &mut impl Spool,
    ) -> Result<(), End> {
        self.is_spool_full = false;
        if let Some(mut bytes) = spool.pop() {
            let read = Segment::take(&mut bytes).and_then(|it| it.check().map(|()| it));
            self.front = Some(read.map_err(|_| End::Reopen)?);
        } else {
            // Close without delay if a new epoch must begin. Otherwise another archiver could win every position, and the reconnect point would never be recorded.
            let after_ms =
                if self.continuity == Continuity::Same { self.close_after_ms } else { 0 };
            let is_due = follower.close_due_ms.is_some_and(|it| now.mono_ms >= it.max(after_ms));
            if follower.closed.is_empty() && is_due {
                follower.close();
            }
            self.front = follower.closed.pop_front();
        }

        let Some(extent) = self.front.as_ref().map(|it| it.head.extent) else { return Ok(()) };
        // Until a segment is stored, its `era` field holds the lineage of the watch that produced it.
        if self.lineage != extent.era {
            self.lineage = extent.era;
            self.continuity = Continuity::Unproven;
        }

        if !extent.is_hole() {
            self.close_after_ms = now.mono_ms + SEGMENT_INTERVAL_MS;
        } else if self.tip.is_some() {
            self.store_after_ms = now.mono_ms + HOLE_DELAY_MS;
        }
        Ok(())
    }

    /// Drops the pending segment, whose revisions are now in the bucket.
    fn pass(&mut self) {
        let front = self.front.take().expect("a segment was taken");
        self.passed = self.passed + 1;
        self.passed_revision = front.head.extent.last();
    }

    /// Handles the result of a store request. `None` means that the outcome is unknown, so the request is retried. Returns the size of the log's new last segment, or 0 without one.
    pub(super) fn stored(&mut self, now: Now, result: Option<Stored>) -> Result<u64, End> {
        self.is_storing = false;
        let Some(result) = result else {
            self.store_after_ms = now.mono_ms + RETRY_PAUSE_MS;
            return Ok(0);
        };

        let attempt = self.attempt.take().expect("a store has ended");
        let (foreign, bytes) = match result {
            Stored::Created(bytes) => (None, bytes),
            Stored::Existing(segment, bytes) if self.tip.is_some() => (Some(*segment), bytes),
            Stored::Existing(..) | Stored::Detached => return Err(End::Reopen),
            Stored::Blocked(damage) => return Err(End::Leave(damage.to_string())),
        };

        let head @ Head { extent, .. } = foreign.as_ref().unwrap_or(&attempt).head;
        let previous = self.tip.replace(head).map(|it| it.extent);
        // The new segment is the first one, or follows a hole or a reconnect point.
        if previous.is_none_or(|it| (it.era, it.since) != (extent.era, extent.since)) {
            self.first_state = extent.since.max(extent.start.revision.saturating_sub(1));
            self.continuity = match (&foreign, self.continuity) {
                (None, _) => Continuity::Same,
                (Some(_), Continuity::Unproven) => Continuity::Unproven,
                (Some(_), _) => Continuity::Foreign(now.mono_ms),
            };
        }

        if extent.start.revision < extent.end.revision {
            self.tip_ms = now.mono_ms;
        }
        if foreign.is_none() {
            self.pass();
        }
        self.foreign = foreign;
        Ok(bytes)
    }
}
