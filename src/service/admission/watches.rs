//! Charges watches to their client, and keeps a part of the budget for its other connections.
//!
//! Behind a proxy, many programs share an address. A connection may take all of that client's share. If one leaks
//! watches, those with few may therefore exceed the share.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;

use super::budget::{Budget, Permit};

/// A connection has few watches while they take at most one in this many parts of the budget.
const FEW_PARTS: usize = 32;

/// The budget for watches. Clones share it.
#[derive(Clone)]
pub(crate) struct WatchMemory {
    budget: Budget,
    /// The bytes of each connection that has watches.
    connections: Rc<RefCell<BTreeMap<SocketAddr, usize>>>,
}

/// The part of the budget that one stream holds. Dropping it returns that.
pub(crate) struct WatchPermit {
    memory: WatchMemory,
    connection: SocketAddr,
    permit: Permit,
}

impl WatchMemory {
    pub(crate) fn new(capacity: usize) -> WatchMemory {
        WatchMemory { budget: Budget::new(capacity), connections: Rc::default() }
    }

    pub(crate) fn permit(&self, connection: SocketAddr) -> WatchPermit {
        WatchPermit {
            memory: self.clone(),
            connection,
            permit: self.budget.permit(connection.ip()),
        }
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.budget.used() == 0 && self.connections.borrow().is_empty()
    }
}

impl WatchPermit {
    /// Takes further bytes. Returns false if they do not fit.
    pub(crate) fn grow(&mut self, bytes: usize) -> bool {
        let mut connections = self.memory.connections.borrow_mut();
        let held_bytes = connections.get(&self.connection).unwrap_or(&0) + bytes;
        let has_few = held_bytes <= self.memory.budget.capacity() / FEW_PARTS;

        let fits = self.permit.resize_for(has_few, self.permit.amount() + bytes);
        if fits {
            connections.insert(self.connection, held_bytes);
        }
        fits
    }

    pub(crate) fn shrink(&mut self, bytes: usize) {
        let _fits = self.permit.resize(self.permit.amount() - bytes);

        let mut connections = self.memory.connections.borrow_mut();
        match connections.get(&self.connection).unwrap_or(&0) - bytes {
            0 => connections.remove(&self.connection),
            held_bytes => connections.insert(self.connection, held_bytes),
        };
    }
}

impl Drop for WatchPermit {
    fn drop(&mut self) {
        self.shrink(self.permit.amount());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leaking_connection_leaves_room_for_others_at_its_address() {
        let memory = WatchMemory::new(32_000);
        let leak = |port| {
            let streams = std::iter::repeat_with(|| memory.permit(([10, 0, 0, 1], port).into()));
            Vec::from_iter(streams.map_while(|mut stream| stream.grow(100).then_some(stream)))
        };

        assert_eq!([1, 2, 3].map(leak).map(|streams| streams.len()), [160, 10, 10]);
        assert!(memory.is_unused());
    }
}
