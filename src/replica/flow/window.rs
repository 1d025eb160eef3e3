//! A congestion window for batches of writes. It limits the bytes in flight to what the links and
//! disks can move in a short time.
//!
//! Lease renewals and heartbeats cannot overtake bytes that were already sent, so other writes
//! should wait in the queue instead. Each batch that arrives gives a sample:
//!
//! ```text
//!   window = bytes in flight when it was sent / its latency * (base latency + allowed delay)
//! ```
//!
//! The base latency is that of a batch that waited for no others. So a long round trip or a slow
//! sync widens the window, and only a lack of bandwidth narrows it.
//!
//! The allowed delay is 100 ms, or twice the *fixed latency*: the round trip and the flush, which
//! even the smallest batch needs. A batch that just misses a flush waits for two. With a smaller
//! allowed delay, each such batch would look like congestion, and the window would collapse on slow
//! disks.

use std::collections::VecDeque;

use crate::replica::config::MAX_WINDOW_BYTES;

/// The time for which a batch may wait behind earlier ones on a low-latency path. It is well below
/// the election timeout.
pub(super) const MIN_DELAY_MS: u64 = 100;
/// The smallest window.
const MIN_BYTES: usize = 64 << 10;
/// The window before the first sample.
pub(super) const INITIAL_BYTES: usize = 256 << 10;
/// The bandwidth that is assumed for a path until it is measured: 2.6 MB/s.
const INITIAL_BYTES_PER_MS: u64 = INITIAL_BYTES as u64 / MIN_DELAY_MS;
/// With at most this many bytes in flight, the load counts as light. A batch's latency then
/// reflects the round trip and the disk flush, and says nothing about the bandwidth.
const LIGHT_BYTES: usize = MIN_BYTES / 2;

/// The congestion window of one path, on which batches arrive in the order in which they were sent.
#[derive(Debug)]
pub(crate) struct SendWindow {
    limit_bytes: usize,
    /// The latency of a batch that waits behind no other, or `u64::MAX` before the first sample.
    base_latency_ms: u64,
    /// The latency that even the smallest batch has: the network round trip and the disk flush. The
    /// queueing delay that the window allows is at least twice this.
    fixed_latency_ms: u64,
    /// The arrival time of the last batch that was sent with at most `LIGHT_BYTES` in flight. Only
    /// a batch sent after this time is the next latency sample for `prepare_for_burst`, so that one
    /// stall cannot affect two samples.
    light_arrived_ms: u64,
    /// The latency of the last batch that was sent with at most `LIGHT_BYTES` in flight, or
    /// `u64::MAX` before the first one.
    light_latency_ms: u64,
    in_flight: VecDeque<InFlightBatch>,
    /// The total size of the batches in flight.
    len_bytes: usize,
}

#[derive(Debug)]
struct InFlightBatch {
    /// The sequence number of the batch. Numbers ascend, with wraparound.
    number: u64,
    len_bytes: usize,
    /// The bytes in flight when this batch was sent, including the batch itself.
    total_bytes: usize,
    /// The bytes in flight after the last batch that was sent in the same millisecond as this one.
    /// Such batches may share a message and a disk write, and then arrive together.
    group_bytes: usize,
    sent_ms: u64,
    /// Set if this batch's latency includes no queueing that a smaller window could have avoided:
    /// few bytes were in flight, or it was sent alone and could not be split. Its latency then
    /// becomes the new `base_latency_ms`.
    measures_base_latency: bool,
    /// Set if no other batch was in flight when this one was sent. Only such a batch can raise
    /// `fixed_latency_ms`, because its latency includes no queueing.
    is_first: bool,
}

impl SendWindow {
    pub(super) fn new() -> SendWindow {
        SendWindow {
            limit_bytes: INITIAL_BYTES,
            base_latency_ms: u64::MAX,
            fixed_latency_ms: 0,
            light_arrived_ms: 0,
            light_latency_ms: u64::MAX,
            in_flight: VecDeque::new(),
            len_bytes: 0,
        }
    }

    /// Returns the size limit for the next batch, or `None` if the window is full.
    pub(super) fn batch_bytes(&self) -> Option<usize> {
        (self.len_bytes < self.limit_bytes).then_some(self.limit_bytes / 4)
    }

    /// Returns how many bytes of writes each member may have outstanding at the leader, whose queue
    /// holds `queued_bytes`. With an empty queue, each may fill the whole congestion window. If
    /// several do, the queue grows and the result shrinks, which keeps the queue short.
    pub(crate) fn share_bytes(&self, queued_bytes: usize) -> usize {
        self.limit_bytes * self.limit_bytes / (self.limit_bytes + queued_bytes)
    }

