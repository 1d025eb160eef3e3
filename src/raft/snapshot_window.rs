//! Flow control for a snapshot transfer: decides which chunks the leader reads and sends to one
//! follower, and when.
//!
//! ```text
//!   | acknowledged | in flight, at most a window | being read | rest of the file |
//! ```
//!
//! A transfer begins with one small chunk at a time. While acks arrive within about the minimum
//! round-trip time (RTT), the chunk size doubles up to its limit, and then the window (the number
//! of chunks in flight) grows. When acks take longer, chunks are queueing on the link and would
//! delay heartbeats, so the window and then the chunk size shrink.
//!
//! Slow acks can also mean that the RTT has grown, or that it was measured too short. So a transfer
//! that shrinks measures the RTT again from time to time: it lets the window drain, and sends small
//! probe chunks one at a time.
//!
//! Heartbeats are numbered in *rounds*, and can overtake chunks. If the follower answers a
//! heartbeat that was sent after a chunk, but does not acknowledge the chunk within the
//! retransmission timeout, the chunk counts as lost. The *driver* is the calling code, which reads
//! the chunks from the disk.

use std::collections::VecDeque;

use super::config::MAX_SNAPSHOT_CHUNK_BYTES;
use super::progress::ReplicationAction;
use crate::types::{AdaptiveTiming, SnapshotMeta};

/// The smallest chunk size, except for the last chunk.
const MIN_CHUNK_BYTES: usize = 64 << 10;
/// The maximum number of chunks in flight. It bounds memory use, because leader and follower may
/// both buffer all of them.
const MAX_WINDOW: usize = 32;
/// The maximum number of times that the retransmission timeout of a chunk is doubled.
const MAX_BACKOFF_DOUBLINGS: u32 = 3;
/// Limits how often a snapshot transfer measures the round-trip time again, because each
/// measurement leaves the link idle for about two round trips. If a chunk's ack is slow and took
/// time T, it triggers a measurement only if the last one began at least this many times T ago.
const MEASURE_INTERVAL_FACTOR: u64 = 16;
/// The maximum number of probe chunks (small chunks, sent one at a time) in one RTT measurement. A
/// measurement ends when two samples agree, which may never happen on a link with much jitter.
const MAX_RTT_PROBES: u32 = 4;
/// The value of `overtaken_ms`, the start time of the retransmission timer, when the connection
/// broke with snapshot chunks in flight. A start at time 0 makes the timer count as expired, so the
/// chunks are resent as soon as the follower answers a later heartbeat.
const LINK_BROKEN: Option<u64> = Some(0);

/// The leader's side of a snapshot transfer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct OutgoingSnapshot {
    pub(super) meta: SnapshotMeta,
    /// The follower has acknowledged all bytes before this offset.
    acked_offset: u64,
    /// The chunks that were sent but not acknowledged, in file order. They begin at the
    /// acknowledged offset and have no gaps.
    inflight: VecDeque<InflightChunk>,
    /// True while the driver is reading the next chunk from the disk.
    is_reading: bool,
    /// The start time of the retransmission timer of the oldest unacknowledged snapshot chunk. The
    /// timer starts when the follower answers a heartbeat that was sent after that chunk, which
    /// suggests that the chunk may be lost. It is [`LINK_BROKEN`] if the connection broke with
    /// chunks in flight.
    overtaken_ms: Option<u64>,
    /// The size of the next snapshot chunk. It doubles while acks are prompt, and shrinks when they
    /// are slow. While the round-trip time is being measured, the minimum size is used instead.
    chunk_bytes: usize,
    /// The number of snapshot chunks that may be unacknowledged. It grows while acks are prompt,
    /// and halves when they are slow. While the round-trip time is being measured, only one chunk
    /// is sent at a time.
    window: usize,
    /// The shortest time from sending a chunk to its ack, which estimates the round-trip time.
    min_rtt_ms: Option<u64>,
    /// To measure the round-trip time without queueing delay, the transfer sends small chunks one
    /// at a time. This is how many more it may send before it resumes full speed; 0 if no
    /// measurement is running.
    rtt_probes_left: u32,
    /// The time at which the transfer last began to measure the round-trip time again. A slow ack
    /// triggers such a measurement only if the last one is old enough, or if this is `None`.
    measured_ms: Option<u64>,
    /// The number of times that the retransmission timeout is doubled. It rises with each
    /// retransmission, because on a slow link heartbeats overtake chunks that are not lost.
    backoff_doublings: u32,
    /// True if the follower has asked to restart the transfer at offset 0, as it does after
    /// receiving a corrupt file. The leader's snapshot file may then need rewriting, so the
    /// follower counts as waiting for the leader's disk.
    has_restarted: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct InflightChunk {
    /// The offset in the snapshot file just after this chunk. The follower's ack of the chunk names
    /// this offset.
    end: u64,
    is_last: bool,
    /// True if later chunks cannot be larger: this one has the maximum size, or the disk read
    /// returned fewer bytes than requested. A prompt ack then raises the number of chunks in flight
    /// instead of the chunk size.
    is_max_size: bool,
    /// True if this chunk has at most the minimum size and was sent while no other was in flight.
    /// The time until its ack then measures the round-trip time without queueing delay.
    is_rtt_probe: bool,
    sent_ms: u64,
    /// The sequence number of the last heartbeat sent before this chunk. If the follower answers a
    /// later heartbeat but does not acknowledge the chunk, the chunk may be lost.
    heartbeat: u64,
}

