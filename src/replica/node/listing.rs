//! Describes the members for clients, and leaves out each address that is not confirmed.
//!
//! Clients call the addresses that a server names. The log of a copy has those of the real members, so a client of the
//! copy would change the real cluster. `membership/links.rs` says which servers may be copies. The members themselves
//! are always listed, because an operator must see a lost one, and needs its id to remove it.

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
            || witnesses
                .any(|member| self.config.settings.membership.is_moving(member, configuration));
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

    /// Returns the [servers](Replica::servers). One that clients must not call has an empty `rpc_addr`.
    #[must_use]
    pub fn listed_servers(&self) -> Vec<ServerView> {
        let mut servers = self.servers();
        if self.may_be_copy() {
            for server in servers.iter_mut().filter(|server| !self.is_reached(server.id)) {
                server.rpc_addr.clear();
            }
        }
        servers
    }

    /// Returns the [seats](Replica::seats). Those of the same members have no URLs for clients.
    #[must_use]
    pub fn listed_seats(&self) -> Vec<Seat> {
        let mut seats = self.seats();
        if !self.may_be_copy() {
            return seats;
        }

        let configuration = self.raft.configuration();
        for seat in seats.iter_mut().filter(|seat| configuration.contains(NodeId(seat.node))) {
            let id = NodeId(seat.node);
            if let Some(profile) = self.peers.profile_or_own(id) {
                seat.peer_urls.clone_from(&profile.peer_urls);
            }
            if !self.is_reached(id) {
                seat.client_urls.clear();
            }
        }
        seats
    }

    /// Returns whether the lists for clients lack the address of a member.
    pub(super) fn hides_addresses(&self) -> bool {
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
