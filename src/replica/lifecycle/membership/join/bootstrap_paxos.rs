//! Lets servers agree on the id and the first log entry of a new cluster, by single-decree Paxos
//! (Lamport, "Paxos Made Simple"). The messages are push-pulls: request-response exchanges that
//! need no common cluster.
//!
//! A server is either *empty*, or *restored* from a backup. Its *origin* is the hash of that
//! backup, or 0 if it is empty. The *state* of a restored store is a summary of its contents,
//! including their hash. A *seed* is a configured address at which a server looks for others. A
//! *candidate* is a server that reaches enough servers to start a ballot.
//!
//! ```text
//!   proposer: the highest-ranked candidate                each other server
//!   stores a promise for its new ballot
//!   request(promised) ──────────────────────────────────> stores that promise, unless it has a later one
//!             <────────────────────────────────────────── reply(promised, accepted)
//!   with a quorum: accepts the entry of the latest ballot among them, or a new one that names them as voters
//!   request(accepted) ──────────────────────────────────> stores that entry, unless it has a later promise
//!             <─────────────────────────────────────────> each server that sees a quorum with it enters the cluster
//! ```
//!
//! Every message carries the durable Paxos state of its sender. So a lost message needs no
//! handling, and a proposer that restarts continues its ballot. If it stays down, the next
//! candidate completes its entry or replaces it. No server has a cluster before an entry is chosen.
//! Clocks only decide which server proposes, and when.
//!
//! Restored servers take part in the same way, together with empty servers. Their entry names the
//! state of the proposer's restored store. The entry is chosen only once a voter with that state
//! has accepted it, so the data is sure to reach the cluster. Entries from different backups do not
//! compete: a restore replaces any other cluster.
//!
//! The initial members of a restored cluster vote from the first entry on. A member with a
//! different state, or none, receives the snapshot from the leader before it acknowledges anything.
//! A majority waits for the other expected servers for 5 s, plus 1 s for each 20 MB of data. A
//! server that starts later joins as usual.
//!
//! In a migration from etcd, the etcd cluster is first *frozen*: it accepts no writes until it
//! commits a *thaw*. A server with the data of a frozen etcd counts only servers with the same
//! data. A majority of those proves that etcd has committed no thaw since. Other servers neither
//! help nor block the bootstrap, and later take the member entries that are reserved for them.
//!
//! An initial member receives all keys. So if the restored data has access control and the peer
//! port requires no certificate, an empty server counts only if it is a seed of the restored
//! server. Any other server must pass the leader's
//! [check](crate::replica::lifecycle::membership::reconfiguration::expected_servers) later.
//!
//! # Lost disks
//! A server that lost its disk has a new id, and has lost its Paxos promises. It does not count
//! towards an entry that names its old id, unless all expected servers are present. An entry that
//! has lost too many voters for a majority is dropped. If the initial members that have entered the
//! cluster lose their disks, and the other members cannot be reached, nothing prevents a second
//! cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};

use super::bootstrap_participants::{
    BootstrapSettings, MAX_LEARNED_SERVERS, is_entry_of, is_relevant_to,
};
use super::bootstrap_quorum::{BootstrapQuorum, BootstrapVoteCounter, ServersById, acceptor_of};
use super::discovery::SeedDiscovery;
use crate::prng::Prng;
use crate::replica::config::{BootstrapPolicy, MAX_MEMBERS};
use crate::replica::wait_reason::ClusterWaitReason;
use crate::types::{
    AcceptorState, ClusterProposal, Configuration, DiscoveryReply, DiscoveryRequest,
    LifecycleState, MemberEntry, MemberList, NodeId, PaxosBallot, SearchingState,
    ServerDescription,
};

/// How long a proposer waits for absent servers. After a restore, the time to load the backup is
/// added.
pub(in crate::replica::lifecycle::membership) const ABSENT_SERVERS_WAIT_MS: u64 = 5_000;
/// A server stops taking part in the bootstrap if a write of its Paxos state has not completed
/// within this time.
const STALLED_WRITE_MS: u64 = 30_000;
/// The maximum random backoff after a proposer's first ballot. The maximum doubles with each later
/// ballot.
const BACKOFF_MS: u64 = 100;
/// The backoff between ballots stops growing after this many doublings, at 12.8 s.
const MAX_DOUBLINGS: u32 = 7;

