//! Collects what a server has observed about the members, from Raft, gossip and peer info, for
//! decisions on membership changes.
//!
//! The decisions need different evidence that a member works, or that it does not. A member's
//! *silence* (`silent_ms`) is the time since its last message to the leader.
//!
//! Each of the first three states implies the one above it:
//!
//! | a member | if it | which is needed to |
//! |---|---|---|
//! | *keeps up* (`keeps_up`, `is_following`) | has stored entries from this leader, and has been silent for less than three election timeouts | record its new address or URLs |
//! | has *caught up* (`caught_up`) | keeps up, and has almost the whole log | promote it, or prefer it as the next leader |
//! | is *healthy* (`is_healthy`) | has caught up, and has been silent for less than five heartbeats | count it in the majority that a removal or demotion needs |
//!
//! The other states describe a member that may be down:
//!
//! | a member | if it | so the leader |
//! |---|---|---|
//! | *may be alive* (`may_be_alive`) | is alive according to gossip, or has been silent for less than three election timeouts | lets no other server take its name |
//! | is *failing* (`failing_voter`) | is a voter that is shutting down, or has just become silent | adds no further voter yet |
//! | is *dead* (`dead_voter`) | is not live according to gossip, and has been silent for 10 s | may give its vote to a learner |
//! | is *long dead* (`is_long_dead`) | is not live according to gossip, and has been silent for `dead-server-timeout-ms` | may remove it |
//!
//! With `dead-server-timeout-ms: 0`, no member is failing, dead or long dead.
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

/// A follower that lacks at most this many of the leader's entries has enough of the log to be
/// promoted, however long its disk takes to write them.
const MAX_LAG_ENTRIES: u64 = 64;
/// After this many election timeouts without a message from a follower, the leader no longer takes
/// the follower's last message as evidence that it is running.
const CONTACT_TIMEOUTS: u64 = 3;
/// A voter counts towards the majority that a removal or demotion needs only if it has responded
/// within this many heartbeat intervals. The limit is short because the cluster needs that voter's
/// acknowledgements until the change is committed.
const RECENT_HEARTBEATS: u64 = 5;
/// A voter that gossip does not report as live may lose its vote once it has not responded to the
/// leader for this long, or for `dead-server-timeout-ms` if that is shorter. An ordinary restart is
/// faster, and so does not cost the vote.
pub(super) const DEMOTION_DELAY_MS: u64 = 10_000;
/// A server with corrupt data rejoins as a learner, and does not respond until it has set its files
/// aside and started again. The leader allows it this long. Until then, the leader does not remove
/// the learner as dead or unneeded, and makes other corrupt servers wait.
pub(super) const HEALING_SILENCE_MS: u64 = 30_000;

/// A request to remove a member.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaveRequest {
    /// Allows fewer than `min_voters` voters to remain.
    pub(crate) is_forced: bool,
    /// The time at which the request is dropped, unless the requester repeats it.
    pub(crate) expires_ms: u64,
}

/// Selects how the leader treats a joining server that it does not
/// [expect](super::expected_servers), because it knows neither its name nor its address. A member
/// receives all keys, so access control restricts such servers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum JoinGate {
    /// A server may join even if the leader knows neither its name nor its address. Access control
    /// is off, or the setting `open_joins` overrides it.
    Open,
    /// A server whose name and address the leader does not know must wait. The leader has not
    /// applied its whole log yet, and a remaining entry may enable access control.
    Undecided,
    /// Access control is on, so the leader rejects a server whose name and address it does not
    /// know.
    Closed,
}

