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
    /// Returns whether this server is at an unconfirmed address, so that its data directory may be
    /// a copy of a running member's.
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

        // While this server or the leader has an unconfirmed new address, use the addresses from
        // gossip. Those in the log are either dead, or lead from a copied cluster to the original.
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

    /// Returns the [member entries](Replica::member_entries) as clients may see them. A member
    /// whose address is not confirmed has no client URLs.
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

    /// Returns whether the member lists for clients omit the address of any member.
    pub(super) fn hides_addresses(&self) -> bool {
        let mut members = self.raft.configuration().members.keys();
        self.may_be_copy() && members.any(|id| !self.is_address_confirmed(*id))
    }

    /// Returns whether the address of a member is known to lead to this server, or to one of its
    /// peers.
    fn is_address_confirmed(&self, id: NodeId) -> bool {
        if id != self.id {
            return self.peers.has_link(id) && self.peers.info_of(id).is_some();
        }

        // A copy that runs with the settings of the original advertises the original's client
        // address. So an unchanged address is confirmed only once another member has dialed this
        // process.
        let configuration = self.raft.configuration();
        configuration.members[&id].rpc_addr != self.config.gossip.identity.rpc_addr
            || self.peers.is_dialed(configuration)
    }
}
