//! Keeps the store in order: bounds its history, and upgrades its format.
//!
//! The leader logs both as commands, so all members do them at the same revision.
//!
//! History is kept for [`history_ms`](crate::replica::Config::history_ms), unless it exceeds a quarter of the
//! memory limit, [or more](crate::replica::Config::spare_history_bytes), or the room that the keys leave. Up to `history_bytes` stay longer. None is kept
//! while the disks of a quorum are full: snapshots contain it, and only a snapshot frees space.
//!
//! A new cluster answers no request before its first [upgrade](super::upgrade).

use std::collections::{BTreeMap, VecDeque};

use crate::replica::Replica;
use crate::store::Reader;
use crate::types::{Command, Format, LogRoom, NodeId, Revision};

/// The age of a revision is known to this part of the time for which history is kept.
const AGE_PARTS: u64 = 60;
/// The interval at which all but the last `history_revisions` expire, as in etcd.
const COUNT_INTERVAL_MS: u64 = 300_000;
/// The least time for which the leader of a new cluster waits to learn the formats of the other founders.
/// Those that stay silent must know the leader's format, like any server that joins later.
const FOUNDERS_WAIT_MS: u64 = 1_000;
/// A follower waits this many times as long for that upgrade. The leader may know of an older founder.
const UPGRADE_WAITS: u64 = 3;

/// The upkeep of the store.
#[derive(Debug, Default)]
pub(crate) struct Upkeep {
    /// The latest format that each peer knows.
    pub(crate) formats: BTreeMap<NodeId, Format>,
    /// A command of this server is queued or in flight.
    pub(crate) is_busy: bool,
    /// Requests wait for the first upgrade of a new cluster.
    pub(crate) is_founding: bool,
    /// The time of the last change of the leader.
    pub(crate) led_since_ms: u64,
    /// Times and the revisions of the store then, oldest first.
    revisions: VecDeque<(u64, Revision)>,
    /// The last revision that is older than the time for which history is kept.
    expired: Revision,
    /// The last time when revisions expired by their number.
    counted_at_ms: u64,
}

impl<R> Replica<R> {
    /// Logs a compaction or an upgrade, if one is due.
    pub(crate) fn maintain_store(&mut self, now_ms: u64) {
        self.age_history(now_ms);
        // Backups may keep more history, as long as there is memory.
        self.store.end_views(Reader::Client, self.config.max_memory_bytes / 4);
        self.shed_deletes();
        if !self.may_maintain() {
            return;
        }
        let is_overdue =
            self.upkeep.is_founding && now_ms >= self.upkeep.led_since_ms + self.founders_wait_ms();
        let format = self.common_format(if is_overdue { Format::LATEST } else { Format::FIRST });
        let format = if self.upkeep.is_founding { format } else { format.min(Format::AUTOMATIC) };
        if format > self.store.format() {
            return self.propose_upgrade(format, now_ms);
        }
        self.finish_upgrade_if_due(now_ms);
        let target = self.compaction_target();
        if target > self.store.compacted() && !self.upkeep.is_busy {
            self.upkeep.is_busy = true;
            self.writes.push_first(&Command::Compact(target), now_ms);
        }
    }

    /// Returns whether this server may log a command of its own.
    pub(crate) fn may_maintain(&self) -> bool {
        // The store of a new leader may be far behind its log.
        self.is_leader() && !self.upkeep.is_busy && self.applied.term >= self.leadership.term
    }

    pub(crate) fn propose_upgrade(&mut self, format: Format, now_ms: u64) {
        (self.upkeep.is_busy, self.upgrade.proposed) = (true, self.upgrade.proposed.max(format));
        self.writes.push_first(&Command::Upgrade(format), now_ms);
    }

    /// Decides whether requests wait for the first upgrade.
    pub(crate) fn notice_founding(&mut self, now_ms: u64) {
        let follows = self.leadership.leader.is_some() && !self.is_leader();
        let is_founding = self.store.revision() == Revision(0)
            && self.common_format(Format::LATEST) > Format::FIRST
            && !(follows
                && now_ms >= self.upkeep.led_since_ms + UPGRADE_WAITS * self.founders_wait_ms());
        let was_founding = std::mem::replace(&mut self.upkeep.is_founding, is_founding);
        if was_founding && !is_founding && self.store.format() < Format::LATEST {
            // These were admitted without a check of the format.
            self.request_queued_again(now_ms);
        }
    }

    fn founders_wait_ms(&self) -> u64 {
        FOUNDERS_WAIT_MS.max(self.timing().settle_ms())
    }

    /// Gives up the events of a compacted delete if their room is needed.
    pub(crate) fn shed_deletes(&mut self) {
        if self.storage.log_room() < LogRoom::Enough
            || self.store.history_bytes() > self.max_history_bytes()
        {
            self.store.forget_deletes();
        }
    }

    /// Returns the first revision that should be readable.
    fn compaction_target(&self) -> Revision {
        if self.quorum_lacks(LogRoom::Enough) {
            return self.store.revision();
        }
        let (bytes, max_bytes) = (self.store.readable_history_bytes(), self.max_history_bytes());
        if bytes > max_bytes {
            let eighths = if self.config.history_ms == 0 { 4 } else { 7 };
            self.store.revision_keeping(max_bytes / 8 * eighths)
        } else if bytes > self.config.history_bytes {
            self.store.revision_keeping(self.config.history_bytes).min(self.upkeep.expired)
        } else {
            self.store.compacted()
        }
    }

    fn max_history_bytes(&self) -> usize {
        let quarter_bytes = self.config.max_memory_bytes / 4;
        let spare_bytes = (3 * quarter_bytes).saturating_sub(self.store.present_bytes());
        let max_bytes = match self.config.history_ms {
            0 => self.config.history_bytes,
            _ => quarter_bytes.max(spare_bytes.min(self.config.spare_history_bytes)),
        };
        max_bytes.min(self.history_room_bytes())
    }

    /// Notes the present revision, and which one has expired. After a restart, all count as new.
    fn age_history(&mut self, now_ms: u64) {
        let (Upkeep { revisions, expired, .. }, keep_ms) =
            (&mut self.upkeep, self.config.history_ms);
        if revisions.back().is_none_or(|(at_ms, _)| now_ms > at_ms + keep_ms / AGE_PARTS) {
            revisions.push_back((now_ms, self.store.revision()));
        }
        while let Some((_, revision)) =
            revisions.pop_front_if(|(at_ms, _)| now_ms >= at_ms.saturating_add(keep_ms))
        {
            *expired = revision;
        }
        if let Some(kept) = self.config.history_revisions
            && now_ms >= self.upkeep.counted_at_ms + COUNT_INTERVAL_MS
        {
            self.upkeep.counted_at_ms = now_ms;
            self.upkeep.expired = Revision(self.store.revision().0.saturating_sub(kept));
        }
    }

    /// Returns the latest format that all members know. Those that have not said count as `silent`.
    pub(crate) fn common_format(&self, silent: Format) -> Format {
        let known = |id| self.upkeep.formats.get(&id).copied().unwrap_or(silent);
        self.other_members().map(known).fold(self.config.latest_format, Format::min)
    }

    pub(crate) fn other_members(&self) -> impl Iterator<Item = NodeId> {
        self.raft.configuration().members.keys().copied().filter(|id| *id != self.id)
    }
}