/// The inputs of a decision on a membership change: the Raft configuration, and what this server
/// has observed about each member. Only the leader has the followers' replication progress, so on
/// any other server all checks that need that progress fail for its peers.
#[derive(Debug)]
pub(crate) struct MembershipView<'a> {
    pub(crate) now_ms: u64,
    pub(crate) timing: AdaptiveTiming,
    /// The time at which this server saw the term or the leader change. Observations of a member's
    /// health from before that time do not count.
    pub(crate) leader_since_ms: u64,
    /// Cached DNS results, which show whether two spellings of an address lead to the same socket.
    pub(crate) addresses: &'a AddressBook,
    /// The peer addresses at which this server is configured to look for its cluster. The leader
    /// admits a server at such an address even under access control.
    pub(crate) seeds: &'a [String],
    /// This server.
    pub(crate) local: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) policy: MembershipPolicy,
    pub(crate) gate: JoinGate,
    /// The latest configuration.
    pub(crate) configuration: &'a Configuration,
    pub(crate) last_index: Index,
    /// The leader's commit index as of one election timeout ago, or `None` on a follower. A member
    /// that has stored the log up to here counts as caught up, even if it lacks many newer entries.
    pub(crate) earlier_commit: Option<Index>,
    /// The followers' progress, without the leader itself.
    pub(crate) followers: &'a BTreeMap<NodeId, PeerStatus>,
    pub(crate) gossip: BTreeMap<NodeId, &'a gossip::GossipMember>,
    /// Members with a request to be removed.
    pub(crate) leaving: &'a BTreeMap<NodeId, LeaveRequest>,
    /// The current format of this server's store: the version of the rules by which it applies log
    /// entries. Every new member must support at least this format.
    pub(crate) format: StoreFormat,
    /// The highest store format that the cluster may reach through an upgrade that is already
    /// logged or proposed, or that happens automatically. It is an upper bound: `required_format`
    /// lowers it to what the current members support.
    pub(crate) reachable_format: StoreFormat,
    /// The latest store format that each server supports, as reported when it connected to the
    /// leader.
    pub(crate) formats: BTreeMap<NodeId, StoreFormat>,
    /// The servers whose mökv release is too old to share a cluster with this one. They may not
    /// join, and the store formats that they report are ignored.
    pub(crate) outdated: BTreeSet<NodeId>,
    /// The URLs, settings and health that each server has announced to this one, and those of this
    /// server itself.
    pub(crate) peer_infos: BTreeMap<NodeId, &'a PeerInfo>,
}

