//! Measures the latencies of the disk and the links, detects pauses of this process, and reports
//! what is slow.
//!
//! ```text
//!   durable writes of the log ──┬──> AdaptiveTiming: the timeouts of Raft, gossip, links and calls
//!   round trips of gossip ──────┤
//!   messages that arrive slowly ┴──> SlowComponents: the log, the status and the metrics
//! ```
//!
//! A timer that fires late shows that this process was paused. The pause does not count towards the
//! timeouts for peers, which could not be heard meanwhile.
//!
//! A server may apply committed entries up to 8 MiB ahead of its own disk, so one slow disk delays
//! no write at first. `mokv_raft_applied_index` minus `mokv_raft_durable_index` is that distance in
//! entries. Once a leader reaches that limit, its disk is the *bottleneck* of the cluster. It
//! transfers leadership if that lasts, or if its disk is the only full one. If all disks are slow
//! together, as on shared storage, writes wait and reads go on.

use super::action::ReplicaEvent;
use super::output::ReplicaOutput;
use super::report::TrafficStats;
use super::status::SlowComponents;
use crate::types::{AdaptiveTiming, NodeId};

/// A timer that fires more than this late shows that the process was paused.
const MAX_LATE_MS: u64 = 20;
/// A disk is slow if two durable writes in a row take this long.
const SLOW_DISK_MS: u64 = 100;
/// A disk is slow if a single durable write takes this long.
const STALLED_DISK_MS: u64 = 1_000;
/// A link is slow if a round trip, or the arrival of one message, takes this long.
const SLOW_LINK_MS: u64 = 250;
/// The time for which a disk or link is reported as slow after a slow write or message.
const SLOW_REPORT_MS: u64 = 30_000;
/// A leader transfers leadership once the time in which its disk was the bottleneck exceeds the
/// time in which it was not by this much. A burst of writes, or a snapshot on one of several equal
/// disks, stays below this limit.
const BOTTLENECK_MS: u64 = 2_000;
/// The most time that one check adds to or subtracts from `bottleneck_ms`, the time for which
/// commits have waited for this leader's disk. So one long gap between two checks cannot cause a
/// leadership transfer.
const MAX_SAMPLE_MS: u64 = 50;

/// The latency measurements of this server's disk and links, and the pauses of its process.
#[derive(Debug, Default)]
pub(crate) struct LatencyMonitor {
    /// The time at which the driver last called the replica.
    now_ms: u64,
    /// The time by which the driver must call again.
    due_ms: Option<u64>,
    /// The start of the last pause of the process.
    paused_at_ms: u64,
    /// The time at which the process resumed after its last pause, which a late timer has revealed.
    /// The pause is excluded from the latency of a disk write that completes just then.
    resumed_at_ms: u64,
    /// The start of the durable write of the log that is in flight.
    flush_began_ms: Option<u64>,
    /// The duration of the last completed durable write of the log.
    last_flush_ms: u64,
    /// The time for which commits have waited for this leader's disk, minus the time for which they
    /// have not. Once it exceeds `BOTTLENECK_MS`, the leader transfers leadership.
    bottleneck_ms: u64,
    /// The time at which `bottleneck_ms` was last updated.
    sampled_ms: u64,
    slow_components: SlowComponents,
    /// The time until which the disk is reported as slow.
    slow_disk_until_ms: u64,
    /// The time until which a link is reported as slow.
    slow_link_until_ms: u64,
    /// The value of `slow_components` at the last report. Only changes are logged.
    logged: SlowComponents,
    /// The latency histogram of this server's client calls, which is included in its status reports
    /// to the other members.
    traffic: TrafficStats,
}

