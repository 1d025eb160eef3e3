//! Decides which chunks of a snapshot a leader reads for one follower, and when.
//!
//! ```text
//!   | acknowledged | in flight, at most a window | being read | rest of the file |
//! ```
//!
//! A transfer begins with one small chunk at a time. Chunks grow while their replies come as quickly as before,
//! and then the window does. Both shrink when chunks queue up, because they would delay heartbeats.

use std::collections::VecDeque;

use super::config::MAX_SNAPSHOT_CHUNK_BYTES;
use super::progress::Outgoing;
use crate::types::{SnapshotMeta, Timing};

/// The smallest chunk size, except for the last chunk.
const MIN_CHUNK_BYTES: usize = 64 << 10;
/// The most chunks in flight. Both members may have them in memory.
const MAX_WINDOW: usize = 32;
/// The most times that the wait for the reply to a chunk doubles.
const MAX_DOUBLINGS: u32 = 3;

/// The leader's side of a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Chunks {
    pub(super) meta: SnapshotMeta,
    /// The follower holds all bytes before this offset.
    acked: u64,
    /// The chunks from there on, without a gap.
    flights: VecDeque<Flight>,
    /// The driver is reading the chunk after those.
    is_reading: bool,
    /// The time of the first reply to a heartbeat that was sent after the oldest chunk, or 0 if the link has
    /// broken. That chunk is overdue a while after it.
    passed_ms: Option<u64>,
    chunk_bytes: usize,
    window: usize,
    /// The shortest time between a chunk and its reply, about one round trip.
    quickest_ms: u64,
    /// Each repetition doubles the wait for the next one: heartbeats overtake a chunk on a thin link.
    repeats: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Flight {
    end: u64,
    is_last: bool,
    /// It has reached the limit of Raft, or that of the driver.
    is_largest: bool,
    sent_ms: u64,
    /// The last heartbeat that was sent before the chunk.
    heartbeat: u64,
}

impl Chunks {
    /// Returns a transfer, and its first read.
    pub(super) fn begin(meta: SnapshotMeta) -> (Box<Chunks>, Outgoing) {
        let mut chunks = Box::new(Chunks {
            meta,
            acked: 0,
            flights: VecDeque::new(),
            is_reading: false,
            passed_ms: None,
            chunk_bytes: MIN_CHUNK_BYTES,
            window: 1,
            quickest_ms: u64::MAX,
            repeats: 0,
        });
        let read = chunks.read();
        (chunks, read)
    }

    /// Returns whether chunks were sent on the present link, and are unanswered.
    pub(super) fn is_sending(&self) -> bool {
        !self.flights.is_empty() && self.passed_ms != Some(0)
    }

    /// Returns whether the follower waits for the leader's disk.
    pub(super) fn needs_disk(&self) -> bool {
        self.flights.is_empty()
    }

    /// Returns whether the transfer waits for the read of this chunk.
    pub(super) fn awaits(&self, meta: &SnapshotMeta, offset: u64) -> bool {
        self.is_reading && self.meta.index == meta.index && offset == self.unsent()
    }

    /// Notes that this chunk is sent after heartbeat `heartbeat`.
    pub(super) fn sent(&mut self, len_bytes: usize, is_last: bool, heartbeat: u64, now_ms: u64) {
        self.is_reading = false;
        let end = self.unsent() + len_bytes as u64;
        let is_largest = len_bytes == MAX_SNAPSHOT_CHUNK_BYTES || len_bytes < self.chunk_bytes;
        self.flights.push_back(Flight { end, is_last, is_largest, sent_ms: now_ms, heartbeat });
    }

    /// Returns the next read, if the window has room.
    pub(super) fn next(&mut self) -> Option<Outgoing> {
        let has_room = self.flights.len() < self.window && self.passed_ms != Some(0);
        let has_more = self.flights.back().is_none_or(|last| !last.is_last);
        (has_room && has_more && !self.is_reading).then(|| self.read())
    }

    /// Handles the follower's request to continue at `offset`. Returns false if it only repeats the last one.
    pub(super) fn acked(&mut self, offset: u64, timing: &Timing, now_ms: u64) -> bool {
        if offset == self.acked {
            return false;
        }
        (self.acked, self.passed_ms) = (offset, None);
        match self.flights.iter().position(|flight| flight.end == offset) {
            Some(at) => {
                self.adjust(self.flights[at], timing, now_ms);
                self.flights.drain(..=at);
            }
            // The follower has started over, or answers chunks that counted as lost.
            None => self.go_back(),
        }
        true
    }

