//! Queues writes until the replica *admits* them, which it does when it has capacity. An admitted
//! write is *pending* until it is applied or fails. A write that is cancelled or expires before its
//! admission costs the cluster nothing.
//!
//! ```text
//!   handler ──> waiting in its lane ── the replica has capacity ──> pending in the replica ──> response
//!                                  └── too late for its deadline ──> rejected
//! ```
//!
//! Each kind of write has its own queue, called a *lane*. Within a lane, clients get equal shares
//! of the bytes, by self-clocked fair queueing (Golestani, 1994): each waiting client has a *finish
//! tag*, which grows by the size of each of its writes, and the client with the lowest tag is
//! served next.
//!
//! A write that would probably miss its deadline is rejected. Otherwise an overloaded cluster would
//! spend its capacity on writes whose clients have given up. The estimate uses *rounds*: the times
//! from the admission of a write to its result. With rounds of 100 ms, a write is rejected if it
//! has waited for 200 ms and has less than 200 ms left, or has waited for 50 ms and has less than
//! 100 ms left. During an election or a disk stall no write is rejected early, because the queue
//! may drain at once afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::{Index, IndexMut};

use crate::replica::{BackpressureReason, WriteKind};

/// Puts up to this size have their own queue, so that they do not wait behind large puts.
const SMALL_BYTES: usize = 2 << 10;
/// The minimum time that is assumed for a commit round (from the admission of a write to its
/// result). A shorter measurement is a poor predictor of the next round.
const MIN_ROUND_MS: u64 = 10;
/// A queue counts as a burst, rather than overload, until it has been non-empty for the duration of
/// this many commits. Even a few large values queue for that long, because values that each fill
/// the replication window commit one at a time.
const BURST_ROUNDS: u64 = 4;
/// A commit that takes this much longer than twice the median commit time is attributed to a disk
/// stall or an election. Queued writes are then not rejected as too late, because the queue may
/// drain at once afterwards.
const STALL_MS: u64 = 200;

/// Selects the queue in which a write waits until the replica has capacity for it. Each kind of
/// write has its own queue and its own limit on bytes in flight, so that blocked puts do not delay
/// deletes or lease renewals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteLane {
    Renewals,
    Deletes,
    SmallValues,
    LargeValues,
}

impl WriteLane {
    const ALL: [WriteLane; 4] =
        [WriteLane::Renewals, WriteLane::Deletes, WriteLane::SmallValues, WriteLane::LargeValues];
    pub(crate) const COUNT: usize = WriteLane::ALL.len();

    pub(crate) fn of(kind: WriteKind, bytes: usize) -> WriteLane {
        match kind {
            WriteKind::Renewal => WriteLane::Renewals,
            WriteKind::Delete => WriteLane::Deletes,
            WriteKind::Value if bytes <= SMALL_BYTES => WriteLane::SmallValues,
            WriteKind::Value => WriteLane::LargeValues,
        }
    }

    pub(crate) fn kind(self) -> WriteKind {
        match self {
            WriteLane::Renewals => WriteKind::Renewal,
            WriteLane::Deletes => WriteKind::Delete,
            WriteLane::SmallValues | WriteLane::LargeValues => WriteKind::Value,
        }
    }
}

/// Identifies a write within its lane (the queue for its kind of write), from its arrival until it
/// is applied or fails. Also holds its size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WriteTicket {
    pub(crate) lane: WriteLane,
    number: u64,
    bytes: usize,
}

impl WriteTicket {
    /// Returns this ticket, which identifies a queued or proposed write, with the write's size set
    /// to `bytes`. Writes that are proposed together use this to share one ticket number, while
    /// each keeps its own size.
    pub(crate) fn with_bytes(self, bytes: usize) -> WriteTicket {
        WriteTicket { bytes, ..self }
    }
}

/// The writes of all lanes.
pub(crate) struct WriteQueue<T> {
    lanes: [LaneQueue<T>; WriteLane::COUNT],
    /// The index of the lane that `next_lane` returned last.
    last_lane: usize,
}

impl<T> WriteQueue<T> {
    pub(crate) fn new() -> WriteQueue<T> {
        WriteQueue { lanes: WriteLane::ALL.map(LaneQueue::new), last_lane: 0 }
    }

    /// Returns the next lane in round-robin order.
    pub(crate) fn next_lane(&mut self) -> WriteLane {
        self.last_lane = (self.last_lane + 1) % WriteLane::COUNT;
        WriteLane::ALL[self.last_lane]
    }

    /// Returns whether no write waits or is pending.
    pub(crate) fn is_empty(&self) -> bool {
        self.lanes.iter().all(|lane| !lane.has_waiting() && lane.pending_bytes == 0)
    }
}

impl<T> Index<WriteLane> for WriteQueue<T> {
    type Output = LaneQueue<T>;

