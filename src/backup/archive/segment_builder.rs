//! Builds the segments of an archive's log from the events and probes of successive watches, and
//! detects when the *source* cluster may no longer have the history in its *timeline* (its part of
//! the archive).
//!
//! A *segment* has consecutive revisions. The builder fills one *open* segment, and then *closes*
//! it for the appender, which stores it in the bucket. A *probe* is a linearizable read of the
//! source's revision. Once the revision of a probe is stored, so is every write from before the
//! probe, which is how the archive's lag is measured. A *hole* is a range of revisions that the
//! source compacted before they were archived.
//!
//! Each watch resumes at the last revision that was received, not after it. If the source sends
//! different events for that revision, its history has diverged. This also protects against a watch
//! that begins exactly at the compacted revision, which may lack that revision's deletes: they are
//! archived already.
//!
//! Equal events prove an equal history only if each new or restored cluster gets a random id, as in
//! mökv. An etcd that is rebuilt with its old flags keeps its id. So each watch of an etcd begins a
//! new *lineage*: a series of watches that are known to follow one history. The appender begins a
//! new *epoch* of the log for each lineage, so that a restore does not mix two histories unnoticed.

use std::collections::{BTreeMap, VecDeque};

use super::clock::ClockReading;
use super::events::EncodedEvents;
use super::segment::{
    ArchivePosition, ArchiveSegment, ArchiveSegmentHeader, ArchivedRevision, RevisionProbe,
    SegmentContent,
};

/// The maximum interval between two stored probes (reads of the source's revision). The newest
/// restorable state of an idle source therefore looks up to this old, or half its retention if that
/// is less.
pub(super) const PROBE_INTERVAL_MS: u64 = 30_000;
/// The size in memory at which a segment is closed. A single revision may exceed it.
const FULL_SEGMENT_BYTES: usize = 4 << 20;
/// The memory that a change or a probe takes, not counting the events.
const ITEM_OVERHEAD_BYTES: usize = 96;
/// The timeout for a resumed watch to resend the last archived revision. That revision never
/// arrives if a compaction has removed its events.
const COMPARE_TIMEOUT_MS: u64 = 5000;
/// The maximum time for which a segment with a change stays open. It waits for a later read of the
/// source's revision, which proves up to which time the log is complete.
const PROBE_WAIT_MS: u64 = 500;
/// The maximum length of each queue of probes: `early_probes` and `unconfirmed_probes`.
const MAX_PROBES: usize = 16 << 10;
/// An upper bound for the revisions that any etcd commits in a millisecond.
const MAX_REVISIONS_PER_MS: u64 = 100;

/// The reason why the source cannot continue the timeline's history, worded to follow "the source".
pub(super) type DivergenceReason = &'static str;

pub(super) const DIFFERENT_EVENTS: DivergenceReason = "has other events at an archived revision";
pub(super) const DIFFERENT_CLUSTER: DivergenceReason = "is another cluster";
pub(super) const LOWER_REVISION: DivergenceReason = "has a lower revision than the archive";

/// What the source cluster reported just before a watch, on the connection of that watch.
#[derive(Clone, Copy, Debug, Default)]
pub struct SourceStatus {
    /// The cluster id in the response headers.
    pub cluster: u64,
    /// True if each new or restored cluster gets a random id, as in mökv.
    pub has_random_id: bool,
    /// The current revision, from a linearizable read.
    pub revision: u64,
}

/// A probe (a read of the source's revision) that does not count for the archive's lag yet, because
/// the segments with its revision are not stored.
#[derive(Clone, Copy)]
pub(super) struct UnconfirmedProbe {
    /// The number of this builder's segments that must be stored before the probe counts.
    pub(super) needed_segments: u64,
    /// The monotonic time at which the probe was sent.
    pub(super) sent_ms: u64,
}

