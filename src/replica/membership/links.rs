//! Chooses the servers that a member dials, and introduces it to them.
//!
//! A displaced server has started at an address that its log does not list for it. It may be a copy, which must not
//! reach the members of its original. So it dials only the servers that gossip knows, and those that have dialed it.
//! Until its move is confirmed, it also names no other members to its clients, which would go on to call them.
//! The leader records new addresses only once every member has answered, since those that have met might all be copies.
//!
//! A cluster's only member needs no seeds to move, and neither does one whose host name gets a new IP address. With
//! `confirm-moves: false` no member needs them, and a copy can take the place of its original.
//!
//! If one of its seeds is another logged member, the server would reach the members anyway. So while that seed is down,
//! the logged members serve as further seeds. It tries its own former address first: a running original ends its copy there.
//!
//! A copy may also keep the address of its original, if it listens on all addresses. A member behind NAT looks the
//! same, and so does one whose name does not tell its address. Such a server counts as displaced only if it has no
//! seeds. The members then find it by dialing it. If all of them wait so, each gets the questions that the others
//! send to its address (`departure`). A copy gets none, since that address leads to its original.

use std::collections::BTreeMap;

use super::scope::Scope;
use crate::gossip::State;
use crate::raft::Raft;
use crate::replica::config::{Config, Presence, Standing};
use crate::replica::message::PeerMessage;
use crate::replica::peers::Peers;
use crate::types::{Configuration, NodeId, StateRequest};

/// The rule by which this server dials others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Links {
    /// It dials all members.
    InPlace,
    /// It may be a copy.
    Displaced,
}

impl Links {
    pub(super) fn new(config: &Config, raft: &Raft) -> Links {
        // A sole member has no peer of an original to keep away from. Servers that join it later are its own.
        let has_others = raft.configuration().members.keys().any(|id| *id != config.raft.id);
        if config.start.standing.may_be_copy() && has_others {
            Links::Displaced
        } else {
            Links::InPlace
        }
    }

    /// Notes the request of another server. A displaced member sends it to the address that the log has for this one.
    pub(super) fn asked<R>(&mut self, request: &StateRequest, cx: &Scope<'_, R>) {
        let is_to_logged_addr = request.former_addr.is_some()
            && request.from.cluster() == cx.cluster
            && request.from.id != cx.id();
        if is_to_logged_addr && cx.config.start.standing == Standing::Unproven {
            *self = Links::InPlace;
        }
    }

    /// Returns whether this server may still be a copy that is apart from the real members.
    ///
    /// That ends once the log has its address, and the address is known to lead here: a leader logs no address while
    /// it may be a copy itself (`policy`). It also ends at a link to a member that has not moved.
    pub(crate) fn is_unconfirmed(
        self,
        configuration: &Configuration,
        config: &Config,
        peers: &Peers,
    ) -> bool {
        let own = &config.gossip.identity;
        let members = &configuration.members;
        let is_displaced = self == Links::Displaced && members.len() > 1;
        let Some(logged) = members.get(&own.id).filter(|_| is_displaced) else { return false };

        let leads_here = config.start.presence == Presence::Local || peers.is_dialed(configuration);
        let is_logged = logged.peer_addr == own.peer_addr && leads_here;
        let reaches_original = members
            .iter()
            .any(|(id, member)| peers.connected_addr(*id) == Some(member.peer_addr.as_str()));
        !is_logged && !reaches_original
    }

    /// Returns whether this server contacts a member at its address in the log.
    fn trusts_log<R>(self, id: NodeId, cx: &Scope<'_, R>) -> bool {
        let is_caller = || {
            cx.peers.has_dialed_from_home(id, cx.raft.configuration())
                && cx.gossip.member(id).is_none()
        };
        id != cx.id() && (self == Links::InPlace || is_caller())
    }

    /// Returns the addresses in the log with which this server gossips, beside its seeds.
    pub(super) fn logged_seeds<R>(self, cx: &mut Scope<'_, R>) -> Vec<String> {
        let seeks_members = self == Links::Displaced
            && cx.config.start.standing == Standing::Moved
            && cx.leadership.leader.is_none()
            && has_member_as_seed(cx);

        // The delay until a majority counts as missing lets the original answer, before any peer hears of its copy.
        let is_seed = |id: NodeId| {
            self.trusts_log(id, cx) || seeks_members && (id == cx.id() || cx.lacks_majority)
        };
        let seeds = cx.raft.configuration().members.iter().filter(|(id, _)| is_seed(**id));
        seeds.map(|(_, member)| member.peer_addr.clone()).collect()
    }

