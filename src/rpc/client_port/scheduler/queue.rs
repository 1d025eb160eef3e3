//! Decides the order in which the woken connections of one executor (a thread that runs tasks) run:
//! round robin among clients, and first come, first served among the connections of one client. A
//! client is one IP address.
//!
//! - A *time slice* is one poll of a connection's task. Its *cost* is its expected duration.
//! - To *release* a connection is to wake its task, which puts it in the executor's run queue. Its
//!   position is then fixed. The *release window* is full while the costs of the time slices in the
//!   run queue add up to at least [`RELEASE_WINDOW`].
//! - A *lane* is a queue of clients that have waiting connections. The quiet lane is for clients
//!   with short time slices, and the busy lane for the others, much like the new and old flows of
//!   FQ-CoDel (RFC 8290).
//! - A *turn* is a client's entry in a lane. When it reaches the front, the client's connections
//!   are released one by one, until none waits or their costs have used up the turn's *quantum* of
//!   time.
//!
//! A woken connection is released at once unless the release window is full. Otherwise it waits,
//! and its client joins a lane if it is not in one yet:
//!
//! ```text
//!   woken after short slices ──> quiet lane ──> a turn of QUIET_QUANTUM ──┐
//!                                    ┌──── if connections still wait ─────┤
//!                                    v                                    │
//!   woken after long slices ───> busy lane ───> a turn of QUANTUM ────────┘
//! ```
//!
//! The turns of both lanes are served in the order in which they were queued, with one exception.
//! After a time slice of a busy client is released, quiet clients may overtake the busy lane until
//! their slices have cost as much as that one. So a quiet client waits no longer than in round
//! robin, and usually for no busy client at all, while busy clients keep at least half of their
//! time.
//!
//! The queue deliberately keeps no account of past use. If the client with the least use went
//! first, a client with a hundred calls per second would wait behind thousands of clients that each
//! make fewer.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use slab::Slab;

/// The limit on the total expected duration of the time slices in the executor's run queue, where
/// no client can overtake them.
///
/// It also bounds the batches of calls that the other executors send to the first one, which runs
/// the Raft replica. A smaller limit therefore costs more wake-ups.
pub(super) const RELEASE_WINDOW: Duration = Duration::from_micros(500);
/// The length of a client's turn in the busy lane (the queue of clients with long time slices). One
/// long time slice takes about as long, so a client with many short slices gets as much time as one
/// with a few long ones.
pub(in crate::rpc::client_port) const QUANTUM: Duration = Duration::from_millis(2);
/// The length of a client's turn in the quiet lane (the queue of clients with short time slices).
/// It is enough for one call on each of a few connections.
pub(super) const QUIET_QUANTUM: Duration = Duration::from_micros(500);
/// The longest expected time slice that counts as short, so that the connection's client waits in
/// the quiet lane, which may overtake other clients. Longer slices mean many calls, or large ones.
pub(super) const SHORT_SLICE: Duration = Duration::from_micros(200);
/// The lower bound of the expected duration of a time slice. It limits the number of connections
/// released at once, since their next slices may be much longer than expected.
pub(super) const MIN_SLICE: Duration = Duration::from_micros(20);
/// The maximum factor by which one measured time slice can raise the expected duration of the next.
const MAX_GROWTH: u32 = 3;

/// The fair queue of one executor's connections. Each connection has a `T`, in practice its task's
/// waker. The methods that can let a connection run take a `release` callback, and call it with
/// that connection's `T`.
///
/// Invariant: while any connection waits, `released_time` is at least [`RELEASE_WINDOW`]. So at
/// least one released time slice has yet to begin, and beginning it releases the next connections.
/// The queue therefore needs no timer.
pub(super) struct FairQueue<T> {
    connections: Slab<QueuedConnection<T>>,
    clients: Slab<QueuedClient>,
    /// The key in `clients` of each client address.
    client_keys: BTreeMap<IpAddr, usize>,
    /// The two queues of clients that wait for their turn, indexed by [`SchedulerLane`]: quiet,
    /// then busy. A client is in exactly one of them if it has waiting connections, and in neither
    /// otherwise.
    lanes: [VecDeque<ClientTurn>; 2],
    /// The sequence number of the most recently queued turn.
    last_ticket: u64,
    /// The total expected duration of the time slices that are released and have not begun.
    released_time: Duration,
    /// The remaining time for which quiet clients may overtake the next busy client.
    overtake_budget: Duration,
}

