//! Reports whether new values are refused for lack of memory or disk space. The leader tells the
//! followers, so that every member reports it. An alarm clears by itself.

use crate::replica::{Event, PeerMessage, Replica};
use crate::types::{Format, LogRoom, NodeId};

/// The interval at which the leader repeats a raised alarm.
const TELL_INTERVAL_MS: u64 = 500;
/// The time for which a follower relies on that.
const RELY_MS: u64 = 4 * TELL_INTERVAL_MS;

/// The lasting reasons for which new values are refused. A wait for a snapshot is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    /// The keys fill the memory of this member or of the leader.
    pub memory: bool,
    /// A quota is the cause of `memory`.
    pub quota: bool,
    /// The disk of this member, of the leader, or of half of the voters is full.
    pub disk: bool,
}

impl Alarms {
    /// Returns whether any alarm is raised.
    #[must_use]
    pub fn any(self) -> bool {
        self.memory || self.disk
    }

    /// Encodes the alarms for peers. Earlier releases take any first byte but 0 for `memory`.
    pub(crate) fn to_bytes(self) -> [u8; 2] {
        [u8::from(self.memory) + u8::from(self.quota), self.disk.into()]
    }

    pub(crate) fn from_bytes([memory, disk]: [u8; 2]) -> Alarms {
        Alarms { memory: memory > 0, quota: memory > 1, disk: disk > 0 }
    }
}

/// The alarms that were last logged, told and heard.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    logged: Alarms,
    tell_at_ms: u64,
    /// Those of the leader, and when its report expires.
    heard: Option<(Alarms, u64)>,
}

impl<R> Replica<R> {
    /// Returns why new values that are sent to this member are refused.
    #[must_use]
    pub fn alarms(&self) -> Alarms {
        let leader = self.leader_alarms();
        Alarms {
            memory: leader.memory || self.is_memory_exhausted(),
            quota: leader.quota || self.exceeds_quota(0),
            disk: leader.disk || self.is_full_for(LogRoom::Short),
        }
    }

    /// Returns the alarms that the leader has reported to this follower.
    pub(crate) fn leader_alarms(&self) -> Alarms {
        self.reports.heard.filter(|_| !self.is_leader()).unwrap_or_default().0
    }

    pub(crate) fn alarms_received(&mut self, from: NodeId, alarms: Alarms, now_ms: u64) {
        if self.leadership.leader == Some(from) {
            self.reports.heard = Some((alarms, now_ms + RELY_MS));
        }
    }

    /// Logs a change of the alarms. The leader tells the followers.
    pub(crate) fn report_alarms(&mut self, now_ms: u64) {
        self.reports.heard.take_if(|(_, until_ms)| now_ms >= *until_ms);
        let alarms = self.alarms();
        if std::mem::replace(&mut self.reports.logged, alarms) != alarms {
            self.event(Event::Alarms { alarms, max_memory_bytes: self.config.max_memory_bytes });
        } else if !alarms.any() || now_ms < self.reports.tell_at_ms {
            return;
        }
        self.reports.tell_at_ms = now_ms + TELL_INTERVAL_MS;
        if self.is_leader() && self.store.format() >= Format::METERED {
            for to in self.connected.clone() {
                self.send(to, PeerMessage::Alarms(alarms));
            }
        }
    }
}
