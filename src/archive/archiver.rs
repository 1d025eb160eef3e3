//! Decides what an archiver does next, for one timeline.
//!
//! ```text
//!   watch ──> follower ──> spool, while the bucket is slow ──> front ── create ──> tip of the log
//!   snapshot, on the watch's connection ──> waits until the log has its revision ──> base
//! ```
//!
//! The driver calls [`Archiver::poll`] after each input and several times a second, and reports the
//! result of each action. After [`Action::End`] it drops all work, and begins with a new [`Start`].
//!
//! A base is stored only once the log has its revision. Otherwise a source that is restored in between
//! could continue the log below a base of another history. The name of a base has its time and the
//! count of changes of users, because those have no revision.
//!
//! An archiver that loses the race for an object of the log reads the winner's, compares it, and
//! continues after it. A hole waits 3 s for another archiver that has its revisions.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::follower::{DIFFERENT_CLUSTER, DIFFERENT_EVENTS, Follower};
use super::layout::{Base, Bucket, Error, Stored, Timeline};
use super::segment::{Change, Segment};
use crate::proto::mvccpb::KeyValue;

/// The least time between two segments that are not full. Buckets charge for each request.
const SEGMENT_INTERVAL_MS: u64 = 1000;
/// The wait before a hole is stored. Another archiver may be about to store those revisions.
const HOLE_DELAY_MS: u64 = 3000;
const WATCH_PAUSE_MS: u64 = 100;
const STORE_PAUSE_MS: u64 = 500;
/// The pause after a failed base doubles between these.
const BASE_PAUSES_MS: (u64, u64) = (1000, 60_000);
const MAX_BASE_INTERVAL_MS: u64 = 24 * 3600 * 1000;
const MAX_PRUNE_INTERVAL_MS: u64 = 3600 * 1000;
/// The least log that makes a base due.
const MIN_LOG_BYTES: u64 = 16 << 20;
/// The least size that an object counts for, since a restore needs a request for each.
const MIN_OBJECT_BYTES: u64 = 16 << 10;
/// The most probes whose revisions are not stored yet.
const MAX_PROBES: usize = 64;

/// A queue for encoded segments, outside of memory.
pub trait Spool {
    /// Adds an item. Returns false if there is no room.
    fn push(&mut self, bytes: &[u8]) -> bool;

    /// Removes the oldest item. One that cannot be read is returned empty.
    fn pop(&mut self) -> Option<Bytes>;
}

/// The findings of the earlier archivers of a process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Known {
    /// The source belongs to no timeline up to this one.
    left: u32,
    /// A timeline, and a revision at which the source cannot resume.
    compacted: Option<(u32, u64)>,
}

impl Known {
    /// Notes why the archiver of a timeline has ended.
    pub fn learn(&mut self, timeline: u32, end: &End) {
        match end {
            End::Reopen => {}
            End::Compacted(revision) => self.compacted = Some((timeline, *revision)),
            End::Leave(_) => self.left = timeline,
        }
    }
}

/// The timeline that an archiver continues or begins.
pub struct Start {
    /// The timeline.
    pub timeline: Timeline,
    /// The damage at the end of the previous timeline, if that is why this one begins.
    pub damage: Option<Error>,
    tip: Option<Segment>,
    is_compacted: bool,
    base: Option<Base>,
    log_bytes: u64,
}

