//! Collects what a server has observed about the members, from Raft, gossip and peer info, for decisions on membership changes.

use std::collections::{BTreeMap, BTreeSet};

use crate::gossip;
use crate::raft::PeerStatus;
use crate::replica::config::MembershipPolicy;
use crate::replica::peers::AddressBook;
use crate::types::{
    ClusterId, Configuration, Format, Index, Member, NodeId, Profile, Seat, Timing, addresses,
};

/// A member that lacks at most this many entries counts as caught up, however long its disk takes to write them.
const FEW_ENTRIES: u64 = 64;
/// A member counts as in contact if it has responded within this many election timeouts.
const CONTACT_TIMEOUTS: u64 = 3;
/// Only voters that have responded within this many heartbeat intervals count as healthy for a removal. The cluster needs their acknowledgements until the removal is committed.
const RECENT_HEARTBEATS: u64 = 5;
/// A dead voter may lose its vote once it has been silent for this long. An ordinary restart is faster, and so does not cost the vote.
pub(super) const VACANCY_MS: u64 = 10_000;
/// A learner that is to replace a member of the same name counts as healing until it has been silent for this long.
pub(super) const HEALING_SILENCE_MS: u64 = 30_000;

/// A request to remove a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaveRequest {
    /// Allows fewer than `min_voters` voters to remain.
    pub(crate) is_forced: bool,
    pub(crate) expires_ms: u64,
}

/// Whether the leader admits servers that it does not [expect](super::expectation). That depends on access control.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Gate {
    /// Unexpected servers may join.
    Open,
    /// Unexpected servers must wait, because an entry that the leader has not applied yet may enable access control.
    Undecided,
    /// Unexpected servers are rejected.
    Closed,
}

/// One server's view of the members. Only the leader has the followers' progress, so on any other server no peer counts as healthy.
#[derive(Debug)]
pub(crate) struct View<'a> {
    pub(crate) now_ms: u64,
    pub(crate) timing: Timing,
    /// The time at which the current leader was elected.
    pub(crate) led_since_ms: u64,
    pub(crate) addresses: &'a AddressBook,
    /// The seeds in this server's settings.
    pub(crate) seeds: &'a [String],
    /// This server.
    pub(crate) local: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) policy: MembershipPolicy,
    pub(crate) gate: Gate,
    /// The latest configuration.
    pub(crate) configuration: &'a Configuration,
    pub(crate) last_index: Index,
    /// The leader's commit index as of one election timeout ago.
    pub(crate) earlier_commit: Option<Index>,
    /// The followers' progress, without the leader itself.
    pub(crate) followers: &'a BTreeMap<NodeId, PeerStatus>,
    pub(crate) gossip: BTreeMap<NodeId, &'a gossip::Member>,
    /// Members with a request to be removed.
    pub(crate) leaving: &'a BTreeMap<NodeId, LeaveRequest>,
    /// The format of the leader's store.
    pub(crate) format: Format,
    /// The highest store format that the log may already contain an upgrade to.
    pub(crate) reachable_format: Format,
    /// The latest store format that each server supports, as reported when it connected to the leader.
    pub(crate) formats: BTreeMap<NodeId, Format>,
    /// The servers whose release is too old.
    pub(crate) outdated: BTreeSet<NodeId>,
    /// The peer info of this server, and of each server that has sent its own.
    pub(crate) profiles: BTreeMap<NodeId, &'a Profile>,
}