    fn index(&self, lane: WriteLane) -> &LaneQueue<T> {
        &self.lanes[lane as usize]
    }
}

impl<T> IndexMut<WriteLane> for WriteQueue<T> {
    fn index_mut(&mut self, lane: WriteLane) -> &mut LaneQueue<T> {
        &mut self.lanes[lane as usize]
    }
}

/// The queue for one kind of write, such as deletes or small puts. It holds the writes that wait
/// until the replica has capacity, and counts the bytes of those that are proposed but not yet
/// applied.
pub(crate) struct LaneQueue<T> {
    lane: WriteLane,
    /// The reason that the replica gave when it last declined to admit a write of this lane.
    pub(crate) reason: BackpressureReason,
    clients: BTreeMap<IpAddr, ClientWrites<T>>,
    /// The clients that have waiting writes, sorted by their finish tags. The first client is
    /// served next.
    finish_tags: BTreeSet<(u64, IpAddr)>,
    /// The virtual time of fair queueing: the finish tag of the client that was selected last.
    finish_tag: u64,
    /// The time at which the queue last went from empty to non-empty.
    nonempty_since_ms: u64,
    last_number: u64,
    /// The total size of the writes that are admitted, and not yet applied or failed.
    pending_bytes: usize,
    /// The proposed write whose commit is being timed, and the time of its proposal. These timings
    /// predict whether queued writes can still meet their deadlines.
    timed_write: Option<(WriteTicket, u64)>,
    /// The durations of the last commit rounds (from admission to result), newest first. The
    /// measurements do not overlap, so one stall lengthens only one of them.
    rounds_ms: [u64; 3],
}

struct ClientWrites<T> {
    /// The client's virtual finish time in fair queueing, in bytes. The client with the lowest
    /// value is served next, and each of its proposed writes adds its size, so clients get equal
    /// shares of the bytes.
    finish_tag: u64,
    /// The client's waiting writes, by ticket number. The map is never empty.
    writes: BTreeMap<u64, (WriteTicket, T)>,
}

impl<T> LaneQueue<T> {
    fn new(lane: WriteLane) -> LaneQueue<T> {
        LaneQueue {
            lane,
            reason: BackpressureReason::Backlog,
            clients: BTreeMap::new(),
            finish_tags: BTreeSet::new(),
            finish_tag: 0,
            nonempty_since_ms: 0,
            last_number: 0,
            pending_bytes: 0,
            timed_write: None,
            rounds_ms: [0; 3],
        }
    }

    /// Returns the ticket for a new write.
    pub(crate) fn new_ticket(&mut self, bytes: usize) -> WriteTicket {
        self.last_number += 1;
        WriteTicket { lane: self.lane, number: self.last_number, bytes }
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.finish_tags.is_empty()
    }

    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    pub(crate) fn push(&mut self, client: IpAddr, ticket: WriteTicket, write: T, now_ms: u64) {
        debug_assert_eq!(ticket.lane, self.lane, "a write waits in the lane of its ticket");

        if !self.has_waiting() {
            self.nonempty_since_ms = now_ms;
        }

        let queue = self.clients.entry(client).or_insert_with(|| {
            let finish_tag = self.finish_tag + ticket.bytes as u64;
            self.finish_tags.insert((finish_tag, client));
            ClientWrites { finish_tag, writes: BTreeMap::new() }
        });
        queue.writes.insert(ticket.number, (ticket, write));
    }

    /// Returns, without removing it, the oldest write of the client with the lowest virtual finish
    /// time in fair queueing. New clients start from that time, so they get no credit for having
    /// been idle. The write's client stays first until a write is [admitted](Self::admit).
    pub(crate) fn select_next(&mut self) -> Option<(IpAddr, WriteTicket, &T)> {
        debug_assert_eq!(
            self.finish_tags.len(),
            self.clients.len(),
            "each client has one finish tag"
        );

        let (finish_tag, client) = *self.finish_tags.first()?;
        self.finish_tag = finish_tag;

        let (ticket, write) = self.clients[&client].writes.values().next()?;
        Some((client, *ticket, write))
    }

    /// Removes a write, if it still waits.
    pub(crate) fn remove(&mut self, client: IpAddr, ticket: WriteTicket) -> Option<T> {
        let queue = self.clients.get_mut(&client)?;
        let write = queue.writes.remove(&ticket.number).map(|(_, write)| write);
        if queue.writes.is_empty() {
            self.finish_tags.remove(&(queue.finish_tag, client));
            self.clients.remove(&client);
        }
        write
    }

