//! Chooses the members that clients are told of.
//!
//! Clients call the members that a server names. The log of a copy has the addresses of the real members, so a
//! client of the copy would change the real cluster. `membership/links.rs` says which servers may be copies.

use super::Replica;
use crate::replica::status::ServerView;
use crate::types::{NodeId, Seat};

impl<R> Replica<R> {
    /// Returns whether this server is displaced, and its move is not confirmed yet.
    #[must_use]
    pub fn may_be_copy(&self) -> bool {
        self.membership.links.is_unconfirmed(self.raft.configuration(), &self.config, &self.peers)
    }

    /// Returns those of the [servers](Replica::servers) that clients may call.
    #[must_use]
    pub fn listed_servers(&self) -> Vec<ServerView> {
        let mut servers = self.servers();
        if self.may_be_copy() {
            servers.retain(|server| self.is_reached(server.id));
        }
        servers
    }

    /// Returns the [seats](Replica::seats) of the same members, and the reservations.
    #[must_use]
    pub fn listed_seats(&self) -> Vec<Seat> {
        let mut seats = self.seats();
        if self.may_be_copy() {
            let is_member = |seat: &Seat| self.raft.configuration().contains(NodeId(seat.node));
            seats.retain(|seat| !is_member(seat) || self.is_reached(NodeId(seat.node)));

            for seat in &mut seats {
                if let Some(profile) = self.peers.profile_or_own(NodeId(seat.node), &self.config) {
                    seat.peer_urls.clone_from(&profile.peer_urls);
                }
            }
        }
        seats
    }

    /// Returns whether the lists for clients lack a member.
    pub(super) fn hides_members(&self) -> bool {
        let mut members = self.raft.configuration().members.keys();
        self.may_be_copy() && members.any(|id| !self.is_reached(*id))
    }

    /// Returns whether the address of a member is known to lead to this server, or to one of its peers.
    fn is_reached(&self, id: NodeId) -> bool {
        if id != self.id {
            return self.peers.has_link(id) && self.peers.profile_of(id).is_some();
        }

        // A copy that has the settings of its original advertises that one's address to clients.
        let configuration = self.raft.configuration();
        configuration.members[&id].rpc_addr != self.config.gossip.identity.rpc_addr
            || self.peers.is_dialed(configuration)
    }
}
