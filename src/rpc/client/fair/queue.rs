//! Orders the turns of connections: round robin among clients, and first come, first served within each.
//!
//! A connection is released to the executor at once while the released turns take less than a [`WINDOW`]. Otherwise
//! its client joins one of two lanes, much as a flow does in FQ-CoDel (RFC 8290):
//!
//! ```text
//!   woken after short turns ──> quiet lane ──> a short visit ──┐
//!                                   ┌──── connections are left ┘
//!   woken after long turns ───> busy lane ───> a visit of one quantum ──> again, if connections are left
//! ```
//!
//! Visits are served in the order in which they joined their lanes, but quiet clients may pass busy ones for as long
//! as the last busy turn took. So a quiet client waits no longer than in round robin, and usually for no busy
//! client at all, while busy clients keep at least half of their time.
//!
//! Missing on purpose: accounts of past use. If the least use went first, a client with a hundred calls a second
//! would wait for thousands that each make fewer.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use slab::Slab;

/// The time of the turns that may wait in the executor's run queue, where no client can pass them. It also bounds
/// a worker's batches for the first executor, so a smaller window costs more wake-ups.
pub(super) const WINDOW: Duration = Duration::from_micros(500);
/// The time of a visit in the busy lane. A long turn takes about as much, so a client with many short turns gets
/// as much time as one with a few long ones.
pub(in crate::rpc::client) const QUANTUM: Duration = Duration::from_millis(2);
/// The time of a visit in the quiet lane. It covers a call on each of a few connections.
pub(super) const QUIET_QUANTUM: Duration = Duration::from_micros(500);
/// A connection whose turns take longer than this has many calls, or large ones.
pub(super) const SHORT_TURN: Duration = Duration::from_micros(200);
/// The least time that is expected of a turn. It limits the released connections, whose next turns may be long.
pub(super) const MIN_TURN: Duration = Duration::from_micros(20);
/// The factor by which one turn can raise the expected time of the next.
const MAX_GROWTH: u32 = 3;

/// The connections of one executor, each with a `T` that the `release` of a method gets when its turn has come.
///
/// Invariant: while a connection waits, the window is full. So a released turn is still to begin, which
/// releases the next ones.
pub(super) struct FairQueue<T> {
    connections: Slab<Connection<T>>,
    clients: Slab<Client>,
    client_keys: BTreeMap<IpAddr, usize>,
    /// The visits of each [`Lane`]. A client has one visit if it has waiting connections, and none otherwise.
    lanes: [VecDeque<Visit>; 2],
    last_ticket: u64,
    /// The expected time of the turns that are released and have not begun.
    released: Duration,
    /// The time for which quiet clients may still pass the next busy one.
    allowance: Duration,
}

struct Connection<T> {
    task: T,
    client: usize,
    state: State,
    /// The expected time of its next turn: a moving average of the last ones.
    cost: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    /// It has not been woken since its last turn began.
    Idle,
    Waiting,
    /// It is in the run queue, and takes this much of the window.
    Released(Duration),
}

struct Client {
    origin: IpAddr,
    connections: usize,
    waiting: VecDeque<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Lane {
    Quiet,
    Busy,
}

/// The next turns of one client.
struct Visit {
    client: usize,
    /// The position among the visits of both lanes.
    ticket: u64,
    /// The time that is left of its quantum.
    left: Duration,
}

impl<T> Default for FairQueue<T> {
    fn default() -> FairQueue<T> {
        FairQueue {
            connections: Slab::new(),
            clients: Slab::new(),
            client_keys: BTreeMap::new(),
            lanes: Default::default(),
            last_ticket: 0,
            released: Duration::ZERO,
            allowance: Duration::ZERO,
        }
    }
}

impl<T> FairQueue<T> {
    /// Adds an idle connection, and returns its key.
    pub(super) fn insert(&mut self, origin: IpAddr, task: T) -> usize {
        let client = *self.client_keys.entry(origin).or_insert_with(|| {
            self.clients.insert(Client { origin, connections: 0, waiting: VecDeque::new() })
        });
        self.clients[client].connections += 1;
        self.connections.insert(Connection { task, client, state: State::Idle, cost: MIN_TURN })
    }

    /// Removes a connection in any state.
    pub(super) fn remove(&mut self, key: usize, release: impl FnMut(&T)) {
        let connection = self.connections.remove(key);
        match connection.state {
            State::Idle => {}
            State::Waiting => self.withdraw(connection.client, key),
            State::Released(cost) => self.make_room(cost, release),
        }

        let client = &mut self.clients[connection.client];
        client.connections -= 1;
        if client.connections == 0 {
            self.client_keys.remove(&client.origin);
            self.clients.remove(connection.client);
        }
    }

