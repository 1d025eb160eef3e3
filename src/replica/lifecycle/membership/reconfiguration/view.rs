//! Collects what a server has observed about the members, from Raft, gossip and peer info, for
//! decisions on membership changes.
//!
//! | a member | if it |
//! |---|---|
//! | *keeps up* | has stored entries from this leader, and has responded within three election timeouts |
//! | has *caught up* | keeps up, and has almost the whole log |
//! | is *silent* for some time | has not responded to the leader for that time |
//! | is *dead* | is silent, and gossip does not report it as live |
//!
//! A server's *peer info* is the message with its URLs and settings. A *reservation* is a member
//! entry for a server that has not joined yet. A server with corrupt data *heals* by rejoining as a
//! learner under a new id.

use std::collections::{BTreeMap, BTreeSet};

use crate::gossip;
use crate::raft::PeerStatus;
use crate::replica::config::MembershipPolicy;
use crate::replica::peers::AddressBook;
use crate::types::{
    AdaptiveTiming, ClusterId, ClusterMember, Configuration, Index, MemberEntry, NodeId, PeerInfo,
    StoreFormat, addresses,
};

/// A member that lacks at most this many entries counts as caught up, however long its disk takes
/// to write them.
const MAX_LAG_ENTRIES: u64 = 64;
/// A member counts as in contact if it has responded within this many election timeouts.
const CONTACT_TIMEOUTS: u64 = 3;
/// Only voters that have responded within this many heartbeat intervals count as healthy for a
/// removal. The cluster needs their acknowledgements until the removal is committed.
const RECENT_HEARTBEATS: u64 = 5;
/// A dead voter may lose its vote once it has been silent for this long. An ordinary restart is
/// faster, and so does not cost the vote.
pub(super) const DEMOTION_DELAY_MS: u64 = 10_000;
/// A learner that is to replace a member of the same name is assumed to be still recovering from
/// corrupt data, until it has been silent for this long.
pub(super) const HEALING_SILENCE_MS: u64 = 30_000;

/// A request to remove a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaveRequest {
    /// Allows fewer than `min_voters` voters to remain.
    pub(crate) is_forced: bool,
    pub(crate) expires_ms: u64,
}

/// Whether the leader admits servers that it does not [expect](super::expected_servers). That
/// depends on access control.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JoinGate {
    /// Unexpected servers may join.
    Open,
    /// Unexpected servers must wait, because an entry that the leader has not applied yet may
    /// enable access control.
    Undecided,
    /// Unexpected servers are rejected.
    Closed,
}

/// One server's view of the members. Only the leader has the followers' progress, so on any other
/// server no peer counts as healthy.
#[derive(Debug)]
pub(crate) struct MembershipView<'a> {
    pub(crate) now_ms: u64,
    pub(crate) timing: AdaptiveTiming,
    /// The time at which the current leader was elected.
    pub(crate) leader_since_ms: u64,
    pub(crate) addresses: &'a AddressBook,
    /// The seeds in this server's settings.
    pub(crate) seeds: &'a [String],
    /// This server.
    pub(crate) local: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) policy: MembershipPolicy,
    pub(crate) gate: JoinGate,
    /// The latest configuration.
    pub(crate) configuration: &'a Configuration,
    pub(crate) last_index: Index,
    /// The leader's commit index as of one election timeout ago.
    pub(crate) earlier_commit: Option<Index>,
    /// The followers' progress, without the leader itself.
    pub(crate) followers: &'a BTreeMap<NodeId, PeerStatus>,
    pub(crate) gossip: BTreeMap<NodeId, &'a gossip::GossipMember>,
    /// Members with a request to be removed.
    pub(crate) leaving: &'a BTreeMap<NodeId, LeaveRequest>,
    /// The format of the leader's store.
    pub(crate) format: StoreFormat,
    /// The highest store format that the log may already contain an upgrade to.
    pub(crate) reachable_format: StoreFormat,
    /// The latest store format that each server supports, as reported when it connected to the
    /// leader.
    pub(crate) formats: BTreeMap<NodeId, StoreFormat>,
    /// The servers whose release is too old.
    pub(crate) outdated: BTreeSet<NodeId>,
    /// The peer info of this server, and of each server that has sent its own.
    pub(crate) peer_infos: BTreeMap<NodeId, &'a PeerInfo>,
}