impl LatencyMonitor {
    /// Returns the time at which the driver last called the replica.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    pub(crate) fn slow_components(&self) -> SlowComponents {
        self.slow_components
    }

    pub(crate) fn traffic(&self) -> &TrafficStats {
        &self.traffic
    }

    pub(crate) fn set_traffic(&mut self, traffic: TrafficStats) {
        self.traffic = traffic;
    }

    /// Records the time by which the event loop must call the replica again. If that call comes
    /// more than `MAX_LATE_MS` late, the process was paused, and the pause is excluded from the
    /// timeouts.
    pub(crate) fn expect_call(&mut self, due_ms: u64) {
        self.due_ms = Some(due_ms);
    }

    /// Records a call by the driver. If the call is late, returns the time for which the process
    /// was paused.
    pub(crate) fn record_call(&mut self, now_ms: u64) -> Option<u64> {
        self.now_ms = now_ms;
        let due_ms = self.due_ms.filter(|due_ms| now_ms > due_ms + MAX_LATE_MS)?;
        self.due_ms = Some(now_ms);
        self.paused_at_ms = due_ms;
        self.resumed_at_ms = now_ms;
        Some(now_ms - due_ms)
    }

    /// Records that a durable write of the log begins.
    pub(crate) fn flush_began(&mut self) {
        self.flush_began_ms = Some(self.now_ms);
    }

    /// Handles the completion of a log write. If it was a durable write, its latency updates the
    /// timeouts.
    pub(crate) fn flushed(&mut self, timing: &mut AdaptiveTiming, now_ms: u64) {
        let Some(took_ms) = self.flush_age_ms(now_ms) else { return };
        self.flush_began_ms = None;
        timing.record_flush(took_ms);
        self.record_disk_latency(took_ms, now_ms);
        self.last_flush_ms = took_ms;
    }

    /// Records whether writes currently wait for this leader's disk, although a majority has stored
    /// them. Returns true if the leader should transfer leadership, because the time with such
    /// waits exceeds the time without by `BOTTLENECK_MS`. The count then restarts.
    pub(crate) fn sample_bottleneck(
        &mut self,
        is_bottleneck: bool,
        timing: &AdaptiveTiming,
        now_ms: u64,
    ) -> bool {
        let sample_ms = MAX_SAMPLE_MS.min(now_ms.saturating_sub(self.sampled_ms));
        self.sampled_ms = now_ms;
        if !is_bottleneck {
            self.bottleneck_ms = self.bottleneck_ms.saturating_sub(sample_ms);
            return false;
        }

        // If all members' disks are equally slow, the leader's is sometimes the last to finish just
        // by chance. So the slower the disks, the longer the leader waits before it transfers
        // leadership.
        self.bottleneck_ms += sample_ms;
        let is_lasting = self.bottleneck_ms >= BOTTLENECK_MS + timing.voting_ms();
        if is_lasting {
            self.bottleneck_ms = 0;
        }
        is_lasting
    }

    /// Logs when the disk or a link becomes slow, or is fast again.
    pub(crate) fn report<R>(&mut self, output: &mut ReplicaOutput<R>, now_ms: u64) {
        if let Some(age_ms) =
            self.flush_age_ms(now_ms).filter(|age_ms| *age_ms > self.last_flush_ms)
        {
            self.record_disk_latency(age_ms, now_ms);
        }

        self.slow_components.disk_ms.take_if(|_| now_ms >= self.slow_disk_until_ms);
        self.slow_components.link.take_if(|_| now_ms >= self.slow_link_until_ms);

        let before = std::mem::replace(&mut self.logged, self.slow_components);
        let now = self.slow_components;
        if before.disk_ms.is_some() != now.disk_ms.is_some() {
            output.event(ReplicaEvent::SlowDisk(now.disk_ms));
        }
        if before.link.is_some() != now.link.is_some() {
            output.event(ReplicaEvent::SlowLink(now.link));
        }
    }

    /// Returns how long the durable write in flight has taken so far. Just after a pause of the
    /// process, the pause is excluded, because the write may have completed at its start.
    fn flush_age_ms(&self, now_ms: u64) -> Option<u64> {
        let has_just_resumed = now_ms <= self.resumed_at_ms + MAX_LATE_MS;
        let until_ms = if has_just_resumed { self.paused_at_ms } else { now_ms };
        Some(until_ms.saturating_sub(self.flush_began_ms?))
    }

    fn record_disk_latency(&mut self, took_ms: u64, now_ms: u64) {
        if took_ms >= STALLED_DISK_MS || took_ms.min(self.last_flush_ms) >= SLOW_DISK_MS {
            self.slow_components.disk_ms = Some(took_ms);
            self.slow_disk_until_ms = now_ms + SLOW_REPORT_MS;
        }
    }

    /// Records the duration of a round trip or a message, and marks the link as slow if it took too
    /// long.
    pub(crate) fn record_link_latency(&mut self, took_ms: u64, peer: NodeId, now_ms: u64) {
        if took_ms >= SLOW_LINK_MS {
            self.slow_components.link = Some((took_ms, peer));
            self.slow_link_until_ms = now_ms + SLOW_REPORT_MS;
        }
    }
}
