//! Queues writes until the replica admits them. A write that is cancelled or expires in this queue costs the cluster nothing.
//!
//! ```text
//!   handler ──> waiting in its lane ── the replica has capacity ──> pending in the replica ──> response
//!                                  └── too late for its deadline ──> rejected
//! ```
//!
//! Each kind of write has its own queue, called a *lane*. Within a lane, clients get equal shares of the bytes, by self-clocked fair queueing (Golestani, 1994).
//!
//! A write that would probably miss its deadline is rejected. Otherwise an overloaded cluster would spend its capacity on writes whose clients have given up. The estimate uses *rounds*: the times from the admission of a write to its result. With rounds of 100 ms, a write is rejected if it has waited for 200 ms and has less than 200 ms left, or has waited for 50 ms and has less than 100 ms left. During an election or a disk stall no write is rejected early, because the queue may drain at once afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::{Index, IndexMut};

use crate::replica::{Backpressure, WriteKind};

/// Puts up to this size have their own lane, so that they do not queue behind large puts.
const SMALL_BYTES: usize = 2 << 10;
/// The minimum time that is assumed for a commit round. A shorter measurement is a poor predictor of the next round.
const MIN_ROUND_MS: u64 = 10;
/// A queue counts as a burst, rather than overload, until it has existed for this many commit rounds. Values that each fill the replication window commit only one per round.
const BURST_ROUNDS: u64 = 4;
/// A commit round that takes this much longer than twice the median is attributed to a disk stall or an election.
const STALL_MS: u64 = 200;

/// A class of writes that share a queue. Each lane has its own share of the replica's capacity, so a blocked lane does not delay the other lanes.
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

/// Identifies a waiting or pending write within its lane, and holds its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Ticket {
    pub(crate) lane: Lane,
    number: u64,
    bytes: usize,
}

impl Ticket {
    /// Returns a ticket with the same number and another size. Writes that are admitted together share a number.
    pub(crate) fn with_bytes(self, bytes: usize) -> Ticket {
        Ticket { bytes, ..self }
    }
}

/// The writes of all lanes.
pub(crate) struct WriteQueue<T> {
    lanes: [LaneQueue<T>; Lane::COUNT],
    /// The index of the lane that `next_lane` returned last.
    last_lane: usize,
}

impl<T> WriteQueue<T> {
    pub(crate) fn new() -> WriteQueue<T> {
        WriteQueue { lanes: Lane::ALL.map(LaneQueue::new), last_lane: 0 }
    }

    /// Returns the next lane in round-robin order.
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

/// The queue of one lane: the writes that wait for admission, and the total size of those that are admitted and unfinished.
pub(crate) struct LaneQueue<T> {
    lane: Lane,
    /// The reason that the replica gave when it last declined to admit a write of this lane.
    pub(crate) reason: Backpressure,
    clients: BTreeMap<IpAddr, ClientWrites<T>>,
    /// The clients that have waiting writes, sorted by their finish tags. The first client is served next.
    turns: BTreeSet<(u64, IpAddr)>,
    /// The virtual time of fair queueing: the finish tag of the client that was selected last.
    turn: u64,
    /// The time at which the queue last went from empty to non-empty.
    formed_ms: u64,
    last_number: u64,
    pending_bytes: usize,
    /// The pending write that is used to measure the current commit round, and the time of its admission.
    timed: Option<(Ticket, u64)>,
    /// The durations of the last commit rounds (from admission to result), newest first. The measurements do not overlap, so one stall lengthens only one of them.
    rounds_ms: [u64; 3],
}

struct ClientWrites<T> {
    /// The virtual time, in bytes, at which this client's oldest write is due.
    turn: u64,
    /// The client's waiting writes, by ticket number. The map is never empty.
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
        debug_assert_eq!(ticket.lane, self.lane, "a write waits in the lane of its ticket");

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

    /// Returns the next write in fair order without removing it, and advances the virtual time. Its client stays first until a write is [admitted](Self::admit).
    pub(crate) fn begin_turn(&mut self) -> Option<(IpAddr, Ticket, &T)> {
        debug_assert_eq!(self.turns.len(), self.clients.len(), "each client has one finish tag");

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

    /// Counts a write as pending, and moves its client back in the fair order by the size of the write.
    pub(crate) fn admit(&mut self, client: IpAddr, ticket: Ticket, now_ms: u64) {
        self.pending_bytes += ticket.bytes;
        self.timed.get_or_insert((ticket, now_ms));

        if let Some(queue) = self.clients.get_mut(&client) {
            self.turns.remove(&(queue.turn, client));
            queue.turn += ticket.bytes as u64;
            self.turns.insert((queue.turn, client));
        }
    }

    /// Records that a pending write was applied or has failed, and updates the measured commit time.
    pub(crate) fn finish(&mut self, ticket: Ticket, is_applied: bool, now_ms: u64) {
        assert!(ticket.bytes <= self.pending_bytes, "only an admitted write finishes");
        self.pending_bytes -= ticket.bytes;

        let Some((_, admitted_ms)) = self.timed.take_if(|(timed, _)| timed.number == ticket.number)
        else {
            return;
        };

        // A quick rejection says nothing about the duration of a commit, so a failure counts only if it was slow.
        let took_ms = now_ms.saturating_sub(admitted_ms);
        if is_applied || took_ms > self.round_ms() {
            self.rounds_ms.rotate_right(1);
            self.rounds_ms[0] = took_ms;
        }
    }

    /// Returns whether a write that has waited for `waited_ms` would probably not commit in the `left_ms` until its deadline.
    ///
    /// Returns false during and just after a disk stall or an election, because the queue may then drain at once.
    pub(crate) fn is_too_late(&self, waited_ms: u64, left_ms: u64, now_ms: u64) -> bool {
        let round_ms = self.round_ms();
        let present_ms = self.timed.map_or(0, |(_, since_ms)| now_ms.saturating_sub(since_ms));
        let commits_go_on = self.rounds_ms[0].max(present_ms) <= 2 * round_ms + STALL_MS;

        // A burst of large values can queue for a few rounds, and each write then needs one more round. An older queue indicates overload. A write with little time to spare would then often be late, so two rounds must be left.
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
