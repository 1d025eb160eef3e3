//! Decides whether the memory, the quota and the disks have capacity for puts, and raises alarms if
//! not.
//!
//! Each resource has a submodule: `memory`, `quota` (the operator's limit on the size of keys and
//! values) and `log_space` (the disk space for the write-ahead log). An *alarm* is a lasting reason
//! why puts are rejected. The leader sends its alarms to the followers, so that every member
//! reports them. An alarm clears automatically when its cause is gone.
//!
//! In this file, *log* always means the write-ahead log. Messages for the operator are emitted as a
//! [`ReplicaEvent`].

mod log_space;
mod memory;
mod quota;

pub(crate) use log_space::{
    ClusterLogSpace, adds_values, log_space_received, needed_space, needed_space_of_batch,
};
pub(crate) use memory::{BASE_BYTES, MemoryPressure, MemoryUsage};
pub(crate) use quota::{batch_grows_store, grows_store};

use super::action::ReplicaEvent;
use super::config::ReplicaConfig;
use super::context::{LeadershipView, ReplicaContext};
use super::message::PeerMessage;
use super::status::CapacityAlarms;
use crate::store::Store;
use crate::types::LogSpace;
use memory::MemoryState;

/// The interval at which the leader repeats a raised alarm, and a member reports its full disk.
const REPORT_INTERVAL_MS: u64 = 500;
/// The time for which a received alarm or full-disk report stays valid unless it is repeated.
const REPORT_TTL_MS: u64 = 4 * REPORT_INTERVAL_MS;

/// The state of the memory and the disk of this server, and its alarms.
#[derive(Debug)]
pub(crate) struct CapacityMonitor {
    memory: MemoryState,
    quota: quota::SizeQuota,
    /// The free space of this server's log in the last `ReplicaEvent::LogSpace`. Only a change
    /// emits another event.
    last_event_space: LogSpace,
    /// The time at which a full disk is next reported to the leader.
    report_space_at_ms: u64,
    /// The alarms in the last `ReplicaEvent::Alarms`.
    last_event_alarms: CapacityAlarms,
    /// The time at which raised alarms are next sent to the followers.
    report_alarms_at_ms: u64,
    /// The alarms of the leader, and the time at which its report expires.
    received_alarms: Option<(CapacityAlarms, u64)>,
    rejection: MemoryRejection,
}

/// Describes the leader's last `MemoryFull` rejection of writes that this follower forwarded. The
/// leader sends that failure both for full memory and for an exceeded quota, so the follower must
/// infer the cause.
#[derive(Clone, Copy, Debug, Default)]
struct MemoryRejection {
    /// Until this time, the follower assumes that the leader's memory or quota is still full, and
    /// does not forward the puts that the leader would reject.
    until_ms: u64,
    /// Set if the rejected writes would have added a key or enlarged a value. The quota rejects
    /// only such writes, so otherwise the cause was the leader's memory.
    has_growth: bool,
}

impl CapacityMonitor {
    pub(crate) fn new(config: &ReplicaConfig) -> CapacityMonitor {
        CapacityMonitor {
            memory: MemoryState::new(config.max_memory_bytes),
            quota: quota::SizeQuota::new(config.quota_bytes(), config.start.was_quota_enforced),
            last_event_space: LogSpace::default(),
            report_space_at_ms: 0,
            last_event_alarms: CapacityAlarms::default(),
            report_alarms_at_ms: 0,
            received_alarms: None,
            rejection: MemoryRejection::default(),
        }
    }

    /// Returns the reasons why this member rejects puts.
    pub(crate) fn alarms(
        &self,
        store: &Store,
        cluster_space: &ClusterLogSpace<'_>,
    ) -> CapacityAlarms {
        let leader = self.leader_alarms(cluster_space.leadership);
        let quota = leader.quota || self.would_exceed_quota(store, 0);
        CapacityAlarms {
            // The quota has no alarm of its own. An exceeded quota limits
            // the size of the store and rejects puts as full memory does, so it raises the memory
            // alarm. `quota` records that it is the cause.
            memory: quota || self.has_memory_alarm(store, cluster_space.leadership),
            quota,
            // `Low` is the lowest level at which puts still fit. So `lacks(Low)` means that a log
            // that puts depend on has too little space for them.
            disk: leader.disk || cluster_space.lacks(LogSpace::Low),
        }
    }

    /// Returns whether this server or the leader has no memory for puts until keys are deleted.
    pub(crate) fn has_memory_alarm(&self, store: &Store, leadership: &LeadershipView) -> bool {
        self.leader_alarms(leadership).memory || self.is_exhausted(store)
    }

    /// Returns the alarms that the leader has reported to this follower.
    fn leader_alarms(&self, leadership: &LeadershipView) -> CapacityAlarms {
        match self.received_alarms {
            Some((alarms, _)) if !leadership.is_local() => alarms,
            Some(_) | None => CapacityAlarms::default(),
        }
    }

    /// Records that the leader has rejected forwarded writes for lack of memory or quota, so that
    /// this follower holds such writes back until `until_ms`. `has_growth` says whether they would
    /// have enlarged the store; only then can the quota be the cause.
    pub(crate) fn leader_rejected(&mut self, has_growth: bool, until_ms: u64) {
        self.rejection = MemoryRejection { until_ms, has_growth };
    }

    /// Returns whether the leader's last `MemoryFull` rejection of forwarded writes was caused by
    /// its quota rather than by its memory. In that case, puts that do not enlarge the store may
    /// still be forwarded. The leader's quota alarm may arrive after the rejection, so the result
    /// is not cached.
    fn is_rejected_by_quota(&self) -> bool {
        self.rejection.has_growth && self.received_alarms.is_some_and(|(alarms, _)| alarms.quota)
    }

    /// Records the alarms that the leader has sent. They expire unless the leader repeats them.
    pub(crate) fn alarms_received(&mut self, alarms: CapacityAlarms, now_ms: u64) {
        self.received_alarms = Some((alarms, now_ms + REPORT_TTL_MS));
    }

    /// Emits an event if the alarms have changed. The leader also sends them to the followers, and
    /// repeats them while any is raised. `log_space` is the free space of this server's log.
    pub(crate) fn report_alarms<R>(
        &mut self,
        store: &Store,
        log_space: LogSpace,
        cx: &mut ReplicaContext<'_, R>,
        now_ms: u64,
    ) {
        self.received_alarms.take_if(|(_, until_ms)| now_ms >= *until_ms);
        let cluster_space = ClusterLogSpace::new(log_space, cx.leadership, cx.raft, cx.peers);
        let alarms = self.alarms(store, &cluster_space);

        if std::mem::replace(&mut self.last_event_alarms, alarms) != alarms {
            cx.output.event(ReplicaEvent::Alarms {
                alarms,
                max_memory_bytes: cx.config.max_memory_bytes,
            });
        } else if !alarms.any() || now_ms < self.report_alarms_at_ms {
            return;
        }

        self.report_alarms_at_ms = now_ms + REPORT_INTERVAL_MS;
        // If only the leader's disk is full, the leader is about to transfer leadership. It sends
        // no alarm, because the followers would still report that alarm under the next leader.
        if cx.leadership.is_local() && !self.is_only_local_disk_full(&cluster_space) {
            for to in cx.peers.connected() {
                cx.output.send(to, PeerMessage::Alarms(alarms));
            }
        }
    }
}