/// States how a revision from the watch relates to those received before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RevisionOrder {
    /// The revision is the next one, or was already received.
    InOrder,
    /// The watch has skipped revisions, so this one was not added.
    AfterGap,
}

/// Collects the revisions and probes of successive watches into segments.
#[derive(Default)]
pub(super) struct SegmentBuilder {
    /// The header of the last closed segment, or `None` until a timeline has begun.
    previous: Option<ArchiveSegmentHeader>,
    /// The last revision that was received or is already archived.
    pub(super) last_revision: u64,
    /// True if the source has compacted `last_revision`, so that no watch can resume there.
    is_compacted: bool,
    /// True if the source may only continue this timeline once it has resent the last archived
    /// revision with the same events. That is required if several timelines have its cluster id.
    must_match_last_revision: bool,
    source: SourceStatus,
    /// The monotonic deadline for a new watch to resend the last archived revision. `None` while no
    /// comparison is pending.
    compare_until_ms: Option<u64>,
    /// True once a source was accepted as the one that continues this timeline.
    pub(super) has_accepted_source: bool,
    /// A counter that rises with each watch that is not proven to follow the same history as the
    /// previous watch. Segments carry it in `ArchiveExtent::epoch` until the appender assigns their
    /// real epoch.
    pub(super) lineage: u64,

    /// The probes whose revision the watch has not delivered yet, each with the monotonic time at
    /// which it was sent.
    early_probes: VecDeque<(RevisionProbe, u64)>,
    /// The first probe from this monotonic time on is stored, even if the source is idle.
    pub(super) probe_due_ms: u64,
    /// The probes that wait for their segments to be stored, oldest first.
    pub(super) unconfirmed_probes: VecDeque<UnconfirmedProbe>,

    open: SegmentContent,
    open_bytes: usize,
    /// The monotonic time at which the open segment should be closed, or `None` if nothing in it
    /// needs storing yet.
    pub(super) close_due_ms: Option<u64>,
    /// The closed segments that the appender has not taken yet, oldest first.
    pub(super) closed: VecDeque<ArchiveSegment>,
    /// The number of segments that were closed so far.
    closed_count: u64,
}

/// The result of comparing a new watch with the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ComparisonOutcome {
    /// The watch continues the history in the log.
    Proven,
    /// The watch may follow another history, so a new lineage begins.
    Unproven,
}

impl SegmentBuilder {
    /// Creates a builder that continues the log after the segment with the header `tip`.
    pub(super) fn starting_after(
        tip: Option<ArchiveSegmentHeader>,
        is_compacted: bool,
        must_match_last_revision: bool,
    ) -> SegmentBuilder {
        let last = tip.map_or(0, |tip| tip.extent.last_revision());
        SegmentBuilder {
            previous: tip,
            last_revision: last,
            is_compacted,
            must_match_last_revision,
            ..SegmentBuilder::default()
        }
    }

    /// Returns the first revision of the next watch, or `None` to begin after the source's current
    /// revision.
    pub(super) fn resume_at(&self) -> Option<u64> {
        (self.previous.is_some() && !self.is_compacted).then_some(self.last_revision.max(1))
    }

    pub(super) fn is_comparing(&self) -> bool {
        self.compare_until_ms.is_some()
    }

