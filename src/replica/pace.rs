//! Measures the disk, the links and the pauses of this process, and reports what is slow.
//!
//! ```text
//!   durable writes of the log ──┬──> Timing: the timeouts of Raft, gossip, links and calls
//!   round trips of gossip ──────┤
//!   messages that arrive slowly ┴──> Slowness: the log, the status and the metrics
//! ```

use super::{Event, PeerMessage, Replica};
use crate::types::{Format, NodeId, Timing};

/// A timer that is later than this shows a pause of the process.
const MAX_LATE_MS: u64 = 20;
/// A disk is slow if two durable writes in a row take this long.
const SLOW_DISK_MS: u64 = 100;
/// It is also slow if one takes this long.
const STALLED_DISK_MS: u64 = 1_000;
/// A link is slow if a round trip, or the arrival of one message, takes this long.
const SLOW_LINK_MS: u64 = 250;
/// The time for which a slow write or message is reported.
const REPORT_MS: u64 = 30_000;

/// The parts of a server that are slow, now or in the last 30 seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slowness {
    /// The duration of a durable write.
    pub disk_ms: Option<u64>,
    /// The duration of a round trip or a message, and the peer at the other end.
    pub link: Option<(u64, NodeId)>,
}

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The time of the driver's last call.
    pub(super) now_ms: u64,
    /// The time by which the driver must call again.
    pub(super) due_ms: Option<u64>,
    /// The start and the end of the last pause.
    pause_ms: (u64, u64),
    /// The start of the durable write of the log that is in flight.
    pub(super) flush_began_ms: Option<u64>,
    /// The duration of the one before it.
    last_flush_ms: u64,
    slowness: Slowness,
    /// The times until which the disk and the link are reported as slow.
    until_ms: (u64, u64),
    logged: Slowness,
}

impl Pace {
    /// Returns the age of the durable write in flight. It may have ended as early as a pause began.
    fn flush_ms(&self, now_ms: u64) -> Option<u64> {
        let (paused_at_ms, resumed_at_ms) = self.pause_ms;
        let until_ms = if now_ms <= resumed_at_ms + MAX_LATE_MS { paused_at_ms } else { now_ms };
        Some(until_ms.saturating_sub(self.flush_began_ms?))
    }

    fn disk_took(&mut self, took_ms: u64, now_ms: u64) {
        if took_ms >= STALLED_DISK_MS || took_ms.min(self.last_flush_ms) >= SLOW_DISK_MS {
            (self.slowness.disk_ms, self.until_ms.0) = (Some(took_ms), now_ms + REPORT_MS);
        }
    }

    fn link_took(&mut self, took_ms: u64, peer: NodeId, now_ms: u64) {
        if took_ms >= SLOW_LINK_MS {
            (self.slowness.link, self.until_ms.1) = (Some((took_ms, peer)), now_ms + REPORT_MS);
        }
    }
}

impl<R> Replica<R> {
    /// Returns the present timeouts.
    #[must_use]
    pub fn timing(&self) -> &Timing {
        self.raft.timing()
    }

    /// Returns the parts of this server that are slow.
    #[must_use]
    pub fn slowness(&self) -> Slowness {
        self.pace.slowness
    }

    /// Returns whether `message` should overtake others. Older members have no link for that.
    #[must_use]
    pub fn is_urgent(&self, message: &PeerMessage) -> bool {
        matches!(message, PeerMessage::Raft(message) if message.is_urgent())
            && self.store.format() >= Format::CLAIMED
    }

    /// Notes that no process listens at the address of `peer`.
    pub(super) fn dial_refused(&mut self, peer: NodeId, now_ms: u64) {
        self.notice_pause(now_ms);
        self.raft.dial_refused(peer, now_ms);
    }

    /// Notes a further part of a message from `peer`, whose first part came `since_ms` ago.
    pub(super) fn receiving(&mut self, peer: NodeId, since_ms: u64, now_ms: u64) {
        if !self.notice_pause(now_ms) {
            self.pace.link_took(since_ms, peer, now_ms);
        }
        self.raft.receiving(peer, now_ms);
        if self.leadership.leader == Some(peer) {
            self.serving.progressed(now_ms);
        }
    }

    /// Leaves the time in which this process did not run out of all measurements. Returns whether there
    /// was such a time.
    pub(super) fn notice_pause(&mut self, now_ms: u64) -> bool {
        self.pace.now_ms = now_ms;
        let Some(due_ms) = self.pace.due_ms.filter(|due_ms| now_ms > due_ms + MAX_LATE_MS) else {
            return false;
        };
        let paused_ms = now_ms - due_ms;
        self.pace.due_ms = Some(now_ms);
        self.pace.pause_ms = (due_ms, now_ms);
        self.served_at_ms += paused_ms;
        self.serving.postpone(paused_ms);
        self.raft.paused(paused_ms, now_ms);
        true
    }

    /// Notes that a write of the log is done.
    pub(super) fn flushed(&mut self, now_ms: u64) {
        let Some(took_ms) = self.pace.flush_ms(now_ms) else { return };
        self.pace.flush_began_ms = None;
        self.raft.timing_mut().flushed(took_ms);
        self.pace.disk_took(took_ms, now_ms);
        self.pace.last_flush_ms = took_ms;
    }

    /// Passes the measurements between gossip and Raft, and logs a change of what is slow.
    pub(super) fn adjust_timing(&mut self, now_ms: u64) {
        let longest = self.gossip.longest_round_trip();
        self.raft.timing_mut().set_round_trip(longest.map_or(0, |(took_ms, _)| took_ms));
        self.gossip.set_timing(self.raft.timing());
        let pace = &mut self.pace;
        if let Some((took_ms, peer)) = longest {
            pace.link_took(took_ms, peer, now_ms);
        }
        if let Some(age_ms) = pace.flush_ms(now_ms).filter(|age_ms| *age_ms > pace.last_flush_ms) {
            pace.disk_took(age_ms, now_ms);
        }
        pace.slowness.disk_ms.take_if(|_| now_ms >= pace.until_ms.0);
        pace.slowness.link.take_if(|_| now_ms >= pace.until_ms.1);
        let (before, now) = (std::mem::replace(&mut pace.logged, pace.slowness), pace.slowness);
        if before.disk_ms.is_some() != now.disk_ms.is_some() {
            self.event(Event::SlowDisk(now.disk_ms));
        }
        if before.link.is_some() != now.link.is_some() {
            self.event(Event::SlowLink(now.link));
        }
    }
}
