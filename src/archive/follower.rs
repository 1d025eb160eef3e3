//! Turns the events of successive watches into segments, and notices when the source has another history.
//!
//! Each watch resumes at the last revision that is held, not after it. That revision shows whether the
//! history is the same. Also, a watch that begins exactly at the compacted revision may lack its deletes.

use std::collections::{BTreeMap, VecDeque};

use super::segment::{Change, Segment};
use crate::proto::mvccpb::KeyValue;

/// The memory at which a segment is closed. One revision may exceed it.
const FULL_BYTES: usize = 4 << 20;
/// The memory of an event, beside its key and value.
const EVENT_BYTES: usize = 160;

/// The evidence that the source has another history than the timeline.
pub(super) type Fork = &'static str;

pub(super) const DIFFERENT_EVENTS: Fork = "has other events at an archived revision";
pub(super) const DIFFERENT_CLUSTER: Fork = "is another cluster";

#[derive(Default)]
pub(super) struct Follower {
    /// `None` until a timeline has begun.
    cluster: Option<u64>,
    /// The last revision that is held, and its events unless it is in a hole.
    last: u64,
    events: Vec<KeyValue>,
    /// True if the source cannot resume at `last`.
    is_compacted: bool,
    /// The source's revision when the watch was opened.
    opened_at: u64,
    open: Segment,
    open_bytes: usize,
    /// The closed segments, oldest first.
    pub(super) closed: VecDeque<Segment>,
}

impl Follower {
    pub(super) fn after(tip: Option<&Segment>, is_compacted: bool) -> Follower {
        let Some(tip) = tip else { return Follower::default() };
        let events = tip.changes.last().map(|it| it.events.clone()).unwrap_or_default();
        Follower {
            cluster: Some(tip.cluster),
            last: tip.last,
            events,
            is_compacted,
            ..Follower::default()
        }
    }

    pub(super) fn last(&self) -> u64 {
        self.last
    }

    /// Returns the first revision of the next watch, or `None` for the one after the source's.
    pub(super) fn resume_at(&self) -> Option<u64> {
        (self.cluster.is_some() && !self.is_compacted).then_some(self.last.max(1))
    }

    /// Takes the header of a linearizable read before a new watch.
    pub(super) fn opened(&mut self, now_ms: u64, cluster: u64, last: u64) -> Result<(), Fork> {
        let first = match self.cluster {
            None => 0,
            Some(known) if known != cluster => return Err(DIFFERENT_CLUSTER),
            Some(_) if last < self.last => return Err("has a lower revision than the archive"),
            Some(_) => self.last + 1,
        };
        let has_hole = self.resume_at().is_none() && first <= last;
        (self.cluster, self.is_compacted, self.opened_at) = (Some(cluster), false, last);
        if has_hole {
            self.close();
            let hole = Segment { cluster, first, last, time_ms: now_ms, ..Segment::default() };
            self.closed.push_back(Segment { since: last, ..hole });
            (self.last, self.events) = (last, Vec::new());
        }
        Ok(())
    }

    /// Takes whole revisions, and the times to live of their leases. Returns false after a gap.
    pub(super) fn received(
        &mut self,
        now_ms: u64,
        events: &[KeyValue],
        leases: &BTreeMap<i64, u64>,
    ) -> Result<bool, Fork> {
        for events in events.chunk_by(|one, next| one.mod_revision == next.mod_revision) {
            let revision = events[0].mod_revision.cast_unsigned();
            if revision == self.last && !self.events.is_empty() {
                // A compaction at this revision may have removed some events.
                let mut held = self.events.iter();
                if !events.iter().all(|event| held.any(|it| it == event)) {
                    return Err(DIFFERENT_EVENTS);
                }
            } else if revision == self.last + 1 {
                self.append(now_ms, events, leases);
            } else if revision > self.last {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn append(&mut self, time_ms: u64, events: &[KeyValue], leases: &BTreeMap<i64, u64>) {
        self.last += 1;
        events.clone_into(&mut self.events);
        if self.open.changes.is_empty() {
            (self.open.cluster, self.open.first) = (self.cluster.unwrap_or(0), self.last);
        }
        (self.open.last, self.open.time_ms) = (self.last, time_ms);
        for KeyValue { key, value, lease, .. } in events {
            self.open_bytes += EVENT_BYTES + key.len() + value.len();
            self.open.leases.extend(leases.get(lease).map(|ttl_s| (*lease, *ttl_s)));
        }
        let is_late = self.last <= self.opened_at;
        self.open.changes.push(Change { time_ms, is_late, events: events.to_vec() });
        if self.open_bytes >= FULL_BYTES {
            self.close();
        }
    }

    /// Closes the open segment, if it has a revision.
    pub(super) fn close(&mut self) {
        if !self.open.changes.is_empty() {
            self.closed.push_back(std::mem::take(&mut self.open));
            self.open_bytes = 0;
        }
    }
}
