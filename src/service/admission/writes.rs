//! Holds writes back until the replica admits them. Here a cancelled or expired one costs nothing.
//!
//! ```text
//!   handler ──> waiting in its lane ── the replica has room ──> pending in the replica ──> answered
//!                                  └── too late for its deadline ──> refused
//! ```
//!
//! Within a lane, clients get equal shares of the bytes, by self-clocked fair queueing (Golestani, 1994).
//!
//! A write that would probably miss its deadline is refused. Otherwise an overloaded cluster would spend its
//! capacity on writes whose clients have left. With commits of 100 ms, that is a write that has waited for 200 ms
//! and has less than 200 ms left, or one that has waited for 50 ms and has less than 100 ms left. An election or
//! a stall of the disks refuses no write early, because that queue may drain at once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::{Index, IndexMut};

use crate::replica::{Backpressure, WriteKind};

/// Values up to this size have their own lane, so that they pass large ones.
const SMALL_BYTES: usize = 2 << 10;
/// The least duration that is assumed for a round. A shorter one says little about the next.
const MIN_ROUND_MS: u64 = 10;
/// The rounds for which a queue counts as a burst. Values that each fill the window pass one in a round.
const BURST_ROUNDS: u64 = 4;
/// A round was a stall or an election if it took this much longer than twice the usual time.
const STALL_MS: u64 = 200;

/// The writes that wait for each other. Each lane has its own share of the replica, so a blocked one delays no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Renewals,
    Deletes,
    SmallValues,
    LargeValues,
}

impl Lane {
    const ALL: [Lane; 4] = [Lane::Renewals, Lane::Deletes, Lane::SmallValues, Lane::LargeValues];
    pub(crate) const COUNT: usize = Lane::ALL.len();

    pub(crate) fn of(kind: WriteKind, bytes: usize) -> Lane {
        match kind {
            WriteKind::Renewal => Lane::Renewals,
            WriteKind::Delete => Lane::Deletes,
            WriteKind::Value if bytes <= SMALL_BYTES => Lane::SmallValues,
            WriteKind::Value => Lane::LargeValues,
        }
    }

    pub(crate) fn kind(self) -> WriteKind {
        match self {
            Lane::Renewals => WriteKind::Renewal,
            Lane::Deletes => WriteKind::Delete,
            Lane::SmallValues | Lane::LargeValues => WriteKind::Value,
        }
    }
}

/// The name and the size of a waiting or pending write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ticket {
    pub(crate) lane: Lane,
    number: u64,
    bytes: usize,
}

impl Ticket {
    /// Returns a ticket with the same name and another size. Writes that are admitted together share a name.
    pub(crate) fn with_bytes(self, bytes: usize) -> Ticket {
        Ticket { bytes, ..self }
    }
}

/// The writes of all lanes.
pub(crate) struct WriteQueue<T> {
    lanes: [LaneQueue<T>; Lane::COUNT],
    /// The position of the lane that had the last turn.
    last_lane: usize,
}

impl<T> WriteQueue<T> {
    pub(crate) fn new() -> WriteQueue<T> {
        WriteQueue { lanes: Lane::ALL.map(LaneQueue::new), last_lane: 0 }
    }

    /// Returns each lane in turn.
    pub(crate) fn next_lane(&mut self) -> Lane {
        self.last_lane = (self.last_lane + 1) % Lane::COUNT;
        Lane::ALL[self.last_lane]
    }

    /// Returns whether no write waits or is pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.lanes.iter().all(|lane| !lane.has_waiting() && lane.pending_bytes == 0)
    }
}

impl<T> Index<Lane> for WriteQueue<T> {
    type Output = LaneQueue<T>;

    fn index(&self, lane: Lane) -> &LaneQueue<T> {
        &self.lanes[lane as usize]
    }
}

impl<T> IndexMut<Lane> for WriteQueue<T> {
    fn index_mut(&mut self, lane: Lane) -> &mut LaneQueue<T> {
        &mut self.lanes[lane as usize]
    }
}

