//! Chooses the servers that a member dials, and sends them its *peer info*: the message that
//! describes its URLs, settings and health.
//!
//! A *seed* is a configured address at which a server looks for its cluster. A member's *logged
//! address* is the one that the Raft configuration lists for it. A *copy* is a server that runs on
//! a copy of the data directory of a member, the *original*, and so has the same node id.
//!
//! A server is at an *unconfirmed address* if it has started at another address than its logged
//! one. It may be a copy, and a copy must not reach the original's peers. So it dials only the
//! servers that gossip has found, and those that have dialed it. Until its move is confirmed, it
//! also does not list the other members to its clients, which would go on to call them. A leader
//! that has moved records new addresses only once every member has responded, because the servers
//! that have found each other might all be copies.
//!
//! A cluster's only member needs no seeds to move, and neither does one whose host name gets a new
//! IP address. With `confirm-moves: false` no member needs them, and a copy can take the place of
//! its original.
//!
//! If one of a moved server's seeds is another member of its configuration, the server would reach
//! the members anyway. So while that seed is down, the other members serve as extra seeds. The
//! server tries its own former address first: if the original is still running there, the copy
//! detects it and stops.
//!
//! A copy may also keep the address of its original, if it listens on all interfaces. A member
//! behind NAT looks the same, and so does one whose host name does not reveal its address. Such a
//! server counts as unconfirmed only if it has no seeds. The members then find it by dialing it. If
//! all members wait in this way, each receives the [removal queries](super::leave) that the others
//! send to its address, which confirms that address. A copy receives none, because the address
//! leads to the original.

use std::collections::BTreeMap;

use super::context::MembershipContext;
use crate::gossip::GossipState;
use crate::raft::Raft;
use crate::replica::config::{AddressLocality, CopyStatus, ReplicaConfig};
use crate::replica::message::PeerMessage;
use crate::replica::peers::PeerTable;
use crate::types::{Configuration, DiscoveryRequest, NodeId};

/// The rule for which other servers this server dials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DialPolicy {
    /// This server is at its known address, and dials all members.
    AllMembers,
    /// This server may be running on a copy of another member's data directory. It dials only the
    /// servers that gossip has found, and those that have dialed it.
    Unconfirmed,
}

impl DialPolicy {
    pub(super) fn new(config: &ReplicaConfig, raft: &Raft) -> DialPolicy {
        // A single-member cluster has no peers that a copy could disturb, so it needs no
        // restriction. Servers that join it later belong to this server's cluster.
        let has_others = raft.configuration().members.keys().any(|id| *id != config.raft.id);
        if config.start.copy_status.may_be_copy() && has_others {
            DialPolicy::Unconfirmed
        } else {
            DialPolicy::AllMembers
        }
    }

    /// Lifts the dial restriction if `request` proves that this server's address in the Raft
    /// configuration leads here, and not to another machine with the same data. Another member's
    /// query whether it was removed is such a proof, because that query is sent to the addresses in
    /// the configuration.
    pub(super) fn handle_request<R>(
        &mut self,
        request: &DiscoveryRequest,
        cx: &MembershipContext<'_, R>,
    ) {
        let is_to_logged_addr = request.former_addr.is_some()
            && request.from.cluster() == cx.cluster
            && request.from.id != cx.id();
        if is_to_logged_addr && cx.config.start.copy_status == CopyStatus::Unproven {
            *self = DialPolicy::AllMembers;
        }
    }

    /// Returns whether this server may still be running on a copy of a member's data directory,
    /// separately from the real members.
    ///
    /// The doubt ends once the configuration has this server's address and that address is known to
    /// lead here. That is proof enough, because a leader that may itself be a copy records no new
    /// addresses. The doubt also ends once this server is connected to a member that has not moved.
    pub(crate) fn is_unconfirmed(
        self,
        configuration: &Configuration,
        config: &ReplicaConfig,
        peers: &PeerTable,
    ) -> bool {
        let own = &config.gossip.identity;
        let members = &configuration.members;
        let is_restricted = self == DialPolicy::Unconfirmed && members.len() > 1;
        if !is_restricted {
            return false;
        }
        let Some(logged) = members.get(&own.id) else { return false };

        let leads_here = config.start.address_locality == AddressLocality::Local
            || peers.is_dialed(configuration);
        let is_logged = logged.peer_addr == own.peer_addr && leads_here;
        let reaches_original = members
            .iter()
            .any(|(id, member)| peers.connected_addr(*id) == Some(member.peer_addr.as_str()));
        !is_logged && !reaches_original
    }

    /// Returns whether this server may dial the member `id` at the address that the Raft
    /// configuration has for it.
    fn dials_logged_addr<R>(self, id: NodeId, cx: &MembershipContext<'_, R>) -> bool {
        let is_caller = || {
            cx.peers.has_dialed_from_logged_address(id, cx.raft.configuration())
                && cx.gossip.member(id).is_none()
        };
        id != cx.id() && (self == DialPolicy::AllMembers || is_caller())
    }

    /// Returns the addresses from the Raft configuration that this server uses as gossip seeds, in
    /// addition to the configured seeds.
    pub(super) fn logged_seeds<R>(self, cx: &mut MembershipContext<'_, R>) -> Vec<String> {
        let seeks_members = self == DialPolicy::Unconfirmed
            && cx.config.start.copy_status == CopyStatus::Moved
            && cx.leadership.leader.is_none()
            && has_member_as_seed(cx);

        // A moved server tries its own former address at once, and the other members only once it
        // has lacked a majority for a while. The delay lets a running original respond before any
        // peer learns of its copy.
        let is_seed = |id: NodeId| {
            self.dials_logged_addr(id, cx) || seeks_members && (id == cx.id() || cx.lacks_majority)
        };
        let seeds = cx.raft.configuration().members.iter().filter(|(id, _)| is_seed(**id));
        seeds.map(|(_, member)| member.peer_addr.clone()).collect()
    }

