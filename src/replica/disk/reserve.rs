//! Keeps the log from taking the disk space of the snapshot that would free it.
//!
//! ```text
//!   | last snapshot | log | next snapshot | margin |       room        |   the space that this server can use
//!                                                  | surplus |
//! ```
//!
//! The *surplus* is the older snapshot, and the spare segments beyond one. As the room shrinks:
//!
//! 1. The surplus is removed. A transfer of the older snapshot starts over.
//! 2. The log before the last snapshot is dropped, and the next snapshot begins, whatever a follower needs.
//! 3. While that is written, new values use the rest of the room in step with it, and otherwise wait.
//!
//! With segments of 32 MiB, the margin is 96 MiB. The first two steps begin when the space beside the next
//! snapshot falls below the margin and a quarter of a snapshot. After the second, a follower that catches up
//! starts over. In the third, a follower that the majority does not need falls behind instead of delaying the
//! puts (`node/deferral.rs`). The reserve does not protect against other programs that fill the disk, and
//! there is none on a filesystem that reports no size.
//!
//! No write is refused here, and none waits for a snapshot that cannot fit. On a disk that is too small for
//! two snapshots, the log goes on until the disk is full (`capacity/room.rs`).

use std::collections::VecDeque;

use super::Persistence;
use crate::raft::Raft;
use crate::replica::log::LogRequest;
use crate::replica::report::DiskUse;

/// The margin, in segments. The log's files are up to two segments ahead of its entries, and the third takes
/// deletes and entries that are on their way.
const MARGIN_SEGMENTS: u64 = 3;
/// A snapshot begins while the room is still one in this many parts of its size, for the writes meanwhile.
const ROOM_PARTS: u64 = 4;
/// The log may grow by one in this many parts of a segment during any snapshot, so a light load never waits.
const LIGHT_PARTS: u64 = 4;
/// The number of reports of which the largest counts. The blocks of a removed file become free only gradually.
const REPORTS: usize = 10;
/// For the same reason, a snapshot that should fit may find the disk full. It keeps its space for this many retries.
const MAX_RETRIES: u32 = 4;

/// The space that this server can use, and the part of it that a running snapshot has reserved.
#[derive(Debug, Default)]
pub(super) struct Reserve {
    /// The free space and the size of this server's files, at the last reports. Its own writes do not change that sum.
    reports: VecDeque<u64>,
    /// The room that new values get only as the running snapshot proceeds. `None` if that does not fit.
    paced_bytes: Option<u64>,
    /// The size of the last snapshot and the log when the running snapshot reserved its space.
    essential_bytes: u64,
    /// The number of snapshots in a row that found the disk full.
    failures: u32,
}

impl Reserve {
    /// Notes that the snapshot is durable.
    pub(super) fn release(&mut self) {
        self.paced_bytes = None;
        self.failures = 0;
    }
}

impl Persistence {
    /// Notes the driver's measurement of the disk.
    pub(crate) fn set_disk_use(&mut self, disk_use: DiskUse) {
        self.disk_use = disk_use;
        self.schedule.free_bytes = disk_use.free_bytes;
        if disk_use.disk_bytes == 0 {
            return;
        }

        // The storage counts writes that are not done yet, and the driver counts foreign files.
        let own_bytes = self.storage.space().total_bytes.min(disk_use.data_bytes);
        let reports = &mut self.reserve.reports;
        if reports.len() == REPORTS {
            reports.pop_front();
        }
        reports.push_back(disk_use.free_bytes.saturating_add(own_bytes));

        if self.is_snapshotting() && self.reserve.paced_bytes.is_none() {
            self.reserve_room();
        }
    }

    /// Returns whether the filesystem reports its size. Nothing is reserved on one that does not.
    pub(super) fn knows_room(&self) -> bool {
        !self.reserve.reports.is_empty()
    }

    /// Returns whether the log is close to the space of the next snapshot.
    pub(super) fn is_cramped(&self) -> bool {
        self.unneeded_bytes().is_some_and(|bytes| bytes < self.wanted_bytes())
    }

    /// Returns whether a snapshot must begin now, because it would soon not fit any more.
    pub(super) fn is_last_chance(&self) -> bool {
        // A shorter log may be in a single segment, so that the snapshot would free nothing. The surplus goes
        // first, because the snapshot needs its space.
        self.schedule.uncut_bytes() >= self.storage.segment_bytes()
            && self.is_cramped()
            && self.snapshot_fits()
            && self.storage.space().surplus_bytes == 0
            && !self.is_shrinking()
    }

