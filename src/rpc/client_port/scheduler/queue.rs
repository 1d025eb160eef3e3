//! Decides the order in which woken connections run: round robin among client addresses, and first
//! come, first served among the connections of one address. Each run of a connection is a time
//! slice.
//!
//! A woken connection is released to the executor's run queue at once if the time slices already
//! released are expected to take less than [`RELEASE_WINDOW`]. Otherwise its client joins one of
//! two lanes, much as a flow does in FQ-CoDel (RFC 8290). When a client reaches the front of its
//! lane, it gets a visit: its connections are released one by one until its quantum is used.
//!
//! ```text
//!   woken after short slices ──> quiet lane ──> a short visit ──┐
//!                                    ┌──── connections are left ┘
//!   woken after long slices ───> busy lane ───> a visit of one quantum ──> again, if connections are left
//! ```
//!
//! Visits are served in the order in which they joined their lanes, but quiet clients may overtake
//! busy ones for as long as the last time slice of a busy client took. So a quiet client waits no
//! longer than in round robin, and usually for no busy client at all, while busy clients keep at
//! least half of their time.
//!
//! The queue deliberately keeps no account of past use. If the client with the least use went
//! first, a client with a hundred calls per second would wait behind thousands of clients that each
//! make fewer.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use slab::Slab;

/// The limit on the total expected duration of the time slices in the executor's run queue, where
/// no client can overtake them. It also bounds the batches that a worker sends to the first
/// executor, so a smaller window costs more wake-ups.
pub(super) const RELEASE_WINDOW: Duration = Duration::from_micros(500);
/// The time for which a client in the busy lane runs before the next client. A long time slice
/// takes about as long, so a client with many short slices gets as much time as one with a few long
/// ones.
pub(in crate::rpc::client_port) const QUANTUM: Duration = Duration::from_millis(2);
/// The time for which a client in the quiet lane runs before the next client. It is enough for one
/// call on each of a few connections.
pub(super) const QUIET_QUANTUM: Duration = Duration::from_micros(500);
/// The longest expected time slice with which a connection puts its client in the quiet lane.
/// Longer slices mean many calls, or large ones.
pub(super) const SHORT_SLICE: Duration = Duration::from_micros(200);
/// The lower bound of the expected duration of a time slice. It limits the number of connections
/// released at once, since their next slices may be much longer than expected.
pub(super) const MIN_SLICE: Duration = Duration::from_micros(20);
/// The maximum factor by which one measured time slice can raise the expected duration of the next.
const MAX_GROWTH: u32 = 3;

/// The fair queue of one executor's connections. Each connection has a `T`, in practice its task's
/// waker. When the connection may run, the queue passes that `T` to the `release` callback of the
/// current method.
///
/// Invariant: while any connection waits, the release window is full. So at least one released time
/// slice has yet to begin, and beginning it releases the next connections.
pub(super) struct FairQueue<T> {
    connections: Slab<QueuedConnection<T>>,
    clients: Slab<QueuedClient>,
    client_keys: BTreeMap<IpAddr, usize>,
    /// The queued visits of each [`SchedulerLane`]. A client has exactly one visit queued if it has
    /// waiting connections, and none otherwise.
    lanes: [VecDeque<LaneVisit>; 2],
    last_ticket: u64,
    /// The total expected duration of the time slices that are released and have not begun.
    released_time: Duration,
    /// The remaining time for which quiet clients may overtake the next busy client.
    overtake_budget: Duration,
}

struct QueuedConnection<T> {
    task: T,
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
    /// The connection is in the executor's run queue, and uses this much of the release window.
    Released(Duration),
}

/// One client address and its connections.
struct QueuedClient {
    origin: IpAddr,
    connection_count: usize,
    /// The keys of the client's waiting connections, in the order in which they were woken.
    waiting: VecDeque<usize>,
}

/// The queue in which a client waits: `Quiet` if its time slices are short, `Busy` if they are long
/// or it has used up a quantum.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SchedulerLane {
    Quiet,
    Busy,
}

/// A client's place in a lane. At the front of the lane, the client's connections are released
/// until its quantum is used.
struct LaneVisit {
    client: usize,
    /// The sequence number that orders the visits of both lanes by the time at which they joined.
    ticket: u64,
    /// The part of the quantum that the client has not used yet.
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
            // The window is not full, so no connection is waiting, and releasing this one at once
            // is fair.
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

    /// Returns true if the connection may run now, and releases the next connections. A connection
    /// that is polled without having been released, for example on eviction, runs and keeps its
    /// place in the queue.
    ///
    /// The executor polls for I/O between two time slices, when the next one is already released.
    /// So before a long slice, this releases the quiet clients that were woken meanwhile, releases
    /// the connection again behind them, and returns false.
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
    /// must not move a quiet client to the busy lane, or let other clients overtake it for that
    /// long, so the growth per slice is limited.
    pub(super) fn end_time_slice(&mut self, key: usize, duration: Duration) {
        let connection = &mut self.connections[key];
        let average = (connection.cost + duration) / 2;
        connection.cost = average.clamp(MIN_SLICE, MAX_GROWTH * connection.cost);
    }

    /// Returns whether connections wait, and several clients are connected.
    pub(super) fn is_contended(&self) -> bool {
        self.clients.len() > 1 && self.next_lane().is_some()
    }

    /// Frees `cost` of the release window, and releases waiting connections until the window is
    /// full again.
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
        // A busy client's slice earns quiet clients as much time to overtake, and their slices use
        // that time up.
        self.overtake_budget = match lane {
            SchedulerLane::Quiet => self.overtake_budget.saturating_sub(connection.cost),
            SchedulerLane::Busy => connection.cost,
        };
        &connection.task
    }

    /// Returns the lane to serve next, or `None` if no connection waits.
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
        let visits = &mut self.lanes[lane as usize];
        let visit = visits.front_mut().expect("the lane has the next turn");
        let waiting = &mut self.clients[visit.client].waiting;
        let key = waiting.pop_front().expect("a client with a visit has waiting connections");

        let cost = self.connections[key].cost;
        visit.remaining = visit.remaining.saturating_sub(cost);

        // A time slice cannot be preempted, so the visit ends with the slice that brings it closest
        // to its quantum. A client that still has waiting connections then moves to the back of the
        // busy lane.
        if waiting.is_empty() {
            visits.pop_front();
        } else if let Some(ended) = visits.pop_front_if(|visit| visit.remaining < cost / 2) {
            self.join_lane(SchedulerLane::Busy, ended.client);
        }
        self.mark_released(key, lane)
    }

    /// Queues a client at the back of a lane, with a full quantum.
    fn join_lane(&mut self, lane: SchedulerLane, client: usize) {
        let remaining = match lane {
            SchedulerLane::Quiet => QUIET_QUANTUM,
            SchedulerLane::Busy => QUANTUM,
        };
        self.last_ticket += 1;
        self.lanes[lane as usize].push_back(LaneVisit {
            client,
            ticket: self.last_ticket,
            remaining,
        });
    }

    /// Removes a waiting connection from the queue, and removes its client from the lanes if no
    /// other connection of the client waits.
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

        for visits in &mut self.lanes {
            if let Some(position) = visits.iter().rposition(|visit| visit.client == client) {
                visits.remove(position);
            }
        }
    }
}
