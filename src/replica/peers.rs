//! Keeps one record for each other server: its link, and what it has said about itself.
//!
//! A peer names its format once, when it connects. That may be before gossip knows the peer, and its
//! connection may outlast gossip's memory of it. So the record of a *stranger*, which has no link and
//! is unknown to gossip, is dropped only when there are too many.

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
use super::config::{Config, MAX_MEMBERS};
use super::message::Condition;
use super::output::Output;
use super::report::Report;
use crate::raft::Fitness;
use crate::types::{
    Capability, CertificateWarnings, Configuration, Format, LogRoom, NodeId, Profile, addresses,
};
use reports::Questions;
use udp::UdpWarning;
use usage::Usage;

/// The most strangers that keep their records.
const MAX_STRANGERS: usize = MAX_MEMBERS;
/// The time within which the profile of a displaced peer follows its link.
const INTRODUCTION_MS: u64 = 1_500;

/// The knowledge about one peer.
#[derive(Debug, Default)]
struct Peer {
    /// The address at which the driver keeps a link to it.
    addr: Option<String>,
    /// That link is up.
    is_connected: bool,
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

/// The records of all peers.
#[derive(Debug)]
pub(crate) struct Peers {
    local: NodeId,
    /// The latest format that this server knows.
    latest_format: Format,
    /// The generation of this server.
    generation: u32,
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
    pub(crate) fn new(local: NodeId, latest_format: Format, generation: u32) -> Peers {
        let (records, questions, usage) = Default::default();
        Peers {
            local,
            latest_format,
            generation,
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
                (peer.is_connected, peer.profile) = (false, None);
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
    pub(crate) fn set_connected(&mut self, id: NodeId, is_connected: bool) {
        self.record(id).is_connected = is_connected;
    }

    pub(crate) fn is_connected(&self, id: NodeId) -> bool {
        self.records.get(&id).is_some_and(|peer| peer.is_connected)
    }

    /// Returns the address at which the link to a peer is up.
    pub(crate) fn connected_addr(&self, id: NodeId) -> Option<&str> {
        self.records.get(&id).filter(|peer| peer.is_connected)?.addr.as_deref()
    }

    /// Returns the peers whose link is up.
    pub(crate) fn connected(&self) -> impl Iterator<Item = NodeId> {
        self.ids(|peer| peer.is_connected)
    }

    /// Notes that a peer has made a link to this server. It may be a new process, with other settings.
    pub(crate) fn linked(&mut self, id: NodeId, latest: Format, now_ms: u64) {
        let peer = self.record(id);
        (peer.format, peer.linked_ms, peer.profile) = (Some(latest), now_ms, None);
        (peer.poll_at_ms, peer.clock, peer.is_introduced) = (now_ms, None, false);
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

    /// Returns whether a peer has named a release with a capability, and this server has it too.
    ///
    /// This is also false for a new peer whose link or profile has not arrived yet.
    pub(crate) fn knows(&self, id: NodeId, capability: Capability) -> bool {
        let format = self.format_of(id).unwrap_or(Format::FIRST);
        let generation = self.profile_of(id).map_or(0, |profile| profile.generation);

        capability.is_in(format.min(self.latest_format), generation.min(self.generation))
    }

    /// Returns whether [`knows`](Peers::knows) is final for a peer: its profile has arrived, or its release sends none.
    pub(crate) fn has_named_release(&self, id: NodeId) -> bool {
        let sends_no_profile =
            self.format_of(id).is_some() && !self.knows(id, Capability::Profiles);
        sends_no_profile || self.profile_of(id).is_some()
    }

    /// Returns the latest format that all members know. Those that have not said count as `silent`.
    pub(crate) fn common_format(&self, configuration: &Configuration, silent: Format) -> Format {
        let known =
            self.other_members(configuration).map(|id| self.format_of(id).unwrap_or(silent));
        known.fold(self.latest_format, Format::min)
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
        peer.is_non_voter = profile.is_non_voter;
        peer.profile = Some(profile);
    }

    /// Returns the profile that a peer has sent over its present link.
    pub(crate) fn profile_of(&self, id: NodeId) -> Option<&Profile> {
        self.records.get(&id)?.profile.as_ref()
    }

    /// Returns the same, or this server's own profile.
    pub(crate) fn profile_or_own<'a>(
        &'a self,
        id: NodeId,
        config: &'a Config,
    ) -> Option<&'a Profile> {
        if id == self.local { Some(&config.profile) } else { self.profile_of(id) }
    }

    /// Returns whether a server has no vote, and is known to want none.
    pub(crate) fn is_non_voter(
        &self,
        id: NodeId,
        configuration: &Configuration,
        config: &Config,
    ) -> bool {
        let has_setting = if id == self.local {
            config.profile.is_non_voter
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

    /// Returns whether a peer is connected, and runs release 0.6.0 or an earlier one.
    ///
    /// A peer that is down does not count, because only some members would remember its release.
    pub(crate) fn is_of_generation_0(&self, id: NodeId) -> bool {
        let sends_no_profile = self.format_of(id).is_some_and(|format| format < Format::SEATED);
        let has_said_so = self.profile_of(id).is_some_and(|profile| profile.generation == 0);
        self.is_connected(id) && (sends_no_profile || has_said_so)
    }

    /// Returns whether a connected peer has said that new values must wait.
    pub(crate) fn holds_values(&self, id: NodeId) -> bool {
        self.profile_of(id).is_some_and(|profile| profile.holds_values) && self.is_connected(id)
    }

    /// Records that the log of a peer has less than enough room, until `until_ms`.
    pub(crate) fn set_room(&mut self, id: NodeId, room: LogRoom, until_ms: u64) {
        if let Some(peer) = self.records.get_mut(&id).filter(|peer| peer.addr.is_some()) {
            (peer.room, self.has_full_logs) = (Some((room, until_ms)), true);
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
        let (mut peers, id) =
            (Peers::new(NodeId(1), Format::LATEST, Profile::GENERATION), NodeId(2));
        peers.linked(id, Format::SEATED, 0);
        for links in [&[][..], &[id], &[]] {
            set_links(&mut peers, links);
            peers.forget_strangers(|_| false);
            assert_eq!(peers.format_of(id), Some(Format::SEATED));
        }
    }

    #[test]
    fn only_a_connected_peer_counts_as_an_earlier_release() {
        let (mut peers, id) =
            (Peers::new(NodeId(1), Format::LATEST, Profile::GENERATION), NodeId(2));
        peers.set_connected(id, true);
        peers.linked(id, Format::METERED, 0);
        assert!(peers.is_of_generation_0(id), "it is too old to send a profile");

        peers.linked(id, Format::LATEST, 0);
        peers.profile_received(id, Profile::default());
        assert!(peers.is_of_generation_0(id));

        peers.set_connected(id, false);
        assert!(!peers.is_of_generation_0(id), "a restarted member would not know it");

        peers.set_connected(id, true);
        peers.linked(id, Format::LATEST, 0);
        peers.profile_received(
            id,
            Profile { generation: Profile::GENERATION, ..Profile::default() },
        );
        assert!(!peers.is_of_generation_0(id));
    }

    #[test]
    fn a_capability_of_a_generation_is_known_from_the_profile_until_the_next_link() {
        let (mut peers, id) =
            (Peers::new(NodeId(1), Format::LATEST, Profile::GENERATION), NodeId(2));
        let known = |peers: &Peers| {
            [Capability::Usage, Capability::Rejoining].map(|it| peers.knows(id, it))
        };
        assert_eq!(known(&peers), [false, false]);

        peers.linked(id, Format::LATEST, 0);
        assert_eq!(known(&peers), [true, false]);

        peers.profile_received(id, Profile { generation: 2, ..Profile::default() });
        assert_eq!(known(&peers), [true, true]);

        // The peer has gone back to an earlier release.
        peers.linked(id, Format::SEATED, 0);
        assert_eq!(known(&peers), [false, false]);
    }

    #[test]
    fn only_the_latest_strangers_keep_their_records() {
        let mut peers = Peers::new(NodeId(1), Format::LATEST, Profile::GENERATION);
        let (member, gossiping) = (NodeId(2), NodeId(3));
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
