//! Turns the events and probes of successive watches into segments, and notices when the source may have
//! another history.
//!
//! Each watch resumes at the last revision that is held, not after it. Another event there shows another
//! history. Also, a watch that begins exactly at the compacted revision may lack its deletes.
//!
//! The same event proves the same history only together with an id that each history gets at random. An etcd
//! that is rebuilt under its old flags keeps its id, so each watch of an etcd begins a new *lineage*, for
//! which the appender writes a seam.

use std::collections::{BTreeMap, VecDeque};

use super::clock::Now;
use super::events::Events;
use super::segment::{Change, Content, Head, Position, Probe, Segment};

/// The longest time without a stored probe. The archive of an idle source therefore looks up to this old, or
/// half its retention if that is less.
pub(super) const PROBE_INTERVAL_MS: u64 = 30_000;
/// The memory at which a segment is closed. One revision may exceed it.
const FULL_BYTES: usize = 4 << 20;
/// The memory of a change or a probe, beside its events.
const ITEM_BYTES: usize = 96;
/// The longest wait for the revision at which a watch resumes. It never comes if it was compacted away.
const COMPARE_TIMEOUT_MS: u64 = 5000;
/// The longest wait of a change for a probe after it.
const PROBE_WAIT_MS: u64 = 500;
/// The most probes that wait for their revision, or for their segment to be stored.
const MAX_PROBES: usize = 16 << 10;
/// More revisions than any etcd commits in a millisecond.
const MAX_REVISIONS_PER_MS: u64 = 100;

/// The evidence that the source has another history than the timeline.
pub(super) type Fork = &'static str;

pub(super) const DIFFERENT_EVENTS: Fork = "has other events at an archived revision";
pub(super) const DIFFERENT_CLUSTER: Fork = "is another cluster";
pub(super) const LOWER_REVISION: Fork = "has a lower revision than the archive";

/// The answers of the source before a watch, on its connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Source {
    /// The id in the headers.
    pub cluster: u64,
    /// True if each new or restored cluster gets a random id, as in mökv.
    pub has_random_id: bool,
    /// The revision, by a linearizable read.
    pub revision: u64,
}

#[derive(Default)]
pub(super) struct Follower {
    /// The head of the last closed segment, or `None` until a timeline has begun.
    previous: Option<Head>,
    /// The last revision that is held.
    pub(super) last: u64,
    /// True if the source cannot resume at `last`.
    is_compacted: bool,
    /// True until a revision has matched, if the timeline may not be continued otherwise.
    needs_match: bool,
    source: Source,
    /// The end of the wait for the revision at which the watch resumes.
    compare_until_ms: Option<u64>,
    /// True once a source was taken for that of the timeline.
    pub(super) has_matched: bool,
    /// Counts the watches that did not prove the history of the one before. Segments have it as their era.
    pub(super) lineage: u64,

    /// The probes that are ahead of the watch, with the monotonic times of their sending.
    ahead: VecDeque<(Probe, u64)>,
    /// The first probe from this monotonic time on is stored, even if the source is idle.
    pub(super) probe_due_ms: u64,
    /// For each held probe, the number of segments that must be stored for it, and its monotonic time.
    pub(super) claims: VecDeque<(u64, u64)>,

    open: Content,
    open_bytes: usize,
    /// The monotonic time from which the open segment should be closed, if it must be stored.
    pub(super) close_due_ms: Option<u64>,
    /// The closed segments, oldest first, and the number of all so far.
    pub(super) closed: VecDeque<Segment>,
    count: u64,
}

impl Follower {
    pub(super) fn after(tip: Option<Head>, is_compacted: bool, needs_match: bool) -> Follower {
        let last = tip.map_or(0, |tip| tip.extent.last());
        Follower { previous: tip, last, is_compacted, needs_match, ..Follower::default() }
    }

    /// Returns the first revision of the next watch, or `None` for the one after the source's.
    pub(super) fn resume_at(&self) -> Option<u64> {
        (self.previous.is_some() && !self.is_compacted).then_some(self.last.max(1))
    }

    pub(super) fn is_comparing(&self) -> bool {
        self.compare_until_ms.is_some()
    }

    pub(super) fn opened(&mut self, now: Now, source: Source) -> Result<(), Fork> {
        // Nothing else tells the bump of a restore from the writes of a cluster.
        let is_bumped = |known: Head| {
            let unseen_ms = now.wall_ms.abs_diff(known.extent.current_ms) + PROBE_INTERVAL_MS;
            !source.has_random_id && source.revision - self.last > unseen_ms * MAX_REVISIONS_PER_MS
        };
        let has_hole = match self.previous {
            Some(known) if known.cluster != source.cluster => return Err(DIFFERENT_CLUSTER),
            Some(_) if source.revision < self.last => return Err(LOWER_REVISION),
            Some(known) if self.is_compacted && is_bumped(known) => {
                return Err("has a higher revision than its writes can explain");
            }
            Some(_) => self.is_compacted && source.revision > self.last,
            None => true,
        };
        let can_compare = !self.is_compacted && self.previous.is_some_and(|it| it.digest.is_some());
        self.source = source;
        self.is_compacted = false;
        self.probe_due_ms = 0;
        if can_compare {
            self.compare_until_ms = Some(now.mono_ms + COMPARE_TIMEOUT_MS);
            return Ok(());
        }
        // All histories are empty at revision 1.
        self.resume(self.previous.is_none() || !has_hole && self.last <= 1)?;
        if has_hole {
            self.last = source.revision;
            let mut head = self.next_head();
            head.digest = None;
            head.extent.since = self.last;
            head.extent.from_ms = now.wall_ms;
            head.extent.to_ms = now.wall_ms;
            self.push(Segment::new(head, &Content::default()));
        }
        Ok(())
    }

