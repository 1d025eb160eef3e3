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
/// The longest expected duration of a poll for which a connection's client gets priority over
/// clients with longer polls. A longer poll means that the connection has many calls, or large
/// ones.
pub(super) const SHORT_SLICE: Duration = Duration::from_micros(200);
/// The least time that the scheduler expects one poll of a connection to take. It limits how many
/// connections enter the executor's run queue at once, since their polls may take much longer than
/// expected.
pub(super) const MIN_SLICE: Duration = Duration::from_micros(20);
/// The maximum factor by which one measured time slice can raise the expected duration of the next.
const MAX_GROWTH: u32 = 3;

/// Decides in which order the woken connections of one thread are polled, so that each client
/// address gets a fair share of time. Each connection has a `T`, in practice its task's waker.
/// Methods call their `release` callback with that `T` to put the connection in the executor's run
/// queue.
///
/// Invariant: while any connection waits here, the polls in the run queue are expected to take at
/// least [`RELEASE_WINDOW`]. So the run queue is not empty, and the start of its next poll moves
/// more connections there. This queue therefore needs no timer.
pub(super) struct FairQueue<T> {
    connections: Slab<QueuedConnection<T>>,
    clients: Slab<QueuedClient>,
    /// The key in `clients` of each client address.
    client_keys: BTreeMap<IpAddr, usize>,
    /// The two queues of clients that wait to run, indexed by [`SchedulerLane`]: first the clients
    /// whose polls are short, then the others. A client is in exactly one of them if it has waiting
    /// connections, and in neither otherwise.
    lanes: [VecDeque<ClientTurn>; 2],
    /// The sequence number given to the client that was queued last. Both queues in `lanes` share
    /// this counter, so that the numbers show which client has waited longer.
    last_ticket: u64,
    /// The total expected duration of the polls that are in the executor's run queue and have not
    /// begun. While it is at least `RELEASE_WINDOW`, woken connections wait here instead, where
    /// they can still be reordered.
    released_time: Duration,
    /// The run time that clients with short polls may still use ahead of clients with long polls
    /// that have waited longer. It is limited so that the latter are not starved.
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
    /// The connection has not been woken since its last poll began, so it need not be scheduled.
    Idle,
    /// The connection was woken, but the scheduler has not put its task in the executor's run queue
    /// yet.
    Waiting,
    /// The connection's task is in the executor's run queue. Holds the expected duration of its
    /// poll, which is subtracted from `released_time` again when the poll begins.
    Released(Duration),
}

/// One client address and its connections.
struct QueuedClient {
    origin: IpAddr,
    connection_count: usize,
    /// The keys of the client's waiting connections, in the order in which they were woken.
    waiting: VecDeque<usize>,
}

