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
/// The estimated memory of one revision or one recorded read in the open segment, apart from the
/// events. It counts toward `FULL_SEGMENT_BYTES`.
const ITEM_OVERHEAD_BYTES: usize = 96;
/// The timeout for a resumed watch to resend the last archived revision. That revision never
/// arrives if a compaction has removed its events.
const COMPARE_TIMEOUT_MS: u64 = 5000;
/// The maximum time for which a segment with a change stays open. It waits for a later read of the
/// source's revision, which proves up to which time the log is complete.
const PROBE_WAIT_MS: u64 = 500;
/// The maximum length of `early_probes` and of `unconfirmed_probes`. Both queue the regular reads
/// of the cluster's revision, and would grow without bound while the watch or the bucket is
/// stalled.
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
    /// True if each new or restored cluster gets a random id, as in mökv. An unchanged id then
    /// shows that the cluster was not replaced during a reconnect. A rebuilt etcd keeps its id.
    pub has_random_id: bool,
    /// The current revision, from a linearizable read.
    pub revision: u64,
}

/// A read of the source cluster's revision whose result is not in the bucket yet. Once it is, all
/// writes from before the read are archived, and the reported lag counts from the time of the read.
#[derive(Clone, Copy)]
pub(super) struct UnconfirmedProbe {
    /// The number of segments, counted from this builder's first, that must be in the bucket before
    /// the revision from this read is archived.
    pub(super) needed_segments: u64,
    /// The monotonic time at which the probe was sent.
    pub(super) sent_ms: u64,
}

/// States how a revision from the watch relates to those received before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RevisionOrder {
    /// The watch has skipped nothing: the revision directly follows the last one, or repeats an
    /// earlier one.
    InOrder,
    /// The watch has skipped revisions, so this one was not added.
    AfterGap,
}

/// Groups the revisions from the archiver's watches into the segments of the log, together with
/// timed reads of the cluster's revision. It also checks whether each new watch still shows the
/// archived history.
#[derive(Default)]
pub(super) struct SegmentBuilder {
    /// The header of the last finished segment, after which the next one starts. `None` while the
    /// log is empty.
    previous: Option<ArchiveSegmentHeader>,
    /// The last revision that was received or is already archived.
    pub(super) last_revision: u64,
    /// True if the source has compacted `last_revision`, so that no watch can resume there.
    is_compacted: bool,
    /// True while the source cluster has yet to resend the last archived revision with the same
    /// events, and is rejected if it cannot. That is required if several histories in the archive
    /// have its cluster id, so that the id does not tell which one it continues.
    must_match_last_revision: bool,
    source: SourceStatus,
    /// The monotonic deadline for a new watch to resend the last archived revision. `None` while no
    /// comparison is pending.
    compare_until_ms: Option<u64>,
    /// True once a watch was opened and did not contradict the archived history. Until then that
    /// history may belong to another cluster, so the archiver neither merges it nor shortens its
    /// retention.
    pub(super) has_accepted_source: bool,
    /// The number of times that a new watch could not be proven to have reached the same cluster as
    /// the log before it. Each segment carries this count in `ArchiveExtent::epoch` until it is
    /// appended. The appender marks the log where the count changes, so that a restore does not mix
    /// two histories unnoticed.
    pub(super) lineage: u64,

    /// The reads of the cluster's revision that are ahead of the watch, each with the monotonic
    /// time at which it was sent. A read is added to a segment only once the watch has delivered
    /// its revision.
    early_probes: VecDeque<(RevisionProbe, u64)>,
    /// The monotonic time from which the next read of the cluster's revision is stored in a
    /// segment, even if there are no writes. That shows that the archive of an idle cluster is
    /// still up to date.
    pub(super) probe_due_ms: u64,
    /// The reads of the cluster's revision whose results are not in the bucket yet, oldest first.
    /// The reported lag drops as each of them is stored.
    pub(super) unconfirmed_probes: VecDeque<UnconfirmedProbe>,

    /// The earliest ends of the key leases in the batch of revisions that is being added.
    pub(super) key_lease_ends_ms: BTreeMap<i64, u64>,
    /// The content of the segment that is being filled.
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

/// States whether a newly opened watch is known to have reached the same cluster as the one in the
/// archive's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ComparisonOutcome {
    /// The cluster was not replaced, so a restore can replay the log across this reconnect.
    Proven,
    /// The cluster may have been rebuilt or restored. The log continues, but is marked at this
    /// point, and a new full backup is taken.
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

    /// Handles a newly opened watch. Fails if the cluster id or the revision shows that this is not
    /// the archived cluster. If the cluster has compacted revisions that are not archived yet, adds
    /// a segment that records them as missing.
    pub(super) fn on_watch_opened(
        &mut self,
        now: ClockReading,
        source: SourceStatus,
    ) -> Result<(), DivergenceReason> {
        // Detect an etcd that was restored with a revision bump. It keeps its cluster id, and has
        // compacted the last archived revision, so no events can be compared. The only sign is that
        // its revision has risen faster than real writes could have raised it.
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

        // The watch cannot resend the last archived revision for comparison. Even so, no two
        // histories can be mixed if the log is still empty, or ends at revision 1, where every
        // store is empty.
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

    /// Accepts a new watch as continuing the log, and records whether the cluster may have been
    /// replaced at this reconnect. Fails if the cluster was required to resend the last archived
    /// revision, and has not.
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
                for id in events.iter().map(|event| event.lease) {
                    self.open.leases.extend(leases.get_key_value(&id));
                    self.open.key_lease_ends_ms.extend(self.key_lease_ends_ms.get_key_value(&id));
                }
            }

            // Record the earliest time at which the revision is known to have existed. If the watch
            // lags, a read of the cluster's revision may have returned this revision or a later one
            // before the events arrived.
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

    /// Adds the queued reads of the cluster's revision to the open segment, as far as the watch has
    /// caught up with them. A stored read claims that the log has every earlier write, so it must
    /// not precede those writes. Also closes the segment if it is full.
    fn record_reached_probes(&mut self) {
        while !self.is_comparing()
            && let Some((probe, mono_ms)) =
                self.early_probes.pop_front_if(|(probe, _)| probe.revision <= self.last_revision)
        {
            // Of several consecutive reads that returned the same revision, store only the first
            // and the last. The cluster had that revision in between too.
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

            // Have the segment stored without waiting if this read of the revision covers one of
            // its changes, because the read dates that change. Do the same if no read was stored
            // for a long time, to show that the archive of an idle cluster is up to date.
            let has_change = probe.revision + self.open.changes.len() as u64 > self.last_revision;
            if has_change || mono_ms >= self.probe_due_ms {
                self.close_due_ms = Some(0);
                self.probe_due_ms = mono_ms + PROBE_INTERVAL_MS;
            }

            // This read of the revision may lower the reported lag only once all segments that it
            // covers are in the bucket: the closed ones, and the open one if that is about to be
            // closed. Queue it until then, in place of an older read that waits for the same
            // segments.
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
