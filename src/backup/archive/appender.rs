//! Adds the follower's segments to the chain, one at a time.
//!
//! ```text
//!   follower ──> spool, while the bucket is slow ──> front ── create ──> tip of the log
//! ```
//!
//! An archiver that loses the race for a position reads the winner's segment, compares it, and continues
//! after it. It continues after the winner's seam only if its own source still answers afterwards, since that
//! was not replaced then. Otherwise it writes a seam too.

use bytes::Bytes;

use super::clock::Now;
use super::follower::{DIFFERENT_CLUSTER, DIFFERENT_EVENTS, Follower, Fork, LOWER_REVISION};
use super::layout::Stored;
use super::segment::{Change, Head, Segment};
use super::start::End;

/// The least time between two segments that are not full. Buckets charge for each request.
const SEGMENT_INTERVAL_MS: u64 = 1000;
/// The wait before a hole is stored. Another archiver may be about to store those revisions.
const HOLE_DELAY_MS: u64 = 3000;
const RETRY_PAUSE_MS: u64 = 500;

/// A queue for encoded segments, outside of memory.
pub trait Spool {
    /// Adds an item. Returns false if there is no room.
    fn push(&mut self, bytes: &[u8]) -> bool;

    /// Removes the oldest item. One that cannot be read is returned empty.
    fn pop(&mut self) -> Option<Bytes>;
}

/// The relation of the front's lineage to the era of the tip.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Continuity {
    #[default]
    Same,
    /// Another archiver's seam was read at this monotonic time. A later probe makes it `Same`.
    Foreign(u64),
    /// The next segment begins a new era.
    Unproven,
}

pub(super) fn leave(fork: Fork) -> End {
    End::Leave(format!("the source {fork}"))
}

/// All times are monotonic.
#[derive(Default)]
pub(super) struct Appender {
    is_spool_full: bool,
    close_after_ms: u64,
    /// The oldest segment that is not stored, as the follower made it.
    front: Option<Segment>,
    /// The front as a link of the chain, from its first attempt on. A repeated attempt must be the same.
    attempt: Option<Segment>,
    is_storing: bool,
    store_after_ms: u64,
    /// The last segment that is known to be in the bucket, and the time at which its revision became known.
    pub(super) tip: Option<Head>,
    tip_ms: u64,
    /// The tip, if another archiver has stored it.
    foreign: Option<Segment>,
    /// The number of segments that were stored or found in the bucket, and their last revision.
    pub(super) passed: u64,
    pub(super) passed_revision: u64,
    /// The lineage of the front, or of the last passed segment.
    pub(super) lineage: u64,
    pub(super) continuity: Continuity,
    /// The least revision of a base that the tip's era continues.
    pub(super) first_state: u64,
    /// The greatest era of a base.
    pub(super) base_era: u64,
}

impl Appender {
    pub(super) fn after(tip: Option<Head>) -> Appender {
        let last = tip.map_or(0, |tip| tip.extent.last());
        Appender { tip, passed_revision: last, first_state: last, ..Appender::default() }
    }

    /// Returns true if the last call of [`next`](Self::next) found no segment.
    pub(super) fn is_idle(&self) -> bool {
        self.front.is_none()
    }

    /// Takes a probe of the watch with this lineage.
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

    /// Moves closed segments to the spool, as far as it has room.
    pub(super) fn spool(&mut self, follower: &mut Follower, spool: &mut impl Spool) {
        while let Some(segment) = follower.closed.front().filter(|_| !self.is_spool_full) {
            self.is_spool_full = !spool.push(&segment.encode());
            follower.closed.pop_front_if(|_| !self.is_spool_full);
        }
    }

    /// Returns the segment to store now. `stamp` completes its head.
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
            Continuity::Foreign(_) if is_watching && follower.lineage == self.lineage => {
                return Ok(None);
            }
            Continuity::Foreign(_) => self.continuity = Continuity::Unproven,
            Continuity::Unproven if self.front.is_none() => follower.probe_due_ms = 0,
            Continuity::Unproven | Continuity::Same => {}
        }
        let is_due = !self.is_storing && now.mono_ms >= self.store_after_ms;
        let Some(mut next) = self.front.clone().filter(|_| is_due) else { return Ok(None) };
        let extent = &mut next.head.extent;
        if let Some(tip) = self.tip.map(|tip| tip.extent) {
            extent.begin_at(tip.end);
            extent.since = extent.since.max(tip.since);
            extent.current_ms =
                if extent.current_ms == 0 { tip.current_ms } else { extent.current_ms };
            extent.era = match self.continuity == Continuity::Same && !extent.is_hole() {
                true => tip.era,
                // The next number is for a base that replaces the log. The time keeps an era unique if
                // the end of the log is lost.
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

    /// Makes `front` the segment that follows the tip, if there is one. Compares and drops the revisions
    /// that another archiver has stored.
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
            // A seam that always loses the race would never be written.
            let after_ms =
                if self.continuity == Continuity::Same { self.close_after_ms } else { 0 };
            let is_due = follower.close_due_ms.is_some_and(|it| now.mono_ms >= it.max(after_ms));
            if follower.closed.is_empty() && is_due {
                follower.close();
            }
            self.front = follower.closed.pop_front();
        }
        let Some(extent) = self.front.as_ref().map(|it| it.head.extent) else { return Ok(()) };
        if std::mem::replace(&mut self.lineage, extent.era) != extent.era {
            self.continuity = Continuity::Unproven;
        }
        if !extent.is_hole() {
            self.close_after_ms = now.mono_ms + SEGMENT_INTERVAL_MS;
        } else if self.tip.is_some() {
            self.store_after_ms = now.mono_ms + HOLE_DELAY_MS;
        }
        Ok(())
    }

    fn pass(&mut self) {
        let front = self.front.take().expect("a segment was taken");
        self.passed = self.passed + 1;
        self.passed_revision = front.head.extent.last();
    }

    /// Takes the result of a store, or `None` if it is unknown. Returns the size of the new tip.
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
