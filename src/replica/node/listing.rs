//! Chooses the members that clients are told of.
//!
//! Clients call the members that a server names. The log of a copy has the addresses of the real members, so a
//! client of the copy would change the real cluster. `membership/links.rs` says which servers may be copies.

use super::Replica;
use crate::replica::status::ServerView;
use crate::types::{Configuration, Member, NodeId, Seat};

impl<R> Replica<R> {
    /// Returns whether this server is displaced, and its move is not confirmed yet.
    #[must_use]
    pub fn may_be_copy(&self) -> bool {
        self.membership.links.is_unconfirmed(self.raft.configuration(), &self.config, &self.peers)
    }

    /// Returns the members of the latest configuration, by id. Clients get the [listed](Replica::listed_servers) ones.
    #[must_use]
    pub fn servers(&self) -> Vec<ServerView> {
        let configuration @ Configuration { voters, outgoing, members, .. } =
            self.raft.configuration();

        // Until a move is confirmed, the log's addresses are dead, or lead from copies to their originals.
        let witnesses = self.leadership.leader.into_iter().chain([self.id]);
        let mut witnesses = witnesses.filter_map(|id| self.gossip.member(id));
        let is_moving = self.may_be_copy()
            || witnesses.any(|member| self.config.membership.is_moving(member, configuration));
        let current = |id: &NodeId| self.gossip.member(*id).filter(|_| is_moving || *id == self.id);

        let view = |(id, member): (&NodeId, &Member)| ServerView {
            id: *id,
            name: member.name.clone(),
            peer_addr: current(id).map_or(&member.peer_addr, |it| &it.peer_addr).clone(),
            rpc_addr: current(id).map_or(&member.rpc_addr, |it| &it.rpc_addr).clone(),
            is_leader: self.leadership.leader == Some(*id),
            is_voter: voters.contains(id) && (outgoing.is_empty() || outgoing.contains(id)),
            is_non_voter: self.is_non_voter(*id),
        };
        members.iter().map(view).collect()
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