    /// Ends the comparison of a new watch with the log.
    fn resume(&mut self, is_proven: bool) -> Result<(), Fork> {
        if self.needs_match {
            return Err("does not show the last archived revision");
        }
        self.compare_until_ms = None;
        self.has_matched = true;
        self.lineage += u64::from(!is_proven);
        Ok(())
    }

    /// Closes the open segment at the end of a watch.
    pub(super) fn interrupted(&mut self) {
        self.close();
        self.ahead.clear();
    }

    /// Takes a revision, and the times to live of its leases among others. Returns false after a gap.
    pub(super) fn received(
        &mut self,
        arrival: Now,
        (revision, events): (u64, Events),
        leases: &BTreeMap<i64, u64>,
    ) -> Result<bool, Fork> {
        let digest = self.previous.and_then(|it| it.digest);
        if let Some(digest) = digest.filter(|_| revision == self.last) {
            if !digest.matches(events.digest()) {
                return Err(DIFFERENT_EVENTS);
            } else if self.is_comparing() {
                self.needs_match = false;
                self.resume(self.source.has_random_id)?;
            }
        } else if revision == self.last + 1 {
            if self.is_comparing() {
                self.resume(false)?;
                self.hold_probes();
            }
            let ids = (!leases.is_empty()).then(|| events.iter().map(|it| it.lease));
            self.open
                .leases
                .extend(ids.into_iter().flatten().filter_map(|id| leases.get_key_value(&id)));
            let answered_ms = self.ahead.front().map_or(u64::MAX, |it| it.0.answered_ms);
            let time_ms = arrival.wall_ms.min(answered_ms);
            let is_late = revision <= self.source.revision;
            self.last = revision;
            self.open_bytes = self.open_bytes + ITEM_BYTES + events.0.len();
            self.open.changes.push(Change { time_ms, is_late, encoded: events.0 });
            self.close_due_ms.get_or_insert(arrival.mono_ms + PROBE_WAIT_MS);
        }
        self.hold_probes();
        Ok(revision <= self.last)
    }

    pub(super) fn probed(&mut self, sent: Now, answered: Now, revision: u64) -> Result<(), Fork> {
        if self.compare_until_ms.is_some_and(|until_ms| sent.mono_ms >= until_ms) {
            self.resume(false)?;
        }
        self.ahead.truncate(MAX_PROBES - 1);
        let probe = Probe { revision, sent_ms: sent.wall_ms, answered_ms: answered.wall_ms };
        self.ahead.push_back((probe, sent.mono_ms));
        self.hold_probes();
        Ok(())
    }

    /// Moves the probes that the watch has reached to the open segment, and closes a full one.
    fn hold_probes(&mut self) {
        while !self.is_comparing()
            && let Some((probe, mono_ms)) = self.ahead.pop_front_if(|it| it.0.revision <= self.last)
        {
            // The first and the last probe of a revision imply those between them.
            match &mut self.open.probes[..] {
                [.., first, last]
                    if first.revision == probe.revision
                        && (last.sent_ms..first.sent_ms + PROBE_INTERVAL_MS)
                            .contains(&probe.sent_ms) =>
                {
                    *last = probe;
                }
                _ => {
                    self.open.probes.push(probe);
                    self.open_bytes += ITEM_BYTES;
                }
            }
            let has_change = probe.revision + self.open.changes.len() as u64 > self.last;
            if has_change || mono_ms >= self.probe_due_ms {
                self.close_due_ms = Some(0);
                self.probe_due_ms = mono_ms + PROBE_INTERVAL_MS;
            }
            let needed = self.count + u64::from(self.close_due_ms == Some(0));
            let is_full = self.claims.len() >= MAX_PROBES;
            self.claims.pop_back_if(|last| last.0 == needed || is_full);
            self.claims.push_back((needed, mono_ms));
        }
        if self.open_bytes >= FULL_BYTES {
            self.close();
        }
    }

    /// Returns the head for the revisions after the last closed segment.
    fn next_head(&self) -> Head {
        let mut head = Head::default();
        head.cluster = self.source.cluster;
        head.digest = self.previous.and_then(|it| it.digest);
        head.extent.end.revision = self.last + 1;
        head.extent.era = self.lineage;
        head.extent.begin_at(self.previous.map_or(Position::default(), |it| it.extent.end));
        head
    }

    fn push(&mut self, segment: Segment) {
        self.previous = Some(segment.head);
        self.count = self.count + 1;
        self.closed.push_back(segment);
    }

    /// Closes the open segment, unless it is empty.
    pub(super) fn close(&mut self) {
        if std::mem::take(&mut self.open_bytes) > 0 {
            let content = std::mem::take(&mut self.open);
            self.push(Segment::new(self.next_head(), &content));
            self.close_due_ms = None;
        }
    }
}
