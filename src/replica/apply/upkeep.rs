//! Keeps the store in order: bounds its history, upgrades its format, and frees its memory.
//!
//! The leader logs compactions and upgrades as commands, so all members do them at the same revision.
//!
//! History is kept for a [time](crate::replica::startup::HistoryPolicy), unless it exceeds a quarter of the
//! memory limit and the spare bytes, or the room that the keys leave. Up to `min_bytes` stay longer. None is kept
//! while the disks of a quorum are full: snapshots contain it, and only a snapshot frees space.
//!
//! The memory limit is that of the smallest member, because a follower cannot compact.
//!
//! A store begins in the first format, and stored data may be in any. Below [format 3](crate::types::Format::SERVED), requests wait for the
//! [upgrade](super::upgrade), because apply would treat them by the old rules and ignore leases and users.

use std::collections::VecDeque;

use super::Applier;
use crate::replica::capacity::{Capacity, Rooms};
use crate::replica::config::Config;
use crate::replica::context::{Context, Leadership};
use crate::replica::requests::Requests;
use crate::store::Reader;
use crate::types::{Command, Format, LogRoom, Revision};

/// The age of a revision is known to this part of the time for which history is kept.
const AGE_PARTS: u64 = 60;
/// The interval at which all but the last `history_revisions` expire, as in etcd.
const COUNT_INTERVAL_MS: u64 = 300_000;
/// The time for which compactions are foreseen. A client resumes its watches at another member within it.
const FORESEEN_MS: u64 = 30_000;
/// The least interval between two steps of trimming the store. The rest of the time is for clients.
const TRIM_INTERVAL_MS: u64 = 2;

/// The upkeep of the store.
#[derive(Debug, Default)]
pub(super) struct Upkeep {
    /// Times and the revisions of the store then, oldest first.
    revisions: VecDeque<(u64, Revision)>,
    /// The last revision that is older than the time for which history is kept.
    expired: Revision,
    /// The last time when revisions expired by their number.
    counted_at_ms: u64,
    /// The time when the store was last trimmed.
    trimmed_at_ms: u64,
    /// The last trim stopped before the end.
    has_garbage: bool,
    /// The key at which defragmentation continues.
    defragment_from: Option<Vec<u8>>,
}

impl Upkeep {
    pub(super) fn new(now_ms: u64) -> Upkeep {
        Upkeep { trimmed_at_ms: now_ms, ..Upkeep::default() }
    }
}

impl<R> Applier<R> {
    /// Logs a compaction or an upgrade, if one is due. `room` is that of this server's log.
    pub(crate) fn maintain(
        &mut self,
        room: LogRoom,
        capacity: &Capacity,
        requests: &mut Requests<R>,
        cx: &mut Context<'_, R>,
        now_ms: u64,
    ) {
        self.age_history(cx.config, now_ms);
        // Backups may keep more history, as long as there is memory.
        self.store.end_views(Reader::Client, cx.config.max_memory_bytes / 4);
        self.shed_deletes(room, capacity, cx.config);
        if !self.may_maintain(requests, cx.leadership) {
            return;
        }
        if self.store.format() < Format::AUTOMATIC {
            return self.raise_old_format(requests, cx, now_ms);
        }
        self.finish_upgrade_if_due(requests, cx, now_ms);
        let rooms = Rooms::new(room, cx.leadership, cx.raft, cx.peers);
        let limit_bytes =
            cx.peers.least_memory_bytes(cx.raft.configuration(), cx.config.max_memory_bytes);
        let max_bytes = self.max_history_bytes(limit_bytes, capacity, cx.config);
        let target = self.compaction_target(&rooms, max_bytes, cx.config);
        if target > self.store.compacted() && !requests.has_own_command() {
            requests.write_own(&Command::Compact(target), now_ms);
        }
    }

    /// Returns whether this server may log a command of its own.
    pub(super) fn may_maintain(&self, requests: &Requests<R>, leadership: &Leadership) -> bool {
        // The store of a new leader may be far behind its log.
        leadership.is_local() && !requests.has_own_command() && self.applied.term >= leadership.term
    }

    /// Gives up the events of a compacted delete if their room is needed.
    pub(crate) fn shed_deletes(&mut self, room: LogRoom, capacity: &Capacity, config: &Config) {
        if room < LogRoom::Enough
            || self.store.history_bytes()
                > self.max_history_bytes(config.max_memory_bytes, capacity, config)
        {
            self.store.forget_deletes();
        }
    }

