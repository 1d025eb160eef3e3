//! Decides whether the memory, the quota and the disks have capacity for puts, and raises alarms if not.
//!
//! The leader sends its alarms to the followers, so that every member reports them. An alarm clears automatically when its cause is gone.

mod memory;
mod quota;
mod room;

pub(crate) use memory::{BASE_BYTES, Pressure, Usage};
pub(crate) use quota::{batch_grows, grows};
pub(crate) use room::{Rooms, adds_values, needed_room, needed_room_of_batch, room_received};

use super::action::Event;
use super::config::Config;
use super::context::{Context, Leadership};
use super::message::PeerMessage;
use super::status::Alarms;
use crate::store::Store;
use crate::types::LogRoom;
use memory::Memory;

/// The interval at which the leader repeats a raised alarm, and a member reports its full disk.
const TELL_INTERVAL_MS: u64 = 500;
/// The time for which a received alarm or full-disk report stays valid unless it is repeated.
const RELY_MS: u64 = 4 * TELL_INTERVAL_MS;

/// The state of the memory and the disk of this server, and its alarms.
#[derive(Debug)]
pub(crate) struct Capacity {
    memory: Memory,
    quota: quota::Quota,
    /// The free space of this server's log when it was last logged.
    logged_room: LogRoom,
    tell_room_at_ms: u64,
    logged_alarms: Alarms,
    tell_alarms_at_ms: u64,
    /// The alarms of the leader, and the time at which its report expires.
    heard_alarms: Option<(Alarms, u64)>,
    refusal: Refusal,
}

/// The last time that the leader rejected a forwarded batch of this follower with `MemoryFull`. The leader uses that failure both for full memory and for an exceeded quota.
#[derive(Clone, Copy, Debug, Default)]
struct Refusal {
    /// This follower forwards no writes of the rejected kind until this time.
    until_ms: u64,
    /// The batch would have enlarged the store, so the quota may be the cause.
    has_growth: bool,
}

impl Capacity {
    pub(crate) fn new(config: &Config) -> Capacity {
        Capacity {
            memory: Memory::new(config.max_memory_bytes),
            quota: quota::Quota::new(config.quota_bytes(), config.start.was_quota_enforced),
            logged_room: LogRoom::default(),
            tell_room_at_ms: 0,
            logged_alarms: Alarms::default(),
            tell_alarms_at_ms: 0,
            heard_alarms: None,
            refusal: Refusal::default(),
        }
    }

    /// Returns the reasons why this member rejects puts.
    pub(crate) fn alarms(&self, store: &Store, rooms: &Rooms<'_>) -> Alarms {
        let leader = self.leader_alarms(rooms.leadership);
        let quota = leader.quota || self.exceeds_quota(store, 0);
        Alarms {
            memory: quota || self.has_memory_alarm(store, rooms.leadership),
            quota,
            disk: leader.disk || rooms.lack(LogRoom::Short),
        }
    }

    /// Returns whether this server or the leader has no memory for puts until keys are deleted.
    pub(crate) fn has_memory_alarm(&self, store: &Store, leadership: &Leadership) -> bool {
        self.leader_alarms(leadership).memory || self.is_exhausted(store)
    }

    /// Returns the alarms that the leader has reported to this follower.
    fn leader_alarms(&self, leadership: &Leadership) -> Alarms {
        self.heard_alarms.filter(|_| !leadership.is_local()).unwrap_or_default().0
    }

    /// Records that the leader has rejected a forwarded batch for lack of memory or quota.
    pub(crate) fn leader_refused(&mut self, has_growth: bool, until_ms: u64) {
        self.refusal = Refusal { until_ms, has_growth };
    }

    /// Returns whether the leader's last rejection was caused by its quota rather than by its memory. The quota alarm may arrive after the rejection, so this is evaluated on each use.
    fn is_refused_by_quota(&self) -> bool {
        self.refusal.has_growth && self.heard_alarms.is_some_and(|(alarms, _)| alarms.quota)
    }

    /// Records the alarms that the leader has sent. They expire unless the leader repeats them.
    pub(crate) fn alarms_received(&mut self, alarms: Alarms, now_ms: u64) {
        self.heard_alarms = Some((alarms, now_ms + RELY_MS));
    }

    /// Logs a change of the alarms. The leader also sends them to the followers, and repeats them while any is raised. `room` is the free space of this server's log.
    pub(crate) fn report_alarms<R>(
        &mut self,
        store: &Store,
        room: LogRoom,
        cx: &mut Context<'_, R>,
        now_ms: u64,
    ) {
        self.heard_alarms.take_if(|(_, until_ms)| now_ms >= *until_ms);
        let rooms = Rooms::new(room, cx.leadership, cx.raft, cx.peers);
        let alarms = self.alarms(store, &rooms);

        if std::mem::replace(&mut self.logged_alarms, alarms) != alarms {
            cx.output.event(Event::Alarms { alarms, max_memory_bytes: cx.config.max_memory_bytes });
        } else if !alarms.any() || now_ms < self.tell_alarms_at_ms {
            return;
        }

        self.tell_alarms_at_ms = now_ms + TELL_INTERVAL_MS;
        // If only the leader's disk is full, the leader is about to transfer leadership. It sends no alarm, because the followers would keep that beyond its term.
        if cx.leadership.is_local() && !self.is_full_alone(&rooms) {
            for to in cx.peers.connected() {
                cx.output.send(to, PeerMessage::Alarms(alarms));
            }
        }
    }
}
