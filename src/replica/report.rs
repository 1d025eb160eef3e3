//! Collects the state of every member, so that any one of them can show the whole cluster.
//!
//! ```text
//!   client ──> member ── AskReport ───────────> each other member
//!                     <── Condition, Report ──
//! ```
//!
//! Nothing is sent unless a client asks.

use std::collections::BTreeMap;

use super::{Alarms, Condition, PeerMessage, Replica, Role};
use crate::types::{Format, Index, NodeId};

/// The time for which a report counts as new. The others are asked at most once in this time.
const FRESH_MS: u64 = 100;
/// The time for which the last report of a slow member is still shown.
const KEEP_MS: u64 = 3_000;

/// The state of one member, in its own view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Report {
    /// Its role.
    pub role: Role,
    /// The reasons for which it refuses new values.
    pub alarms: Alarms,
    /// The last entry applied to its store.
    pub applied: Index,
    /// Its resident memory.
    pub memory_bytes: u64,
    /// The memory at which it refuses new values.
    pub max_memory_bytes: u64,
    /// The calls of its clients.
    pub traffic: Traffic,
    /// Its release.
    pub version: String,
}

/// The calls that a server has answered since its start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// The time of the count, on that server's clock.
    pub at_ms: u64,
    /// A histogram of their durations, with at most 255 buckets in ascending order.
    pub buckets: Vec<Bucket>,
}

/// The calls that took longer than those of the previous bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bucket {
    /// The longest duration.
    pub max_us: u64,
    /// The number of reads.
    pub reads: u64,
    /// The number of writes.
    pub writes: u64,
}

/// The use of a server's disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskUse {
    /// The size of the files of the log and the snapshots.
    pub data_bytes: u64,
    /// The size of their file system, or 0 if that reports none.
    pub disk_bytes: u64,
    /// Its free space.
    pub free_bytes: u64,
}

/// The reports of the other members, and the driver's measurements of this one.
#[derive(Debug, Default)]
pub(super) struct Survey {
    ask_at_ms: u64,
    /// Each with the time of its arrival.
    reports: BTreeMap<NodeId, (Report, u64)>,
    conditions: BTreeMap<NodeId, Condition>,
    traffic: Traffic,
    pub(super) disk: DiskUse,
}

impl<R> Replica<R> {
    /// Notes the calls that the transport has counted.
    pub(super) fn traffic(&mut self, traffic: Traffic) {
        self.survey.traffic = traffic;
    }

    /// Asks the other members for their reports, unless that was just done.
    pub fn ask_for_reports(&mut self, now_ms: u64) {
        if now_ms >= self.survey.ask_at_ms {
            self.survey.ask_at_ms = now_ms + FRESH_MS;
            let asked = self.reporters();
            self.survey.reports.retain(|id, _| asked.contains(id));
            self.survey.conditions.retain(|id, _| asked.contains(id));
            asked.into_iter().for_each(|to| self.send(to, PeerMessage::AskReport));
        }
    }

    /// Returns whether all members that can answer have done so since the question at `asked_ms`.
    #[must_use]
    pub fn has_reports(&self, asked_ms: u64) -> bool {
        let is_new = |(_, at_ms): &(Report, u64)| at_ms + FRESH_MS > asked_ms;
        self.reporters().iter().all(|id| self.survey.reports.get(id).is_some_and(is_new))
    }

    /// Returns the report of a member, or `None` if it has not answered recently.
    #[must_use]
    pub fn report_of(&self, id: NodeId, now_ms: u64) -> Option<Report> {
        if id == self.id {
            return Some(self.report());
        }
        let (report, at_ms) = self.survey.reports.get(&id)?;
        (now_ms < at_ms + KEEP_MS).then(|| report.clone())
    }

    /// Returns the condition that came with a member's last report. It is empty if none did.
    #[must_use]
    pub fn condition_of(&self, id: NodeId) -> Condition {
        if id != self.id {
            return self.survey.conditions.get(&id).copied().unwrap_or_default();
        }
        let (slowness, disk) = (self.slowness(), self.survey.disk);
        Condition {
            slow_disk_ms: slowness.disk_ms.unwrap_or(0),
            slow_link_ms: slowness.link.map_or(0, |(took_ms, _)| took_ms),
            slow_peer: slowness.link.map(|(_, peer)| peer.0),
            is_corrupt: self.is_corrupt(),
            unready: self.unready().map(|reason| reason as u32),
            data_bytes: disk.data_bytes,
            disk_bytes: disk.disk_bytes,
            free_disk_bytes: disk.free_bytes,
        }
    }

    pub(super) fn condition_received(&mut self, from: NodeId, condition: Condition) {
        if self.raft.configuration().contains(from) {
            self.survey.conditions.insert(from, condition);
        }
    }

    pub(super) fn report_asked(&mut self, from: NodeId) {
        if self.store.format() >= Format::CLAIMED {
            self.send(from, PeerMessage::Condition(Box::new(self.condition_of(self.id))));
        }
        self.send(from, PeerMessage::Report(Box::new(self.report())));
    }

    pub(super) fn report_received(&mut self, from: NodeId, report: Report, now_ms: u64) {
        if self.raft.configuration().contains(from) {
            self.survey.reports.insert(from, (report, now_ms));
        }
    }

    /// Returns the other members that have a link and know the question.
    fn reporters(&self) -> Vec<NodeId> {
        let may_ask = |id: &NodeId| {
            self.store.format() >= Format::METERED && self.raft.configuration().contains(*id)
        };
        self.connected.iter().copied().filter(may_ask).collect()
    }

    fn report(&self) -> Report {
        Report {
            role: self.status().role,
            alarms: self.alarms(),
            applied: self.applied.index,
            memory_bytes: self.process_bytes() as u64,
            max_memory_bytes: self.config.max_memory_bytes as u64,
            traffic: self.survey.traffic.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }
}