/// The next action of a server that runs Paxos with other servers to agree on the first log entry
/// of a new cluster.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::replica::lifecycle::membership) enum BootstrapStep {
    /// Persist this acceptor state, then call [`BootstrapPaxos::stored`].
    Store(AcceptorState),
    /// Paxos has chosen this entry as the first entry of the new cluster.
    Chosen(ClusterProposal),
    /// Nothing can be done now, for this reason.
    Wait(ClusterWaitReason),
}

/// One server's part in the bootstrap Paxos, both as an acceptor and as a proposer.
#[derive(Debug)]
pub(in crate::replica::lifecycle::membership) struct BootstrapPaxos {
    pub(in crate::replica::lifecycle::membership) settings: BootstrapSettings,
    /// The acceptor state that is durable on disk.
    acceptor: AcceptorState,
    /// The acceptor state that is being written to disk, and the time when the write began.
    storing: Option<(AcceptorState, u64)>,
    /// The addresses of the servers without a cluster that have contacted this server. It polls
    /// them as well as its seeds, so that they can take part in its Paxos ballots.
    learned_addrs: BTreeMap<NodeId, String>,
    /// The servers that have this server as a configured seed, most recent last. They count this
    /// server towards their bootstrap quorum, and wait for it before they create a cluster alone.
    seed_of: VecDeque<NodeId>,
    /// The name of a server with data from a backup, if this server has seen one. While it is set,
    /// this server does not help to create an empty cluster, which would lack that data. It is
    /// never cleared, because a restored server that stops responding may only be restarting.
    restored_peer: Option<String>,
    /// This server currently reaches enough servers to start a Paxos ballot. It reports this to the
    /// others, so that only one of the servers that could propose does so.
    is_candidate: bool,
    /// The time since which this server has been the one that starts Paxos ballots, because no
    /// server with precedence can. The wait for absent servers is measured from here.
    proposer_since_ms: Option<u64>,
    /// The number of ballots that this process has begun.
    ballot_count: u32,
    /// The end of the backoff, before which this server begins no new ballot.
    next_ballot_ms: u64,
    prng: Prng,
}

impl BootstrapPaxos {
    /// Resumes from the `acceptor` state that was recovered from disk.
    pub(in crate::replica::lifecycle::membership) fn new(
        settings: BootstrapSettings,
        acceptor: AcceptorState,
    ) -> BootstrapPaxos {
        let restored_peer =
            acceptor.entry.as_ref().filter(|entry| entry.origin != 0).map(|entry| {
                let mut members = entry.configuration().members;
                let candidate = members.remove(&NodeId(acceptor.accepted.node));
                candidate.map_or_default(|member| member.name)
            });
        BootstrapPaxos {
            acceptor,
            storing: None,
            learned_addrs: BTreeMap::new(),
            seed_of: VecDeque::new(),
            restored_peer,
            is_candidate: false,
            proposer_since_ms: None,
            ballot_count: 0,
            next_ballot_ms: 0,
            prng: Prng::new(settings.seed),
            settings,
        }
    }

    /// Returns the proposal for the cluster's first log entry that this server has accepted most
    /// recently.
    pub(super) fn accepted(&self) -> Option<&ClusterProposal> {
        self.acceptor.entry.as_ref()
    }

    /// Returns the name of a restored server that this server has seen, if any.
    pub(super) fn restored_peer(&self) -> Option<&String> {
        self.restored_peer.as_ref()
    }

    /// Returns whether the server `id` lists this server among its seeds, and has contacted it.
    pub(super) fn is_seed_of(&self, id: NodeId) -> bool {
        self.seed_of.contains(&id)
    }

    pub(super) fn is_storing(&self) -> bool {
        self.storing.is_some()
    }

