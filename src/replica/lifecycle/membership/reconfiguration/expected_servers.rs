//! Decides which servers the leader expects, and so may admit, while access control is on.
//!
//! A member receives all keys, and joining needs no login. So while access control is on and the
//! peer port requires no certificate, the leader admits only these servers:
//!
//! | the server | typical case |
//! |---|---|
//! | is at the address of a member | it has lost its disk |
//! | is at the address of a reservation | `MemberAdd` has named it |
//! | is at the address of one of the leader's seeds | the members start one by one, or after a recovery |
//! | has the name of a member or a reservation | it replaces a machine |
//! | rejoins automatically after `dead-server-timeout-ms` removed it | a long outage |
//!
//! A *reservation* is a member entry for a server that has not joined yet. A *seed* is a configured
//! address at which a server looks for its cluster.
//!
//! A server reports its own name and address, so this check only stops accidents and casual copies.
//! Only TLS stops a forged peer. The initial members of a restored cluster receive all keys too, so
//! the [bootstrap](crate::replica::lifecycle::membership::join::bootstrap_paxos) has a similar
//! rule.
//!
//! The leader lists the servers that it rejects in its *peer info*, the status message that it
//! sends over every link, so that they can report why they wait. A rejected server has a link to
//! the leader, and so receives that list even if all its seeds are followers.

use super::view::{JoinGate, MembershipView};
use crate::types::{ClusterMember, NodeId};

impl MembershipView<'_> {
    /// Returns the addresses that need a DNS lookup before the leader rejects a joining server as
    /// unknown under access control. The lookup may show that the server's address is another
    /// spelling of the address of a member, a reserved entry or a seed.
    pub(in crate::replica::lifecycle::membership) fn addrs_to_expect(
        &self,
        id: NodeId,
        server: &ClusterMember,
    ) -> Vec<String> {
        if self.gate != JoinGate::Closed || self.expects(id, server) {
            return Vec::new();
        }
        let own = self.seeds.iter().chain([&server.peer_addr]).cloned();
        self.configuration.peer_addrs().chain(own).collect()
    }

    /// Returns whether the leader expects a server: it has the address of a member, a reservation
    /// or a seed, has the name of a member or a reservation, or is rejoining after a removal by
    /// timeout.
    pub(in crate::replica::lifecycle::membership) fn expects(
        &self,
        id: NodeId,
        ClusterMember { name, peer_addr, .. }: &ClusterMember,
    ) -> bool {
        let mut reservations = self.configuration.member_list.reservations();
        self.lists_addr(peer_addr)
            || self.reservation_for(id, peer_addr).is_some()
            || self.seeds.iter().any(|seed| self.addresses.are_same_socket(seed, peer_addr))
            || self.members_with_name(name, id).next().is_some()
            || reservations.any(|member_entry| member_entry.name == *name)
            || self.peer_infos.get(&id).is_some_and(|peer_info| peer_info.is_rejoining)
    }
}
