//! Limits the number of client connections of all executors (the threads that serve them) together.
//! Each open connection holds one slot of that limit. At the limit, a new connection evicts another
//! connection of the same executor, which must then close, or is rejected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use crate::service::ClientLimits;

/// Limits the search for a connection to close when the connection limit is reached. The search
/// examines this many of the newest connections, which include the unfinished handshakes, and as
/// many more from a position that advances each time. Examining all would let a flood of
/// connections keep the thread busy.
const SAMPLE_SIZE: usize = 512;

/// Tracks one thread's connections against the server's connection limit, and chooses which one to
/// close when a new connection exceeds it.
#[derive(Default)]
pub(super) struct ConnectionSlots {
    open: BTreeMap<u64, Rc<ConnectionSlot>>,
    /// The number of open client connections on all threads together, which the connection limit
    /// applies to. A connection stops counting as soon as it is chosen to be closed.
    total_open: Arc<AtomicUsize>,
    /// The number of connections of each client address on this executor. Addresses without any are
    /// absent.
    count_by_client: BTreeMap<IpAddr, usize>,
    next_number: u64,
    /// The key in `open` at which the next search for a connection to close begins. Each search
    /// examines only some connections, so this advances to cover all of them over time.
    sample_from: u64,
}

/// The record of one connection that counts towards the connection limit. It holds what is needed
/// to choose a connection to close at that limit, and to tell it to close.
pub(super) struct ConnectionSlot {
    number: u64,
    /// The client's address. At the connection limit, the address with the most connections is the
    /// first to lose an established one.
    pub(super) origin: IpAddr,
    pub(super) usage: Cell<ConnectionUsage>,
    /// True if the connection must close, because a new connection has taken its slot.
    pub(super) is_evicted: Cell<bool>,
    /// Wakes the connection's task when it must close to make room for a new connection. This waker
    /// skips the queue that shares time among clients, so that the file descriptor is freed at
    /// once.
    pub(super) task: RefCell<Option<Waker>>,
}

/// How actively a connection is used. Connections are evicted in ascending order of this value, so
/// the order of the fields matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ConnectionUsage {
    /// True once the TLS and HTTP/2 handshakes are finished, or the headers of the first HTTP/1
    /// request have arrived.
    pub(super) is_established: bool,
    /// True if the connection has an open call.
    pub(super) is_busy: bool,
    /// The time of the last response, or the time at which the connection was accepted if there was
    /// none.
    pub(super) last_used: Instant,
}

impl ConnectionSlots {
    pub(super) fn new(total_open: Arc<AtomicUsize>) -> ConnectionSlots {
        ConnectionSlots { total_open, ..ConnectionSlots::default() }
    }

    /// Returns the slot for a new connection of `origin`, or `None` if none can be freed.
    pub(super) fn admit(
        &mut self,
        origin: IpAddr,
        limits: &ClientLimits,
        now: Instant,
    ) -> Option<Rc<ConnectionSlot>> {
        let is_full = self.total_open.fetch_add(1, Ordering::Relaxed) >= limits.max_connections;
        // At the connection limit, a thread must close one of its own connections to accept a new
        // one. A thread that has none exceeds the limit instead, or it could never serve a client.
        if is_full && !self.open.is_empty() {
            let min_idle = Duration::from_millis(limits.min_idle_ms);
            let Some(evicted) = self.choose_victim(origin, min_idle, now) else {
                self.total_open.fetch_sub(1, Ordering::Relaxed);
                return None;
            };
            self.remove(&evicted);
            evicted.is_evicted.set(true);
            if let Some(task) = &*evicted.task.borrow() {
                task.wake_by_ref();
            }
        }

        let slot = Rc::new(ConnectionSlot {
            number: self.next_number,
            origin,
            usage: Cell::new(ConnectionUsage {
                is_established: false,
                is_busy: false,
                last_used: now,
            }),
            is_evicted: Cell::new(false),
            task: RefCell::new(None),
        });
        self.next_number += 1;
        self.open.insert(slot.number, Rc::clone(&slot));
        *self.count_by_client.entry(origin).or_default() += 1;
        Some(slot)
    }