impl OutgoingSnapshot {
    /// Starts a transfer. Returns its state and the request to read the first chunk.
    pub(super) fn begin(meta: SnapshotMeta) -> (Box<OutgoingSnapshot>, ReplicationAction) {
        let mut chunks = Box::new(OutgoingSnapshot {
            meta,
            acked_offset: 0,
            inflight: VecDeque::new(),
            is_reading: false,
            overtaken_ms: None,
            chunk_bytes: MIN_CHUNK_BYTES,
            window: 1,
            min_rtt_ms: None,
            rtt_probes_left: 1,
            measured_ms: None,
            backoff_doublings: 0,
            has_restarted: false,
        });
        let read = chunks.request_read();
        (chunks, read)
    }

    /// Returns whether snapshot chunks were sent and are not acknowledged yet. Chunks that were
    /// lost with a broken connection do not count.
    pub(super) fn is_sending(&self) -> bool {
        !self.inflight.is_empty() && self.overtaken_ms != LINK_BROKEN
    }

    /// Returns whether the follower is waiting for the leader's disk; a leader steps down if its
    /// stalled disk holds up a majority. That is so if no chunk is in flight, because the next one
    /// must be read first. It is also so if the follower has restarted the transfer, because the
    /// leader's snapshot file may be corrupt and have to be rewritten.
    pub(super) fn needs_disk(&self) -> bool {
        self.inflight.is_empty() || self.has_restarted
    }

    /// Returns whether the transfer is waiting for the disk read of the chunk at `offset` of the
    /// snapshot `meta`. If not, that read is outdated, and its result must not be sent.
    pub(super) fn awaits_read(&self, meta: &SnapshotMeta, offset: u64) -> bool {
        self.is_reading && self.meta.index == meta.index && offset == self.next_offset()
    }

    /// Records that the next chunk was sent. `heartbeat` is the round number of the leader's latest
    /// heartbeat.
    pub(super) fn on_sent(&mut self, len_bytes: usize, is_last: bool, heartbeat: u64, now_ms: u64) {
        self.is_reading = false;
        self.inflight.push_back(InflightChunk {
            end: self.next_offset() + len_bytes as u64,
            is_last,
            is_max_size: len_bytes == MAX_SNAPSHOT_CHUNK_BYTES || len_bytes < self.max_bytes(),
            is_rtt_probe: self.inflight.is_empty() && len_bytes <= MIN_CHUNK_BYTES,
            sent_ms: now_ms,
            heartbeat,
        });
    }

    /// Returns a request to read the next chunk, if the window has space and no read is in
    /// progress.
    pub(super) fn next_read(&mut self) -> Option<ReplicationAction> {
        let window = if self.rtt_probes_left > 0 { 1 } else { self.window };
        let has_space = self.inflight.len() < window && self.overtaken_ms != LINK_BROKEN;
        let has_more = self.inflight.back().is_none_or(|last| !last.is_last);
        (has_space && has_more && !self.is_reading).then(|| self.request_read())
    }

    /// Handles an ack, in which the follower names the next `offset` that it needs. Returns false
    /// for a duplicate ack, which makes no progress.
    pub(super) fn on_ack(&mut self, offset: u64, timing: &AdaptiveTiming, now_ms: u64) -> bool {
        self.has_restarted |= offset == 0;
        if offset == self.acked_offset {
            return false;
        }

        self.acked_offset = offset;
        self.overtaken_ms = None;
        match self.inflight.iter().position(|chunk| chunk.end == offset) {
            Some(at) => {
                self.adjust_rate(self.inflight[at], timing, now_ms);
                self.inflight.drain(..=at);
            }
            // The acknowledged offset is not the end of any chunk in flight: the follower has
            // restarted the transfer, or acknowledges chunks that the leader had given up as lost.
            // Continue sending from that offset.
            None => self.rewind(),
        }
        true
    }

