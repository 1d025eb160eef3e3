//! Compares addresses that are spelled differently, such as a host name and its IP address.
//!
//! Names are looked up only while a comparison of their texts has failed, so a join usually needs no DNS for this.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::replica::action::Action;
use crate::replica::output::Output;
use crate::types::host_and_port;

/// The pause between two lookups.
const INTERVAL_MS: u64 = 1_000;

/// The results of the last lookup.
#[derive(Debug, Default)]
pub(crate) struct AddressBook {
    found: BTreeMap<String, Vec<SocketAddr>>,
    /// The earliest time of the next lookup; `u64::MAX` during one.
    next_ms: u64,
}

impl AddressBook {
    /// Keeps the addresses of these names current, and forgets all others.
    pub(crate) fn want<R>(
        &mut self,
        mut addrs: BTreeSet<String>,
        output: &mut Output<R>,
        now_ms: u64,
    ) {
        if now_ms < self.next_ms {
            return;
        }

        addrs.retain(|addr| is_name(addr));
        self.found.retain(|addr, _| addrs.contains(addr));
        if !addrs.is_empty() {
            self.next_ms = u64::MAX;
            output.push(Action::LookUp(Vec::from_iter(addrs)));
        }
    }

    /// Takes the result of a lookup.
    pub(crate) fn resolved(&mut self, found: BTreeMap<String, Vec<SocketAddr>>, now_ms: u64) {
        self.found = found;
        self.next_ms = now_ms + INTERVAL_MS;
    }

    /// Returns whether two addresses are known to lead to the same socket.
    pub(crate) fn are_same(&self, one: &str, other: &str) -> bool {
        one == other
            || self.sockets(one).any(|socket| self.sockets(other).any(|found| found == socket))
    }

    /// Returns whether an address has a name that was not looked up yet.
    pub(crate) fn is_pending(&self, addr: &str) -> bool {
        is_name(addr) && !self.found.contains_key(addr)
    }

    /// Returns whether the lookup of an address has failed.
    pub(crate) fn is_unresolved(&self, addr: &str) -> bool {
        self.found.get(addr).is_some_and(Vec::is_empty)
    }

    fn sockets(&self, addr: &str) -> impl Iterator<Item = SocketAddr> {
        self.found.get(addr).into_iter().flatten().copied().chain(addr.parse())
    }
}

fn is_name(addr: &str) -> bool {
    host_and_port(addr).is_some() && addr.parse::<SocketAddr>().is_err()
}