    /// Returns the first revision that should be readable.
    fn compaction_target(&self, rooms: &Rooms<'_>, max_bytes: usize, config: &Config) -> Revision {
        if rooms.quorum_lacks(LogRoom::Enough) {
            return self.store.revision();
        }
        self.first_kept(max_bytes, self.upkeep.expired, config)
    }

    /// Returns the same as it will be soon: a little later, and once an eighth of the most history has been added.
    /// `limit_bytes` is the memory limit of the smallest member.
    pub(crate) fn foreseen_compaction(
        &self,
        limit_bytes: usize,
        capacity: &Capacity,
        config: &Config,
        now_ms: u64,
    ) -> Revision {
        let expiring = self.upkeep.revisions.iter().take_while(|(at_ms, _)| {
            now_ms + FORESEEN_MS >= at_ms.saturating_add(config.history().ms)
        });
        let expired = expiring.map(|(_, revision)| *revision).fold(self.upkeep.expired, Ord::max);
        let max_bytes = self.max_history_bytes(limit_bytes, capacity, config);
        self.first_kept(max_bytes / 8 * 7, expired, config)
    }

    fn first_kept(&self, max_bytes: usize, expired: Revision, config: &Config) -> Revision {
        let bytes = self.store.readable_history_bytes();
        if bytes > max_bytes {
            let eighths = if config.history().ms == 0 { 4 } else { 7 };
            self.store.revision_keeping(max_bytes / 8 * eighths)
        } else if bytes > config.history().min_bytes {
            self.store.revision_keeping(config.history().min_bytes).min(expired)
        } else {
            self.store.compacted()
        }
    }

    /// Returns the most history that a member with this memory limit keeps.
    pub(super) fn max_history_bytes(
        &self,
        limit_bytes: usize,
        capacity: &Capacity,
        config: &Config,
    ) -> usize {
        let quarter_bytes = limit_bytes / 4;
        let spare_bytes = (3 * quarter_bytes).saturating_sub(self.store.present_bytes());
        let max_bytes = match config.history().ms {
            0 => config.history().min_bytes.min(quarter_bytes),
            _ => quarter_bytes.max(spare_bytes.min(config.history().spare_bytes)),
        };
        max_bytes.min(capacity.history_room_bytes(&self.store, limit_bytes))
    }

    /// Notes the present revision, and which one has expired. After a restart, all count as new.
    fn age_history(&mut self, config: &Config, now_ms: u64) {
        let Upkeep { revisions, expired, .. } = &mut self.upkeep;
        let keep_ms = config.history().ms;
        if revisions.back().is_none_or(|(at_ms, _)| now_ms > at_ms + keep_ms / AGE_PARTS) {
            revisions.push_back((now_ms, self.store.revision()));
        }
        while let Some((_, revision)) =
            revisions.pop_front_if(|(at_ms, _)| now_ms >= at_ms.saturating_add(keep_ms))
        {
            *expired = revision;
        }
        if let Some(kept) = config.history().revisions
            && now_ms >= self.upkeep.counted_at_ms + COUNT_INTERVAL_MS
        {
            self.upkeep.counted_at_ms = now_ms;
            self.upkeep.expired = Revision(self.store.revision().0.saturating_sub(kept));
        }
    }

    /// Returns whether steps of trimming or of defragmentation are left.
    pub(crate) fn is_trimming(&self) -> bool {
        self.upkeep.has_garbage || self.upkeep.defragment_from.is_some()
    }

    /// Returns the time of the next such step. There is no pause if writes may wait for the memory.
    pub(crate) fn trim_at_ms(&self, may_writes_wait: impl FnOnce() -> bool) -> u64 {
        let is_urgent = self.upkeep.has_garbage && may_writes_wait();
        self.upkeep.trimmed_at_ms + if is_urgent { 0 } else { TRIM_INTERVAL_MS }
    }

    /// Frees a part of the compacted history, and takes the next step of defragmentation.
    pub(crate) fn trim(&mut self, now_ms: u64) {
        self.upkeep.trimmed_at_ms = now_ms;
        self.upkeep.has_garbage = self.store.trim();
        let may_move = self.store.is_ordered() && !self.store.is_paused();
        if let Some(from) = self.upkeep.defragment_from.take_if(|_| may_move) {
            self.upkeep.defragment_from = self.store.defragment(&from);
        }
    }

    pub(crate) fn begin_defragmentation(&mut self) {
        self.upkeep.defragment_from = Some(Vec::new());
    }
}