impl Start {
    /// Reads the end of the newest timeline that the source may still belong to.
    ///
    /// # Errors
    /// When the bucket fails, or a later release has written to it.
    pub fn read(bucket: &Arc<dyn Bucket>, known: Known) -> Result<Start, Error> {
        let Known { left, compacted } = known;
        let begin = |number, damage| {
            let timeline = Timeline::new(bucket, number);
            Ok(Start { timeline, damage, tip: None, is_compacted: false, base: None, log_bytes: 0 })
        };
        let Some(timeline) = Timeline::all(bucket)?.pop().filter(|it| it.number > left) else {
            return begin(left + 1, None);
        };
        let bases = timeline.bases()?;
        let (base, revision) = (bases.last().copied(), bases.last().map_or(0, |it| it.revision));
        let logs = timeline.logs_from(revision, &bases)?;
        let tip = match logs.last().map(|(first, _)| timeline.segment(*first)) {
            None => return begin(timeline.number + u32::from(base.is_some()), None),
            Some(Err(damage @ Error::Damaged(..))) => {
                return begin(timeline.number + 1, Some(damage));
            }
            Some(read) => Some(read?.0),
        };
        let later = logs.iter().filter(|(first, _)| *first > revision);
        let log_bytes = later.map(|(_, bytes)| MIN_OBJECT_BYTES.max(*bytes)).sum();
        let is_compacted = compacted == tip.as_ref().map(|tip| (timeline.number, tip.last));
        Ok(Start { timeline, damage: None, tip, is_compacted, base, log_bytes })
    }
}

/// Work for the driver.
#[derive(Debug)]
pub enum Action {
    /// Watches all keys from this revision, or from the one after the source's. Answer with
    /// [`opened`](Archiver::opened), and at its end with [`closed`](Archiver::closed).
    Watch(Option<u64>),
    /// Ends the watch. No input of it may follow.
    Unwatch,
    /// Calls [`Timeline::store`]. Answer with [`stored`](Archiver::stored).
    Store(Segment, Option<u64>),
    /// Saves a backup from the member of the watch. Answer with [`downloaded`](Archiver::downloaded).
    Download,
    /// Stores that backup. Answer with [`uploaded`](Archiver::uploaded).
    Upload(Base),
    /// Calls [`prune`](super::prune()) with this time. Answer with [`pruned`](Archiver::pruned).
    Prune(u64),
    /// Tells the operator that the revisions from the first to the second are missing.
    ReportHole(u64, u64),
    /// Drops this archiver.
    End(End),
}

/// The reason for a new [`Start`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The end of the log must be read again.
    Reopen,
    /// The source cannot resume at this revision. That leaves a hole, unless the log has grown meanwhile.
    Compacted(u64),
    /// The timeline cannot be continued, for this reason.
    Leave(String),
}

/// The state of an archiver, for its operator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// The last revision in the bucket.
    pub stored: u64,
    /// The last revision that was received.
    pub received: u64,
    /// Every write that was acknowledged before this time can be restored.
    pub current_ms: u64,
}

/// A time to wait. A step of the clock in either direction ends it.
#[derive(Clone, Copy, Default)]
struct Pause {
    since_ms: u64,
    ms: u64,
}

impl Pause {
    fn is_over(self, now_ms: u64) -> bool {
        now_ms.abs_diff(self.since_ms) >= self.ms
    }
}

#[derive(Clone, Copy)]
enum Watch {
    Closed(Pause),
    Opening,
    Open,
}

#[derive(Clone, Copy)]
enum NextBase {
    Idle,
    Downloading,
    Downloaded(Base),
    Uploading(Base),
}

/// The state machine of an archiver.
pub struct Archiver<S> {
    retention_ms: u64,
    actions: VecDeque<Action>,
    /// The end that follows once all segments are stored.
    ending: Option<End>,

    watch: Watch,
    follower: Follower,
    segment_pause: Pause,
    /// Revisions of the source, and the times before which it had no later one.
    probes: VecDeque<(u64, u64)>,
    current_ms: u64,

    spool: S,
    is_spool_full: bool,
    /// The oldest segment that is not stored.
    front: Option<Segment>,
    /// The last segment that is known to be in the bucket.
    tip: Option<Segment>,
    /// The last revision of the watch that was stored, or found in the bucket.
    passed: u64,
    /// `None` during a store.
    store_pause: Option<Pause>,

    base: Option<Base>,
    next_base: NextBase,
    base_pause: Pause,
    /// The last revision of the watch beside which the next base was downloaded, once that has ended.
    /// A later watch may follow another history.
    watched_until: u64,
    /// The log that was stored after the last base.
    log_bytes: u64,
    users: Option<u64>,
    /// `None` during a pruning.
    prune_pause: Option<Pause>,
}

