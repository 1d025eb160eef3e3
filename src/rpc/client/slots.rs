//! Limits the number of client connections of all executors together. At the limit, a new connection evicts another connection of the same executor, or is rejected.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use crate::service::Limits;

/// The number of connections that an eviction examines in each of two samples: the newest connections, which include the unfinished handshakes, and a rotating sample of all. Examining every connection would let a flood of connections occupy the executor.
const SAMPLE: usize = 512;

/// The slots of one executor's connections that are open and not evicted.
#[derive(Default)]
pub(super) struct Slots {
    open: BTreeMap<u64, Rc<Slot>>,
    /// The number of such connections on all executors together.
    all_open: Arc<AtomicUsize>,
    /// The number of connections of each client address on this executor. Addresses without any are absent.
    held: BTreeMap<IpAddr, usize>,
    next_number: u64,
    /// The connection number at which the next rotating sample begins.
    sample_from: u64,
}

/// One connection's share of the connection limit, and the state by which it may be evicted.
pub(super) struct Slot {
    number: u64,
    /// The client address for which the connection is counted.
    pub(super) origin: IpAddr,
    pub(super) usage: Cell<Usage>,
    /// True if the connection must close, because a new connection has taken its slot.
    pub(super) is_evicted: Cell<bool>,
    /// The waker of the connection's task. It bypasses the fair queue, so that an evicted connection frees its file descriptor at once.
    pub(super) task: RefCell<Option<Waker>>,
}

/// How actively a connection is used. Connections are evicted in ascending order of this value, so the order of the fields matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Usage {
    /// True once the TLS and HTTP/2 handshakes are finished, or the headers of the first HTTP/1 request have arrived.
    pub(super) is_established: bool,
    /// True if the connection has an open call.
    pub(super) is_busy: bool,
    /// The time of the last response, or the time at which the connection was accepted if there was none.
    pub(super) last: Instant,
}

impl Slots {
    pub(super) fn new(all_open: Arc<AtomicUsize>) -> Slots {
        Slots { all_open, ..Slots::default() }
    }

    /// Returns the slot for a new connection of `origin`, or `None` if none can be freed.
    pub(super) fn admit(
        &mut self,
        origin: IpAddr,
        limits: &Limits,
        now: Instant,
    ) -> Option<Rc<Slot>> {
        let is_full = self.all_open.fetch_add(1, Ordering::Relaxed) >= limits.max_connections;
        // An executor without connections has none to evict. It exceeds the limit instead, or it could never serve a client.
        if is_full && !self.open.is_empty() {
            let min_idle = Duration::from_millis(limits.min_idle_ms);
            let Some(evicted) = self.choose(origin, min_idle, now) else {
                self.all_open.fetch_sub(1, Ordering::Relaxed);
                return None;
            };
            self.remove(&evicted);
            evicted.is_evicted.set(true);
            if let Some(task) = &*evicted.task.borrow() {
                task.wake_by_ref();
            }
        }

        let slot = Rc::new(Slot {
            number: self.next_number,
            origin,
            usage: Cell::new(Usage { is_established: false, is_busy: false, last: now }),
            is_evicted: Cell::new(false),
            task: RefCell::new(None),
        });
        self.next_number += 1;
        self.open.insert(slot.number, Rc::clone(&slot));
        *self.held.entry(origin).or_default() += 1;
        Some(slot)
    }

    /// Frees a slot. Does nothing if the slot was already freed by an eviction.
    pub(super) fn remove(&mut self, slot: &Slot) {
        if self.open.remove(&slot.number).is_some() {
            self.all_open.fetch_sub(1, Ordering::Relaxed);
            match self.held_by(slot.origin) - 1 {
                0 => self.held.remove(&slot.origin),
                held => self.held.insert(slot.origin, held),
            };
        }
    }

    fn held_by(&self, origin: IpAddr) -> usize {
        self.held.get(&origin).copied().unwrap_or(0)
    }

    /// Chooses the connection to evict for a new connection of `asking`, or returns `None` if none may be evicted.
    ///
    /// Prefers an unfinished handshake, then a connection of the client with the most connections, then an idle connection. If `asking` itself has the most connections, it can evict only an idle connection of its own.
    fn choose(&mut self, asking: IpAddr, min_idle: Duration, now: Instant) -> Option<Rc<Slot>> {
        let in_turn =
            self.open.range(self.sample_from..).chain(self.open.range(..self.sample_from));
        let in_turn = in_turn.map(|(_, slot)| slot).take(SAMPLE);
        self.sample_from = in_turn.clone().last()?.number + 1;
        let sample = self.open.values().rev().take(SAMPLE).chain(in_turn);

        // The client with the most connections loses one only if it has at least two more than the requester.
        let largest = sample.clone().map(|slot| slot.origin).max_by_key(|it| self.held_by(*it));
        let largest = largest.filter(|it| self.held_by(*it) > self.held_by(asking) + 1);
        let closes_own = largest.is_none() && self.held_by(asking) > 0;

        // Protected connections sort last, and are evicted only if they are idle.
        let order = |slot: &&Rc<Slot>| {
            let usage = slot.usage.get();
            let largest = largest.unwrap_or(asking);
            (slot.origin != largest && (usage.is_established || closes_own), usage)
        };

        let next = sample.min_by_key(order)?;
        let (is_spared, Usage { is_busy, last, .. }) = order(&next);
        let is_idle = !is_busy && now.saturating_duration_since(last) >= min_idle;
        (is_idle || !is_spared && next.origin != asking).then(|| Rc::clone(next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_executor_may_have_all_connections_and_another_still_takes_one() {
        let limits = Limits { max_connections: 10, ..Limits::default() };
        let all_open = Arc::default();
        let client = [127, 0, 0, 1].into();
        let now = Instant::now();
        let [mut first, mut second] = [(); 2].map(|()| Slots::new(Arc::clone(&all_open)));
        let fill = |slots: &mut Slots| {
            std::iter::from_fn(|| slots.admit(client, &limits, now)).collect::<Vec<_>>()
        };
        let open = fill(&mut first);
        assert_eq!((open.len(), fill(&mut second).len()), (10, 1));
        open.iter().for_each(|slot| first.remove(slot));
        assert_eq!(fill(&mut second).len(), 9);
    }

    #[test]
    fn among_many_connections_only_the_client_with_the_most_loses_any() {
        let limits = Limits { max_connections: 20 * SAMPLE, ..Limits::default() };
        let mut slots = Slots::default();
        let now = Instant::now();
        let mut connect = |client: usize| {
            let slot = slots.admit(std::net::Ipv4Addr::from(client as u32).into(), &limits, now)?;
            slot.usage.set(Usage { is_established: true, is_busy: true, last: now });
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
