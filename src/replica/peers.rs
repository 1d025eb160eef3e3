//! Keeps one record for each other server: its link, and what it has said about itself.
//!
//! A peer names its format once, when it connects. That may be before gossip knows the peer, and its
//! connection may outlast gossip's memory of it. So the record of a *stranger*, which has no link and
//! is unknown to gossip, is dropped only when there are too many.
//!
//! A release forms a cluster only with the one before it. A peer is *outdated* once it has named an older format or
//! generation. It then counts as disconnected, and only profiles pass, so it gets no entry and no vote. An upgraded
//! process keeps its id, and its first profile ends the refusal. A missing profile proves nothing.

mod address_book;
mod clocks;
mod reports;
mod udp;
mod usage;

use std::collections::BTreeMap;

use bytes::Bytes;

pub(crate) use address_book::AddressBook;
pub use clocks::MAX_SKEW_MS;

use super::action::Action;
use super::config::MAX_MEMBERS;
use super::message::{Condition, PeerMessage};
use super::output::Output;
use super::report::Report;
use crate::raft::Fitness;
use crate::types::{
    CertificateWarnings, Configuration, Format, LogRoom, NodeId, Profile, addresses,
};
use reports::Questions;
use udp::UdpWarning;
use usage::Usage;

/// The most strangers that keep their records.
const MAX_STRANGERS: usize = MAX_MEMBERS;
/// The time within which the profile of a displaced peer follows its link.
const INTRODUCTION_MS: u64 = 1_500;
/// The time after which an outdated peer without a link counts as stopped. A running one dials more often.
const OUTDATED_MS: u64 = 30_000;

/// The knowledge about one peer.
#[derive(Debug, Default)]
struct Peer {
    /// The address at which the driver keeps a link to it.
    addr: Option<String>,
    /// That link is up.
    is_link_up: bool,
    /// It has named a release that is too old.
    is_outdated: bool,
    /// The latest format that it knows.
    format: Option<Format>,
    /// The time at which it last made a link to this server.
    linked_ms: u64,
    /// That was [`INTRODUCTION_MS`] ago.
    is_introduced: bool,
    profile: Option<Profile>,
    /// Its last profile had `non-voter`. This outlasts its links.
    is_non_voter: bool,
    /// The room in its log, if that is not enough, and the time at which this report expires. A
    /// follower knows only that of the leader, by its refusals.
    room: Option<(LogRoom, u64)>,
    /// Its last report, and the time of arrival.
    report: Option<(Report, u64)>,
    condition: Option<Condition>,
    /// The time at which it is asked for a report, even if no client wants one.
    poll_at_ms: u64,
    /// The memory limit in its last report. A member that is down will have to load the history, too.
    max_memory_bytes: Option<usize>,
    /// The least times by which its clock is ahead of this server's, and behind it.
    clock: Option<(u64, u64)>,
    /// The log has reported its clock.
    is_skewed: bool,
    udp_warning: UdpWarning,
    /// Its last count of calls, and the time of arrival.
    usage: Option<(Bytes, u64)>,
}

impl Peer {
    fn is_connected(&self) -> bool {
        self.is_link_up && !self.is_outdated
    }
}

/// The records of all peers.
#[derive(Debug)]
pub(crate) struct Peers {
    local: NodeId,
    /// The profile that this server sends to them.
    pub(crate) own_profile: Profile,
    records: BTreeMap<NodeId, Peer>,
    /// A record may have a `room`. Otherwise the admission of a write looks up none.
    has_full_logs: bool,
    /// The Unix time at which this server's monotonic clock was 0.
    epoch_ms: Option<u64>,
    /// The warnings that this server reports. `None` without TLS.
    pub(crate) own_certificates: Option<CertificateWarnings>,
    questions: Questions,
    usage: Usage,
    pub(crate) addresses: AddressBook,
}

impl Peers {
    pub(crate) fn new(local: NodeId, own_profile: Profile) -> Peers {
        let (records, questions, usage) = Default::default();
        Peers {
            local,
            own_profile,
            records,
            has_full_logs: false,
            epoch_ms: None,
            own_certificates: None,
            questions,
            usage,
            addresses: AddressBook::default(),
        }
    }