    /// Handles a heartbeat reply, and detects lost chunks.
    ///
    /// A reply to a heartbeat that was sent after the oldest chunk starts that chunk's
    /// retransmission timeout. Once the timeout has expired, all chunks in flight are considered
    /// lost and will be sent again.
    pub(super) fn on_heartbeat_reply(
        &mut self,
        heartbeat: u64,
        timing: &AdaptiveTiming,
        now_ms: u64,
    ) {
        if self.inflight.front().is_some_and(|oldest| heartbeat > oldest.heartbeat)
            && now_ms
                >= *self.overtaken_ms.get_or_insert(now_ms)
                    + (timing.for_any_peer().settle_ms() << self.backoff_doublings)
        {
            self.backoff_doublings = MAX_BACKOFF_DOUBLINGS.min(self.backoff_doublings + 1);
            self.rewind();
        }
    }

    /// Handles a broken link. Chunks in flight are sent again once the follower answers a later
    /// heartbeat.
    pub(super) fn on_link_broken(&mut self) {
        self.overtaken_ms = if self.inflight.is_empty() { None } else { LINK_BROKEN };
    }

    /// Discards the chunks in flight and resumes at the acknowledged offset (go-back-N). All of
    /// them must be sent again, because a follower drops every chunk after a gap.
    fn rewind(&mut self) {
        self.inflight.clear();
        self.is_reading = false;
        self.overtaken_ms = None;
        self.window = 1;

        // The chunks will be sent again. A late ack of an original would then look like a very fast
        // ack of its copy, and make the estimated round-trip time too small. So let the next slow
        // ack trigger a new measurement.
        self.measured_ms = None;
    }

    /// Returns the size of the next snapshot chunk. While the round-trip time is being measured, it
    /// is the minimum, so that transmission time does not inflate the measurement.
    fn max_bytes(&self) -> usize {
        if self.rtt_probes_left > 0 { MIN_CHUNK_BYTES } else { self.chunk_bytes }
    }

    fn next_offset(&self) -> u64 {
        self.inflight.back().map_or(self.acked_offset, |last| last.end)
    }

    fn request_read(&mut self) -> ReplicationAction {
        debug_assert!(
            (MIN_CHUNK_BYTES..=MAX_SNAPSHOT_CHUNK_BYTES).contains(&self.chunk_bytes),
            "the chunk size stays within its limits"
        );

        self.is_reading = true;
        let meta = Box::new(self.meta.clone());
        ReplicationAction::Snapshot {
            meta,
            offset: self.next_offset(),
            max_bytes: self.max_bytes(),
        }
    }

    /// Adapts the sending rate to how long the follower took to acknowledge `chunk`. A prompt ack
    /// raises the chunk size or the number of chunks in flight. A slow ack lowers them, because
    /// chunks that queue on the link would delay heartbeats.
    fn adjust_rate(&mut self, chunk: InflightChunk, timing: &AdaptiveTiming, now_ms: u64) {
        let took_ms = now_ms - chunk.sent_ms;

        if self.rtt_probes_left > 0 && chunk.is_rtt_probe {
            // This small chunk was sent alone to measure the round-trip time. Older chunks that
            // were given up as lost may still have been queued ahead of it and delayed it. So if
            // the result differs from the previous estimate, confirm it with another such chunk.
            let differs = |last_ms: u64| last_ms.abs_diff(took_ms) > timing.heartbeat_ms();
            let is_new = self.min_rtt_ms.replace(took_ms).is_some_and(differs);
            self.rtt_probes_left = if is_new { self.rtt_probes_left - 1 } else { 0 };
        }
        if self.rtt_probes_left > 0 {
            return;
        }

        let min_rtt_ms = self.min_rtt_ms.map_or(took_ms, |last_ms| last_ms.min(took_ms));
        self.min_rtt_ms = Some(min_rtt_ms);

        // The retransmission timeout was doubled at each timeout, in case the link is merely slow.
        // An ack that is on time while several chunks may be in flight shows that it is not, so
        // return to the normal timeout.
        if self.window > 1 && took_ms < timing.for_any_peer().settle_ms() {
            self.backoff_doublings = 0;
        }

        // If the ack took more than `limit_ms` longer than the minimum round-trip time, chunks are
        // queueing on the link, and the leader must send more slowly. Chunks of maximum size are
        // allowed two more round trips, because TCP grows its congestion window only while data is
        // queued for that long.
        let limit_ms = timing.heartbeat_ms() + if chunk.is_max_size { 2 * min_rtt_ms } else { 0 };
        let is_queueing = took_ms - min_rtt_ms > limit_ms;
        match is_queueing {
            // More chunks are in flight than the window allows, so this one was sent before the
            // window last shrank. Do not shrink it again for the same congestion.
            true if self.inflight.len() > self.window => {}
            true => self.shrink(took_ms, now_ms),
            false if chunk.is_max_size => self.window = MAX_WINDOW.min(self.window + 1),
            false => self.chunk_bytes = MAX_SNAPSHOT_CHUNK_BYTES.min(2 * self.chunk_bytes),
        }
    }