    /// Frees a slot. Does nothing if the slot was already freed by an eviction.
    pub(super) fn remove(&mut self, slot: &ConnectionSlot) {
        if self.open.remove(&slot.number).is_some() {
            self.total_open.fetch_sub(1, Ordering::Relaxed);
            match self.connection_count(slot.origin) - 1 {
                0 => self.count_by_client.remove(&slot.origin),
                count => self.count_by_client.insert(slot.origin, count),
            };
        }
    }

    fn connection_count(&self, origin: IpAddr) -> usize {
        self.count_by_client.get(&origin).copied().unwrap_or(0)
    }

    /// Chooses the connection to close at the connection limit, to make room for a new one from the
    /// address `requester`. Returns `None` if none may be closed.
    ///
    /// Prefers an unfinished handshake, then a connection of the address with the most connections,
    /// then an idle connection. If `requester` itself has the most connections, only an idle
    /// connection of its own may be closed.
    fn choose_victim(
        &mut self,
        requester: IpAddr,
        min_idle: Duration,
        now: Instant,
    ) -> Option<Rc<ConnectionSlot>> {
        let rotating =
            self.open.range(self.sample_from..).chain(self.open.range(..self.sample_from));
        let rotating = rotating.map(|(_, slot)| slot).take(SAMPLE_SIZE);
        self.sample_from = rotating.clone().last()?.number + 1;
        let sample = self.open.values().rev().take(SAMPLE_SIZE).chain(rotating);

        // Find the address with the most connections. Take one from it only if it has at least two
        // more than the new connection's address, or the two would just swap places.
        let top_client = sample
            .clone()
            .map(|slot| slot.origin)
            .max_by_key(|origin| self.connection_count(*origin));
        let top_client = top_client
            .filter(|origin| self.connection_count(*origin) > self.connection_count(requester) + 1);
        let prefers_own = top_client.is_none() && self.connection_count(requester) > 0;

        // Rank each connection by `(is_protected, usage)`; the lowest is closed. A protected
        // connection may be closed only if it is idle. Unprotected are those of the address with
        // the most connections, or of `requester` if no address has clearly more. So are unfinished
        // handshakes, unless `requester` should give up a connection of its own.
        let eviction_rank = |slot: &&Rc<ConnectionSlot>| {
            let usage = slot.usage.get();
            let top_client = top_client.unwrap_or(requester);
            (slot.origin != top_client && (usage.is_established || prefers_own), usage)
        };

        let victim = sample.min_by_key(eviction_rank)?;
        let (is_protected, ConnectionUsage { is_busy, last_used, .. }) = eviction_rank(&victim);
        let is_idle = !is_busy && now.saturating_duration_since(last_used) >= min_idle;
        (is_idle || !is_protected && victim.origin != requester).then(|| Rc::clone(victim))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_executor_may_have_all_connections_and_another_still_takes_one() {
        let limits = ClientLimits { max_connections: 10, ..ClientLimits::default() };
        let total_open = Arc::default();
        let client = [127, 0, 0, 1].into();
        let now = Instant::now();
        let [mut first, mut second] =
            [(); 2].map(|()| ConnectionSlots::new(Arc::clone(&total_open)));
        let fill = |slots: &mut ConnectionSlots| {
            std::iter::from_fn(|| slots.admit(client, &limits, now)).collect::<Vec<_>>()
        };
        let open = fill(&mut first);
        assert_eq!((open.len(), fill(&mut second).len()), (10, 1));
        open.iter().for_each(|slot| first.remove(slot));
        assert_eq!(fill(&mut second).len(), 9);
    }

    #[test]
    fn among_many_connections_only_the_client_with_the_most_loses_any() {
        let limits = ClientLimits { max_connections: 20 * SAMPLE_SIZE, ..ClientLimits::default() };
        let mut slots = ConnectionSlots::default();
        let now = Instant::now();
        let mut connect = |client: usize| {
            let slot = slots.admit(std::net::Ipv4Addr::from(client as u32).into(), &limits, now)?;
            slot.usage.set(ConnectionUsage { is_established: true, is_busy: true, last_used: now });
            Some(slot)
        };
        let clients = (0..limits.max_connections).map(|at| at * (at % 2));
        let open: Vec<_> = clients.map(|client| connect(client).unwrap()).collect();
        assert!(connect(0).is_none());
        assert!((0..100).all(|at| connect(1_000_000 + at).is_some()));
        let evicted = open.iter().filter(|slot| slot.is_evicted.get());
        assert!(evicted.map(|slot| slot.origin).eq([open[0].origin; 100]));
    }
}
