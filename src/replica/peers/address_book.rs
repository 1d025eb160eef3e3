//! Compares addresses that are spelled differently, such as a host name and its IP address.
//!
//! Names are looked up only after a textual comparison has failed, so a join usually needs no DNS
//! for this.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::replica::action::ReplicaAction;
use crate::replica::config::MAX_MEMBERS;
use crate::replica::output::ReplicaOutput;
use crate::types::{MAX_URLS, host_and_port};

/// The pause between two DNS lookups.
const INTERVAL_MS: u64 = 1_000;
/// The time for which a name is kept resolved after it was requested. A joining server repeats its
/// requests more often than this.
const KEEP_MS: u64 = 10_000;
/// The most host names whose DNS results are cached for comparing peer addresses. It is enough for
/// two clusters with the maximum number of members and URLs. Further names are not looked up.
const MAX_NAMES: usize = 2 * MAX_MEMBERS * MAX_URLS;

/// The host names that address comparisons need, and the results of their last DNS lookup.
#[derive(Debug, Default)]
pub(crate) struct AddressBook {
    /// The names to look up, each until this time.
    wanted: BTreeMap<String, u64>,
    resolved_addrs: BTreeMap<String, Vec<SocketAddr>>,
    /// The earliest time of the next lookup; `u64::MAX` while one is in flight.
    next_ms: u64,
}

impl AddressBook {
    /// Schedules DNS lookups for the host names among `addrs` during the next `KEEP_MS`, so that
    /// they can be compared with other spellings of the same address. IP addresses are skipped.
    pub(crate) fn want(&mut self, addrs: impl IntoIterator<Item = String>, now_ms: u64) {
        for name in addrs.into_iter().filter(|addr| is_name(addr)) {
            if self.wanted.len() < MAX_NAMES || self.wanted.contains_key(&name) {
                self.wanted.insert(name, now_ms + KEEP_MS);
            }
        }
    }

    /// Starts a lookup of the wanted names if one is due, and forgets the names that are no longer
    /// wanted.
    pub(crate) fn refresh<R>(&mut self, output: &mut ReplicaOutput<R>, now_ms: u64) {
        self.wanted.retain(|_, until_ms| now_ms < *until_ms);
        self.resolved_addrs.retain(|name, _| self.wanted.contains_key(name));

        if now_ms >= self.next_ms && !self.wanted.is_empty() {
            self.next_ms = u64::MAX;
            output.push(ReplicaAction::LookUp(self.wanted.keys().cloned().collect()));
        }
    }

    /// Stores the result of a DNS lookup, and schedules the next one.
    pub(crate) fn resolved(
        &mut self,
        resolved_addrs: BTreeMap<String, Vec<SocketAddr>>,
        now_ms: u64,
    ) {
        self.resolved_addrs = resolved_addrs;
        self.next_ms = now_ms + INTERVAL_MS;
    }

    /// Returns whether two addresses are known to lead to the same socket.
    pub(crate) fn are_same_socket(&self, one: &str, other: &str) -> bool {
        one == other
            || self
                .sockets(one)
                .any(|socket| self.sockets(other).any(|candidate| candidate == socket))
    }

    /// Returns whether an address has a host name that was not looked up in DNS yet.
    pub(crate) fn is_pending(&self, addr: &str) -> bool {
        is_name(addr) && !self.resolved_addrs.contains_key(addr)
    }

    /// Returns whether the lookup of an address has failed.
    pub(crate) fn is_unresolved(&self, addr: &str) -> bool {
        self.resolved_addrs.get(addr).is_some_and(Vec::is_empty)
    }

    /// Returns whether it is still possible that `seed`, an address that a server was configured to
    /// join through, is the member address `addr` under another name. That is the case if the ports
    /// match, and a DNS lookup that the comparison needs is pending or has failed.
    ///
    /// If `seed` is a host name, a failed lookup of `addr` is ignored. A member's DNS name may
    /// disappear when the member goes down, which does not suggest that the two are the same.
    pub(crate) fn may_lead_to(&self, seed: &str, addr: &str) -> bool {
        let has_failed = self.is_unresolved(if is_name(seed) { seed } else { addr });
        let is_unknown = has_failed || self.is_pending(seed) || self.is_pending(addr);

        let port = |addr| host_and_port(addr).map(|(_, port)| port);
        is_unknown && port(seed) == port(addr)
    }

    /// Returns the socket addresses that `addr` resolved to, or `addr` itself if it is an IP
    /// address with a port.
    fn sockets(&self, addr: &str) -> impl Iterator<Item = SocketAddr> {
        self.resolved_addrs.get(addr).into_iter().flatten().copied().chain(addr.parse())
    }
}

/// Returns whether `addr` is `host:port` with a host name instead of an IP address.
fn is_name(addr: &str) -> bool {
    host_and_port(addr).is_some() && addr.parse::<SocketAddr>().is_err()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_lookup_does_not_distinguish_a_seed_from_a_member() {
        let found = [("gone:1".into(), vec![]), ("east:1".into(), vec![([10, 0, 0, 1], 1).into()])];
        let book = AddressBook { resolved_addrs: found.into(), ..AddressBook::default() };

        assert!(
            book.may_lead_to("gone:1", "10.0.0.2:1") && book.may_lead_to("10.0.0.2:1", "gone:1")
        );
        assert!(!book.may_lead_to("east:1", "10.0.0.2:1") && !book.may_lead_to("east:1", "gone:1"));
        assert!(!book.may_lead_to("gone:1", "10.0.0.2:2"), "no lookup changes a port");
    }
}