impl MembershipView<'_> {
    /// Returns the store format that a new member must support. This can be above the current
    /// format: the log may already contain an upgrade to any reachable format, unless some member
    /// is known not to support it.
    pub(super) fn required_format(&self) -> StoreFormat {
        let members = self.configuration.members.keys().filter(|id| !self.outdated.contains(id));
        let known = members.filter_map(|id| self.formats.get(id).copied());
        known.fold(self.reachable_format, StoreFormat::min).max(self.format)
    }

    /// Returns whether a majority of the voters keeps up with the leader, both before and after the
    /// removal of `id`.
    pub(super) fn survives_without(&self, id: NodeId) -> bool {
        let voters = self.configuration.voters.iter();
        self.is_healthy(voters.clone()) && self.is_healthy(voters.filter(|voter| **voter != id))
    }

    /// Returns whether a majority of the voters keeps up with the leader.
    pub(super) fn has_healthy_majority(&self) -> bool {
        self.is_healthy(self.configuration.voters.iter())
    }

    /// Returns whether a majority of `voters` has responded within the last few heartbeats, and has
    /// almost the whole log.
    fn is_healthy<'b>(&self, voters: impl Iterator<Item = &'b NodeId> + Clone) -> bool {
        let recent_ms = RECENT_HEARTBEATS * self.timing.heartbeat_ms();
        let is_healthy =
            |id: NodeId| id == self.local || self.caught_up(id) && self.silent_ms(id) < recent_ms;
        voters.clone().filter(|voter| is_healthy(**voter)).count() > voters.count() / 2
    }

    /// Returns whether gossip does not report `id` as live, and `id` has not responded to the
    /// leader for `limit_ms`. Both are required, so that blocked UDP alone does not make a member
    /// dead.
    fn is_dead_for(&self, id: NodeId, limit_ms: u64) -> bool {
        let is_gone = self.gossip.get(&id).is_none_or(|member| !member.state.is_live());
        is_gone && self.policy.dead_server_timeout_ms > 0 && self.silent_ms(id) >= limit_ms
    }

    /// Returns whether a member has been dead for `dead_server_timeout_ms`.
    pub(super) fn is_long_dead(&self, id: NodeId) -> bool {
        // A server that rejoins because of corrupt data is a learner that does not gossip until it
        // learns that it was admitted. Give it extra time, or it would be removed before it starts.
        let may_heal = !self.gossip.contains_key(&id) && self.configuration.learners.contains(&id);
        self.is_dead_for(
            id,
            self.policy.dead_server_timeout_ms.max(if may_heal { HEALING_SILENCE_MS } else { 0 }),
        )
    }

    /// Returns the voter that has been dead longest, among those that may lose their vote. If a
    /// live learner has a dead voter's name, that voter is skipped until its removal is due, so
    /// that its vote goes to that learner.
    pub(super) fn dead_voter(&self) -> Option<NodeId> {
        let has_replacement = |id: NodeId| {
            let is_replacement =
                |learner| self.name(learner) == self.name(id) && self.may_be_alive(learner);
            !self.is_long_dead(id) && self.promotable_learners().any(is_replacement)
        };
        let limit_ms = DEMOTION_DELAY_MS.min(self.policy.dead_server_timeout_ms);
        let voters = self.configuration.voters.iter().copied();
        voters
            .filter(|id| self.is_dead_for(*id, limit_ms) && !has_replacement(*id))
            .max_by_key(|id| self.silent_ms(*id))
    }

    /// Returns a voter that is failing but does not count as dead yet: it is shutting down, has
    /// been silent for an election timeout, or has not responded since `learner` started. The
    /// learner may have been started to replace that voter.
    pub(super) fn failing_voter(&self, learner: NodeId) -> Option<NodeId> {
        let started_ms = self.gossip.get(&learner).map_or(0, |server| server.since_ms);
        let recent_ms = self.now_ms.saturating_sub(self.timing.election_ms());
        let since_ms = started_ms.max(self.leader_since_ms).max(recent_ms);
        let is_failing = |id: &NodeId| {
            let is_stopping =
                self.peer_infos.get(id).is_some_and(|peer_info| peer_info.is_draining);
            let is_silent =
                self.followers.get(id).is_some_and(|peer| peer.last_contact_ms <= since_ms);
            // Stop counting a voter as failing after a while. Gossip may keep reporting a voter as
            // alive that the leader cannot reach. That voter would never count as dead, and would
            // block the learner's promotion forever.
            (is_stopping || is_silent) && self.silent_ms(*id) < 2 * DEMOTION_DELAY_MS
        };

        let failing = self.configuration.voters.iter().copied().find(is_failing);
        if self.policy.dead_server_timeout_ms > 0 { failing } else { None }
    }

    /// Returns the learners that are promoted automatically, without `MemberPromote`.
    pub(super) fn promotable_learners(&self) -> impl Iterator<Item = NodeId> {
        let learners = self.configuration.learners.iter().copied();
        learners.filter(|id| {
            !self.leaving.contains_key(id)
                && !self.configuration.member_list.awaits_promotion(*id)
                && !self.is_non_voter(*id)
        })
    }

    /// Returns whether a server has the setting `non-voter`.
    pub(in crate::replica::lifecycle::membership) fn is_non_voter(&self, id: NodeId) -> bool {
        self.peer_infos.get(&id).is_some_and(|peer_info| peer_info.is_non_voter)
    }

    /// Returns whether a member or a reservation has `addr`, or another address that resolves to
    /// the same socket.
    pub(super) fn lists_addr(&self, addr: &str) -> bool {
        self.configuration.peer_addrs().any(|listed| self.addresses.are_same_socket(&listed, addr))
    }

    /// Returns the reserved member entry that matches an address of the server `id`, which
    /// advertises `addr`.
    pub(super) fn reservation_for(&self, id: NodeId, addr: &str) -> Option<&MemberEntry> {
        let own = self.addrs_of(id, addr);
        let is_own = |reserved: String| {
            own.iter().any(|addr| self.addresses.are_same_socket(addr, &reserved))
        };
        self.configuration
            .member_list
            .reservations()
            .find(|member_entry| member_entry.addrs().any(is_own))
    }

    /// Returns the addresses to resolve in order to find the reservation of the server `id`: its
    /// own, and those of all reservations. Returns none if there is no reservation, or if one
    /// matches literally.
    pub(super) fn unmatched_addrs(&self, id: NodeId, addr: &str) -> Vec<String> {
        let own = self.addrs_of(id, addr);
        let reserved = Vec::from_iter(
            self.configuration.member_list.reservations().flat_map(MemberEntry::addrs),
        );
        if reserved.is_empty() || own.iter().any(|addr| reserved.contains(addr)) {
            return Vec::new();
        }
        [own, reserved].concat()
    }

    /// Returns `addr`, and the addresses of the peer URLs that the server `id` has reported.
    fn addrs_of(&self, id: NodeId, addr: &str) -> Vec<String> {
        let peer_info = self.peer_infos.get(&id).into_iter();
        peer_info
            .flat_map(|peer_info| addresses(&peer_info.peer_urls))
            .chain([addr.to_owned()])
            .collect()
    }

    /// Returns the time since `id` last responded to the leader, or 0 if it is not a follower.
    pub(super) fn silent_ms(&self, id: NodeId) -> u64 {
        let last = self.followers.get(&id).map_or(self.now_ms, |follower| follower.last_contact_ms);
        self.now_ms.saturating_sub(last)
    }

    /// Returns a voter that does not keep up, if adding another voter now would make the quorum
    /// depend on that new voter.
    pub(super) fn indispensable_voter(&self) -> Option<NodeId> {
        let voters = &self.configuration.voters;
        let (keeping_up, behind): (Vec<NodeId>, Vec<_>) =
            voters.iter().partition(|voter| self.keeps_up(**voter));
        if keeping_up.len() > voters.len().div_ceil(2) { None } else { behind.first().copied() }
    }

    /// Returns the peer URLs that etcd's member list shows for `node`.
    pub(super) fn urls_of(&self, node: NodeId) -> Vec<String> {
        let member_entry = self.configuration.member_list.entry_of(node);
        member_entry.map_or_else(
            || self.peer_info_of(node).peer_urls,
            |member_entry| member_entry.peer_urls.clone(),
        )
    }

    /// Returns the peer info that `node` has sent, or else one that is derived from its addresses.
    pub(in crate::replica::lifecycle::membership) fn peer_info_of(&self, node: NodeId) -> PeerInfo {
        self.peer_infos.get(&node).copied().cloned().unwrap_or_else(|| self.derived_peer_info(node))
    }

    pub(super) fn derived_peer_info(&self, node: NodeId) -> PeerInfo {
        derive_peer_info(&self.configuration.members[&node], self.peer_infos[&self.local])
    }

    /// Returns the members that have this name, other than `id`.
    pub(super) fn members_with_name<'b>(
        &'b self,
        name: &'b str,
        id: NodeId,
    ) -> impl Iterator<Item = NodeId> + 'b {
        let members = self.configuration.members.iter();
        members
            .filter(move |(other, member)| **other != id && member.name == name)
            .map(|(other, _)| *other)
    }

    /// Returns whether `id` is this server, is alive according to gossip, or has responded
    /// recently.
    pub(super) fn may_be_alive(&self, id: NodeId) -> bool {
        id == self.local
            || self.gossip.get(&id).is_some_and(|member| member.state == gossip::GossipState::Alive)
            || self.followers.contains_key(&id)
                && self.silent_ms(id) < contact_timeout_ms(&self.timing)
    }

    /// Returns whether `id` is this server, or has stored entries from this leader and has
    /// responded recently.
    pub(super) fn keeps_up(&self, id: NodeId) -> bool {
        id == self.local
            || self
                .followers
                .get(&id)
                .is_some_and(|peer| is_following(peer, &self.timing, self.now_ms))
    }

    /// Returns whether a member keeps up with the leader, and has stored almost the whole log.
    /// Under load, a distant member always lacks many recent entries, so it also counts if it has
    /// all that was committed an election timeout ago.
    pub(in crate::replica::lifecycle::membership) fn caught_up(&self, id: NodeId) -> bool {
        let is_near = |follower: &PeerStatus| {
            self.last_index.0.saturating_sub(follower.match_index.0) <= MAX_LAG_ENTRIES
                || self.earlier_commit.is_some_and(|commit| follower.match_index >= commit)
        };
        self.followers.get(&id).is_some_and(is_near) && self.keeps_up(id)
    }

    pub(in crate::replica::lifecycle::membership) fn name(&self, id: NodeId) -> &str {
        self.configuration.members.get(&id).map_or("a server", |member| member.name.as_str())
    }
}