    /// Records that a batch of writes was sent. `is_divisible` is false if the batch has a single
    /// requester, and so could not have been split. A smaller congestion window would not have made
    /// such a batch faster.
    pub(crate) fn sent(&mut self, number: u64, len_bytes: usize, is_divisible: bool, now_ms: u64) {
        self.len_bytes += len_bytes;
        let total_bytes = self.len_bytes;
        let measures_base_latency =
            total_bytes <= 2 * MIN_BYTES || self.in_flight.is_empty() && !is_divisible;

        // Batches that are sent in the same millisecond may share a message and a disk write, and
        // then arrive together.
        for batch in self.in_flight.iter_mut().rev().take_while(|earlier| earlier.sent_ms == now_ms)
        {
            batch.group_bytes = total_bytes;
            batch.measures_base_latency = measures_base_latency;
        }
        self.in_flight.push_back(InFlightBatch {
            number,
            len_bytes,
            total_bytes,
            group_bytes: total_bytes,
            sent_ms: now_ms,
            measures_base_latency,
            is_first: self.in_flight.is_empty(),
        });
    }

    /// Records that the batches up to `number` have arrived.
    pub(crate) fn arrived(&mut self, number: u64, now_ms: u64) {
        let has_arrived =
            |batch: &mut InFlightBatch| number.wrapping_sub(batch.number).cast_signed() >= 0;
        while let Some(batch) = self.in_flight.pop_front_if(has_arrived) {
            assert!(batch.len_bytes <= self.len_bytes, "each flight is counted until it arrives");
            self.len_bytes -= batch.len_bytes;
            debug_assert!(batch.len_bytes <= batch.total_bytes, "the total includes the batch");

            let latency_ms = now_ms.saturating_sub(batch.sent_ms).max(1);
            self.measure(&batch, latency_ms);
            self.resize(&batch, latency_ms);
            if batch.group_bytes <= LIGHT_BYTES && batch.sent_ms >= self.light_arrived_ms {
                self.prepare_for_burst(latency_ms, now_ms);
            }
        }
    }

    /// Updates the base latency (of a batch that waits behind no other) and the fixed latency (the
    /// part of it that does not depend on the size). Any batch can lower them, but only a batch
    /// that was not queued behind much data can raise them.
    fn measure(&mut self, batch: &InFlightBatch, latency_ms: u64) {
        if batch.measures_base_latency {
            self.base_latency_ms = latency_ms;
        }

        // The fixed latency should cover only the round trip and the flush. So raise it only from a
        // batch that was sent alone, and subtract that batch's estimated transfer time. Otherwise
        // low bandwidth would raise it, and with it the queueing delay that the window allows.
        if batch.measures_base_latency && batch.is_first {
            let transfer_ms = batch.group_bytes as u64 / INITIAL_BYTES_PER_MS;
            self.fixed_latency_ms =
                self.fixed_latency_ms.max(latency_ms.saturating_sub(transfer_ms));
        }

        self.base_latency_ms = self.base_latency_ms.min(latency_ms);
        self.fixed_latency_ms = self.fixed_latency_ms.min(latency_ms);
    }

    /// Resizes the congestion window from the throughput that `batch` has shown. The target is that
    /// a batch takes the latency of an idle path plus the allowed queueing delay (`delay_ms`).
    fn resize(&mut self, batch: &InFlightBatch, latency_ms: u64) {
        let target_ms = self.base_latency_ms + self.delay_ms();
        let sample = (batch.total_bytes as u64 * target_ms / latency_ms) as usize;
        let bytes = match latency_ms <= target_ms {
            // A batch that met the target latency gives only a lower bound on the bandwidth, so it
            // may grow the window but not shrink it.
            true => sample.max(self.limit_bytes),
            // The batch missed the target latency, so shrink the window to at most the bytes that
            // were in flight before it. If batches stay late, one is soon sent alone. That measures
            // the latency without queueing again, which may have risen.
            false => sample.min(batch.total_bytes - batch.len_bytes),
        };
        self.set_limit(bytes);
    }

    /// Widens the congestion window while little is in flight, if the round trip and the flush are
    /// slow. The window becomes what the assumed initial bandwidth moves in twice that time.
    /// Otherwise a burst of writes would wait several round trips for the window to grow. Two
    /// consecutive batches must have been slow, because a brief stall can make a single one look
    /// slow.
    fn prepare_for_burst(&mut self, latency_ms: u64, now_ms: u64) {
        self.light_arrived_ms = now_ms;
        let earlier_ms = std::mem::replace(&mut self.light_latency_ms, latency_ms);
        let bytes = 2 * self.fixed_latency_ms.min(earlier_ms) * INITIAL_BYTES_PER_MS;
        self.set_limit(self.limit_bytes.max(bytes as usize));
    }

    /// Sets the window to `bytes`, within its bounds. The upper bound is half of `MAX_WINDOW_BYTES`
    /// on a low-latency path, and grows with the allowed delay.
    fn set_limit(&mut self, bytes: usize) {
        let max_bytes = MAX_WINDOW_BYTES as u64 / 2 * self.delay_ms() / MIN_DELAY_MS;
        self.limit_bytes = bytes.clamp(MIN_BYTES, MAX_WINDOW_BYTES.min(max_bytes as usize));
    }