/// The waiting writes of one lane, and the size of its pending ones.
pub(crate) struct LaneQueue<T> {
    lane: Lane,
    /// The reason for which the replica last held this lane back.
    pub(crate) reason: Backpressure,
    clients: BTreeMap<IpAddr, ClientWrites<T>>,
    /// The same clients by their turn.
    turns: BTreeSet<(u64, IpAddr)>,
    /// The turn of the last admitted write.
    turn: u64,
    /// The last time at which a write found no other waiting.
    formed_ms: u64,
    last_number: u64,
    pending_bytes: usize,
    /// The pending write that measures the present round, and the time of its admission.
    timed: Option<(Ticket, u64)>,
    /// The last times from an admission to its answer, newest first. They do not overlap, so a stall lengthens one.
    rounds_ms: [u64; 3],
}

struct ClientWrites<T> {
    /// The virtual time, in bytes, at which its oldest write is due.
    turn: u64,
    /// By number. It is never empty.
    writes: BTreeMap<u64, (Ticket, T)>,
}

impl<T> LaneQueue<T> {
    fn new(lane: Lane) -> LaneQueue<T> {
        LaneQueue {
            lane,
            reason: Backpressure::Backlog,
            clients: BTreeMap::new(),
            turns: BTreeSet::new(),
            turn: 0,
            formed_ms: 0,
            last_number: 0,
            pending_bytes: 0,
            timed: None,
            rounds_ms: [0; 3],
        }
    }

    /// Returns the ticket for a new write.
    pub(crate) fn ticket(&mut self, bytes: usize) -> Ticket {
        self.last_number += 1;
        Ticket { lane: self.lane, number: self.last_number, bytes }
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.turns.is_empty()
    }

    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    pub(crate) fn push(&mut self, client: IpAddr, ticket: Ticket, write: T, now_ms: u64) {
        if !self.has_waiting() {
            self.formed_ms = now_ms;
        }

        let queue = self.clients.entry(client).or_insert_with(|| {
            let turn = self.turn + ticket.bytes as u64;
            self.turns.insert((turn, client));
            ClientWrites { turn, writes: BTreeMap::new() }
        });
        queue.writes.insert(ticket.number, (ticket, write));
    }

    /// Returns the write whose turn it is. Its client keeps the turn until a write is [admitted](Self::admit).
    pub(crate) fn begin_turn(&mut self) -> Option<(IpAddr, Ticket, &T)> {
        let (turn, client) = *self.turns.first()?;
        self.turn = turn;

        let (ticket, write) = self.clients[&client].writes.values().next()?;
        Some((client, *ticket, write))
    }

    /// Removes a write, if it still waits.
    pub(crate) fn remove(&mut self, client: IpAddr, ticket: Ticket) -> Option<T> {
        let queue = self.clients.get_mut(&client)?;
        let write = queue.writes.remove(&ticket.number).map(|(_, write)| write);
        if queue.writes.is_empty() {
            self.turns.remove(&(queue.turn, client));
            self.clients.remove(&client);
        }
        write
    }

    /// Counts a write as pending, and ends its client's turn.
    pub(crate) fn admit(&mut self, client: IpAddr, ticket: Ticket, now_ms: u64) {
        self.pending_bytes += ticket.bytes;
        self.timed.get_or_insert((ticket, now_ms));

        if let Some(queue) = self.clients.get_mut(&client) {
            self.turns.remove(&(queue.turn, client));
            queue.turn += ticket.bytes as u64;
            self.turns.insert((queue.turn, client));
        }
    }