impl<S: Spool> Archiver<S> {
    /// Creates an archiver that keeps each moment restorable for `retention_ms`. `spool` must be empty.
    pub fn new(start: Start, retention_ms: u64, spool: S) -> Archiver<S> {
        Archiver {
            retention_ms,
            actions: VecDeque::new(),
            ending: None,
            watch: Watch::Closed(Pause::default()),
            follower: Follower::after(start.tip.as_ref(), start.is_compacted),
            segment_pause: Pause::default(),
            probes: VecDeque::new(),
            current_ms: 0,
            spool,
            is_spool_full: false,
            front: None,
            passed: start.tip.as_ref().map_or(0, |tip| tip.last),
            tip: start.tip,
            store_pause: Some(Pause::default()),
            base: start.base,
            next_base: NextBase::Idle,
            base_pause: Pause::default(),
            watched_until: 0,
            log_bytes: start.log_bytes,
            users: None,
            prune_pause: Some(Pause::default()),
        }
    }

    /// Returns how far the archive is.
    pub fn progress(&self) -> Progress {
        let stored = self.tip.as_ref().map_or(0, |tip| tip.last);
        Progress { stored, received: self.follower.last(), current_ms: self.current_ms }
    }

    /// Returns the spool.
    pub fn spool(&self) -> &S {
        &self.spool
    }

    /// Takes the header of a linearizable read that preceded the watch, on its connection.
    pub fn opened(&mut self, now_ms: u64, cluster: u64, revision: u64) {
        self.watch = Watch::Open;
        match self.follower.opened(now_ms, cluster, revision) {
            Err(fork) => self.end_when_stored(End::Leave(format!("the source {fork}"))),
            // Another archiver may begin the same timeline, and be far ahead.
            Ok(()) if self.tip.is_none() => self.end_when_stored(End::Reopen),
            Ok(()) => {}
        }
    }

    /// Takes whole revisions of the watch, and the times to live of the leases that they name.
    pub fn received(&mut self, now_ms: u64, events: &[KeyValue], leases: &BTreeMap<i64, u64>) {
        match self.follower.received(now_ms, events, leases) {
            Ok(true) => {}
            Ok(false) => self.end_when_stored(End::Compacted(self.follower.last())),
            Err(fork) => self.end_when_stored(End::Leave(format!("the source {fork}"))),
        }
    }

    /// Takes the revision of a linearizable read that was sent at `sent_ms`, on the watch's connection.
    pub fn probed(&mut self, sent_ms: u64, revision: u64) {
        self.probes.truncate(MAX_PROBES - 1);
        self.probes.push_back((revision, sent_ms));
    }

    /// Takes the source's present value of [`Base::users`].
    pub fn users(&mut self, users: u64) {
        self.users = Some(users);
    }

    /// Notes that the watch has ended, or could not be opened.
    pub fn closed(&mut self, now_ms: u64, is_compacted: bool) {
        if is_compacted {
            self.ending = Some(End::Compacted(self.follower.last()));
        }
        self.watch = Watch::Closed(Pause { since_ms: now_ms, ms: WATCH_PAUSE_MS });
        self.watched_until = self.watched_until.min(self.follower.last());
    }

    /// Takes the result of a store, or `None` if it is unknown.
    pub fn stored(&mut self, now_ms: u64, result: Option<Stored>) {
        let ms = if result.is_none() { STORE_PAUSE_MS } else { 0 };
        self.store_pause = Some(Pause { since_ms: now_ms, ms });
        let (tip, bytes) = match result {
            None => return,
            Some(Stored::Detached) => return self.end(End::Reopen),
            Some(Stored::Blocked(damage)) => return self.end(End::Leave(damage.to_string())),
            Some(Stored::Existing(_, _)) if self.tip.is_none() => return self.end(End::Reopen),
            Some(Stored::Existing(segment, bytes)) => (segment, bytes),
            Some(Stored::Created(bytes)) => {
                let front = self.front.take().expect("it was stored");
                self.passed = front.last;
                (front, bytes)
            }
        };
        if tip.is_hole() && self.tip.is_some() {
            self.actions.push_back(Action::ReportHole(tip.first, tip.last));
        }
        self.log_bytes += bytes.max(MIN_OBJECT_BYTES);
        self.tip = Some(tip);
    }