    /// Removes files that the next snapshot needs the space of.
    pub(crate) fn make_room_for_snapshot(&mut self, raft: &mut Raft) {
        let Some(unneeded_bytes) = self.unneeded_bytes() else { return };
        let surplus_bytes = self.storage.space().surplus_bytes;
        if unneeded_bytes >= self.wanted_bytes() + surplus_bytes || self.is_shrinking() {
            return;
        }

        if surplus_bytes > 0 {
            self.request(LogRequest::RemoveSurplus);
        } else {
            self.drop_retained_log(raft);
        }
    }

    /// Reserves the space of the running snapshot, if it fits.
    pub(super) fn reserve_room(&mut self) {
        self.reserve.essential_bytes = self.storage.space().essential_bytes;

        let room_bytes = self.unneeded_bytes().unwrap_or(0).saturating_sub(self.margin_bytes());
        let paced_bytes = (room_bytes / 2).min(self.schedule.cut_store_bytes / ROOM_PARTS);
        self.reserve.paced_bytes = self.snapshot_fits().then_some(paced_bytes);
    }

    /// Notes that the snapshot found the disk full, and was dropped. Returns whether its space stays reserved for
    /// a retry.
    pub(super) fn reserve_for_retry(&mut self) -> bool {
        self.reserve.failures = self.reserve.failures.saturating_add(1);
        let retries = self.reserve.failures <= MAX_RETRIES && self.snapshot_fits();
        if !retries {
            self.reserve.paced_bytes = None;
        }
        retries
    }

    /// Returns whether new values must wait for the running snapshot, while `pending_bytes` are on their way to the log.
    pub(crate) fn holds_values_back(&self, pending_bytes: usize) -> bool {
        if self.writer.is_none() {
            return false;
        }
        let Some(paced_bytes) = self.reserve.paced_bytes else { return false };

        let pending_bytes = pending_bytes as u64;
        if self.schedule.uncut_bytes() + pending_bytes < self.storage.segment_bytes() / LIGHT_PARTS
        {
            return false;
        }

        // Many short waits are better than one until the end of the snapshot, which may outlast a call.
        let snapshot_bytes = self.schedule.cut_store_bytes.max(1);
        let unwritten_bytes = snapshot_bytes.saturating_sub(self.storage.space().unfinished_bytes);
        let unwritten_permille = 1000 * unwritten_bytes / snapshot_bytes;
        let held_bytes = self.margin_bytes() + paced_bytes * unwritten_permille / 1000;
        self.unneeded_bytes().is_some_and(|bytes| bytes < held_bytes + pending_bytes)
    }

    /// Returns the margin and the room together, if the size of the disk is known.
    fn unneeded_bytes(&self) -> Option<u64> {
        let usable_bytes = self.reserve.reports.iter().max()?;
        let space = self.storage.space();
        let store_bytes = self.schedule.store_bytes();

        let needed_bytes = if self.is_snapshotting() {
            // The snapshot after this one must fit too, beside this one and the log since its cut. Large entries
            // leave the ends of segments unused, so the files grow faster than the entries.
            let grown_bytes = space.essential_bytes.saturating_sub(self.reserve.essential_bytes);
            let later_bytes = self.schedule.uncut_bytes().max(grown_bytes) + store_bytes;
            let running_bytes = self.schedule.cut_store_bytes.max(space.unfinished_bytes);
            running_bytes + space.essential_bytes.max(later_bytes)
        } else {
            // A snapshot from the leader may be larger than this server's store.
            space.essential_bytes + store_bytes.max(space.unfinished_bytes)
        };
        Some(usable_bytes.saturating_sub(needed_bytes))
    }

    /// Returns the margin, and the room with which a snapshot should begin. A disk with less room than that gives
    /// the log half of it, or snapshots would follow each other without a pause.
    fn wanted_bytes(&self) -> u64 {
        let room_bytes = self.schedule.store_bytes() / ROOM_PARTS;
        self.margin_bytes() + room_bytes.min(self.schedule.uncut_bytes())
    }

    fn margin_bytes(&self) -> u64 {
        MARGIN_SEGMENTS * self.storage.segment_bytes()
    }

    /// Returns whether the next snapshot may fit into the margin. After a failure, it must fit for certain.
    fn snapshot_fits(&self) -> bool {
        let segments = if self.reserve.failures > 0 { 2 } else { 1 };
        self.unneeded_bytes().is_some_and(|bytes| bytes >= segments * self.storage.segment_bytes())
    }

    /// Returns whether a request that frees space waits for the log writer.
    fn is_shrinking(&self) -> bool {
        let frees = |request: &LogRequest| {
            matches!(request, LogRequest::Truncate(_) | LogRequest::RemoveSurplus)
        };
        self.log.queue.iter().any(frees)
    }
}