impl MembershipView<'_> {
    /// Returns the store format that a new member must support in order to apply the log.
    ///
    /// That is at least the current `format`. A pending upgrade may raise the store to
    /// `reachable_format`, but not beyond what every member supports. So the result is
    /// `reachable_format`, lowered to the oldest format that a member reports as its latest.
    pub(super) fn required_format(&self) -> StoreFormat {
        let members = self.configuration.members.keys().filter(|id| !self.outdated.contains(id));
        let known = members.filter_map(|id| self.formats.get(id).copied());
        known.fold(self.reachable_format, StoreFormat::min).max(self.format)
    }

    /// Returns whether the cluster could commit the removal or demotion of `id`. The joint
    /// configuration needs a majority of the voters both with and without `id`, so both sets must
    /// pass `is_healthy`.
    pub(super) fn survives_without(&self, id: NodeId) -> bool {
        let voters = self.configuration.voters.iter();
        self.is_healthy(voters.clone()) && self.is_healthy(voters.filter(|voter| **voter != id))
    }

    /// Returns whether a majority of the current voters has almost the whole log and has responded
    /// within the last few heartbeats, so that a membership change would commit promptly.
    pub(super) fn has_healthy_majority(&self) -> bool {
        self.is_healthy(self.configuration.voters.iter())
    }

    /// Returns whether a majority of `voters` is healthy. A healthy voter is this server, or has
    /// almost the whole log and has responded within the last few heartbeats. That is stricter than
    /// `keeps_up`, which allows any lag and a silence of three election timeouts.
    fn is_healthy<'b>(&self, voters: impl Iterator<Item = &'b NodeId> + Clone) -> bool {
        let recent_ms = RECENT_HEARTBEATS * self.timing.heartbeat_ms();
        let is_healthy =
            |id: NodeId| id == self.local || self.caught_up(id) && self.silent_ms(id) < recent_ms;
        voters.clone().filter(|voter| is_healthy(**voter)).count() > voters.count() / 2
    }

    /// Returns whether gossip does not report `id` as live, and `id` has not responded to the
    /// leader for `limit_ms`. Both are required, so that blocked UDP alone does not make a member
    /// dead. Always returns false if `dead-server-timeout-ms` is 0.
    fn is_dead_for(&self, id: NodeId, limit_ms: u64) -> bool {
        let is_gone = self.gossip.get(&id).is_none_or(|member| !member.state.is_live());
        is_gone && self.policy.dead_server_timeout_ms > 0 && self.silent_ms(id) >= limit_ms
    }

    /// Returns whether a member is due for automatic removal: gossip does not report it as live,
    /// and it has not responded to the leader for `dead_server_timeout_ms`.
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

    /// Returns a voter that may be about to go down: it is shutting down, has not responded for an
    /// election timeout, or has not responded since `learner` started or this leader was elected.
    ///
    /// The caller then delays the promotion of `learner`, which may have been started to replace
    /// that voter. Once the voter counts as dead, the learner takes its vote instead of enlarging
    /// the quorum.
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

    /// Returns the addresses that need a DNS lookup before the leader can tell whether a member
    /// entry is reserved for the joining server `id`, for example by `MemberAdd`. These are the
    /// server's addresses and those of all reserved entries. Returns none if no entry is reserved,
    /// or if an address matches without a lookup.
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

    /// Returns all addresses under which an operator may have added the server `id`: its advertised
    /// address `addr`, and the addresses of the peer URLs that it has reported.
    fn addrs_of(&self, id: NodeId, addr: &str) -> Vec<String> {
        let peer_info = self.peer_infos.get(&id).into_iter();
        peer_info
            .flat_map(|peer_info| addresses(&peer_info.peer_urls))
            .chain([addr.to_owned()])
            .collect()
    }

    /// Returns the time since the leader last received a message from `id`. Returns 0 if this
    /// server tracks no such follower, so a server never appears dead to itself or to a follower.
    pub(super) fn silent_ms(&self, id: NodeId) -> u64 {
        let last = self.followers.get(&id).map_or(self.now_ms, |follower| follower.last_contact_ms);
        self.now_ms.saturating_sub(last)
    }

    /// Returns a lagging voter that must recover before a learner is promoted. A voter lags if it
    /// has not responded recently, or has stored no entry from this leader.
    ///
    /// The voter blocks the promotion because the voters that do not lag are too few for a majority
    /// of the enlarged cluster. Every commit would then depend on the newly promoted server.
    /// Returns `None` if they are enough, or if no voter lags.
    pub(super) fn lagging_voter_blocking_promotion(&self) -> Option<NodeId> {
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

    /// Returns whether there is any sign that `id` is running: it is this server, gossip reports it
    /// as alive, or it has responded to the leader within three election timeouts. Unlike
    /// `keeps_up`, this does not require that it stores entries.
    pub(super) fn may_be_alive(&self, id: NodeId) -> bool {
        id == self.local
            || self.gossip.get(&id).is_some_and(|member| member.state == gossip::GossipState::Alive)
            || self.followers.contains_key(&id)
                && self.silent_ms(id) < contact_timeout_ms(&self.timing)
    }

    /// Returns whether `id` is this server, or is a follower that has stored entries from this
    /// leader and has responded within three election timeouts. The follower may still lack any
    /// number of entries; `caught_up` also limits that lag.
    pub(super) fn keeps_up(&self, id: NodeId) -> bool {
        id == self.local
            || self
                .followers
                .get(&id)
                .is_some_and(|peer| is_following(peer, &self.timing, self.now_ms))
    }

    /// Returns whether the follower `id` has responded recently and has stored almost the whole
    /// log, so that it can become a voter or the leader. Returns false for this server itself.
    ///
    /// Under load, a distant follower always lacks many recent entries. So it also passes if it has
    /// all entries that were committed an election timeout ago.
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

/// Returns whether a follower has responded within three election timeouts, and has stored entries
/// from this leader. The second condition is needed because a new leader initially treats all
/// followers as recently heard from, even dead ones. `keeps_up` applies this test by node id.
pub(crate) fn is_following(follower: &PeerStatus, timing: &AdaptiveTiming, now_ms: u64) -> bool {
    follower.match_index > Index(0)
        && now_ms < follower.last_contact_ms + contact_timeout_ms(timing)
}

/// Returns for how long a follower's last response counts as evidence that the follower is still
/// running.
pub(in crate::replica::lifecycle::membership) fn contact_timeout_ms(
    timing: &AdaptiveTiming,
) -> u64 {
    CONTACT_TIMEOUTS * timing.election_ms()
}