struct QueuedConnection<T> {
    task: T,
    /// The key of the connection's client in `FairQueue::clients`.
    client: usize,
    state: SchedulingState,
    /// The expected duration of the connection's next time slice: a moving average of its previous
    /// ones.
    cost: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum SchedulingState {
    /// The connection has not been woken since its last time slice began.
    Idle,
    /// The connection was woken, and waits in the fair queue.
    Waiting,
    /// The connection is in the executor's run queue, and adds this much to `released_time`.
    Released(Duration),
}

/// One client address and its connections.
struct QueuedClient {
    origin: IpAddr,
    connection_count: usize,
    /// The keys of the client's waiting connections, in the order in which they were woken.
    waiting: VecDeque<usize>,
}

/// One of the two queues in which clients wait for their turn to run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SchedulerLane {
    /// For clients whose time slices are short. They may overtake busy clients for a limited time.
    Quiet,
    /// For clients whose time slices are long, or whose last turn ended while connections still
    /// waited.
    Busy,
}

/// A client's entry in one of the two queues of waiting clients (the lanes). While the entry is at
/// the front, the client's waiting connections run one after another, until none is left or
/// `remaining` is used up.
struct ClientTurn {
    /// The key of the client in `FairQueue::clients`.
    client: usize,
    /// A sequence number from a counter that both queues share. Of the two clients at their fronts,
    /// the one with the lower number has waited longer.
    ticket: u64,
    /// The run time that the client has left in this turn. It starts at [`QUIET_QUANTUM`] or
    /// [`QUANTUM`], and the expected duration of each time slice is subtracted from it.
    remaining: Duration,
}

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue {
            connections: Slab::new(),
            clients: Slab::new(),
            client_keys: BTreeMap::new(),
            lanes: Default::default(),
            last_ticket: 0,
            released_time: Duration::ZERO,
            overtake_budget: Duration::ZERO,
        }
    }
}

impl<T> FairQueue<T> {
    /// Adds an idle connection, and returns its key.
    pub(super) fn insert(&mut self, origin: IpAddr, task: T) -> usize {
        let client = *self.client_keys.entry(origin).or_insert_with(|| {
            self.clients.insert(QueuedClient {
                origin,
                connection_count: 0,
                waiting: VecDeque::new(),
            })
        });
        self.clients[client].connection_count += 1;
        self.connections.insert(QueuedConnection {
            task,
            client,
            state: SchedulingState::Idle,
            cost: MIN_SLICE,
        })
    }

    /// Removes a connection in any state.
    pub(super) fn remove(&mut self, key: usize, release: impl FnMut(&T)) {
        let connection = self.connections.remove(key);
        match connection.state {
            SchedulingState::Idle => {}
            SchedulingState::Waiting => self.withdraw(connection.client, key),
            SchedulingState::Released(cost) => self.refill_window(cost, release),
        }

        let client = &mut self.clients[connection.client];
        client.connection_count -= 1;
        if client.connection_count == 0 {
            self.client_keys.remove(&client.origin);
            self.clients.remove(connection.client);
        }
    }

    /// Schedules a time slice for a connection. Does nothing if one is already scheduled, or the
    /// connection was removed.
    pub(super) fn wake(&mut self, key: usize, release: impl FnOnce(&T)) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        if connection.state != SchedulingState::Idle {
            return;
        }
        if self.released_time < RELEASE_WINDOW {
            // The run queue has room, which means that no connection is waiting. So letting this
            // one run at once is fair.
            return release(self.mark_released(key, SchedulerLane::Busy));
        }