    /// Takes the description of a saved backup, or `None` after a failure.
    pub fn downloaded(&mut self, now_ms: u64, base: Option<Base>) {
        self.next_base = base.map_or(NextBase::Idle, NextBase::Downloaded);
        match base {
            Some(base) => self.users = Some(base.users),
            None => self.delay_base(now_ms),
        }
    }

    /// Takes the size of the stored base, or `None` after a failure.
    pub fn uploaded(&mut self, now_ms: u64, bytes: Option<u64>) {
        let NextBase::Uploading(base) = self.next_base else { unreachable!("an upload has ended") };
        let Some(bytes) = bytes else {
            self.next_base = NextBase::Downloaded(base);
            return self.delay_base(now_ms);
        };
        (self.base, self.next_base) = (Some(Base { bytes, ..base }), NextBase::Idle);
        (self.base_pause, self.log_bytes) = (Pause::default(), 0);
    }

    /// Notes that a pruning has ended, with or without success.
    pub fn pruned(&mut self, now_ms: u64) {
        let ms = MAX_PRUNE_INTERVAL_MS.min(self.retention_ms / 4);
        self.prune_pause = Some(Pause { since_ms: now_ms, ms });
    }

    /// Returns the next action, if there is one now.
    pub fn poll(&mut self, now_ms: u64) -> Option<Action> {
        if self.actions.is_empty() {
            self.advance_log(now_ms);
            self.advance_watch(now_ms);
            if self.ending.is_none() {
                self.advance_bases(now_ms);
            }
        }
        self.actions.pop_front()
    }

    fn advance_log(&mut self, now_ms: u64) {
        if let Some(pause) = self.store_pause {
            if let Err(end) = self.find_front(now_ms) {
                return self.end(end);
            }
            let is_held_back = |it: &Segment| {
                let delay = Pause { since_ms: it.time_ms, ms: HOLE_DELAY_MS };
                it.is_hole() && it.first > 0 && !delay.is_over(now_ms)
            };
            match (&self.front, &self.ending) {
                (Some(front), _) if pause.is_over(now_ms) && !is_held_back(front) => {
                    let previous = self.tip.as_ref().map(|tip| tip.first);
                    self.actions.push_back(Action::Store(front.clone(), previous));
                    self.store_pause = None;
                }
                (None, Some(end)) => self.end(end.clone()),
                _ => {}
            }
        }
        while let Some(segment) = self.follower.closed.front().filter(|_| !self.is_spool_full) {
            self.is_spool_full = !self.spool.push(&segment.encode());
            self.follower.closed.pop_front_if(|_| !self.is_spool_full);
        }
    }

    /// Makes `front` the segment that follows the tip, if there is one. Compares and drops the
    /// revisions that another archiver has stored.
    fn find_front(&mut self, now_ms: u64) -> Result<(), End> {
        loop {
            if self.front.is_none() {
                self.front = self.next_segment(now_ms)?;
            }
            let (Some(front), Some(tip)) = (&mut self.front, &self.tip) else { return Ok(()) };
            let differs = |(revision, own): (u64, &Change)| {
                tip.change(revision).is_some_and(|stored| stored.events != own.events)
            };
            if front.cluster != tip.cluster {
                return Err(End::Leave(format!("the source {DIFFERENT_CLUSTER}")));
            } else if (front.first..=tip.last).zip(&front.changes).any(differs) {
                return Err(End::Leave(format!("the source {DIFFERENT_EVENTS}")));
            } else if front.last <= tip.last {
                (self.passed, self.front) = (front.last, None);
                continue;
            }
            if !front.is_hole() {
                front.changes.drain(..(tip.last + 1 - front.first) as usize);
                front.since = tip.since;
            }
            front.first = tip.last + 1;
            return Ok(());
        }
    }