    fn record(&mut self, id: NodeId) -> &mut Peer {
        self.records.entry(id).or_default()
    }

    fn ids(&self, is_wanted: fn(&Peer) -> bool) -> impl Iterator<Item = NodeId> {
        self.records.iter().filter(move |(_, peer)| is_wanted(peer)).map(|(id, _)| *id)
    }

    /// Makes the driver keep links to exactly these peers, at these addresses.
    pub(crate) fn set_links<R>(
        &mut self,
        wanted: &BTreeMap<&NodeId, &String>,
        output: &mut Output<R>,
    ) {
        for (id, peer) in &mut self.records {
            if peer.addr.take_if(|_| !wanted.contains_key(id)).is_some() {
                output.push(Action::RemovePeer { id: *id });
                peer.is_link_up = false;
                peer.profile = None;
            }
        }
        for (&&id, &addr) in wanted {
            let peer = self.record(id);
            if peer.addr.as_ref() != Some(addr) {
                peer.addr = Some(addr.clone());
                output.push(Action::SetPeer { id, addr: addr.clone() });
            }
        }
    }

    /// Drops the records of the strangers that connected first, if there are too many.
    pub(crate) fn forget_strangers(&mut self, is_in_gossip: impl Fn(NodeId) -> bool) {
        if self.records.len() <= MAX_STRANGERS {
            return;
        }
        let unlinked = self.ids(|peer| peer.addr.is_none());
        let mut strangers = Vec::from_iter(unlinked.filter(|id| !is_in_gossip(*id)));
        strangers.sort_by_key(|id| self.records[id].linked_ms);
        for id in strangers.iter().rev().skip(MAX_STRANGERS) {
            self.records.remove(id);
        }
    }

    /// Returns whether the driver keeps a link to a peer. It may be down.
    pub(crate) fn has_link(&self, id: NodeId) -> bool {
        self.records.get(&id).is_some_and(|peer| peer.addr.is_some())
    }

    /// Returns the peer that the driver dials at this address.
    pub(crate) fn linked_at(&self, addr: &str) -> Option<NodeId> {
        let (id, _) = self.records.iter().find(|(_, peer)| peer.addr.as_deref() == Some(addr))?;
        Some(*id)
    }

    /// Returns the peers to which the driver keeps a link.
    pub(crate) fn links(&self) -> impl Iterator<Item = NodeId> {
        self.ids(|peer| peer.addr.is_some())
    }

    /// Notes that the link to a peer is up, or down.
    pub(crate) fn set_link_up(&mut self, id: NodeId, is_up: bool) {
        self.record(id).is_link_up = is_up;
    }

    pub(crate) fn is_connected(&self, id: NodeId) -> bool {
        self.records.get(&id).is_some_and(Peer::is_connected)
    }

    /// Returns the address at which the link to a peer is up.
    pub(crate) fn connected_addr(&self, id: NodeId) -> Option<&str> {
        self.records.get(&id).filter(|peer| peer.is_connected())?.addr.as_deref()
    }

    /// Returns the peers whose link is up.
    pub(crate) fn connected(&self) -> impl Iterator<Item = NodeId> {
        self.ids(Peer::is_connected)
    }

    /// Notes that a peer has made a link to this server. It may be a new process, with other settings.
    pub(crate) fn linked(&mut self, id: NodeId, latest: Format, now_ms: u64) {
        let peer = self.record(id);
        peer.format = Some(latest);
        peer.linked_ms = now_ms;
        peer.profile = None;
        peer.poll_at_ms = now_ms;
        peer.clock = None;
        peer.is_introduced = false;
    }

    pub(crate) fn end_introductions(&mut self, now_ms: u64) {
        for peer in self.records.values_mut().filter(|peer| peer.format.is_some()) {
            peer.is_introduced = now_ms >= peer.linked_ms + INTRODUCTION_MS;
        }
    }

    /// Returns whether a peer has made a link, and has not named another address than that in the log.
    pub(crate) fn has_dialed_from_home(&self, id: NodeId, configuration: &Configuration) -> bool {
        let is_home = |Profile { peer_urls, .. }: &Profile| {
            configuration.roster.seat_of(id).is_some_and(|seat| seat.advertised == *peer_urls)
                || addresses(peer_urls).any(|addr| !configuration.has_elsewhere(id, &addr))
        };
        let peer = self.records.get(&id).filter(|peer| peer.is_introduced);
        peer.is_some_and(|peer| peer.profile.as_ref().is_none_or(is_home))
    }