/// Selects one of the two queues of clients that wait to be polled. They are separate so that a
/// client with little work need not wait behind clients with much.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SchedulerLane {
    /// The queue for clients whose polls are short. For a limited time, they may run ahead of the
    /// clients in the other queue.
    Quiet,
    /// The queue for clients whose polls are long, or that used up their run time while more of
    /// their connections were waiting.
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
    /// The run time that the client may still use before it must queue again behind other clients.
    /// It starts at [`QUIET_QUANTUM`] or [`QUANTUM`], depending on the queue, and each poll reduces
    /// it by its expected duration.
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

    /// Schedules one poll of a connection: calls `release` at once if the executor's run queue is
    /// short, and queues the connection otherwise. Does nothing if a poll is already scheduled, or
    /// the connection was removed.
    pub(super) fn wake(&mut self, key: usize, release: impl FnOnce(&T)) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        if connection.state != SchedulingState::Idle {
            return;
        }
        if self.released_time < RELEASE_WINDOW {
            // Connections wait in this scheduler only while the executor's run queue is full. It is
            // not, so this connection can go there at once without overtaking another.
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

    /// Decides whether a connection whose task is being polled may run now. If so, returns true,
    /// and moves waiting connections to the executor's run queue in its place. A connection that
    /// was woken without the scheduler, for example to be closed, may run too, and keeps its place
    /// in this queue.
    ///
    /// Returns false if the connection's poll is expected to be long, and clients with short polls
    /// should go first. The executor checks for I/O between two polls, when the next task is
    /// already in its run queue, so clients that the I/O has just woken would wait for that whole
    /// poll. Instead they are put in the run queue, and this connection is queued again behind
    /// them.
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

    /// Updates the expected duration of a connection's polls with the measured `duration` of one.
    ///
    /// The measurement includes any time for which the kernel ran another thread. One such outlier
    /// must not cost a client the priority that short polls get, or let other clients overtake it
    /// for that long. So the estimate can grow only by a limited factor per poll.
    pub(super) fn end_time_slice(&mut self, key: usize, duration: Duration) {
        let connection = &mut self.connections[key];
        let average = (connection.cost + duration) / 2;
        connection.cost = average.clamp(MIN_SLICE, MAX_GROWTH * connection.cost);
    }

    /// Returns true if several client addresses are connected and some connection waits to be
    /// polled, so that the thread will stay busy for a while.
    pub(super) fn is_contended(&self) -> bool {
        self.clients.len() > 1 && self.next_lane().is_some()
    }

    /// Records that a poll with the expected duration `cost` has left the executor's run queue.
    /// Then moves waiting connections to the run queue, until the polls in it are again expected to
    /// take [`RELEASE_WINDOW`].
    fn refill_window(&mut self, cost: Duration, mut release: impl FnMut(&T)) {
        self.released_time -= cost;
        while self.released_time < RELEASE_WINDOW
            && let Some(lane) = self.next_lane()
        {
            release(self.pop(lane));
        }
    }

    /// Records that a connection enters the executor's run queue, and adds the expected duration of
    /// its poll to `released_time`. Returns its task, which the caller must wake through the
    /// `release` callback.
    fn mark_released(&mut self, key: usize, lane: SchedulerLane) -> &T {
        let connection = &mut self.connections[key];
        connection.state = SchedulingState::Released(connection.cost);
        self.released_time += connection.cost;
        // After a poll from the queue of clients with long polls, clients with short polls may go
        // first for as long as that poll is expected to take. Each short poll uses up part of that
        // time, so the clients with long polls keep at least half of theirs.
        self.overtake_budget = match lane {
            SchedulerLane::Quiet => self.overtake_budget.saturating_sub(connection.cost),
            SchedulerLane::Busy => connection.cost,
        };
        &connection.task
    }

    /// Returns which of the two queues of clients runs next, or `None` if both are empty. The
    /// client that has waited longest goes first, except that clients with short polls may overtake
    /// for a limited time.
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

    /// Returns true if a client with short polls is waiting, and such clients still have time left
    /// to run ahead of the clients with long polls.
    fn quiet_may_overtake(&self) -> bool {
        !self.lanes[SchedulerLane::Quiet as usize].is_empty() && !self.overtake_budget.is_zero()
    }

    /// Takes the oldest waiting connection of the first client in the queue `lane`, and records
    /// that it enters the executor's run queue. Returns its task, which the caller must wake
    /// through the `release` callback.
    fn pop(&mut self, lane: SchedulerLane) -> &T {
        let turns = &mut self.lanes[lane as usize];
        let turn = turns.front_mut().expect("the lane has the next turn");
        let waiting = &mut self.clients[turn.client].waiting;
        let key = waiting.pop_front().expect("a client with a visit has waiting connections");

        let cost = self.connections[key].cost;
        turn.remaining = turn.remaining.saturating_sub(cost);

        // A poll cannot be preempted, so a client's run time is rounded to whole polls: it stops
        // when less than half of this poll's expected duration is left. If it still has waiting
        // connections, it goes to the back of the queue for clients with much work.
        if waiting.is_empty() {
            turns.pop_front();
        } else if let Some(ended) = turns.pop_front_if(|turn| turn.remaining < cost / 2) {
            self.join_lane(SchedulerLane::Busy, ended.client);
        }
        self.mark_released(key, lane)
    }

    /// Appends a client to the queue `lane`. Once it reaches the front, its connections may run for
    /// that queue's fixed time before the next client's do.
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

    /// Removes a waiting connection that has ended. If its client has no other waiting connection,
    /// also removes the client from its queue.
    ///
    /// The searches begin at the back, because a connection that ends has often just woken itself
    /// in its last poll, and so was queued recently.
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