impl View<'_> {
    /// Returns the store format that a new member must support. This can be above the current format: the log may already contain an upgrade to any reachable format, unless some member is known not to support it.
    pub(super) fn required_format(&self) -> Format {
        let members = self.configuration.members.keys().filter(|id| !self.outdated.contains(id));
        let known = members.filter_map(|id| self.formats.get(id).copied());
        known.fold(self.reachable_format, Format::min).max(self.format)
    }

    /// Returns whether a majority of the voters keeps up with the leader, both before and after the removal of `id`.
    pub(super) fn survives_without(&self, id: NodeId) -> bool {
        let voters = self.configuration.voters.iter();
        self.is_healthy(voters.clone()) && self.is_healthy(voters.filter(|voter| **voter != id))
    }

    /// Returns whether a majority of the voters keeps up with the leader.
    pub(super) fn has_healthy_majority(&self) -> bool {
        self.is_healthy(self.configuration.voters.iter())
    }

    /// Returns whether a majority of `voters` has responded within the last few heartbeats, and has almost the whole log.
    fn is_healthy<'b>(&self, voters: impl Iterator<Item = &'b NodeId> + Clone) -> bool {
        let recent_ms = RECENT_HEARTBEATS * self.timing.heartbeat_ms();
        let is_healthy =
            |id: NodeId| id == self.local || self.caught_up(id) && self.silent_ms(id) < recent_ms;
        voters.clone().filter(|voter| is_healthy(**voter)).count() > voters.count() / 2
    }

    /// Returns whether gossip does not report `id` as live, and `id` has not responded to the leader for `limit_ms`. Both are required, so that blocked UDP alone does not make a member dead.
    fn is_dead_for(&self, id: NodeId, limit_ms: u64) -> bool {
        let is_gone = self.gossip.get(&id).is_none_or(|member| !member.state.is_live());
        is_gone && self.policy.dead_server_timeout_ms > 0 && self.silent_ms(id) >= limit_ms
    }

    /// Returns whether a member has been dead for `dead_server_timeout_ms`.
    pub(super) fn is_long_dead(&self, id: NodeId) -> bool {
        // A healing server is a learner that does not gossip until it learns that it was admitted. Give it extra time.
        let may_heal = !self.gossip.contains_key(&id) && self.configuration.learners.contains(&id);
        self.is_dead_for(
            id,
            self.policy.dead_server_timeout_ms.max(if may_heal { HEALING_SILENCE_MS } else { 0 }),
        )
    }

    /// Returns the voter that has been dead longest, among those that may lose their vote. If a live learner has a dead voter's name, that voter is skipped until its removal is due, so that its vote goes to that learner.
    pub(super) fn dead_voter(&self) -> Option<NodeId> {
        let has_heir = |id: NodeId| {
            let is_heir = |heir| self.name(heir) == self.name(id) && self.may_be_alive(heir);
            !self.is_long_dead(id) && self.aspirants().any(is_heir)
        };
        let limit_ms = VACANCY_MS.min(self.policy.dead_server_timeout_ms);
        let voters = self.configuration.voters.iter().copied();
        voters
            .filter(|id| self.is_dead_for(*id, limit_ms) && !has_heir(*id))
            .max_by_key(|id| self.silent_ms(*id))
    }

    /// Returns a voter that is failing but does not count as dead yet: it is shutting down, has been silent for an election timeout, or has not responded since `learner` started. The learner may have been started to replace that voter.
    pub(super) fn failing_voter(&self, learner: NodeId) -> Option<NodeId> {
        let started_ms = self.gossip.get(&learner).map_or(0, |server| server.since_ms);
        let recent_ms = self.now_ms.saturating_sub(self.timing.election_ms());
        let since_ms = started_ms.max(self.led_since_ms).max(recent_ms);
        let is_failing = |id: &NodeId| {
            let is_stopping = self.profiles.get(id).is_some_and(|profile| profile.is_draining);
            let is_silent =
                self.followers.get(id).is_some_and(|peer| peer.last_contact_ms <= since_ms);
            // Limit the wait, because gossip may keep reporting a voter as alive that the leader cannot reach. That voter would never count as dead.
            (is_stopping || is_silent) && self.silent_ms(*id) < 2 * VACANCY_MS
        };

        let failing = self.configuration.voters.iter().copied().find(is_failing);
        if self.policy.dead_server_timeout_ms > 0 { failing } else { None }
    }

    /// Returns the learners that are promoted automatically, without `MemberPromote`.
    pub(super) fn aspirants(&self) -> impl Iterator<Item = NodeId> {
        let learners = self.configuration.learners.iter().copied();
        learners.filter(|id| {
            !self.leaving.contains_key(id)
                && !self.configuration.roster.holds(*id)
                && !self.wants_no_vote(*id)
        })
    }

    /// Returns whether a server has the setting `non-voter`.
    pub(super) fn wants_no_vote(&self, id: NodeId) -> bool {
        self.profiles.get(&id).is_some_and(|profile| profile.is_non_voter)
    }

    /// Returns whether a member or a reservation has `addr`, or another address that resolves to the same socket.
    pub(super) fn lists(&self, addr: &str) -> bool {
        self.configuration.addrs().any(|listed| self.addresses.are_same(&listed, addr))
    }

    /// Returns the reserved member entry that matches an address of the server `id`, which advertises `addr`.
    pub(super) fn reservation_for(&self, id: NodeId, addr: &str) -> Option<&Seat> {
        let own = self.addrs_of(id, addr);
        let is_own =
            |reserved: String| own.iter().any(|addr| self.addresses.are_same(addr, &reserved));
        self.configuration.roster.reservations().find(|seat| seat.addrs().any(is_own))
    }

    /// Returns the addresses to resolve in order to find the reservation of the server `id`: its own, and those of all reservations. Returns none if there is no reservation, or if one matches literally.
    pub(super) fn unmatched_addrs(&self, id: NodeId, addr: &str) -> Vec<String> {
        let own = self.addrs_of(id, addr);
        let reserved =
            Vec::from_iter(self.configuration.roster.reservations().flat_map(Seat::addrs));
        if reserved.is_empty() || own.iter().any(|addr| reserved.contains(addr)) {
            return Vec::new();
        }
        [own, reserved].concat()
    }

    fn addrs_of(&self, id: NodeId, addr: &str) -> Vec<String> {
        let profile = self.profiles.get(&id).into_iter();
        profile.flat_map(|profile| addresses(&profile.peer_urls)).chain([addr.to_owned()]).collect()
    }

    pub(super) fn silent_ms(&self, id: NodeId) -> u64 {
        let last = self.followers.get(&id).map_or(self.now_ms, |follower| follower.last_contact_ms);
        self.now_ms.saturating_sub(last)
    }

    /// Returns a voter that does not keep up, if adding another voter now would make the quorum depend on that new voter.
    pub(super) fn indispensable_voter(&self) -> Option<NodeId> {
        let voters = &self.configuration.voters;
        let (keeping_up, behind): (Vec<NodeId>, Vec<_>) =
            voters.iter().partition(|voter| self.keeps_up(**voter));
        if keeping_up.len() > voters.len().div_ceil(2) { None } else { behind.first().copied() }
    }

    /// Returns the peer URLs that etcd's member list shows for `node`.
    pub(super) fn urls_of(&self, node: NodeId) -> Vec<String> {
        let seat = self.configuration.roster.seat_of(node);
        seat.map_or_else(|| self.profile_of(node).peer_urls, |seat| seat.peer_urls.clone())
    }

    pub(super) fn profile_of(&self, node: NodeId) -> Profile {
        self.profiles.get(&node).copied().cloned().unwrap_or_else(|| self.derived_profile(node))
    }

    pub(super) fn derived_profile(&self, node: NodeId) -> Profile {
        derived(&self.configuration.members[&node], self.profiles[&self.local])
    }

    /// Returns the members that have this name, other than `id`.
    pub(super) fn namesakes<'b>(
        &'b self,
        name: &'b str,
        id: NodeId,
    ) -> impl Iterator<Item = NodeId> + 'b {
        let members = self.configuration.members.iter();
        members.filter(move |(other, m)| **other != id && m.name == name).map(|(other, _)| *other)
    }

    pub(super) fn may_be_alive(&self, id: NodeId) -> bool {
        id == self.local
            || self.gossip.get(&id).is_some_and(|m| m.state == gossip::State::Alive)
            || self.followers.contains_key(&id) && self.silent_ms(id) < contact_ms(&self.timing)
    }

    pub(super) fn keeps_up(&self, id: NodeId) -> bool {
        id == self.local
            || self.followers.get(&id).is_some_and(|peer| follows(peer, &self.timing, self.now_ms))
    }

    /// Returns whether a member keeps up with the leader, and has stored almost the whole log. Under load, a distant member always lacks many recent entries, so it also counts if it has all that was committed an election timeout ago.
    pub(super) fn caught_up(&self, id: NodeId) -> bool {
        let is_near = |follower: &PeerStatus| {
            self.last_index.0.saturating_sub(follower.match_index.0) <= FEW_ENTRIES
                || self.earlier_commit.is_some_and(|commit| follower.match_index >= commit)
        };
        self.followers.get(&id).is_some_and(is_near) && self.keeps_up(id)
    }

    pub(super) fn name(&self, id: NodeId) -> &str {
        self.configuration.members.get(&id).map_or("a server", |member| member.name.as_str())
    }
}