    /// Updates the set of peer links: the members of the configuration that this server may dial,
    /// and all live servers of the cluster that gossip has found. The latter are needed because a
    /// new server must respond to a leader that is not in its log yet.
    pub(crate) fn refresh_links<R>(self, cx: &mut MembershipContext<'_, R>) {
        let Some(cluster) = cx.cluster else { return };
        let configuration = cx.raft.configuration();
        let trusted =
            configuration.members.iter().filter(|(id, _)| self.dials_logged_addr(**id, cx));
        let mut wanted = BTreeMap::from_iter(trusted.map(|(id, member)| (id, &member.peer_addr)));

        // Gossip has newer addresses than the configuration, so its addresses take precedence.
        for member in cx.gossip.members() {
            let is_wanted = member.state.is_live() || configuration.contains(member.id);
            if member.cluster == Some(cluster) && is_wanted {
                wanted.insert(&member.id, &member.peer_addr);
            }
        }

        // Use the addresses that `MemberUpdate` has set, unless this server may run on a copied
        // data directory. Those addresses lead to the real members, which a copy must not reach.
        let may_be_copy = self.is_unconfirmed(configuration, cx.config, cx.peers);
        let member_entries = configuration.member_list.entries.iter();
        let updated = member_entries.filter(|member_entry| {
            member_entry.peer_urls != member_entry.advertised && !may_be_copy
        });
        let moved = Vec::from_iter(updated.filter_map(|member_entry| {
            Some((NodeId(member_entry.node), member_entry.overridden_addr()?))
        }));
        for (id, addr) in moved.iter().filter(|(id, _)| configuration.contains(*id)) {
            let state = cx.gossip.member(*id).map(|member| member.state);
            if dials_updated(addr, state, cx.peers.connected_addr(*id)) {
                wanted.entry(id).and_modify(|known| *known = addr);
            }
        }

        wanted.remove(&cx.id());
        cx.peers.set_links(&wanted, cx.output);
    }

    /// Sends this server's peer info to all connected peers, after it has changed.
    pub(crate) fn announce_peer_info<R>(self, cx: &mut MembershipContext<'_, R>) {
        for peer in Vec::from_iter(cx.peers.connected()) {
            self.send_peer_info(peer, cx);
        }
    }

    /// Sends this server's peer info to `peer`, once the links in both directions are up.
    pub(crate) fn send_peer_info<R>(self, peer: NodeId, cx: &mut MembershipContext<'_, R>) {
        // A server that has moved sends its peer info without waiting for the incoming link. Both
        // servers may run on copied data directories. Without the peer info, `peer` could take this
        // server for the original member, and dial the original's address.
        let is_due = self == DialPolicy::Unconfirmed || cx.peers.format_of(peer).is_some();
        if cx.peers.is_link_up(peer) && is_due {
            cx.output.send(peer, PeerMessage::PeerInfo(cx.peers.own_info.clone()));
        }
    }
}

/// Returns whether a configured seed leads to the address of another member in the Raft
/// configuration. Requests DNS lookups if needed.
///
/// Addresses set by `MemberUpdate` do not count, because servers that run on copied data
/// directories may have set them for each other.
fn has_member_as_seed<R>(cx: &mut MembershipContext<'_, R>) -> bool {
    let own = &cx.config.gossip.identity;
    let seeds = &cx.config.settings.start_join_addrs;
    let others = cx.raft.configuration().members.iter().filter(|(id, _)| **id != own.id);
    let logged = others.map(|(_, member)| &member.peer_addr);

    // Ignore a seed that is this server's own address, because it may have taken over the address
    // of another member.
    let address_book = &mut cx.peers.addresses;
    let is_member = |seed: &String| {
        !address_book.are_same_socket(seed, &own.peer_addr)
            && logged.clone().any(|addr| address_book.are_same_socket(seed, addr))
    };
    let has_member = seeds.iter().any(is_member);

    if !seeds.is_empty() {
        address_book.want(seeds.iter().chain(logged).chain([&own.peer_addr]).cloned(), cx.now_ms);
    }
    has_member
}

/// Returns whether a member is dialed at the address from `MemberUpdate`, rather than the one that
/// it advertises.
///
/// The update must not cut off a member that still responds at its old address. But a member that
/// has moved and still advertises its old address refutes every gossip suspicion, and so may never
/// count as dead. While no link is up, a suspicion is therefore enough to switch to `updated`.
fn dials_updated(updated: &str, state: Option<GossipState>, connected_addr: Option<&str>) -> bool {
    match connected_addr {
        Some(addr) => addr == updated || !state.is_some_and(GossipState::is_live),
        None => state != Some(GossipState::Alive),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_updated_address_is_dialed_once_the_old_one_fails_and_kept_while_it_works() {
        for (case, state, connected_addr, is_dialed) in [
            ("it has not moved yet", GossipState::Alive, Some("old"), false),
            ("it misses a probe", GossipState::Suspect, Some("old"), false),
            ("its link is reset", GossipState::Alive, None, false),
            ("its machine is gone", GossipState::Dead, Some("old"), true),
            ("it has moved with its old flags", GossipState::Suspect, None, true),
            ("and refutes the suspicion", GossipState::Alive, Some("new"), true),
        ] {
            assert_eq!(dials_updated("new", Some(state), connected_addr), is_dialed, "{case}");
        }
    }
}