/// Builds peer info for `member` with URLs that are derived from its addresses. The URLs use TLS if
/// those of `template` do.
pub(crate) fn derive_peer_info(member: &ClusterMember, template: &PeerInfo) -> PeerInfo {
    let url = |addr: &str, template: &[String]| {
        let is_tls = template
            .first()
            .is_some_and(|url| url.starts_with("https") || url.starts_with("unixs"));
        let (scheme, rest) = addr.split_once("://").unwrap_or(("http", addr));
        vec![format!("{scheme}{}://{rest}", if is_tls { "s" } else { "" })]
    };
    PeerInfo {
        peer_urls: url(&member.peer_addr, &template.peer_urls),
        client_urls: url(&member.rpc_addr, &template.client_urls),
        ..PeerInfo::default()
    }
}

/// Converts a gossip entry into the member record of a Raft configuration.
pub(crate) fn to_member(member: &gossip::GossipMember) -> ClusterMember {
    ClusterMember {
        name: member.name.clone(),
        peer_addr: member.peer_addr.clone(),
        rpc_addr: member.rpc_addr.clone(),
    }
}

/// Returns whether a follower has responded recently, and has stored entries from this leader. The
/// second condition is needed because a new leader initially treats all followers as recently heard
/// from, even dead ones.
pub(crate) fn is_following(follower: &PeerStatus, timing: &AdaptiveTiming, now_ms: u64) -> bool {
    follower.match_index > Index(0)
        && now_ms < follower.last_contact_ms + contact_timeout_ms(timing)
}

/// Returns how long a member counts as in contact after its last response.
pub(in crate::replica::lifecycle::membership) fn contact_timeout_ms(
    timing: &AdaptiveTiming,
) -> u64 {
    CONTACT_TIMEOUTS * timing.election_ms()
}