    /// Returns the description of this server, with its Paxos state, that it sends in requests and
    /// responses.
    pub(in crate::replica::lifecycle::membership) fn describe(
        &self,
        discovery: &SeedDiscovery,
    ) -> ServerDescription {
        self.settings.own.in_state(LifecycleState::Searching(SearchingState {
            copy: self.settings.copy.clone(),
            acceptor: Some(self.acceptor.clone()),
            is_candidate: self.is_candidate,
            is_non_voter: self.settings.is_non_voter,
            bootstraps_alone: self.settings.bootstraps_alone(),
            reaches_all_seeds: discovery.all_seeds_respond(|_| true),
            seed_clusters: discovery
                .poll
                .servers()
                .filter_map(ServerDescription::cluster_of_data)
                .collect(),
            seeds: discovery.other_seed_addrs().take(MAX_LEARNED_SERVERS).cloned().collect(),
        }))
    }

    /// Returns the state requests that are due, each with its destination address. `gossiped` has
    /// the addresses of additional servers without a cluster that gossip has found.
    pub(in crate::replica::lifecycle::membership) fn due_requests(
        &self,
        discovery: &mut SeedDiscovery,
        gossiped: &BTreeMap<NodeId, String>,
        now_ms: u64,
    ) -> Vec<(String, Bytes)> {
        let seeds: BTreeSet<_> = discovery.other_seed_addrs().cloned().collect();
        let seeded =
            seeds.iter().filter_map(|addr| Some(discovery.poll.response_at(addr)?.from.id));
        let seeded: BTreeSet<_> = seeded.chain([self.settings.own.id]).collect();
        let others =
            self.learned_addrs.iter().chain(gossiped).filter(|(id, _)| !seeded.contains(id));
        let indirect_seeds = self.settings.seeds_of_seeds(discovery);
        let addrs = others.map(|(_, addr)| addr).chain(&seeds).chain(&indirect_seeds).collect();
        let due = discovery.poll.take_due(&addrs, now_ms);

        let own = self.describe(discovery);
        let ask = |addr: String| {
            let request =
                DiscoveryRequest { is_to_seed: seeds.contains(&addr), ..own.clone().into() };
            (addr, request.into_bytes())
        };
        due.into_iter().map(ask).collect()
    }

    /// Handles another server's request as a Paxos acceptor. Returns the response, and a new
    /// acceptor state that the caller must persist, if there is one.
    pub(in crate::replica::lifecycle::membership) fn handle_request(
        &mut self,
        request: &DiscoveryRequest,
        discovery: &mut SeedDiscovery,
        now_ms: u64,
    ) -> (DiscoveryReply, Option<AcceptorState>) {
        let requester = &request.from;
        let is_other = requester.id != self.settings.own.id;
        if is_other && requester.cluster().is_none() {
            self.record_requester(request, discovery, now_ms);
        }

        let own = self.describe(discovery);
        let consents = is_other && self.consents(&own, requester, discovery, now_ms);
        let next =
            if consents && !self.is_storing() { self.next_acceptor_state(requester) } else { None };
        if let Some(next) = &next {
            self.storing = Some((next.clone(), now_ms));
        }
        (DiscoveryReply { joins_ballots: consents, ..own.into() }, next)
    }

    /// Records a request from a server without a cluster, so that this server polls the requester
    /// too.
    fn record_requester(
        &mut self,
        request: &DiscoveryRequest,
        discovery: &mut SeedDiscovery,
        now_ms: u64,
    ) {
        let requester = &request.from;
        self.note_if_restored(requester);
        discovery.poll.update_from_request(requester);
        if request.is_to_seed && !self.is_seed_of(requester.id) {
            if self.seed_of.len() == MAX_LEARNED_SERVERS {
                self.seed_of.pop_front();
            }
            self.seed_of.push_back(requester.id);
        }

        self.learned_addrs.retain(|id, addr| *id == requester.id || *addr != requester.peer_addr);
        if self.learned_addrs.len() < MAX_LEARNED_SERVERS
            && self.learned_addrs.insert(requester.id, requester.peer_addr.clone()).is_none()
        {
            discovery.poll.poll_faster(now_ms);
        }
    }

    /// Returns the acceptor state after promising or accepting the ballot of `candidate`. Returns
    /// `None` if the ballot is not the candidate's own, is older than the current promise, or
    /// changes nothing.
    fn next_acceptor_state(&self, candidate: &ServerDescription) -> Option<AcceptorState> {
        let asked = candidate.acceptor()?;
        if asked.promised.node != candidate.id.0 || asked.promised < self.acceptor.promised {
            return None;
        }

        let next = if asked.accepted == asked.promised {
            asked.clone()
        } else {
            AcceptorState { promised: asked.promised, ..self.acceptor.clone() }
        };
        let is_new =
            next.promised != self.acceptor.promised || next.accepted != self.acceptor.accepted;
        is_new.then_some(next)
    }

