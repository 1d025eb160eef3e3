//! Refuses writes while disks are full, and reports a full disk to the leader.
//!
//! ```text
//!   storage ── LogRoom ──> follower ── PeerMessage::LogRoom ──> leader: the room of a majority
//! ```
//!
//! All members append the same entries, so equal disks fill up together. The leader accepts only
//! writes that fit on its own disk and on those of a majority. One full member does not block the
//! others: its log waits for room, and catches up later. Until then it sends its clients away
//! (`serving`), and the leader answers its deletes (`delegate`).
//!
//! A leader whose disk alone fills up transfers leadership. If its room ends first, it sends the values
//! of its own clients away, and the followers keep theirs for the next leader.
//!
//! Without a spare segment, the leader refuses new values once half of the last segment is used, and
//! deletes once a sixteenth is left.
//!
//! Deletes of single keys can use up the room for deletes. The delete of a large range may then use
//! the reserve, so that a full cluster can always be emptied.

use super::{Capacity, RELY_MS, TELL_INTERVAL_MS};
use crate::raft::{Fitness, Raft};
use crate::replica::action::Event;
use crate::replica::context::{Context, Leadership};
use crate::replica::message::PeerMessage;
use crate::replica::peers::Peers;
use crate::store::{Store, has_puts};
use crate::types::{Command, Commands, LeaseCommand, LogRoom, NodeId};

/// A delete may use the reserve of the log if it removes at least one key in this many. About a
/// thousand such deletes empty any store.
const RESERVE_SHARE: usize = 64;
/// The largest such delete.
const RESERVE_BYTES: usize = 1 << 10;

/// The room left in the logs of the cluster, as far as this server knows it.
#[derive(Debug)]
pub(crate) struct Rooms<'a> {
    own: LogRoom,
    pub(super) leadership: &'a Leadership,
    raft: &'a Raft,
    peers: &'a Peers,
}

impl<'a> Rooms<'a> {
    pub(crate) fn new(
        own: LogRoom,
        leadership: &'a Leadership,
        raft: &'a Raft,
        peers: &'a Peers,
    ) -> Rooms<'a> {
        Rooms { own, leadership, raft, peers }
    }

    /// Returns whether a write that needs this room must be refused, while `pending_bytes` of writes are not committed.
    pub(crate) fn refuse(&self, needed: LogRoom, pending_bytes: usize) -> bool {
        match needed {
            // Writes in flight may delete the same keys.
            LogRoom::Reserved => self.lack(LogRoom::Deletes) && pending_bytes > RESERVE_BYTES,
            _ => self.lack(needed),
        }
    }

    /// Returns whether this server's log, the leader's or those of half the voters lack this room. A
    /// server answers a write when it applies it. A follower refuses new values, too, once the leader
    /// did. Otherwise they would share batches with deletes, which the leader could then not accept.
    pub(crate) fn lack(&self, needed: LogRoom) -> bool {
        self.own < needed
            || match self.leadership.is_local() {
                true => self.quorum_lacks(needed),
                false => self.leadership.leader.is_some_and(|leader| self.of(leader) < needed),
            }
    }

    /// Returns whether every reachable majority has a voter with less than this room.
    pub(crate) fn quorum_lacks(&self, needed: LogRoom) -> bool {
        let voters = &self.raft.configuration().voters;
        let is_full = |id: &NodeId| self.of(*id) < needed;
        let is_away = |id: &NodeId| *id != self.leadership.local && !self.peers.is_connected(*id);
        voters.iter().any(is_full)
            && 2 * voters.iter().filter(|id| is_full(id) || is_away(id)).count() >= voters.len()
    }

    /// Returns whether a reachable voter has enough room to lead, and a majority has room for new values.
    fn has_successor(&self) -> bool {
        let may_lead =
            |id: &NodeId| self.peers.is_connected(*id) && self.of(*id) == LogRoom::Enough;
        self.raft.configuration().voters.iter().any(may_lead) && !self.quorum_lacks(LogRoom::Short)
    }

    fn of(&self, id: NodeId) -> LogRoom {
        if id == self.leadership.local { self.own } else { self.peers.room_of(id) }
    }
}

impl Capacity {
    /// Returns whether this server has no room for new values, while the others may accept them.
    pub(crate) fn is_full_alone(&self, rooms: &Rooms<'_>) -> bool {
        rooms.own < LogRoom::Short
            && match rooms.leadership.leader {
                Some(_) if rooms.leadership.is_local() => rooms.has_successor(),
                Some(leader) => {
                    rooms.of(leader) >= LogRoom::Short && !self.leader_alarms(rooms.leadership).disk
                }
                // Only a leader learns the room of the others.
                None => true,
            }
    }

    /// Reports a full disk to the leader. A full leader transfers leadership to a voter that has room.
    pub(crate) fn report_room<R>(&mut self, room: LogRoom, cx: &mut Context<'_, R>, now_ms: u64) {
        // A new leader must get the reports before it chooses a successor.
        let is_untold = !cx.leadership.is_local()
            && self.tell_room_at_ms <= cx.leadership.since_ms + TELL_INTERVAL_MS;
        if std::mem::replace(&mut self.logged_room, room) != room {
            cx.output.event(Event::LogRoom(room));
        } else if now_ms < self.tell_room_at_ms && !is_untold {
            return;
        }
        self.tell_room_at_ms = now_ms + TELL_INTERVAL_MS;
        // A new leader has no reports yet. Equally full members would pass the leadership around.
        let has_reports = now_ms >= cx.leadership.since_ms + 2 * TELL_INTERVAL_MS;
        let wanted = if has_reports { LogRoom::Enough } else { LogRoom::Short };
        match cx.leadership.leader {
            Some(leader) if !cx.leadership.is_local() && room < LogRoom::Enough => {
                cx.output.send(leader, PeerMessage::LogRoom(room));
            }
            Some(_) if cx.leadership.is_local() && room < wanted => {
                // Refused during another transfer, or if no other voter has room.
                let _ = cx.raft.transfer_leadership(None, Fitness::Slow, now_ms);
            }
            Some(_) | None => {}
        }
    }
}

/// Records that the log of a peer has less than enough room.
pub(crate) fn room_received(peers: &mut Peers, from: NodeId, room: LogRoom, now_ms: u64) {
    peers.set_room(from, room, now_ms + RELY_MS);
}

/// Returns whether a command adds keys or leases.
pub(crate) fn adds_values(command: &Command) -> bool {
    match command {
        Command::Txn(request) => has_puts(request),
        Command::By(_, command) => adds_values(command),
        Command::Set { .. } | Command::SetBy { .. } | Command::Upgrade(_) => true,
        Command::Lease(LeaseCommand::Grant { .. }) | Command::Claim(_) => true,
        // A full store must not keep an operator from logging in, revoking a permission, or limiting a team.
        Command::Compact(_) | Command::Lease(_) | Command::Auth(_) | Command::Withdraw(_) => false,
        Command::Quota(_) | Command::Delete { .. } | Command::Batch(_) => false,
    }
}

/// Returns the room that the log must have for a command. New values need [`LogRoom::Short`].
pub(crate) fn needed_room(store: &Store, command: &Command) -> LogRoom {
    let deleted = match command {
        Command::By(_, command) => return needed_room(store, command),
        _ if adds_values(command) => return LogRoom::Short,
        Command::Txn(request) => store.deleted_keys(request),
        Command::Delete { key } => usize::from(store.get(key).is_some()),
        _ => 0,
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