    /// Asks for a turn of a connection, unless one is still to begin, or the connection is gone.
    pub(super) fn wake(&mut self, key: usize, release: impl FnOnce(&T)) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        if connection.state != State::Idle {
            return;
        }
        if self.released < WINDOW {
            // No connection waits, so this one passes none.
            return release(self.mark_released(key, Lane::Busy));
        }

        connection.state = State::Waiting;
        let lane = if connection.cost <= SHORT_TURN { Lane::Quiet } else { Lane::Busy };
        let client = connection.client;
        self.clients[client].waiting.push_back(key);
        if self.clients[client].waiting.len() == 1 {
            self.join(lane, client);
        }
    }

    /// Returns whether a turn begins now, and releases the next ones. A connection that runs out of turn keeps its place.
    ///
    /// The executor looks for I/O between two turns, when the next one is released already. So a long turn lets
    /// the quiet clients pass that were woken meanwhile, and is released again behind them.
    pub(super) fn begin_turn(&mut self, key: usize, mut release: impl FnMut(&T)) -> bool {
        let State::Released(cost) = self.connections[key].state else { return true };
        if cost >= WINDOW && self.may_pass() {
            while self.may_pass() {
                release(self.pop(Lane::Quiet));
            }
            release(&self.connections[key].task);
            return false;
        }

        self.connections[key].state = State::Idle;
        self.make_room(cost, release);
        true
    }

    /// Records the time of a turn.
    ///
    /// That includes any time for which the kernel ran another thread. One such turn must not send a quiet client
    /// to the busy lane, or let others pass it for as long, so the expected time grows in steps.
    pub(super) fn end_turn(&mut self, key: usize, took: Duration) {
        let connection = &mut self.connections[key];
        let average = (connection.cost + took) / 2;
        connection.cost = average.clamp(MIN_TURN, MAX_GROWTH * connection.cost);
    }

    /// Returns whether connections wait, and several clients are connected.
    pub(super) fn is_contended(&self) -> bool {
        self.clients.len() > 1 && self.next_lane().is_some()
    }

    /// Frees a part of the window, and fills the window again.
    fn make_room(&mut self, cost: Duration, mut release: impl FnMut(&T)) {
        self.released -= cost;
        while self.released < WINDOW
            && let Some(lane) = self.next_lane()
        {
            release(self.pop(lane));
        }
    }

    /// Charges a turn to the window. Returns what is to be released.
    fn mark_released(&mut self, key: usize, lane: Lane) -> &T {
        let connection = &mut self.connections[key];
        connection.state = State::Released(connection.cost);
        self.released += connection.cost;
        self.allowance = match lane {
            Lane::Quiet => self.allowance.saturating_sub(connection.cost),
            Lane::Busy => connection.cost,
        };
        &connection.task
    }

    /// Returns the lane that has the next turn, or `None` if no connection waits.
    fn next_lane(&self) -> Option<Lane> {
        match self.lanes.each_ref().map(VecDeque::front) {
            [None, None] => None,
            [Some(_), None] => Some(Lane::Quiet),
            [None, Some(_)] => Some(Lane::Busy),
            [Some(quiet), Some(busy)] => {
                let goes_first = quiet.ticket < busy.ticket || self.may_pass();
                Some(if goes_first { Lane::Quiet } else { Lane::Busy })
            }
        }
    }

    /// Returns whether a quiet client waits, and may pass a busy one.
    fn may_pass(&self) -> bool {
        !self.lanes[Lane::Quiet as usize].is_empty() && !self.allowance.is_zero()
    }

    /// Takes the next connection of the first visit in a lane. Returns what is to be released.
    fn pop(&mut self, lane: Lane) -> &T {
        let visits = &mut self.lanes[lane as usize];
        let visit = visits.front_mut().expect("the lane has the next turn");
        let waiting = &mut self.clients[visit.client].waiting;
        let key = waiting.pop_front().expect("a client with a visit has waiting connections");

        let cost = self.connections[key].cost;
        visit.left = visit.left.saturating_sub(cost);

        // Turns cannot be cut, so a visit ends with the one that comes closest to its quantum.
        if waiting.is_empty() {
            visits.pop_front();
        } else if let Some(ended) = visits.pop_front_if(|visit| visit.left < cost / 2) {
            self.join(Lane::Busy, ended.client);
        }
        self.mark_released(key, lane)
    }

    /// Adds a visit to the end of a lane.
    fn join(&mut self, lane: Lane, client: usize) {
        let left = match lane {
            Lane::Quiet => QUIET_QUANTUM,
            Lane::Busy => QUANTUM,
        };
        self.last_ticket += 1;
        self.lanes[lane as usize].push_back(Visit { client, ticket: self.last_ticket, left });
    }

    /// Takes a waiting connection out of the order.
    ///
    /// The searches begin at the back, because a connection that ends has often woken itself in its last turn.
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