/// Builds peer info for `member` with URLs that are derived from its addresses. The URLs use TLS if those of `like` do.
pub(crate) fn derived(member: &Member, like: &Profile) -> Profile {
    let url = |addr: &str, like: &[String]| {
        let is_tls =
            like.first().is_some_and(|url| url.starts_with("https") || url.starts_with("unixs"));
        let (scheme, rest) = addr.split_once("://").unwrap_or(("http", addr));
        vec![format!("{scheme}{}://{rest}", if is_tls { "s" } else { "" })]
    };
    Profile {
        peer_urls: url(&member.peer_addr, &like.peer_urls),
        client_urls: url(&member.rpc_addr, &like.client_urls),
        ..Profile::default()
    }
}

/// Converts a gossip entry into the member record of a Raft configuration.
pub(crate) fn to_member(member: &gossip::Member) -> Member {
    Member {
        name: member.name.clone(),
        peer_addr: member.peer_addr.clone(),
        rpc_addr: member.rpc_addr.clone(),
    }
}

/// Returns whether a follower has responded recently, and has stored entries from this leader. The second condition is needed because a new leader initially treats all followers as recently heard from, even dead ones.
pub(crate) fn follows(follower: &PeerStatus, timing: &Timing, now_ms: u64) -> bool {
    follower.match_index > Index(0) && now_ms < follower.last_contact_ms + contact_ms(timing)
}

pub(super) fn contact_ms(timing: &Timing) -> u64 {
    CONTACT_TIMEOUTS * timing.election_ms()
}