    /// Handles a newly opened watch. Fails if the source evidently has another history, and records
    /// a hole if it has compacted revisions that are not archived.
    pub(super) fn on_watch_opened(
        &mut self,
        now: ClockReading,
        source: SourceStatus,
    ) -> Result<(), DivergenceReason> {
        // A restored etcd keeps its id. If no revision can be compared, a restore that bumped the
        // revision shows only in that the revision has risen faster than real writes can explain.
        let is_bumped = |previous: ArchiveSegmentHeader| {
            let unseen_ms =
                now.wall_ms.abs_diff(previous.extent.complete_until_ms) + PROBE_INTERVAL_MS;
            !source.has_random_id
                && source.revision - self.last_revision > unseen_ms * MAX_REVISIONS_PER_MS
        };

        let has_hole = match self.previous {
            Some(previous) if previous.cluster != source.cluster => return Err(DIFFERENT_CLUSTER),
            Some(_) if source.revision < self.last_revision => return Err(LOWER_REVISION),
            Some(previous) if self.is_compacted && is_bumped(previous) => {
                return Err("has a higher revision than its writes can explain");
            }
            Some(_) => self.is_compacted && source.revision > self.last_revision,
            None => true,
        };

        let can_compare =
            !self.is_compacted && self.previous.is_some_and(|header| header.digest.is_some());
        self.source = source;
        self.is_compacted = false;
        self.probe_due_ms = 0;

        if can_compare {
            self.compare_until_ms = Some(now.mono_ms + COMPARE_TIMEOUT_MS);
            return Ok(());
        }

        // Nothing can be compared. The history is still proven for a new timeline, and at revision
        // 1, where every history is empty.
        let is_proven = self.previous.is_none() || !has_hole && self.last_revision <= 1;
        let outcome =
            if is_proven { ComparisonOutcome::Proven } else { ComparisonOutcome::Unproven };
        self.end_comparison(outcome)?;

        // A hole is recorded as a segment without content that spans the missing revisions.
        if has_hole {
            self.last_revision = source.revision;
            let mut header = self.next_header();
            header.digest = None;
            header.extent.hole_end = self.last_revision;
            header.extent.from_ms = now.wall_ms;
            header.extent.to_ms = now.wall_ms;
            self.push(ArchiveSegment::new(header, &SegmentContent::default()));
        }
        Ok(())
    }

    /// Ends the comparison of a new watch with the log.
    fn end_comparison(&mut self, outcome: ComparisonOutcome) -> Result<(), DivergenceReason> {
        if self.must_match_last_revision {
            return Err("does not show the last archived revision");
        }

        self.compare_until_ms = None;
        self.has_accepted_source = true;
        if outcome == ComparisonOutcome::Unproven {
            self.lineage += 1;
        }
        Ok(())
    }

    /// Closes the open segment at the end of a watch.
    pub(super) fn on_watch_closed(&mut self) {
        self.close();
        self.early_probes.clear();
    }

    /// Handles a revision from the watch. `leases` has the TTLs of its leases, and possibly of
    /// others. Fails if the source has another history.
    pub(super) fn on_revision(
        &mut self,
        arrival: ClockReading,
        (revision, events): (u64, EncodedEvents),
        leases: &BTreeMap<i64, u64>,
    ) -> Result<RevisionOrder, DivergenceReason> {
        let digest = self.previous.and_then(|header| header.digest);
        if revision == self.last_revision
            && let Some(digest) = digest
        {
            // The watch resends the last archived revision, which must have the same events.
            if !digest.matches(events.digest()) {
                return Err(DIFFERENT_EVENTS);
            } else if self.is_comparing() {
                self.must_match_last_revision = false;
                let outcome = if self.source.has_random_id {
                    ComparisonOutcome::Proven
                } else {
                    ComparisonOutcome::Unproven
                };
                self.end_comparison(outcome)?;
            }
        } else if revision == self.last_revision + 1 {
            if self.is_comparing() {
                self.end_comparison(ComparisonOutcome::Unproven)?;
                self.record_reached_probes();
            }

            if !leases.is_empty() {
                let used = events.iter().filter_map(|event| leases.get_key_value(&event.lease));
                self.open.leases.extend(used);
            }

            // A probe that waits for the watch to catch up has already seen this revision or a
            // later one. Its response may therefore show an earlier time for the revision than the
            // arrival does.
            let received_ms =
                self.early_probes.front().map_or(u64::MAX, |(probe, _)| probe.received_ms);
            let time_ms = arrival.wall_ms.min(received_ms);
            let is_late = revision <= self.source.revision;

            self.last_revision = revision;
            self.open_bytes = self.open_bytes + ITEM_OVERHEAD_BYTES + events.0.len();
            self.open.changes.push(ArchivedRevision { time_ms, is_late, encoded: events.0 });
            self.close_due_ms.get_or_insert(arrival.mono_ms + PROBE_WAIT_MS);
        }

        self.record_reached_probes();
        Ok(if revision <= self.last_revision {
            RevisionOrder::InOrder
        } else {
            RevisionOrder::AfterGap
        })
    }