    /// Returns the time for which a batch may wait behind earlier ones.
    fn delay_ms(&self) -> u64 {
        MIN_DELAY_MS.max(2 * self.fixed_latency_ms)
    }

    /// Returns the time at which the oldest batch in flight was sent.
    pub(crate) fn oldest_ms(&self) -> Option<u64> {
        self.in_flight.front().map(|batch| batch.sent_ms)
    }

    /// Forgets all batches in flight, because they will never arrive.
    pub(crate) fn clear(&mut self) {
        self.in_flight.clear();
        self.len_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A simulated path that is kept busy with values of one size, and has capacity for eight
    /// batches of 1 MiB.
    struct Path {
        window: SendWindow,
        value_bytes: usize,
        now_ms: u64,
        /// The number of the last batch that was sent.
        number: u64,
        free_at_ms: u64,
        /// The number, the time of sending, the time of arrival and the size of each batch.
        flights: VecDeque<(u64, u64, u64, usize)>,
    }

    impl Path {
        /// Runs for five seconds. Returns the bytes that arrived, and their longest latency.
        fn run(&mut self, bytes_per_ms: usize, base_ms: u64) -> (usize, u64) {
            let mut moved_bytes = 0;
            let mut longest_ms = 0;
            for now_ms in self.now_ms..self.now_ms + 5_000 {
                while let Some((number, sent_ms, _, bytes)) =
                    self.flights.pop_front_if(|it| it.2 <= now_ms)
                {
                    self.window.arrived(number, now_ms);
                    moved_bytes += bytes;
                    longest_ms = longest_ms.max(now_ms - sent_ms);
                }
                while let Some(max_bytes) = self.window.batch_bytes()
                    && self.flights.iter().map(|it| it.3).sum::<usize>() < 8 << 20
                {
                    let values = (max_bytes.min(1 << 20) / self.value_bytes).max(1);
                    let bytes = values * self.value_bytes;
                    self.number = self.number.wrapping_add(1);
                    self.window.sent(self.number, bytes, values > 1, now_ms);
                    self.free_at_ms = self.free_at_ms.max(now_ms) + (bytes / bytes_per_ms) as u64;
                    self.flights.push_back((self.number, now_ms, self.free_at_ms + base_ms, bytes));
                }
            }
            self.now_ms += 5_000;
            (moved_bytes, longest_ms)
        }
    }

    #[test]
    fn batches_that_travel_together_do_not_raise_the_base_latency() {
        let mut window = SendWindow::new();
        let mut now_ms = 0;
        let mut number = 0;
        for _ in 0..20 {
            while window.batch_bytes().is_some() {
                number += 1;
                window.sent(number, 256 << 10, false, now_ms);
            }
            let latency_ms = (window.len_bytes / 12_500) as u64;
            assert!(latency_ms < 2 * MIN_DELAY_MS, "{latency_ms}");
            now_ms += latency_ms;
            window.arrived(number, now_ms);
        }
    }

    /// Returns the window after batches of this size were sent one at a time, with these latencies.
    fn limit_after(len_bytes: usize, latencies_ms: &[u64]) -> usize {
        let mut window = SendWindow::new();
        let mut now_ms = 0;
        for (number, latency_ms) in (0..).zip(latencies_ms) {
            window.sent(number, len_bytes, false, now_ms);
            now_ms += latency_ms;
            window.arrived(number, now_ms);
        }
        window.limit_bytes
    }

    #[test]
    fn slow_flushes_prepare_for_a_burst_but_a_stall_or_a_thin_link_does_not() {
        assert!(limit_after(100, &[5, 300, 300]) > 5 * INITIAL_BYTES);
        assert_eq!(limit_after(100, &[5, 8_000]), INITIAL_BYTES);
        assert_eq!(limit_after(100, &[5, 8_000, 5]), INITIAL_BYTES);
        assert!(limit_after(1_000_000, &[500, 500]) < 2_000_000, "2 MB/s");
    }

    #[test]
    fn a_path_stays_busy_with_a_short_queue_when_its_bandwidth_or_latency_changes() {
        for value_bytes in [1 << 10, 256 << 10] {
            let window = SendWindow::new();
            let flights = VecDeque::new();
            let number = u64::MAX - 9;
            let mut path = Path { window, value_bytes, now_ms: 0, number, free_at_ms: 0, flights };
            for (bytes_per_ms, base_ms) in [(12_500, 1), (500_000, 1), (2_500, 1), (12_500, 200)] {
                path.run(bytes_per_ms, base_ms);
                let (moved_bytes, longest_ms) = path.run(bytes_per_ms, base_ms);
                let case =
                    format!("{value_bytes} {bytes_per_ms} {base_ms}: {moved_bytes} {longest_ms}");
                assert!(moved_bytes >= bytes_per_ms * 4_000, "{case}");
                assert!(longest_ms <= (base_ms + MIN_DELAY_MS) * 3, "{case}");
            }
        }
    }
}
