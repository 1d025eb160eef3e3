//! Tests the order of the fair queue on a model of an executor, and the connection scheduler on
//! both runtime back ends.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::net::Ipv4Addr;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::yield_now;

use super::queue::{MIN_SLICE, QUIET_QUANTUM, RELEASE_WINDOW};
use super::*;
use crate::prng::Prng;
use crate::runtime::wait::current_waker;
use crate::runtime::{IoBackend, block_on};

const SHORT: Duration = MIN_SLICE;
const LONG: Duration = QUANTUM;
const QUIET: u32 = u32::MAX;

/// A model of an executor, which runs the released time slices in order. Connections are identified
/// by their index in `connections`.
#[derive(Default)]
struct ModelExecutor {
    queue: FairQueue<usize>,
    connections: Vec<ModelConnection>,
    run_queue: VecDeque<usize>,
    now: Duration,
}

#[derive(Clone, Copy)]
struct ModelConnection {
    key: usize,
    client: u32,
    slice: Duration,
    /// True if the connection wakes itself again at the end of each time slice.
    is_busy: bool,
}

fn address(client: u32) -> IpAddr {
    Ipv4Addr::from(client).into()
}

impl ModelExecutor {
    /// Adds an idle connection, and trains the queue to expect time slices of the given duration
    /// from it.
    fn connect(&mut self, client: u32, slice: Duration) -> usize {
        let key = self.queue.insert(address(client), self.connections.len());
        (0..40).for_each(|_| self.queue.end_time_slice(key, slice));
        self.connections.push(ModelConnection { key, client, slice, is_busy: false });
        self.connections.len() - 1
    }

    fn saturate(&mut self, client: u32, connections: usize, slice: Duration) {
        for _ in 0..connections {
            let connection = self.connect(client, slice);
            self.connections[connection].is_busy = true;
            self.wake(connection);
        }
    }

    fn wake(&mut self, connection: usize) {
        self.queue.wake(self.connections[connection].key, |it| self.run_queue.push_back(*it));
    }

    fn remove(&mut self, connection: usize) {
        self.run_queue.retain(|other| *other != connection);
        self.queue.remove(self.connections[connection].key, |it| self.run_queue.push_back(*it));
    }

    /// Runs the next time slice, and returns the index of its connection.
    fn step(&mut self) -> Option<usize> {
        let connection = self.run_queue.pop_front()?;
        let ModelConnection { key, slice, is_busy, .. } = self.connections[connection];
        if !self.queue.begin_time_slice(key, |it| self.run_queue.push_back(*it)) {
            return self.step();
        }
        self.now += slice;
        if is_busy {
            self.wake(connection);
        }
        self.queue.end_time_slice(key, slice);
        Some(connection)
    }

    /// Repeatedly wakes the connections of a quiet client. Returns the longest time that it took
    /// until all of them had run.
    fn longest_wait(&mut self, connections: usize) -> Duration {
        let quiet = Vec::from_iter((0..connections).map(|_| self.connect(QUIET, SHORT)));
        let wait = |pause: usize| {
            (0..3000 + pause).for_each(|_| _ = self.step());
            let woken = self.now;
            quiet.iter().for_each(|connection| self.wake(*connection));
            while self.step() != quiet.last().copied() {}
            self.now - woken - SHORT * connections as u32
        };
        (0..40).map(wait).max().unwrap()
    }

    /// Runs the model for ten seconds, and returns the percentage of that time that each of the
    /// first `CLIENTS` clients got.
    fn shares<const CLIENTS: usize>(&mut self) -> [u32; CLIENTS] {
        let mut used = [Duration::ZERO; CLIENTS];
        while self.now < Duration::from_secs(10) {
            let connection = self.step().unwrap();
            let ModelConnection { client, slice, .. } = self.connections[connection];
            used.get_mut(client as usize).into_iter().for_each(|used| *used += slice);
        }
        used.map(|used| (100.0 * used.div_duration_f64(self.now)).round() as u32)
    }
}

#[test]
fn a_lone_call_is_released_at_once_however_long_its_slices_are() {
    let mut executor = ModelExecutor::default();
    let connection = executor.connect(0, 10 * LONG);
    for _ in 0..3 {
        executor.wake(connection);
        executor.wake(connection);
        assert_eq!([executor.step(), executor.step()], [Some(connection), None]);
    }
}

#[test]
fn a_lone_client_keeps_the_order_of_its_wakes_and_is_not_contended() {
    let mut executor = ModelExecutor::default();
    executor.saturate(0, 500, SHORT);
    executor.saturate(0, 500, LONG);
    assert!((0..3000).all(|slice| executor.step() == Some(slice % 1000)));
    assert!(!executor.queue.is_contended());

    let other = executor.connect(1, SHORT);
    assert!(executor.queue.is_contended());
    executor.remove(other);
    assert!(!executor.queue.is_contended());
}

#[test]
fn a_quiet_client_waits_for_no_long_slice_and_for_one_window_of_short_ones() {
    for (clients, connections, slice) in
        [(1, 1, LONG), (1, 24, LONG), (1, 2000, SHORT), (24, 1, LONG), (24, 100, SHORT)]
    {
        let mut executor = ModelExecutor::default();
        (0..clients).for_each(|client| executor.saturate(client, connections, slice));
        let wait = executor.longest_wait(1);
        let most = if slice == LONG { Duration::ZERO } else { RELEASE_WINDOW };
        assert!(wait <= most, "{wait:?} beside {clients} x {connections} x {slice:?}");
    }
}