    fn next_segment(&mut self, now_ms: u64) -> Result<Option<Segment>, End> {
        self.is_spool_full = false;
        if let Some(bytes) = self.spool.pop() {
            return Segment::decode(&bytes).map(Some).map_err(|_| End::Reopen);
        }
        let is_due = self.ending.is_some() || self.segment_pause.is_over(now_ms);
        if self.follower.closed.is_empty() && is_due {
            self.follower.close();
        }
        let segment = self.follower.closed.pop_front();
        if segment.is_some() {
            self.segment_pause = Pause { since_ms: now_ms, ms: SEGMENT_INTERVAL_MS };
        }
        Ok(segment)
    }

    /// Watches while segments find room. A watcher that does not read would cost the source memory.
    fn advance_watch(&mut self, now_ms: u64) {
        match self.watch {
            _ if self.ending.is_some() || !self.follower.closed.is_empty() => self.unwatch(),
            Watch::Closed(pause) if pause.is_over(now_ms) => {
                self.watch = Watch::Opening;
                self.actions.push_back(Action::Watch(self.follower.resume_at()));
            }
            Watch::Closed(_) | Watch::Opening | Watch::Open => {}
        }
    }

    fn advance_bases(&mut self, now_ms: u64) {
        let Some(&Segment { since, .. }) = self.tip.as_ref() else { return };
        let base = self.base.filter(|base| base.revision >= since);
        let is_safe = |(revision, _): &mut (u64, u64)| *revision <= self.passed && base.is_some();
        while let Some((_, sent_ms)) = self.probes.pop_front_if(is_safe) {
            self.current_ms = sent_ms;
        }
        let is_outdated = |base: Base| {
            let ms = MAX_BASE_INTERVAL_MS.min(self.retention_ms / 2);
            self.log_bytes >= base.bytes.max(MIN_LOG_BYTES)
                || self.users.is_some_and(|users| users != base.users)
                || Pause { since_ms: base.time_ms, ms }.is_over(now_ms)
        };
        match self.next_base {
            _ if !self.base_pause.is_over(now_ms) => {}
            NextBase::Idle if matches!(self.watch, Watch::Open) && base.is_none_or(is_outdated) => {
                (self.next_base, self.watched_until) = (NextBase::Downloading, u64::MAX);
                self.actions.push_back(Action::Download);
            }
            NextBase::Downloaded(next)
                if !(since..=self.watched_until).contains(&next.revision) =>
            {
                self.next_base = NextBase::Idle;
                self.delay_base(now_ms);
            }
            // A base ahead of the log could belong to a history that a restore of the source abandons.
            NextBase::Downloaded(next) if next.revision <= self.passed => {
                self.next_base = NextBase::Uploading(next);
                self.actions.push_back(Action::Upload(next));
            }
            _ => {}
        }
        if base.is_some() && self.prune_pause.take_if(|it| it.is_over(now_ms)).is_some() {
            self.actions.push_back(Action::Prune(now_ms.saturating_sub(self.retention_ms)));
        }
    }

    fn delay_base(&mut self, now_ms: u64) {
        let ms = (self.base_pause.ms * 2).clamp(BASE_PAUSES_MS.0, BASE_PAUSES_MS.1);
        self.base_pause = Pause { since_ms: now_ms, ms };
    }

    fn unwatch(&mut self) {
        if !matches!(self.watch, Watch::Closed(_)) {
            self.closed(0, false);
            self.actions.push_back(Action::Unwatch);
        }
    }

    /// The segments that wait may have the last writes of a lost cluster.
    fn end_when_stored(&mut self, end: End) {
        self.ending = Some(end);
        self.unwatch();
    }

    fn end(&mut self, end: End) {
        self.ending = Some(end.clone());
        self.actions.push_back(Action::End(end));
    }
}
