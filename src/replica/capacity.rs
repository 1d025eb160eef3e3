//! Decides whether the memory and the disks have room for new values, and raises alarms if they have none.
//!
//! The leader tells the followers of its alarms, so that every member reports them. An alarm clears by itself.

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
/// The time for which the receiver relies on either.
const RELY_MS: u64 = 4 * TELL_INTERVAL_MS;

/// The state of the memory and the disk of this server, and its alarms.
#[derive(Debug)]
pub(crate) struct Capacity {
    memory: Memory,
    quota: quota::Quota,
    /// The room in this server's log at the last event.
    logged_room: LogRoom,
    tell_room_at_ms: u64,
    logged_alarms: Alarms,
    tell_alarms_at_ms: u64,
    /// The alarms of the leader, and the time at which its report expires.
    heard_alarms: Option<(Alarms, u64)>,
    refusal: Refusal,
}

/// The leader's last refusal of a batch of this follower as `MemoryFull`. That failure also stands for the quota.
#[derive(Clone, Copy, Debug, Default)]
struct Refusal {
    /// This follower forwards no writes of the refused kind until then.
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

    /// Returns why new values that are sent to this member are refused.
    pub(crate) fn alarms(&self, store: &Store, rooms: &Rooms<'_>) -> Alarms {
        let leader = self.leader_alarms(rooms.leadership);
        let quota = leader.quota || self.exceeds_quota(store, 0);
        Alarms {
            memory: quota || self.has_memory_alarm(store, rooms.leadership),
            quota,
            disk: leader.disk || rooms.lack(LogRoom::Short),
        }
    }

    /// Returns whether this server or the leader has no memory for new values until keys are deleted.
    pub(crate) fn has_memory_alarm(&self, store: &Store, leadership: &Leadership) -> bool {
        self.leader_alarms(leadership).memory || self.is_exhausted(store)
    }

    /// Returns the alarms that the leader has reported to this follower.
    fn leader_alarms(&self, leadership: &Leadership) -> Alarms {
        self.heard_alarms.filter(|_| !leadership.is_local()).unwrap_or_default().0
    }

    /// Notes that the leader has refused a batch for lack of memory or quota.
    pub(crate) fn leader_refused(&mut self, has_growth: bool, until_ms: u64) {
        self.refusal = Refusal { until_ms, has_growth };
    }

    /// Returns whether the quota explains the leader's last refusal. Its alarm may arrive after that refusal.
    fn is_refused_by_quota(&self) -> bool {
        self.refusal.has_growth && self.heard_alarms.is_some_and(|(alarms, _)| alarms.quota)
    }

    /// Notes the alarms of the leader.
    pub(crate) fn alarms_received(&mut self, alarms: Alarms, now_ms: u64) {
        self.heard_alarms = Some((alarms, now_ms + RELY_MS));
    }

    /// Logs a change of the alarms. The leader tells the followers. `room` is that of this server's log.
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
        // A leader that is full alone hands over, and its alarm would outlast its term.
        if cx.leadership.is_local() && !self.is_full_alone(&rooms) {
            for to in cx.peers.connected() {
                cx.output.send(to, PeerMessage::Alarms(alarms));
            }
        }
    }
}