    /// Slows the transfer after an ack that took too long (`took_ms`): halves the number of chunks
    /// in flight, or the chunk size if only one is allowed. The round-trip time itself may have
    /// grown, so this also measures it again, unless that was done recently.
    fn shrink(&mut self, took_ms: u64, now_ms: u64) {
        if self.window > 1 {
            self.window /= 2;
        } else {
            self.chunk_bytes = MIN_CHUNK_BYTES.max(self.chunk_bytes / 2);
        }

        if self.measured_ms.is_none_or(|at_ms| now_ms >= at_ms + MEASURE_INTERVAL_FACTOR * took_ms)
        {
            self.rtt_probes_left = MAX_RTT_PROBES;
            self.measured_ms = Some(now_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The maximum number of bytes that a real server reads for one chunk.
    const DRIVER_BYTES: usize = 256 << 10;
    /// The duration of a simulated transfer. Only its second half is measured.
    const TRANSFER_MS: u64 = 60_000;
    const HALF_MS: u64 = TRANSFER_MS / 2;

    /// The throughput and the largest window in the second half of a transfer.
    #[derive(Debug)]
    struct TransferStats {
        bytes_per_ms: u64,
        most_in_flight: usize,
    }

    /// Runs a transfer over a link whose round trip and bandwidth depend on the time.
    fn transfer(
        round_trip_ms: impl Fn(u64) -> u64,
        bytes_per_ms: impl Fn(u64) -> u64,
    ) -> TransferStats {
        let timing = AdaptiveTiming::default();
        let (mut chunks, first) = OutgoingSnapshot::begin(SnapshotMeta::default());
        let mut first = Some(first);
        let mut replies: VecDeque<(u64, u64)> = VecDeque::new();
        let mut free_ms = 0;
        let mut received = 0;
        let mut half_bytes = 0;
        let mut most_in_flight = 0;

        for now_ms in 0..TRANSFER_MS {
            while let Some((_, end)) = replies.pop_front_if(|(at_ms, _)| *at_ms <= now_ms) {
                // The follower acks a duplicate chunk with the next offset that it needs.
                received = end.max(received);
                chunks.on_ack(received, &timing, now_ms);
            }
            // Heartbeats use their send time as their round number, and do not queue behind chunks.
            chunks.on_heartbeat_reply(
                now_ms.saturating_sub(round_trip_ms(now_ms)),
                &timing,
                now_ms,
            );

            while let Some(ReplicationAction::Snapshot { offset, max_bytes, .. }) =
                first.take().or_else(|| chunks.next_read())
            {
                let max_bytes = max_bytes.min(DRIVER_BYTES);
                let end = offset + max_bytes as u64;
                free_ms = now_ms.max(free_ms) + max_bytes as u64 / bytes_per_ms(now_ms);
                replies.push_back((free_ms + round_trip_ms(now_ms), end));
                chunks.on_sent(max_bytes, false, now_ms, now_ms);
            }

            if now_ms < HALF_MS {
                half_bytes = received;
            } else {
                most_in_flight = replies.len().max(most_in_flight);
            }
        }
        TransferStats { bytes_per_ms: (received - half_bytes) / HALF_MS, most_in_flight }
    }

    #[test]
    fn a_follower_that_rejects_the_file_waits_for_the_disk_of_the_leader() {
        let timing = AdaptiveTiming::default();
        for chunk_count in [1, 3] {
            let (mut chunks, _) = OutgoingSnapshot::begin(SnapshotMeta::default());
            for number in 1..chunk_count {
                chunks.on_sent(100, false, 0, 0);
                chunks.on_ack(100 * number, &timing, 1);
            }
            chunks.on_sent(100, true, 0, 1);
            assert!(!chunks.needs_disk());

            chunks.on_ack(0, &timing, 2);
            chunks.on_sent(100, chunk_count == 1, 0, 2);
            assert!(chunks.needs_disk());
        }
    }

    #[test]
    fn the_window_fills_a_high_latency_link() {
        let measured = transfer(|_| 30, |_| 125_000);
        assert!(measured.bytes_per_ms > 120_000, "{measured:?}");
        assert_eq!(measured.most_in_flight, MAX_WINDOW);
    }

    #[test]
    fn a_link_that_is_or_becomes_slow_has_few_chunks_in_flight() {
        for (round_trip_ms, bytes_per_ms, most) in [(30, 600, 1), (30, 1_250, 1), (1, 5_000, 3)] {
            for wide_until_ms in [0, 500] {
                let narrowing =
                    |now_ms| if now_ms < wide_until_ms { 125_000 } else { bytes_per_ms };
                assert_eq!(transfer(|_| round_trip_ms, narrowing).most_in_flight, most);
            }
        }
    }

    #[test]
    fn a_measurement_ends_although_no_two_round_trips_agree() {
        let (mut chunks, _) = OutgoingSnapshot::begin(SnapshotMeta::default());
        chunks.shrink(0, 0);
        chunks.min_rtt_ms = Some(0);
        for probe in 0..u64::from(MAX_RTT_PROBES) {
            chunks.on_sent(MIN_CHUNK_BYTES, false, 0, 0);
            let took_ms = 100 + probe % 2 * 100;
            chunks.on_ack(chunks.next_offset(), &AdaptiveTiming::default(), took_ms);
        }
        assert!(chunks.max_bytes() > MIN_CHUNK_BYTES);
    }

    #[test]
    fn measurements_cost_a_full_link_little() {
        for (round_trip_ms, least_percent) in [(1, 98), (10, 95), (30, 88), (100, 80)] {
            let percent = 100 * transfer(|_| round_trip_ms, |_| 12_500).bytes_per_ms / 12_500;
            assert!(percent >= least_percent, "{percent}% at a round trip of {round_trip_ms} ms");
        }
    }

    #[test]
    fn a_transfer_regains_its_rate_after_any_change_of_the_round_trip() {
        for after_ms in (1..200).step_by(7) {
            let usual = transfer(|_| after_ms, |_| 50_000);
            for before_ms in [0, 10, 400] {
                let changing = |now_ms| if now_ms < 3_000 { before_ms } else { after_ms };
                let changed = transfer(changing, |_| 50_000);
                assert!(
                    changed.bytes_per_ms >= usual.bytes_per_ms / 10 * 8,
                    "from {before_ms} to {after_ms} ms: {changed:?}, not {usual:?}"
                );
            }
        }
    }

    #[test]
    fn a_transfer_regains_its_rate_after_late_replies() {
        for round_trip_ms in (1..200).step_by(7) {
            let usual = transfer(|_| round_trip_ms, |_| 50_000);
            // One chunk takes two seconds, and the others wait behind it.
            let is_paused = std::cell::Cell::new(false);
            let pausing = |now_ms| match now_ms > 3_000 && !is_paused.replace(true) {
                true => DRIVER_BYTES as u64 / 2_000,
                false => 50_000,
            };
            let paused = transfer(|_| round_trip_ms, pausing);
            assert!(
                paused.bytes_per_ms >= usual.bytes_per_ms / 10 * 8,
                "{round_trip_ms} ms: {paused:?}, not {usual:?}"
            );
        }
    }

    #[test]
    fn earlier_losses_do_not_delay_a_retransmission_on_a_fast_link() {
        let timing = AdaptiveTiming::default();
        let (mut chunks, _) = OutgoingSnapshot::begin(SnapshotMeta::default());
        for now_ms in (0..5).map(|loss| loss * 10_000) {
            for _ in 0..8 {
                chunks.on_sent(chunks.max_bytes().min(DRIVER_BYTES), false, 0, now_ms);
                assert!(chunks.on_ack(chunks.next_offset(), &timing, now_ms));
            }

            chunks.on_sent(DRIVER_BYTES, false, 0, now_ms);
            chunks.on_heartbeat_reply(1, &timing, now_ms);
            chunks.on_heartbeat_reply(2, &timing, now_ms + timing.settle_ms());
            assert!(!chunks.is_sending(), "the chunk of {now_ms} ms is not given up");
        }
    }
}