    /// Handles the reply to a heartbeat. Gives the chunks in flight up if the oldest is overdue.
    pub(super) fn heard(&mut self, heartbeat: u64, timing: &Timing, now_ms: u64) {
        if self.flights.front().is_some_and(|oldest| heartbeat > oldest.heartbeat)
            && now_ms
                >= *self.passed_ms.get_or_insert(now_ms) + (timing.settle_ms() << self.repeats)
        {
            self.repeats = MAX_DOUBLINGS.min(self.repeats + 1);
            self.go_back();
        }
    }

    /// Handles a broken link.
    pub(super) fn lost(&mut self) {
        self.passed_ms = self.flights.front().map(|_| 0);
    }

    /// Continues at the acknowledged offset. A follower drops all chunks after a gap.
    fn go_back(&mut self) {
        self.flights.clear();
        (self.is_reading, self.passed_ms, self.window) = (false, None, 1);
    }

    fn unsent(&self) -> u64 {
        self.flights.back().map_or(self.acked, |last| last.end)
    }

    fn read(&mut self) -> Outgoing {
        self.is_reading = true;
        let meta = Box::new(self.meta.clone());
        Outgoing::Snapshot { meta, offset: self.unsent(), max_bytes: self.chunk_bytes }
    }

    /// Grows or shrinks the transfer, after the reply to a chunk.
    fn adjust(&mut self, Flight { is_largest, sent_ms, .. }: Flight, timing: &Timing, now_ms: u64) {
        let took_ms = now_ms - sent_ms;
        self.quickest_ms = self.quickest_ms.min(took_ms);
        // TCP opens its own window only while bytes wait for it, for a round trip or two.
        let limit_ms = timing.heartbeat_ms() + if is_largest { 2 * self.quickest_ms } else { 0 };
        match took_ms - self.quickest_ms > limit_ms {
            // The chunk was sent before the window last shrank.
            true if self.flights.len() > self.window => {}
            true if self.window > 1 => self.window /= 2,
            true => self.chunk_bytes = MIN_CHUNK_BYTES.max(self.chunk_bytes / 2),
            false if is_largest => self.window = MAX_WINDOW.min(self.window + 1),
            false => self.chunk_bytes = MAX_SNAPSHOT_CHUNK_BYTES.min(2 * self.chunk_bytes),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The most that a server reads for a chunk.
    const DRIVER_BYTES: usize = 256 << 10;

    /// Sends for ten seconds. Returns the bytes that have arrived, and the most chunks in flight during the
    /// last five.
    fn transfer(round_trip_ms: u64, bytes_per_ms: impl Fn(u64) -> u64) -> (u64, usize) {
        let (mut chunks, first) = Chunks::begin(SnapshotMeta::default());
        let (mut first, mut replies) = (Some(first), VecDeque::new());
        let (mut free_ms, mut most) = (0, 0);
        for now_ms in 0..10_000 {
            while let Some((_, end)) = replies.pop_front_if(|(at_ms, _)| *at_ms <= now_ms) {
                assert!(chunks.acked(end, &Timing::default(), now_ms));
            }
            while let Some(Outgoing::Snapshot { offset, max_bytes, .. }) =
                first.take().or_else(|| chunks.next())
            {
                let max_bytes = max_bytes.min(DRIVER_BYTES);
                let end = offset + max_bytes as u64;
                free_ms = now_ms.max(free_ms) + max_bytes as u64 / bytes_per_ms(now_ms);
                replies.push_back((free_ms + round_trip_ms, end));
                chunks.sent(max_bytes, false, 0, now_ms);
            }
            most = if now_ms < 5_000 { 0 } else { replies.len().max(most) };
        }
        (chunks.acked, most)
    }

    #[test]
    fn a_window_fills_a_long_link() {
        let (bytes, most) = transfer(30, |_| 125_000);
        assert!(bytes > 1_200_000_000 && most == MAX_WINDOW, "{bytes} {most}");
    }

    #[test]
    fn a_link_that_is_or_becomes_thin_has_one_chunk_in_flight() {
        assert_eq!(transfer(30, |_| 1_250).1, 1);
        assert_eq!(transfer(1, |now_ms| if now_ms < 500 { 125_000 } else { 5_000 }).1, 1);
    }
}
