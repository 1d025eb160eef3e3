//! Builds the member lists that clients get, and omits each client address that is not confirmed.
//!
//! Clients call the addresses that a server lists. If a server runs on a copy of a member's data
//! directory, its log has the addresses of the real members, so a client of the copy could change
//! the real cluster. `lifecycle/membership/dial_policy.rs` decides which servers may be copies. The
//! members themselves are always listed, because an operator must be able to see a lost member, and
//! needs its id to remove it.
//!
//! On a possible copy, an address is *confirmed* once it is known to lead to this server, or to a
//! peer that this server is in contact with.

use super::Replica;
use crate::replica::status::ServerView;
use crate::types::{ClusterMember, Configuration, MemberEntry, NodeId};

impl<R> Replica<R> {
    /// Returns whether this server may be running on a copy of another member's data directory,
    /// because it cannot confirm that it is at the address that its log records. The member lists
    /// for clients then omit the addresses that could lead to the original cluster.
    #[must_use]
    pub fn may_be_copy(&self) -> bool {
        self.membership.dial_policy.is_unconfirmed(
            self.raft.configuration(),
            &self.config,
            &self.peers,
        )
    }

    /// Returns the members of the latest configuration, ordered by id. For clients, use
    /// [`listed_servers`](Replica::listed_servers) instead.
    #[must_use]
    pub fn servers(&self) -> Vec<ServerView> {
        let configuration @ Configuration { voters, outgoing, members, .. } =
            self.raft.configuration();

        // If this server or the leader runs at another address than the Raft configuration records,
        // the cluster was moved or copied. Use the addresses from gossip then. The recorded ones
        // are dead after a move, and lead to the original cluster after a copy.
        let leader_and_self = self.leadership.leader.into_iter().chain([self.id]);
        let mut leader_and_self = leader_and_self.filter_map(|id| self.gossip.member(id));
        let is_moving = self.may_be_copy()
            || leader_and_self
                .any(|member| self.config.settings.membership.is_moving(member, configuration));
        let gossip_record =
            |id: &NodeId| self.gossip.member(*id).filter(|_| is_moving || *id == self.id);

        let view = |(id, member): (&NodeId, &ClusterMember)| ServerView {
            id: *id,
            name: member.name.clone(),
            peer_addr: gossip_record(id)
                .map_or(&member.peer_addr, |gossiped| &gossiped.peer_addr)
                .clone(),
            rpc_addr: gossip_record(id)
                .map_or(&member.rpc_addr, |gossiped| &gossiped.rpc_addr)
                .clone(),
            is_leader: self.leadership.leader == Some(*id),
            is_voter: voters.contains(id) && (outgoing.is_empty() || outgoing.contains(id)),
            is_non_voter: self.is_non_voter(*id),
        };
        members.iter().map(view).collect()
    }

    /// Returns the [servers](Replica::servers) as clients may see them. A member whose address is
    /// not confirmed has an empty `rpc_addr`.
    #[must_use]
    pub fn listed_servers(&self) -> Vec<ServerView> {
        let mut servers = self.servers();
        if self.may_be_copy() {
            for server in servers.iter_mut().filter(|server| !self.is_address_confirmed(server.id))
            {
                server.rpc_addr.clear();
            }
        }
        servers
    }

    /// Returns the [member entries](Replica::member_entries) for etcd's `MemberList`. If this
    /// server may be running on a copied data directory, the client URLs of members that it is not
    /// in contact with are omitted, because they could lead clients to the original cluster.
    #[must_use]
    pub fn listed_member_entries(&self) -> Vec<MemberEntry> {
        let mut entries = self.member_entries();
        if !self.may_be_copy() {
            return entries;
        }

        let configuration = self.raft.configuration();
        for entry in entries.iter_mut().filter(|entry| configuration.contains(NodeId(entry.node))) {
            let id = NodeId(entry.node);
            if let Some(peer_info) = self.peers.info_or_own(id) {
                entry.peer_urls.clone_from(&peer_info.peer_urls);
            }
            if !self.is_address_confirmed(id) {
                entry.client_urls.clear();
            }
        }
        entries
    }

    /// Returns whether the member lists for clients omit the address of any member. They do so if
    /// this server may run on a copy of a member's data directory, and an address is not confirmed.
    /// That address could lead a client of the copy to the original cluster.
    pub(super) fn hides_addresses(&self) -> bool {
        let mut members = self.raft.configuration().members.keys();
        self.may_be_copy() && members.any(|id| !self.is_address_confirmed(*id))
    }

    /// Returns whether a member's client address is known to lead to this server, or to a peer that
    /// it is in contact with. On a copied data directory, any other address may lead to the
    /// original cluster, and is hidden from clients.
    fn is_address_confirmed(&self, id: NodeId) -> bool {
        if id != self.id {
            return self.peers.has_link(id) && self.peers.info_of(id).is_some();
        }

        // If this server's data directory and settings were both copied from another member, it
        // advertises that member's client address. So an address that equals the recorded one is
        // trusted only once another member has dialed this process.
        let configuration = self.raft.configuration();
        configuration.members[&id].rpc_addr != self.config.gossip.identity.rpc_addr
            || self.peers.is_dialed(configuration)
    }
}