#[test]
fn among_a_thousand_clients_a_quiet_one_waits_for_one_slice_of_each() {
    for connections in [1, 3] {
        let mut executor = ModelExecutor::default();
        (0..1000).for_each(|client| executor.saturate(client, 1, SHORT));
        assert!(executor.longest_wait(connections) <= 1000 * SHORT);

        // The bound allows for this busy client: one of its time slices may be released already,
        // and it gets one quantum per round.
        executor.saturate(1000, 24, LONG);
        assert!(executor.longest_wait(connections) <= 1000 * SHORT + 2 * LONG);
    }
}

#[test]
fn a_slice_in_which_the_thread_was_paused_does_not_make_a_client_busy() {
    let mut executor = ModelExecutor::default();
    executor.saturate(0, 24, LONG);
    let quiet = executor.connect(QUIET, 2 * SHORT);
    executor.queue.end_time_slice(executor.connections[quiet].key, Duration::from_millis(100));
    executor.wake(quiet);
    assert_eq!(executor.step(), Some(quiet));
}

#[test]
fn the_first_burst_of_a_client_holds_a_quiet_one_up_for_a_short_visit() {
    let mut executor = ModelExecutor::default();
    executor.saturate(0, 2000, SHORT);
    let quiet = executor.connect(QUIET, SHORT);
    executor.wake(quiet);
    while executor.step() != Some(quiet) {}
    assert_eq!(executor.now, RELEASE_WINDOW + QUIET_QUANTUM + SHORT);
}

#[test]
fn busy_clients_get_equal_time_whatever_their_connections() {
    let mut executor = ModelExecutor::default();
    executor.saturate(0, 2000, SHORT);
    executor.saturate(1, 24, LONG);
    executor.saturate(2, 24, LONG / 2);
    executor.saturate(3, 1, LONG);
    assert_eq!(executor.shares(), [25; 4]);
}

#[test]
fn clients_that_always_look_quiet_leave_busy_ones_half_of_their_time() {
    let mut executor = ModelExecutor::default();
    (0..2).for_each(|client| executor.saturate(client, 24, LONG));
    (2..102).for_each(|client| executor.saturate(client, 1, SHORT));

    // Round robin would give each busy client a third.
    assert!(executor.shares::<2>().iter().all(|share| *share >= 17));
}

#[test]
fn each_wake_gets_a_slice_while_connections_come_and_go() {
    for seed in 0..200 {
        let mut executor = ModelExecutor::default();
        let mut prng = Prng::new(seed);
        let mut open = Vec::new();
        let mut woken = BTreeSet::new();
        for _ in 0..500 {
            let position = prng.below(open.len().max(1) as u64) as usize;
            match (prng.below(10), open.get(position).copied()) {
                (0 | 1, _) | (_, None) => {
                    let slice = [SHORT, RELEASE_WINDOW / 2, LONG][prng.below(3) as usize];
                    open.push(executor.connect(prng.below(8) as u32, slice));
                }
                (2, Some(connection)) => {
                    executor.remove(open.swap_remove(position));
                    woken.remove(&connection);
                }
                (3 | 4, _) => executor.step().into_iter().for_each(|it| assert!(woken.remove(&it))),
                (_, Some(connection)) => {
                    executor.wake(connection);
                    woken.insert(connection);
                }
            }
        }

        let mut rest = Vec::from_iter(std::iter::from_fn(|| executor.step()));
        rest.sort_unstable();
        assert_eq!(rest, Vec::from_iter(woken), "seed {seed}");
    }
}

#[test]
fn an_unscheduled_slice_and_a_late_wake_disturb_no_other_connection() {
    let mut executor = ModelExecutor::default();
    executor.saturate(0, 3, LONG);
    let evicted = executor.connect(1, SHORT);
    executor.wake(evicted);

    let key = executor.connections[evicted].key;
    assert!(executor.queue.begin_time_slice(key, |_| panic!("the window is full")));
    executor.remove(evicted);
    executor.wake(evicted);
    assert!((0..6).all(|slice| executor.step() == Some(slice % 3)));
}

#[test]
fn on_an_executor_a_new_client_passes_a_thousand_connections_and_all_end() {
    for io in [IoBackend::Auto, IoBackend::Epoll] {
        let gate = Arc::new(ConnectionScheduler::default());
        let slices = Rc::new(RefCell::new(Vec::new()));
        let connect = |client: u32| {
            let gate = Arc::clone(&gate);
            let slices = Rc::clone(&slices);
            runtime::spawn(async move {
                let connection = pin!(async {
                    for _ in 0..2 {
                        slices.borrow_mut().push(client);
                        yield_now().await;
                    }
                });
                gate.run(address(client), current_waker().await, connection).await;
            })
        };
        let serve = async {
            for task in Vec::from_iter([0; 1000].into_iter().chain([QUIET]).map(connect)) {
                task.await;
            }
        };
        block_on(io, serve).expect("an executor");

        let slices = slices.take();
        assert_eq!(slices.len(), 2 * 1001);
        assert!(slices.iter().rposition(|client| *client == QUIET) < Some(300), "{io}");
    }
}
