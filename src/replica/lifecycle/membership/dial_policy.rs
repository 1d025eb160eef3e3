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
        // A server that may run on a copy of a member's data directory must not dial that member's
        // peers. If the configuration has no other member, there are no such peers, so dialing is
        // not restricted. Servers that join later belong to this server's own cluster.
        let has_others = raft.configuration().members.keys().any(|id| *id != config.raft.id);
        if config.start.copy_status.may_be_copy() && has_others {
            DialPolicy::Unconfirmed
        } else {
            DialPolicy::AllMembers
        }
    }

    /// Allows this server to dial all members if `request` proves that it is the real member, and
    /// does not run on a copy of that member's data directory.
    ///
    /// The proof is a query in which another member asks whether it was removed. Such queries are
    /// sent only to the addresses in the Raft configuration, so a copy on another machine would not
    /// receive one.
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

    /// Returns whether this server may still be a duplicate of a member: a server that runs on a
    /// copy of that member's data directory. Such a server must stay away from the original
    /// cluster.
    ///
    /// Returns false once the Raft configuration has this server's address, and that address is
    /// known to lead to this machine. That is proof enough, because a leader that may itself be a
    /// duplicate records no new addresses. Also returns false once this server is connected to a
    /// member at the address that the configuration has for that member.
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
    /// configuration has for it. A server that may run on a copied data directory does so only if
    /// that member has dialed it first, and gossip has no address for the member.
    fn dials_logged_addr<R>(self, id: NodeId, cx: &MembershipContext<'_, R>) -> bool {
        let is_caller = || {
            cx.peers.has_dialed_from_logged_address(id, cx.raft.configuration())
                && cx.gossip.member(id).is_none()
        };
        id != cx.id() && (self == DialPolicy::AllMembers || is_caller())
    }

    /// Returns the member addresses from the Raft configuration at which this server looks for its
    /// cluster by gossip, in addition to the seeds in its settings. A server that may run on a
    /// copied data directory leaves most of them out, so that it does not disturb the original
    /// cluster.
    pub(super) fn logged_seeds<R>(self, cx: &mut MembershipContext<'_, R>) -> Vec<String> {
        let seeks_members = self == DialPolicy::Unconfirmed
            && cx.config.start.copy_status == CopyStatus::Moved
            && cx.leadership.leader.is_none()
            && has_member_as_seed(cx);

        // A server at a new address may run on a copy of a member's data directory. It tries that
        // member's recorded address at once, and the other members only after it has lacked a
        // majority for a while. If the original member is still running, this server thus finds it
        // and stops before any peer sees two servers with one id.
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

        // A member that has moved announces its new address by gossip before the leader records it
        // in the Raft configuration. So an address from gossip takes precedence.
        for member in cx.gossip.members() {
            let is_wanted = member.state.is_live() || configuration.contains(member.id);
            if member.cluster == Some(cluster) && is_wanted {
                wanted.insert(&member.id, &member.peer_addr);
            }
        }

        // Dial members at the addresses that etcd's `MemberUpdate` call has set for them. Skip that
        // if this server may run on a copy of a member's data directory: those addresses lead to
        // the original cluster, which would then see two servers with one id.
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
        // Normally, wait until `peer` has dialed this server too. A server at a new address sends
        // its URLs and settings at once, because both servers may run on copies of another
        // cluster's data directories. Without that message, `peer` could take this server for the
        // member whose directory was copied, and dial that member's address.
        let is_due = self == DialPolicy::Unconfirmed || cx.peers.format_of(peer).is_some();
        if cx.peers.is_link_up(peer) && is_due {
            cx.output.send(peer, PeerMessage::PeerInfo(cx.peers.own_info.clone()));
        }
    }
}

/// Returns whether one of this server's configured seeds is the address of another member in the
/// Raft configuration. This server would then reach the members anyway, so it may use their
/// addresses as further seeds. Requests DNS lookups if needed.
///
/// Addresses set by `MemberUpdate` do not count, because servers that run on copied data
/// directories may have set them for each other.
fn has_member_as_seed<R>(cx: &mut MembershipContext<'_, R>) -> bool {
    let own = &cx.config.gossip.identity;
    let seeds = &cx.config.settings.start_join_addrs;
    let others = cx.raft.configuration().members.iter().filter(|(id, _)| **id != own.id);
    let logged = others.map(|(_, member)| &member.peer_addr);

    // Ignore a seed that is this server's own address. This server may have moved to an address
    // that the configuration still lists for another member, and such a seed does not lead to that
    // member.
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

/// Returns whether to dial a member at `updated`, the address that `MemberUpdate` has set for it,
/// rather than at the address that it advertises. `state` is its gossip state, and `connected_addr`
/// the address of the current link.
///
/// A link to the old address is kept while gossip reports the member as live, so that the update
/// does not cut it off. Without a link, it is enough that gossip suspects the member. A member that
/// has moved but still advertises its old address refutes every suspicion, so gossip may never
/// declare it dead.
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