    /// Keeps links to all members of the configuration, and to all living servers of the cluster in
    /// gossip: a new server must answer a leader that is not in its log yet.
    pub(crate) fn refresh<R>(self, cx: &mut Scope<'_, R>) {
        let Some(cluster) = cx.cluster else { return };
        let configuration = cx.raft.configuration();
        let trusted = configuration.members.iter().filter(|(id, _)| self.trusts_log(**id, cx));
        let mut wanted = BTreeMap::from_iter(trusted.map(|(id, member)| (id, &member.peer_addr)));

        // Gossip has newer addresses than the log.
        for member in cx.gossip.members() {
            let is_wanted = member.state.is_live() || configuration.contains(member.id);
            if member.cluster == Some(cluster) && is_wanted {
                wanted.insert(&member.id, &member.peer_addr);
            }
        }

        // In the log of a copy, the address from `MemberUpdate` leads to a real member too.
        let may_be_copy = self.is_unconfirmed(configuration, cx.config, cx.peers);
        let seats = configuration.roster.seats.iter();
        let updated = seats.filter(|seat| seat.peer_urls != seat.advertised && !may_be_copy);
        let moved =
            Vec::from_iter(updated.filter_map(|seat| Some((NodeId(seat.node), seat.moved_to()?))));
        for (id, addr) in moved.iter().filter(|(id, _)| configuration.contains(*id)) {
            let state = cx.gossip.member(*id).map(|member| member.state);
            if dials_updated(addr, state, cx.peers.connected_addr(*id)) {
                wanted.entry(id).and_modify(|known| *known = addr);
            }
        }

        wanted.remove(&cx.id());
        cx.peers.set_links(&wanted, cx.output);
    }

    /// Sends this server's changed profile to all connected peers.
    pub(crate) fn announce_profile<R>(self, cx: &mut Scope<'_, R>) {
        for peer in Vec::from_iter(cx.peers.connected()) {
            self.introduce(peer, cx);
        }
    }

    /// Sends this server's profile to a peer, once both links are up.
    pub(crate) fn introduce<R>(self, peer: NodeId, cx: &mut Scope<'_, R>) {
        // Another copy must not take this one for its original, and dial that.
        let is_due = self == Links::Displaced || cx.peers.format_of(peer).is_some();
        if cx.peers.is_link_up(peer) && is_due {
            cx.output.send(peer, PeerMessage::Profile(cx.peers.own_profile.clone()));
        }
    }
}

/// Returns whether a seed in the settings leads to the logged address of another member. Looks names up if needed.
///
/// The addresses from `MemberUpdate` do not count, because copies may have given them to each other.
fn has_member_as_seed<R>(cx: &mut Scope<'_, R>) -> bool {
    let own = &cx.config.gossip.identity;
    let seeds = &cx.config.settings.start_join_addrs;
    let others = cx.raft.configuration().members.iter().filter(|(id, _)| **id != own.id);
    let logged = others.map(|(_, member)| &member.peer_addr);

    // This server may have taken the address of another member.
    let book = &mut cx.peers.addresses;
    let is_member = |seed: &String| {
        !book.are_same(seed, &own.peer_addr) && logged.clone().any(|addr| book.are_same(seed, addr))
    };
    let has_member = seeds.iter().any(is_member);

    if !seeds.is_empty() {
        book.want(seeds.iter().chain(logged).chain([&own.peer_addr]).cloned(), cx.now_ms);
    }
    has_member
}

/// Returns whether a member is dialed at the address from `MemberUpdate`, rather than the one that it advertises.
///
/// The update must not cut off a member that still answers at its old address. But one that has moved with its
/// old flags refutes each suspicion, so it may never count as dead.
fn dials_updated(updated: &str, state: Option<State>, connected_addr: Option<&str>) -> bool {
    match connected_addr {
        Some(addr) => addr == updated || !state.is_some_and(State::is_live),
        None => state != Some(State::Alive),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_updated_address_is_dialed_once_the_old_one_fails_and_kept_while_it_works() {
        for (case, state, connected_addr, is_dialed) in [
            ("it has not moved yet", State::Alive, Some("old"), false),
            ("it misses a probe", State::Suspect, Some("old"), false),
            ("its link is reset", State::Alive, None, false),
            ("its machine is gone", State::Dead, Some("old"), true),
            ("it has moved with its old flags", State::Suspect, None, true),
            ("and refutes the suspicion", State::Alive, Some("new"), true),
        ] {
            assert_eq!(dials_updated("new", Some(state), connected_addr), is_dialed, "{case}");
        }
    }
}
