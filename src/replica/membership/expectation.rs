//! Keeps servers that no administrator has named out of a cluster with access control.
//!
//! A member gets all keys, and joining needs no login. So while access control is on, and the peer port asks for no
//! certificate, the leader admits only these servers:
//!
//! | the server | as when |
//! |---|---|
//! | is at the address of a member | it has lost its disk |
//! | is at the address of a reservation | `MemberAdd` has named it |
//! | is at the address of one of the leader's seeds | the members start one by one, or after a recovery |
//! | has the name of a member or a reservation | it replaces a machine |
//! | was removed for its silence, and returns by itself | an outage has lasted long |
//!
//! A server states its own name and address, so this stops accidents and casual copies. Only TLS stops a forged peer.
//! The founders of a restored cluster get all keys too, so `founding` has a similar rule.
//!
//! The leader lists the servers that it refuses in its profile. They have a link to the leader, although their seeds
//! may all be followers.

use super::view::{Gate, View};
use crate::types::{Member, NodeId};

impl View<'_> {
    /// Returns the addresses whose lookup may show that an unexpected server is expected in another spelling.
    pub(super) fn addrs_to_expect(&self, id: NodeId, server: &Member) -> Vec<String> {
        if self.gate != Gate::Closed || self.expects(id, server) {
            return Vec::new();
        }
        let own = self.seeds.iter().chain([&server.peer_addr]).cloned();
        self.configuration.addrs().chain(own).collect()
    }

    /// Returns whether a row of the table applies to a server.
    pub(super) fn expects(&self, id: NodeId, Member { name, peer_addr, .. }: &Member) -> bool {
        let mut reservations = self.configuration.roster.reservations();
        self.lists(peer_addr)
            || self.reservation_for(id, peer_addr).is_some()
            || self.seeds.iter().any(|seed| self.addresses.are_same(seed, peer_addr))
            || self.namesakes(name, id).next().is_some()
            || reservations.any(|seat| seat.name == *name)
            || self.profiles.get(&id).is_some_and(|profile| profile.is_rejoining)
    }
}