    /// Returns whether another member has made a link to this process.
    pub(crate) fn is_dialed(&self, configuration: &Configuration) -> bool {
        self.other_members(configuration).any(|id| self.format_of(id).is_some())
    }

    /// Returns the latest format that a peer has said that it knows.
    pub(crate) fn format_of(&self, id: NodeId) -> Option<Format> {
        self.records.get(&id)?.format
    }

    /// Returns the same for all peers that have said it.
    pub(crate) fn formats(&self) -> impl Iterator<Item = (NodeId, Format)> {
        self.records.iter().filter_map(|(id, peer)| Some((*id, peer.format?)))
    }

    /// Notes that a peer runs a release that is too old. Returns false if that was known.
    pub(crate) fn mark_outdated(&mut self, id: NodeId) -> bool {
        !std::mem::replace(&mut self.record(id).is_outdated, true)
    }

    pub(crate) fn is_outdated(&self, id: NodeId) -> bool {
        self.records.get(&id).is_some_and(|peer| peer.is_outdated)
    }

    pub(crate) fn outdated(&self) -> impl Iterator<Item = NodeId> {
        self.ids(|peer| peer.is_outdated)
    }

    /// Stops naming the outdated peers that have stopped. If one returns, it names its release again.
    pub(crate) fn forget_outdated(&mut self, now_ms: u64) {
        for peer in self.records.values_mut() {
            peer.is_outdated &= peer.is_link_up || now_ms < peer.linked_ms + OUTDATED_MS;
        }
    }

    /// Returns false for a message that its receiver must not get.
    pub(crate) fn allows(&self, action: &Action) -> bool {
        let Action::Send { to, message } = action else { return true };
        matches!(message, PeerMessage::Profile(_)) || !self.is_outdated(*to)
    }

    /// Returns whether the link to a peer is up, even if the peer is outdated.
    pub(crate) fn is_link_up(&self, id: NodeId) -> bool {
        self.records.get(&id).is_some_and(|peer| peer.is_link_up)
    }

    /// Returns the members of a configuration, without this server.
    pub(crate) fn other_members(
        &self,
        configuration: &Configuration,
    ) -> impl Iterator<Item = NodeId> {
        configuration.members.keys().copied().filter(|id| *id != self.local)
    }

    pub(crate) fn profile_received(&mut self, from: NodeId, profile: Profile) {
        let peer = self.record(from);
        peer.is_outdated = false;
        peer.is_non_voter = profile.is_non_voter;
        peer.profile = Some(profile);
    }

    /// Returns the profile that a peer has sent over its present link.
    pub(crate) fn profile_of(&self, id: NodeId) -> Option<&Profile> {
        self.records.get(&id)?.profile.as_ref()
    }

    /// Returns the same, or this server's own profile.
    pub(crate) fn profile_or_own(&self, id: NodeId) -> Option<&Profile> {
        if id == self.local { Some(&self.own_profile) } else { self.profile_of(id) }
    }

    /// Returns whether a server has no vote, and is known to want none.
    pub(crate) fn is_non_voter(&self, id: NodeId, configuration: &Configuration) -> bool {
        let has_setting = if id == self.local {
            self.own_profile.is_non_voter
        } else {
            self.records.get(&id).is_some_and(|peer| peer.is_non_voter)
        };
        has_setting && !configuration.is_voter(id)
    }

    /// Returns the time at which a peer has last made a link to this server.
    pub(crate) fn linked_ms(&self, id: NodeId) -> u64 {
        self.records.get(&id).map_or(0, |peer| peer.linked_ms)
    }

    /// Returns the profiles of all peers that have sent one.
    pub(crate) fn profiles(&self) -> impl Iterator<Item = (NodeId, &Profile)> {
        self.records.iter().filter_map(|(id, peer)| Some((*id, peer.profile.as_ref()?)))
    }