    /// Notes that a pending write was applied, or has failed.
    pub(crate) fn finish(&mut self, ticket: Ticket, is_applied: bool, now_ms: u64) {
        assert!(ticket.bytes <= self.pending_bytes, "only an admitted write finishes");
        self.pending_bytes -= ticket.bytes;
        let Some((_, admitted_ms)) = self.timed.take_if(|(timed, _)| timed.number == ticket.number)
        else {
            return;
        };

        // A quick refusal is no measure of a commit.
        let took_ms = now_ms.saturating_sub(admitted_ms);
        if is_applied || took_ms > self.round_ms() {
            self.rounds_ms.rotate_right(1);
            self.rounds_ms[0] = took_ms;
        }
    }

    /// Returns whether a write has waited in a standing queue, and would probably miss its deadline. The queue after
    /// a stall or an election does not stand: it may drain at once.
    pub(crate) fn is_too_late(&self, waited_ms: u64, left_ms: u64, now_ms: u64) -> bool {
        let round_ms = self.round_ms();
        let present_ms = self.timed.map_or(0, |(_, since_ms)| now_ms.saturating_sub(since_ms));
        let commits_go_on = self.rounds_ms[0].max(present_ms) <= 2 * round_ms + STALL_MS;

        // A burst of large values can wait for some rounds, and each of them then needs one more. Only an older queue
        // shows overload, under which a write with little time to spare would often be late.
        let queue_ms = if self.has_waiting() { now_ms.saturating_sub(self.formed_ms) } else { 0 };
        let needed_rounds = if waited_ms.max(queue_ms) >= BURST_ROUNDS * round_ms { 2 } else { 1 };
        commits_go_on && waited_ms >= round_ms / 2 && left_ms < needed_rounds * round_ms
    }

    /// Returns the median of the last rounds.
    fn round_ms(&self) -> u64 {
        let [first, second, third] = self.rounds_ms;
        third.clamp(first.min(second), first.max(second)).max(MIN_ROUND_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u8) -> IpAddr {
        [10, 0, 0, number].into()
    }

    #[test]
    fn clients_get_equal_bytes_however_many_writes_they_cancel() {
        let mut queue = LaneQueue::new(Lane::LargeValues);
        for number in 0..1000 {
            let large = queue.ticket(1000);
            let small = queue.ticket(100);
            queue.push(client(1), large, 1, 0);
            queue.push(client(2), small, 2, 0);
            if number % 10 > 0 {
                queue.remove(client(1), large).unwrap();
            }
        }

        let mut bytes = [0; 3];
        for _ in 0..220 {
            let (client, ticket, _) = queue.begin_turn().unwrap();
            let number: u8 = queue.remove(client, ticket).unwrap();
            queue.admit(client, ticket, 0);
            bytes[usize::from(number)] += ticket.bytes;
        }
        assert_eq!(bytes[1..], [20_000, 20_000]);
    }

    #[test]
    fn only_a_standing_queue_makes_a_write_too_late() {
        let after = |rounds_ms: [u64; 3]| {
            let mut queue = LaneQueue::<()>::new(Lane::LargeValues);
            for took_ms in rounds_ms {
                let ticket = queue.ticket(1);
                queue.admit(client(1), ticket, 0);
                queue.finish(ticket, true, took_ms);
            }
            queue
        };

        assert!(after([300, 300, 300]).is_too_late(1_500, 500, 0));
        assert!(!after([300, 300, 300]).is_too_late(1_300, 700, 0));
        assert!(!after([300, 300, 300]).is_too_late(300, 500, 0), "it is part of a burst");
        assert!(after([300, 300, 300]).is_too_late(300, 200, 0), "no commit is that quick");
        assert!(!after([300, 300, 300]).is_too_late(0, 500, 0), "it has a short deadline");
        assert!(!after([300, 300, 8_000]).is_too_late(8_000, 500, 0), "a stall has just ended");
        assert!(!after([5, 8_000, 5]).is_too_late(8_000, 500, 0));

        let mut standing = after([300, 300, 300]);
        let ticket = standing.ticket(1);
        standing.push(client(1), ticket, (), 0);
        assert!(!standing.is_too_late(300, 500, 1_100) && standing.is_too_late(300, 500, 1_200));
    }
}