    /// Handles the response of the server at `from`. `None` means that the exchange failed.
    pub(in crate::replica::lifecycle::membership) fn handle_response(
        &mut self,
        from: &str,
        answer: Option<&DiscoveryReply>,
        known: &SeedDiscovery,
    ) {
        match answer {
            Some(answer) => self.note_if_restored(&answer.from),
            // Stop polling an address that no longer responds. If that server is still running, its
            // next request adds it again.
            None => self
                .learned_addrs
                .retain(|_, addr| addr != from || known.poll.response_at(from).is_some()),
        }
    }

    /// Records that the pending write of the acceptor state is durable.
    pub(in crate::replica::lifecycle::membership) fn stored(
        &mut self,
        discovery: &mut SeedDiscovery,
        now_ms: u64,
    ) {
        (self.acceptor, _) = self.storing.take().expect("a state is being stored");
        discovery.poll.poll_faster(now_ms);
    }

    fn note_if_restored(&mut self, other: &ServerDescription) {
        if other.copy().is_some() {
            self.restored_peer = Some(other.name.clone());
        }
    }

    /// Returns whether this server will act as a Paxos acceptor for the cluster that `requester`
    /// proposes.
    ///
    /// It supports a cluster without data only if it knows of no server that was restored from a
    /// backup, and its own data directory does not forbid that. It supports a cluster from a backup
    /// only if no known server has a competing backup.
    fn consents(
        &self,
        own: &ServerDescription,
        requester: &ServerDescription,
        discovery: &SeedDiscovery,
        now_ms: u64,
    ) -> bool {
        let BootstrapSettings { copy, bootstrap, bootstrap_ban, .. } = &self.settings;
        let is_welcome = if requester.origin() == 0 {
            copy.is_none() && self.restored_peer.is_none() && bootstrap_ban.is_none()
        } else {
            let mut copies =
                discovery.poll.servers().chain([own]).filter(|server| server.copy().is_some());
            copies.all(|copy| copy.origin() == requester.origin() || !is_relevant_to(own, copy))
        };

        // A server that is configured only to join, or that was a member before, may be a member
        // that has lost its disk. Its cluster could still be running behind an unreachable seed, so
        // it takes part only if all seeds of the requester respond.
        let is_former_member = *bootstrap_ban == Some(ClusterWaitReason::FormerMember);
        let may_bootstrap =
            copy.is_some() || *bootstrap != BootstrapPolicy::Never && !is_former_member;
        is_welcome
            && !own.is_non_voter()
            && (may_bootstrap || requester.reaches_all_seeds())
            && !self.is_stalled(now_ms)
    }

    /// Returns whether the pending write of the acceptor state has taken `STALLED_WRITE_MS` or
    /// more.
    fn is_stalled(&self, now_ms: u64) -> bool {
        self.storing.as_ref().is_some_and(|(_, since_ms)| now_ms >= since_ms + STALLED_WRITE_MS)
    }

    /// Stops this server from being a candidate for the role of the Paxos proposer.
    pub(super) fn withdraw(&mut self) {
        self.is_candidate = false;
        self.proposer_since_ms = None;
    }