    /// Handles a probe: the source's revision, read between `sent` and `received`.
    pub(super) fn on_probe(
        &mut self,
        sent: ClockReading,
        received: ClockReading,
        revision: u64,
    ) -> Result<(), DivergenceReason> {
        if self.compare_until_ms.is_some_and(|until_ms| sent.mono_ms >= until_ms) {
            self.end_comparison(ComparisonOutcome::Unproven)?;
        }

        self.early_probes.truncate(MAX_PROBES - 1);
        let probe =
            RevisionProbe { revision, sent_ms: sent.wall_ms, received_ms: received.wall_ms };
        self.early_probes.push_back((probe, sent.mono_ms));
        self.record_reached_probes();
        Ok(())
    }

    /// Moves the probes whose revision the watch has delivered to the open segment, and closes that
    /// segment if it is full.
    fn record_reached_probes(&mut self) {
        while !self.is_comparing()
            && let Some((probe, mono_ms)) =
                self.early_probes.pop_front_if(|(probe, _)| probe.revision <= self.last_revision)
        {
            // Keep only the first and the last of several probes with the same revision, since they
            // imply those in between.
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
                    self.open_bytes += ITEM_OVERHEAD_BYTES;
                }
            }

            // Close the segment at once if this probe (a read of the source's revision) has seen
            // one of its changes, or if no probe was stored for a long time.
            let has_change = probe.revision + self.open.changes.len() as u64 > self.last_revision;
            if has_change || mono_ms >= self.probe_due_ms {
                self.close_due_ms = Some(0);
                self.probe_due_ms = mono_ms + PROBE_INTERVAL_MS;
            }

            // The probe shows that the archive is up to date only once the closed segments are
            // stored, and also the open one if that is due. It replaces an earlier probe that waits
            // for the same segments.
            let is_open_due = self.close_due_ms == Some(0);
            let needed = if is_open_due { self.closed_count + 1 } else { self.closed_count };
            let is_full = self.unconfirmed_probes.len() >= MAX_PROBES;
            self.unconfirmed_probes.pop_back_if(|last| last.needed_segments == needed || is_full);
            self.unconfirmed_probes
                .push_back(UnconfirmedProbe { needed_segments: needed, sent_ms: mono_ms });
        }

        if self.open_bytes >= FULL_SEGMENT_BYTES {
            self.close();
        }
    }

    /// Returns the header of a segment with the revisions after the last closed segment.
    fn next_header(&self) -> ArchiveSegmentHeader {
        let mut header = ArchiveSegmentHeader::default();
        header.cluster = self.source.cluster;
        header.digest = self.previous.and_then(|previous| previous.digest);
        header.extent.end.revision = self.last_revision + 1;
        header.extent.epoch = self.lineage;
        header.extent.begin_at(
            self.previous.map_or(ArchivePosition::default(), |previous| previous.extent.end),
        );
        header
    }

    fn push(&mut self, segment: ArchiveSegment) {
        self.previous = Some(segment.header);
        self.closed_count += 1;
        self.closed.push_back(segment);
    }

    /// Closes the open segment, unless it is empty.
    pub(super) fn close(&mut self) {
        if self.open_bytes > 0 {
            self.open_bytes = 0;
            let content = std::mem::take(&mut self.open);
            self.push(ArchiveSegment::new(self.next_header(), &content));
            self.close_due_ms = None;
        }
    }
}