    /// Records that a write is being proposed: counts its bytes as in flight, and adds them to its
    /// client's virtual finish time, so that the waiting writes of other clients get their fair
    /// share.
    pub(crate) fn admit(&mut self, client: IpAddr, ticket: WriteTicket, now_ms: u64) {
        self.pending_bytes += ticket.bytes;
        self.timed_write.get_or_insert((ticket, now_ms));

        if let Some(queue) = self.clients.get_mut(&client) {
            self.finish_tags.remove(&(queue.finish_tag, client));
            queue.finish_tag += ticket.bytes as u64;
            self.finish_tags.insert((queue.finish_tag, client));
        }
    }

    /// Records that a pending write was applied, and updates the measured commit time.
    pub(crate) fn finish_applied(&mut self, ticket: WriteTicket, now_ms: u64) {
        if let Some(took_ms) = self.release_ticket(ticket, now_ms) {
            self.record_round(took_ms);
        }
    }

    /// Records that a pending write has failed. A quick rejection says nothing about the duration
    /// of a commit, so the failure counts toward the measured commit time only if it was slow.
    pub(crate) fn finish_failed(&mut self, ticket: WriteTicket, now_ms: u64) {
        if let Some(took_ms) = self.release_ticket(ticket, now_ms)
            && took_ms > self.median_round_ms()
        {
            self.record_round(took_ms);
        }
    }

    /// Stops counting the bytes of a write as in flight, because it was applied or has failed. One
    /// write at a time is timed to measure the commit latency. If it is this one, returns the time
    /// since it was proposed.
    fn release_ticket(&mut self, ticket: WriteTicket, now_ms: u64) -> Option<u64> {
        assert!(ticket.bytes <= self.pending_bytes, "only an admitted write finishes");
        self.pending_bytes -= ticket.bytes;

        let (_, admitted_ms) =
            self.timed_write.take_if(|(timed_write, _)| timed_write.number == ticket.number)?;
        Some(now_ms.saturating_sub(admitted_ms))
    }

    fn record_round(&mut self, took_ms: u64) {
        self.rounds_ms.rotate_right(1);
        self.rounds_ms[0] = took_ms;
    }

    /// Returns whether a write that has waited for `waited_ms` would probably not commit in the
    /// `left_ms` until its deadline.
    ///
    /// Returns false during and just after a disk stall or an election, because the queue may then
    /// drain at once.
    pub(crate) fn is_too_late(&self, waited_ms: u64, left_ms: u64, now_ms: u64) -> bool {
        let round_ms = self.median_round_ms();
        let current_round_ms =
            self.timed_write.map_or(0, |(_, since_ms)| now_ms.saturating_sub(since_ms));
        let is_committing = self.rounds_ms[0].max(current_round_ms) <= 2 * round_ms + STALL_MS;

        // A burst of large values can queue for the duration of a few commits (rounds), and each
        // write then needs one more round for its own commit. A queue that has been non-empty for
        // longer indicates overload. A write with little time to spare would then often be late, so
        // it must have two rounds left.
        let queue_ms =
            if self.has_waiting() { now_ms.saturating_sub(self.nonempty_since_ms) } else { 0 };
        let needed_rounds = if waited_ms.max(queue_ms) >= BURST_ROUNDS * round_ms { 2 } else { 1 };
        is_committing && waited_ms >= round_ms / 2 && left_ms < needed_rounds * round_ms
    }

    /// Returns the median duration of the last three timed commits, but at least `MIN_ROUND_MS`.
    /// The median ignores a single stall.
    fn median_round_ms(&self) -> u64 {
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
        let mut queue = LaneQueue::new(WriteLane::LargeValues);
        for number in 0..1000 {
            let large = queue.new_ticket(1000);
            let small = queue.new_ticket(100);
            queue.push(client(1), large, 1, 0);
            queue.push(client(2), small, 2, 0);
            if number % 10 > 0 {
                queue.remove(client(1), large).unwrap();
            }
        }

        let mut bytes = [0; 3];
        for _ in 0..220 {
            let (client, ticket, _) = queue.select_next().unwrap();
            let number: u8 = queue.remove(client, ticket).unwrap();
            queue.admit(client, ticket, 0);
            bytes[usize::from(number)] += ticket.bytes;
        }
        assert_eq!(bytes[1..], [20_000, 20_000]);
    }

    #[test]
    fn only_a_persistent_queue_makes_a_write_too_late() {
        let after = |rounds_ms: [u64; 3]| {
            let mut queue = LaneQueue::<()>::new(WriteLane::LargeValues);
            for took_ms in rounds_ms {
                let ticket = queue.new_ticket(1);
                queue.admit(client(1), ticket, 0);
                queue.finish_applied(ticket, took_ms);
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

        let mut persistent = after([300, 300, 300]);
        let ticket = persistent.new_ticket(1);
        persistent.push(client(1), ticket, (), 0);
        assert!(
            !persistent.is_too_late(300, 500, 1_100) && persistent.is_too_late(300, 500, 1_200)
        );
    }
}