    /// Returns whether a connected peer has said that new values must wait.
    pub(crate) fn holds_values(&self, id: NodeId) -> bool {
        self.profile_of(id).is_some_and(|profile| profile.holds_values) && self.is_connected(id)
    }

    /// Records that the log of a peer has less than enough room, until `until_ms`.
    pub(crate) fn set_room(&mut self, id: NodeId, room: LogRoom, until_ms: u64) {
        if let Some(peer) = self.records.get_mut(&id).filter(|peer| peer.addr.is_some()) {
            peer.room = Some((room, until_ms));
            self.has_full_logs = true;
        }
    }

    /// Returns the room in the log of a peer.
    pub(crate) fn room_of(&self, id: NodeId) -> LogRoom {
        let told = if self.has_full_logs { self.records.get(&id) } else { None };
        told.and_then(|peer| peer.room).map_or(LogRoom::Enough, |(room, _)| room)
    }

    /// Returns the ability of a peer to lead, by its reports.
    pub(crate) fn fitness_of(&self, id: NodeId) -> Fitness {
        if self.profile_of(id).is_some_and(|profile| profile.is_draining) {
            Fitness::Stopping
        } else if self.room_of(id) < LogRoom::Enough || !self.is_connected(id) {
            Fitness::Poor
        } else if self.condition_of(id).is_some_and(|condition| condition.slow_disk_ms > 0) {
            Fitness::Slow
        } else {
            Fitness::Fit
        }
    }

    /// Drops the reports of full disks that were not repeated.
    pub(crate) fn expire_rooms(&mut self, now_ms: u64) {
        self.has_full_logs = false;
        for peer in self.records.values_mut() {
            peer.room.take_if(|(_, until_ms)| now_ms >= *until_ms);
            self.has_full_logs |= peer.room.is_some();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_links(peers: &mut Peers, ids: &[NodeId]) {
        let addr = "peer:8401".to_owned();
        peers.set_links(&ids.iter().map(|id| (id, &addr)).collect(), &mut Output::<()>::new(false));
    }

    #[test]
    fn a_format_that_precedes_gossip_is_kept_across_links() {
        let mut peers = Peers::new(NodeId(1), Profile::default());
        let id = NodeId(2);
        peers.linked(id, Format::LATEST, 0);
        for links in [&[][..], &[id], &[]] {
            set_links(&mut peers, links);
            peers.forget_strangers(|_| false);
            assert_eq!(peers.format_of(id), Some(Format::LATEST));
        }
    }

    #[test]
    fn an_outdated_peer_gets_only_profiles_until_it_sends_a_new_one() {
        let mut peers = Peers::new(NodeId(1), Profile::default());
        let id = NodeId(2);
        let allowed = |peers: &Peers| {
            [PeerMessage::Profile(Profile::default()), PeerMessage::AskReport]
                .map(|message| peers.allows(&Action::Send { to: id, message }))
        };
        peers.set_link_up(id, true);
        assert_eq!(allowed(&peers), [true, true], "a missing profile proves nothing");

        assert!(peers.mark_outdated(id));
        peers.linked(id, Format::LATEST, 0);
        peers.forget_outdated(OUTDATED_MS);
        assert_eq!((allowed(&peers), peers.is_connected(id)), ([true, false], false));

        peers.profile_received(id, Profile::default());
        assert_eq!((allowed(&peers), peers.is_connected(id)), ([true, true], true));
    }

    #[test]
    fn only_the_latest_strangers_keep_their_records() {
        let mut peers = Peers::new(NodeId(1), Profile::default());
        let member = NodeId(2);
        let gossiping = NodeId(3);
        [member, gossiping].into_iter().for_each(|id| peers.linked(id, Format::LATEST, 0));
        set_links(&mut peers, &[member]);
        // Later strangers have lower ids.
        let strangers = Vec::from_iter((10..1_000).rev().map(NodeId));
        for (now_ms, id) in (1..).zip(&strangers) {
            peers.linked(*id, Format::LATEST, now_ms);
            peers.forget_strangers(|id| id == gossiping);
        }
        let latest = strangers.iter().rev().take(MAX_STRANGERS);
        assert!(peers.records.keys().eq([&member, &gossiping].into_iter().chain(latest)));
    }
}