    /// Advances the bootstrap under the given quorum rule, and returns what this server should do
    /// next.
    pub(in crate::replica::lifecycle::membership) fn step(
        &mut self,
        quorum: BootstrapQuorum,
        discovery: &SeedDiscovery,
        now_ms: u64,
    ) -> BootstrapStep {
        let since_ms = self.proposer_since_ms.unwrap_or(now_ms);
        self.withdraw();

        let own = self.describe(discovery);
        let vote_counter = BootstrapVoteCounter {
            quorum,
            own: &own,
            is_seed: !self.seed_of.is_empty(),
            discovery,
        };
        if let Some(entry) = self.chosen(&vote_counter) {
            return BootstrapStep::Chosen(entry.clone());
        }

        let present = self.settings.participants(&vote_counter, |answer| answer.joins_ballots);
        if let Some(reason) = self.settings.conflict(&vote_counter, &present) {
            return BootstrapStep::Wait(reason);
        } else if self.is_stalled(now_ms) || own.is_hashing() {
            return BootstrapStep::Wait(ClusterWaitReason::BallotPending);
        } else if let Some(reason) = vote_counter.missing_quorum_reason(&present) {
            return BootstrapStep::Wait(reason);
        }

        // Several servers may reach a quorum. Only the one with the most recent restore, and then
        // the lowest id, starts Paxos ballots, so that ballots rarely compete.
        self.is_candidate = true;
        let has_precedence = |server: &&ServerDescription| {
            server.as_searching().is_some_and(|search| search.is_candidate)
                && server.origin() == own.origin()
                && rank(server) < rank(&own)
        };
        if present.values().any(has_precedence) {
            return BootstrapStep::Wait(ClusterWaitReason::BallotPending);
        }
        self.proposer_since_ms = Some(since_ms);

        // A server with a more recent restore takes precedence as the proposer, but may not be a
        // candidate yet. A server that is still hashing its data may turn out to be such a server.
        // Wait for both kinds, for at most `wait_ms`.
        let has_waited = now_ms >= since_ms + self.settings.wait_ms;
        let may_be_later = |server: &&ServerDescription| {
            let (restore_rank, _) = rank(server);
            let (own_restore_rank, _) = rank(&own);
            server.is_hashing() && server.etcd_id().is_none() || restore_rank < own_restore_rank
        };
        if !has_waited && present.values().any(may_be_later) {
            return BootstrapStep::Wait(ClusterWaitReason::BallotPending);
        }

        let next = if self.is_storing() {
            None
        } else {
            self.propose(&vote_counter, &present, has_waited, now_ms)
        };
        if let Some(BootstrapStep::Store(next)) = &next {
            if next.promised != self.acceptor.promised {
                let max_backoff_ms = BACKOFF_MS << self.ballot_count.min(MAX_DOUBLINGS);
                self.next_ballot_ms = now_ms + self.prng.below(max_backoff_ms);
                self.ballot_count += 1;
            }
            self.storing = Some((next.clone(), now_ms));
        }
        next.unwrap_or(BootstrapStep::Wait(ClusterWaitReason::BallotPending))
    }

    /// Returns the entry that this server has accepted, if a quorum has accepted it in the same
    /// ballot.
    fn chosen(&self, vote_counter: &BootstrapVoteCounter<'_>) -> Option<&ClusterProposal> {
        let entry = self.accepted().filter(|entry| entry.origin == vote_counter.own.origin())?;
        let agrees =
            |answer: &DiscoveryReply| acceptor_of(&answer.from).accepted == self.acceptor.accepted;
        // The chosen entry contains the hash of the restored data that the cluster begins with.
        // Wait until this server has hashed its own data. Otherwise it would treat that data as
        // different, and needlessly fetch it again from the leader.
        let is_chosen = !vote_counter.own.is_hashing()
            && vote_counter.can_choose(entry, &self.settings.participants(vote_counter, agrees));
        is_chosen.then_some(entry)
    }

    /// Runs the proposer's side of Paxos. Returns the next step, or `None` if the proposer has to
    /// wait. `has_waited` means that the time allowed for absent servers has passed.
    fn propose(
        &self,
        vote_counter: &BootstrapVoteCounter<'_>,
        present: &ServersById<'_>,
        has_waited: bool,
        now_ms: u64,
    ) -> Option<BootstrapStep> {
        let own = vote_counter.own;
        let needs_all =
            own.origin() == 0 && matches!(vote_counter.quorum, BootstrapQuorum::Expected(_));
        let indirect_seeds = self.settings.seeds_of_seeds(vote_counter.discovery);
        let has_tried_indirect_seeds =
            indirect_seeds.iter().all(|addr| vote_counter.discovery.poll.has_tried(addr));
        let may_begin = |servers: &ServersById<'_>| match vote_counter.is_complete(servers) {
            true => has_waited || servers.len() == present.len() && has_tried_indirect_seeds,
            false => has_waited && !needs_all && vote_counter.is_quorum(servers),
        };

