//! Refuses writes while disks are full, and reports a full disk to the leader.
//!
//! ```text
//!   storage ── LogRoom ──> follower ── PeerMessage::LogRoom ──> leader: the room of a majority
//! ```
//!
//! All members append the same entries, so equal disks fill up together. The leader accepts only
//! writes that fit on its own disk and on those of a majority. One full member does not block the
//! others: its log waits for room, and catches up later. Until then it sends its clients away
//! (`serving`), and the leader answers its deletes (`delegate`). A leader whose disk alone fills up transfers
//! leadership before it has to refuse values.
//!
//! Deletes of single keys can use up the room for deletes. The delete of a large range may then use
//! the reserve, so that a full cluster can always be emptied.

use std::collections::BTreeMap;

use crate::replica::message::PeerMessage;
use crate::replica::{Event, Replica};
use crate::store::{Store, has_puts};
use crate::types::{Command, Commands, LeaseCommand, LogRoom, NodeId};

/// The interval at which a member reports its full disk to the leader.
const TELL_INTERVAL_MS: u64 = 500;
/// The time for which the leader relies on a report.
const RELY_MS: u64 = 4 * TELL_INTERVAL_MS;
/// A delete may use the reserve of the log if it removes at least one key in this many. About a
/// thousand such deletes empty any store.
const RESERVE_SHARE: usize = 64;
/// The largest such delete.
const RESERVE_BYTES: usize = 1 << 10;

/// The room left in the logs of the cluster.
#[derive(Debug, Default)]
pub(crate) struct Room {
    /// The room in this server's log at the last event.
    known: LogRoom,
    /// Members with less than enough room, and when their report expires. A follower knows only of
    /// the leader, by its refusals.
    others: BTreeMap<NodeId, (LogRoom, u64)>,
    tell_at_ms: u64,
}

impl<R> Replica<R> {
    /// Records that a member's log has less than enough room.
    pub(crate) fn log_room_received(&mut self, from: NodeId, room: LogRoom, now_ms: u64) {
        if self.links.contains_key(&from) {
            self.room.others.insert(from, (room, now_ms + RELY_MS));
        }
    }

    /// Returns whether a write that needs this room must be refused: this server's log, the leader's or
    /// those of half the voters lack the room. A server answers a write when it applies it. A
    /// follower refuses new values, too, once the leader did. Otherwise they would share batches
    /// with deletes, which the leader could then not accept.
    pub(crate) fn is_full_for(&self, needed: LogRoom) -> bool {
        if needed == LogRoom::Reserved {
            // Writes in flight may delete the same keys.
            return self.is_full_for(LogRoom::Deletes) && self.writes.len_bytes() > RESERVE_BYTES;
        }
        self.room_of(self.id) < needed
            || match self.is_leader() {
                true => self.quorum_lacks(needed),
                false => self.leadership.leader.is_some_and(|leader| self.room_of(leader) < needed),
            }
    }

    /// Returns whether this follower has no room for new values, while the leader accepts them.
    pub(crate) fn is_full_alone(&self) -> bool {
        let has_room = |id| self.room_of(id) >= LogRoom::Short;
        !has_room(self.id)
            && self.leadership.leader.is_some_and(has_room)
            && !self.leader_alarms().disk
    }

    /// Returns whether every reachable majority has a voter with less than this room.
    pub(crate) fn quorum_lacks(&self, needed: LogRoom) -> bool {
        let voters = &self.raft.configuration().voters;
        let is_full = |id: &NodeId| self.room_of(*id) < needed;
        let is_away = |id: &NodeId| *id != self.id && !self.connected.contains(id);
        voters.iter().any(is_full)
            && 2 * voters.iter().filter(|id| is_full(id) || is_away(id)).count() >= voters.len()
    }

    pub(crate) fn room_of(&self, id: NodeId) -> LogRoom {
        let told = || self.room.others.get(&id).map_or(LogRoom::Enough, |(room, _)| *room);
        if id == self.id { self.storage.log_room() } else { told() }
    }

    /// Reports a full disk to the leader. A full leader transfers leadership to a voter with room.
    pub(crate) fn report_log_room(&mut self, now_ms: u64) {
        self.room.others.retain(|_, (_, until_ms)| now_ms < *until_ms);
        let room = self.storage.log_room();
        if room < LogRoom::Enough {
            self.drop_retained_log();
        }
        if std::mem::replace(&mut self.room.known, room) != room {
            self.event(Event::LogRoom(room));
        } else if now_ms < self.room.tell_at_ms {
            return;
        }
        self.room.tell_at_ms = now_ms + TELL_INTERVAL_MS;
        // A new leader has no reports yet. Equally full members would pass the leadership around.
        let has_reports = now_ms >= self.upkeep.led_since_ms + 2 * TELL_INTERVAL_MS;
        let wanted = if has_reports { LogRoom::Enough } else { LogRoom::Short };
        match self.leadership.leader {
            Some(leader) if leader != self.id && room < LogRoom::Enough => {
                self.send(leader, PeerMessage::LogRoom(room));
            }
            Some(leader) if leader == self.id && room < wanted => {
                let full = self.room.others.keys().chain(self.leaving_members.keys());
                let excluded = full.copied().collect();
                // Refused during another transfer, or if no other voter has room.
                let _ = self.raft.transfer_leadership(None, &excluded, now_ms);
            }
            Some(_) | None => {}
        }
    }
}

/// Returns the room that the log must have for a command. New values need [`LogRoom::Short`].
pub(crate) fn needed_room(store: &Store, command: &Command) -> LogRoom {
    let deleted = match command {
        Command::Txn(request) if !has_puts(request) => store.deleted_keys(request),
        Command::Delete { key } => usize::from(store.get(key).is_some()),
        Command::Lease(LeaseCommand::Grant { .. }) | Command::Claim(_) => return LogRoom::Short,
        Command::By(_, command) => return needed_room(store, command),
        // A full store must not keep an operator from logging in, or from revoking a permission.
        Command::Compact(_) | Command::Lease(_) | Command::Auth(_) | Command::Withdraw(_) => 0,
        Command::Batch(_) => 0,
        Command::Txn(_) | Command::Set { .. } | Command::SetBy { .. } | Command::Upgrade(_) => {
            return LogRoom::Short;
        }
    };
    let is_large = deleted > store.len() / RESERVE_SHARE && command.len_bytes() <= RESERVE_BYTES;
    if is_large { LogRoom::Reserved } else { LogRoom::Deletes }
}

/// Returns the most room that a command of an encoded batch needs.
pub(crate) fn needed_room_of_batch(store: &Store, commands: &bytes::Bytes) -> LogRoom {
    let mut most = LogRoom::Reserved;
    let mut commands = Commands::decode(commands.clone());
    while most < LogRoom::Short
        && let Some(command) = commands.next()
    {
        most = most.max(command.map_or(LogRoom::Short, |command| needed_room(store, &command)));
    }
    most
}