        connection.state = SchedulingState::Waiting;
        let lane =
            if connection.cost <= SHORT_SLICE { SchedulerLane::Quiet } else { SchedulerLane::Busy };
        let client = connection.client;
        self.clients[client].waiting.push_back(key);
        if self.clients[client].waiting.len() == 1 {
            self.join_lane(lane, client);
        }
    }

    /// Returns true if the connection may run now, and then refills the executor's run queue with
    /// waiting connections. A connection that is polled without having been released to the run
    /// queue, for example on eviction, may run too, and keeps its place in the fair queue.
    ///
    /// Returns false if the connection must let quiet clients (those with short time slices) go
    /// first. The executor polls for I/O between two time slices, when the next slice is already in
    /// the run queue. If that slice is long, the quiet clients that the I/O has woken would wait
    /// for all of it. So they are released, and the connection is released again behind them.
    pub(super) fn begin_time_slice(&mut self, key: usize, mut release: impl FnMut(&T)) -> bool {
        let SchedulingState::Released(cost) = self.connections[key].state else { return true };
        if cost >= RELEASE_WINDOW && self.quiet_may_overtake() {
            while self.quiet_may_overtake() {
                release(self.pop(SchedulerLane::Quiet));
            }
            release(&self.connections[key].task);
            return false;
        }

        self.connections[key].state = SchedulingState::Idle;
        self.refill_window(cost, release);
        true
    }

    /// Updates the expected duration of a connection's time slices with a measured one.
    ///
    /// The measurement includes any time for which the kernel ran another thread. One such outlier
    /// must not make a quiet client count as busy, or let other clients overtake it for that long,
    /// so the growth per slice is limited.
    pub(super) fn end_time_slice(&mut self, key: usize, duration: Duration) {
        let connection = &mut self.connections[key];
        let average = (connection.cost + duration) / 2;
        connection.cost = average.clamp(MIN_SLICE, MAX_GROWTH * connection.cost);
    }

    /// Returns whether connections wait, and several clients are connected.
    pub(super) fn is_contended(&self) -> bool {
        self.clients.len() > 1 && self.next_lane().is_some()
    }

    /// Subtracts `cost`, the expected duration of a time slice that has left the run queue, from
    /// `released_time`. Then releases waiting connections until [`RELEASE_WINDOW`] is reached
    /// again.
    fn refill_window(&mut self, cost: Duration, mut release: impl FnMut(&T)) {
        self.released_time -= cost;
        while self.released_time < RELEASE_WINDOW
            && let Some(lane) = self.next_lane()
        {
            release(self.pop(lane));
        }
    }

    /// Marks a connection as released, and charges its expected time slice to the release window.
    /// Returns its task, which the caller must pass to the `release` callback.
    fn mark_released(&mut self, key: usize, lane: SchedulerLane) -> &T {
        let connection = &mut self.connections[key];
        connection.state = SchedulingState::Released(connection.cost);
        self.released_time += connection.cost;
        // After a busy client's time slice, quiet clients may overtake the next busy client for as
        // long as that slice takes. Each of their own slices uses up part of that time.
        self.overtake_budget = match lane {
            SchedulerLane::Quiet => self.overtake_budget.saturating_sub(connection.cost),
            SchedulerLane::Busy => connection.cost,
        };
        &connection.task
    }

    /// Returns the lane (the queue of quiet or of busy clients) whose first client runs next, or
    /// `None` if no connection waits.
    fn next_lane(&self) -> Option<SchedulerLane> {
        match self.lanes.each_ref().map(VecDeque::front) {
            [None, None] => None,
            [Some(_), None] => Some(SchedulerLane::Quiet),
            [None, Some(_)] => Some(SchedulerLane::Busy),
            [Some(quiet), Some(busy)] => {
                let goes_first = quiet.ticket < busy.ticket || self.quiet_may_overtake();
                Some(if goes_first { SchedulerLane::Quiet } else { SchedulerLane::Busy })
            }
        }
    }

    /// Returns true if a client waits in the quiet lane, and may still overtake the busy lane.
    fn quiet_may_overtake(&self) -> bool {
        !self.lanes[SchedulerLane::Quiet as usize].is_empty() && !self.overtake_budget.is_zero()
    }

    /// Dequeues the next connection of the first client in `lane`, and marks it as released.
    /// Returns its task, which the caller must pass to the `release` callback.
    fn pop(&mut self, lane: SchedulerLane) -> &T {
        let turns = &mut self.lanes[lane as usize];
        let turn = turns.front_mut().expect("the lane has the next turn");
        let waiting = &mut self.clients[turn.client].waiting;
        let key = waiting.pop_front().expect("a client with a visit has waiting connections");

        let cost = self.connections[key].cost;
        turn.remaining = turn.remaining.saturating_sub(cost);

        // A time slice cannot be preempted, so the client's turn ends with the slice that brings
        // `remaining` closest to zero, assuming that the next slice costs as much as this one. A
        // client that still has waiting connections then queues again, behind the busy clients.
        if waiting.is_empty() {
            turns.pop_front();
        } else if let Some(ended) = turns.pop_front_if(|turn| turn.remaining < cost / 2) {
            self.join_lane(SchedulerLane::Busy, ended.client);
        }
        self.mark_released(key, lane)
    }

    /// Queues a client at the back of `lane`, with the full run time that a turn in that lane gets.
    fn join_lane(&mut self, lane: SchedulerLane, client: usize) {
        let remaining = match lane {
            SchedulerLane::Quiet => QUIET_QUANTUM,
            SchedulerLane::Busy => QUANTUM,
        };
        self.last_ticket += 1;
        self.lanes[lane as usize].push_back(ClientTurn {
            client,
            ticket: self.last_ticket,
            remaining,
        });
    }

    /// Removes a waiting connection from the queue, and removes its client from the queues of
    /// waiting clients if no other connection of the client waits.
    ///
    /// The searches begin at the back, because a connection that ends has often just woken itself
    /// in its last time slice.
    fn withdraw(&mut self, client: usize, key: usize) {
        let waiting = &mut self.clients[client].waiting;
        let position = waiting.iter().rposition(|other| *other == key);
        waiting.remove(position.expect("a waiting connection is listed"));
        if !waiting.is_empty() {
            return;
        }

        for turns in &mut self.lanes {
            if let Some(position) = turns.iter().rposition(|turn| turn.client == client) {
                turns.remove(position);
            }
        }
    }
}