        // If no other server takes part in the bootstrap, Paxos is not needed. Create a
        // single-member cluster directly, once every seed has been tried or the wait is over.
        if present.len() == 1 && self.accepted().is_none() {
            let has_asked = has_waited
                || vote_counter.discovery.has_tried_all()
                    && vote_counter.discovery.seeds.unresolved.is_empty();
            return (has_asked && may_begin(present))
                .then(|| BootstrapStep::Chosen(self.new_entry(own, present)));
        }

        // Phase 1: start a new ballot, unless this server's ballot is the highest and can still
        // succeed.
        let AcceptorState { promised, accepted, .. } = self.acceptor;
        let latest = present.values().map(|server| acceptor_of(server).promised).max()?;
        let is_dead_end =
            accepted == promised && vote_counter.pending_entry(present) != self.accepted();
        if latest != promised || promised.node != own.id.0 || is_dead_end {
            let promised = PaxosBallot { round: latest.round + 1, node: own.id.0 };
            let next = AcceptorState { promised, ..self.acceptor.clone() };
            return (now_ms >= self.next_ballot_ms && next.is_valid())
                .then_some(BootstrapStep::Store(next));
        } else if accepted == promised {
            return None;
        }

        // Phase 2: propose the entry that an earlier ballot may have chosen, or else a new entry.
        let has_promised = |answer: &DiscoveryReply| {
            answer.joins_ballots && acceptor_of(&answer.from).promised == promised
        };
        let promisers = self.settings.participants(vote_counter, has_promised);
        let entry = match vote_counter.pending_entry(&promisers) {
            Some(entry) => vote_counter.can_choose(entry, &promisers).then(|| entry.clone())?,
            None => may_begin(&promisers).then(|| self.new_entry(own, &promisers))?,
        };
        Some(BootstrapStep::Store(AcceptorState {
            promised,
            accepted: promised,
            entry: Some(entry),
        }))
    }

    /// Builds the proposal for the new cluster's first log entry, with this server and
    /// `initial_members` as voters. A server that is configured as an initial member but is absent
    /// gets a reserved entry in etcd's member list, so that it can join later.
    pub(super) fn new_entry(
        &self,
        own: &ServerDescription,
        initial_members: &ServersById<'_>,
    ) -> ClusterProposal {
        let BootstrapSettings { reservations, cluster, .. } = &self.settings;
        let others = initial_members.values().copied().filter(|server| server.id != own.id);
        let initial_members = Vec::from_iter([own].into_iter().chain(others).take(MAX_MEMBERS));
        let is_absent = |member_entry: &&MemberEntry| {
            !initial_members.iter().any(|server| is_entry_of(member_entry, server))
        };
        let taken =
            initial_members.iter().filter_map(|server| server.copy()?.member_entry.as_deref());
        let member_entries = reservations.iter().filter(is_absent).chain(taken).cloned().collect();

        let configuration = Configuration {
            voters: initial_members.iter().map(|server| server.id).collect(),
            members: initial_members.iter().map(|server| (server.id, server.to_member())).collect(),
            member_list: MemberList {
                entries: member_entries,
                origin: own.origin(),
                ..MemberList::default()
            },
            ..Configuration::default()
        };
        let mut encoded = BytesMut::new();
        configuration.encode(&mut encoded);

        // Each proposal needs its own cluster id. A proposer accepts its own proposal before any
        // other server sees it. So if this server has accepted nothing, it has never proposed the
        // id in its settings, and can use it. Otherwise, derive a new id from the ballot.
        let cluster = match self.accepted() {
            None => cluster.0,
            Some(_) => {
                Prng::new(cluster.0 ^ u64::from(self.acceptor.promised.round)).next_u64().max(1)
            }
        };
        ClusterProposal {
            cluster,
            configuration: encoded.freeze(),
            origin: own.origin(),
            state: own.copy_state(),
        }
    }
}

/// Returns the key that orders candidates, lowest first: the most recently restored server wins,
/// and then the lowest id.
///
/// A later restore has a higher revision. Clients can see a restored server's revision in stale
/// reads, so the cluster must not begin below it. An earlier restore may also be left over from a
/// cluster that has already given its revisions to other writes.
fn rank(server: &ServerDescription) -> (Reverse<u64>, NodeId) {
    let restored = server.copy_state().filter(|_| server.etcd_id().is_none());
    (Reverse(restored.map_or(0, |state| state.compacted)), server.id)
}
