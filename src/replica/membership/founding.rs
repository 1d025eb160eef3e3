//! Lets servers agree on the id and the first log entry of a new cluster, by single-decree Paxos (Lamport, "Paxos Made Simple"). The messages are push-pulls: request-response exchanges that need no common cluster.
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
//! Every message carries the durable Paxos state of its sender. So a lost message needs no handling, and a proposer that restarts continues its ballot. If it stays down, the next candidate completes its entry or replaces it. No server has a cluster before an entry is chosen. Clocks only decide which server proposes, and when.
//!
//! Restored servers take part in the same way, together with empty servers. Their entry names the state of the proposer's restored store. The entry is chosen only once a voter with that state has accepted it, so the data is sure to reach the cluster. Entries from different backups do not compete: a restore replaces any other cluster.
//!
//! The initial members of a restored cluster vote from the first entry on. A member with a different state, or none, receives the snapshot from the leader before it acknowledges anything. A majority waits for the other expected servers for 5 s, plus 1 s for each 20 MB of data. A server that starts later joins as usual.
//!
//! In a migration, a server with the data of a frozen etcd counts only servers with the same data. A majority of those proves that etcd has committed no thaw since. Other servers neither help nor block the bootstrap, and take their reserved member entries later.
//!
//! An initial member receives all keys. So if the restored data has access control and the peer port requires no certificate, an empty server counts only if it is a seed of the restored server. Any other server must pass the leader's [check](super::expectation) later.
//!
//! # Lost disks
//! A server that lost its disk has a new id, and has lost its Paxos promises. It does not count towards an entry that names its old id, unless all expected servers are present. An entry that has lost too many voters for a majority is dropped. If the initial members that have entered the cluster lose their disks, and the other members cannot be reached, nothing prevents a second cluster.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::{Bytes, BytesMut};

use super::discovery::Discovery;
use super::electorate::{Census, Electorate, Servers, ballots_of};
use crate::prng::Prng;
use crate::replica::config::{Bootstrap, MAX_MEMBERS};
use crate::replica::waiting::Waiting;
use crate::types::{
    Acceptor, Ballot, ClusterId, Configuration, FirstEntry, NodeId, RestoredCopy, Roster,
    SearchState, Seat, ServerInfo, ServerState, StateReply, StateRequest,
};

/// How long a proposer waits for absent servers. After a restore, the time to load the backup is added.
pub(super) const WAIT_MS: u64 = 5_000;
/// A server stops taking part in the bootstrap if a write of its Paxos state has not completed within this time.
const STALLED_MS: u64 = 30_000;
/// The maximum random backoff after a proposer's first ballot. The maximum doubles with each later ballot.
const BACKOFF_MS: u64 = 100;
const MAX_DOUBLINGS: u32 = 7;
/// The maximum number of servers that this server polls beyond its own seeds, such as those that have contacted it.
const MAX_LEARNED: usize = 2 * MAX_MEMBERS;

/// The fixed inputs with which a server takes part in a bootstrap.
#[derive(Clone, Debug)]
pub(super) struct Founder {
    /// The id, name and addresses of this server.
    pub(super) own: ServerInfo,
    /// The description of this server's restored data, or `None` if it is empty.
    pub(super) copy: Option<RestoredCopy>,
    pub(super) bootstrap: Bootstrap,
    /// The reason why this server's data directory forbids bootstrapping an empty cluster, if it does.
    pub(super) bootstrap_ban: Option<Waiting>,
    /// This server is a non-voter, so it neither bootstraps a cluster nor helps another server to.
    pub(super) is_non_voter: bool,
    /// The restored data has access control, so an empty server may become an initial member only if it is a seed of this server.
    pub(super) guards_copy: bool,
    /// The quorum rule to use if this server is restored.
    pub(super) restores: Option<Electorate>,
    /// The other servers of the initial member list. Those that miss the bootstrap keep these entries as reservations.
    pub(super) seats: Vec<Seat>,
    /// The cluster id that this server uses in its first proposal.
    pub(super) cluster: ClusterId,
    /// How long this server waits for absent servers before it proceeds with a quorum.
    pub(super) wait_ms: u64,
    pub(super) seed: u64,
}

impl Founder {
    /// Returns whether this server is empty, and may bootstrap a cluster alone, without a Paxos round.
    fn bootstraps_alone(&self) -> bool {
        self.bootstrap == Bootstrap::Alone && self.copy.is_none() && self.bootstrap_ban.is_none()
    }
}

/// The next action of a server that takes part in a bootstrap.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Persist this acceptor state, then call [`Founding::stored`].
    Store(Acceptor),
    /// Paxos has chosen this entry as the first entry of the new cluster.
    Chosen(FirstEntry),
    /// Nothing can be done now, for this reason.
    Wait(Waiting),
}

/// One server's part in the bootstrap Paxos, both as an acceptor and as a proposer.
#[derive(Debug)]
pub(super) struct Founding {
    pub(super) founder: Founder,
    /// The acceptor state that is durable on disk.
    acceptor: Acceptor,
    /// The acceptor state that is being written to disk, and the time when the write began.
    storing: Option<(Acceptor, u64)>,
    /// The addresses of the servers without a cluster that have contacted this server. It polls them too.
    learned: BTreeMap<NodeId, String>,
    /// The servers that list this server among their seeds, most recent last.
    seed_of: VecDeque<NodeId>,
    /// The name of a restored server that this server has seen. While it is set, this server does not help to bootstrap an empty cluster. It is never cleared, because a restored server that stops responding may only be restarting.
    restored: Option<String>,
    is_candidate: bool,
    /// The time since which this server has been the highest-ranked candidate, and thus the proposer.
    leads_since_ms: Option<u64>,
    /// The number of ballots that this process has begun.
    ballots: u32,
    next_ballot_ms: u64,
    prng: Prng,
}

impl Founding {
    /// Resumes from the `acceptor` state that was recovered from disk.
    pub(super) fn new(founder: Founder, acceptor: Acceptor) -> Founding {
        let restored = acceptor.entry.as_ref().filter(|entry| entry.origin != 0).map(|entry| {
            let mut members = entry.configuration().members;
            let candidate = members.remove(&NodeId(acceptor.accepted.node));
            candidate.map_or_default(|member| member.name)
        });
        Founding {
            acceptor,
            storing: None,
            learned: BTreeMap::new(),
            seed_of: VecDeque::new(),
            restored,
            is_candidate: false,
            leads_since_ms: None,
            ballots: 0,
            next_ballot_ms: 0,
            prng: Prng::new(founder.seed),
            founder,
        }
    }

    /// Returns the first entry that this server has accepted most recently.
    pub(super) fn accepted(&self) -> Option<&FirstEntry> {
        self.acceptor.entry.as_ref()
    }

    /// Returns the name of a restored server that this server has seen, if any.
    pub(super) fn restored_peer(&self) -> Option<&String> {
        self.restored.as_ref()
    }

    /// Returns whether the server `id` has contacted this server as one of its seeds.
    pub(super) fn is_seed_of(&self, id: NodeId) -> bool {
        self.seed_of.contains(&id)
    }

    pub(super) fn is_storing(&self) -> bool {
        self.storing.is_some()
    }

    /// Returns the description of this server, with its Paxos state, that it sends in requests and responses.
    pub(super) fn describe(&self, discovery: &Discovery) -> ServerInfo {
        self.founder.own.in_state(ServerState::Searching(SearchState {
            copy: self.founder.copy.clone(),
            acceptor: Some(self.acceptor.clone()),
            is_candidate: self.is_candidate,
            is_non_voter: self.founder.is_non_voter,
            bootstraps_alone: self.founder.bootstraps_alone(),
            hears_all_seeds: discovery.all_answer(|_| true),
            surviving: discovery.poll.servers().filter_map(ServerInfo::cluster_of_data).collect(),
            seeds: discovery.others().take(MAX_LEARNED).cloned().collect(),
        }))
    }

    /// Returns the seeds of other servers that are not seeds of this server. They are polled too, but do not enlarge the quorum.
    ///
    /// Returns none if gossip or an initial member list already identifies all participants.
    fn seeds_of_seeds(&self, discovery: &Discovery) -> BTreeSet<String> {
        let Founder { own, copy, seats, .. } = &self.founder;
        let gossips = copy.is_none() && own.cluster_name.is_empty();
        if gossips || !seats.is_empty() {
            return BTreeSet::new();
        }

        let searching = discovery.poll.servers().filter_map(ServerInfo::as_searching);
        let mut addrs = BTreeSet::from_iter(searching.flat_map(|search| &search.seeds));
        let seeds = discovery.seeds.addrs();
        addrs.retain(|addr| !seeds.contains(addr) && !discovery.is_local(addr));
        addrs.into_iter().take(MAX_LEARNED).cloned().collect()
    }

    /// Returns the state requests that are due, each with its destination address. `gossiped` has the addresses of additional servers without a cluster that gossip has found.
    pub(super) fn questions(
        &self,
        discovery: &mut Discovery,
        gossiped: &BTreeMap<NodeId, String>,
        now_ms: u64,
    ) -> Vec<(String, Bytes)> {
        let seeds: BTreeSet<_> = discovery.others().cloned().collect();
        let seeded = seeds.iter().filter_map(|addr| Some(discovery.poll.at(addr)?.from.id));
        let seeded: BTreeSet<_> = seeded.chain([self.founder.own.id]).collect();
        let others = self.learned.iter().chain(gossiped).filter(|(id, _)| !seeded.contains(id));
        let further = self.seeds_of_seeds(discovery);
        let addrs = others.map(|(_, addr)| addr).chain(&seeds).chain(&further).collect();
        let due = discovery.poll.due(&addrs, now_ms);

        let own = self.describe(discovery);
        let ask = |addr: String| {
            let request = StateRequest { asks_seed: seeds.contains(&addr), ..own.clone().into() };
            (addr, request.into_bytes())
        };
        due.into_iter().map(ask).collect()
    }

    /// Handles another server's request as a Paxos acceptor. Returns the response, and a new acceptor state that the caller must persist, if there is one.
    pub(super) fn answer(
        &mut self,
        request: &StateRequest,
        discovery: &mut Discovery,
        now_ms: u64,
    ) -> (StateReply, Option<Acceptor>) {
        let asker = &request.from;
        let is_other = asker.id != self.founder.own.id;
        if is_other && asker.cluster().is_none() {
            self.learn(request, discovery, now_ms);
        }

        let own = self.describe(discovery);
        let consents = is_other && self.consents(&own, asker, discovery, now_ms);
        let next = if consents && !self.is_storing() { self.follow(asker) } else { None };
        if let Some(next) = &next {
            self.storing = Some((next.clone(), now_ms));
        }
        (StateReply { consents, ..own.into() }, next)
    }

    /// Records a request from a server without a cluster, so that this server polls the requester too.
    fn learn(&mut self, request: &StateRequest, discovery: &mut Discovery, now_ms: u64) {
        let asker = &request.from;
        self.heard(asker);
        discovery.poll.overheard(asker);
        if request.asks_seed && !self.is_seed_of(asker.id) {
            if self.seed_of.len() == MAX_LEARNED {
                self.seed_of.pop_front();
            }
            self.seed_of.push_back(asker.id);
        }

        self.learned.retain(|id, addr| *id == asker.id || *addr != asker.peer_addr);
        if self.learned.len() < MAX_LEARNED
            && self.learned.insert(asker.id, asker.peer_addr.clone()).is_none()
        {
            discovery.poll.hurry(now_ms);
        }
    }

    /// Returns the acceptor state after promising or accepting the ballot of `candidate`. Returns `None` if the ballot is not the candidate's own, is older than the current promise, or changes nothing.
    fn follow(&self, candidate: &ServerInfo) -> Option<Acceptor> {
        let asked = candidate.acceptor()?;
        if asked.promised.node != candidate.id.0 || asked.promised < self.acceptor.promised {
            return None;
        }

        let next = if asked.accepted == asked.promised {
            asked.clone()
        } else {
            Acceptor { promised: asked.promised, ..self.acceptor.clone() }
        };
        let is_new =
            next.promised != self.acceptor.promised || next.accepted != self.acceptor.accepted;
        is_new.then_some(next)
    }

    /// Handles the response of the server at `from`. `None` means that the exchange failed.
    pub(super) fn answered(&mut self, from: &str, answer: Option<&StateReply>, known: &Discovery) {
        match answer {
            Some(answer) => self.heard(&answer.from),
            // Stop polling an address that no longer responds. If that server is still running, its next request adds it again.
            None => self.learned.retain(|_, addr| addr != from || known.poll.at(from).is_some()),
        }
    }

    /// Records that the pending write of the acceptor state is durable.
    pub(super) fn stored(&mut self, discovery: &mut Discovery, now_ms: u64) {
        (self.acceptor, _) = self.storing.take().expect("a state is being stored");
        discovery.poll.hurry(now_ms);
    }

    fn heard(&mut self, other: &ServerInfo) {
        if other.copy().is_some() {
            self.restored = Some(other.name.clone());
        }
    }

    /// Returns whether this server is willing to act as an acceptor for the ballots of `asker`.
    fn consents(
        &self,
        own: &ServerInfo,
        asker: &ServerInfo,
        discovery: &Discovery,
        now_ms: u64,
    ) -> bool {
        let Founder { copy, bootstrap, bootstrap_ban, .. } = &self.founder;
        let is_welcome = if asker.origin() == 0 {
            copy.is_none() && self.restored.is_none() && bootstrap_ban.is_none()
        } else {
            let mut copies =
                discovery.poll.servers().chain([own]).filter(|server| server.copy().is_some());
            copies.all(|copy| copy.origin() == asker.origin() || !concerns(own, copy))
        };

        // A server that is configured only to join, or that was a member before, may be a member that has lost its disk. It takes part only if all seeds of the requester respond, so that no cluster can be hidden behind an unreachable seed.
        let is_former_member = *bootstrap_ban == Some(Waiting::FormerMember);
        let may_found = copy.is_some() || *bootstrap != Bootstrap::Never && !is_former_member;
        is_welcome
            && !own.is_non_voter()
            && (may_found || asker.hears_all_seeds())
            && !self.is_stalled(now_ms)
    }

    fn is_stalled(&self, now_ms: u64) -> bool {
        self.storing.as_ref().is_some_and(|(_, since_ms)| now_ms >= since_ms + STALLED_MS)
    }

    /// Stops this server from being a candidate for the role of the Paxos proposer.
    pub(super) fn withdraw(&mut self) {
        self.is_candidate = false;
        self.leads_since_ms = None;
    }

    /// Advances the bootstrap under the given quorum rule, and returns what this server should do next.
    pub(super) fn step(
        &mut self,
        electorate: Electorate,
        discovery: &Discovery,
        now_ms: u64,
    ) -> Step {
        let since_ms = self.leads_since_ms.unwrap_or(now_ms);
        self.withdraw();

        let own = self.describe(discovery);
        let census = Census { electorate, own: &own, is_seed: !self.seed_of.is_empty(), discovery };
        if let Some(entry) = self.chosen(&census) {
            return Step::Chosen(entry.clone());
        }

        let present = self.electors(&census, |answer| answer.consents);
        if let Some(reason) = self.conflict(&census, &present) {
            return Step::Wait(reason);
        } else if self.is_stalled(now_ms) || own.is_hashing() {
            return Step::Wait(Waiting::Ballot);
        } else if let Some(reason) = census.shortfall(&present) {
            return Step::Wait(reason);
        }

        // Only the highest-ranked candidate starts ballots, so that ballots rarely compete.
        self.is_candidate = true;
        let is_rival = |server: &&ServerInfo| {
            server.as_searching().is_some_and(|search| search.is_candidate)
                && server.origin() == own.origin()
                && rank(server) < rank(&own)
        };
        if present.values().any(is_rival) {
            return Step::Wait(Waiting::Ballot);
        }
        self.leads_since_ms = Some(since_ms);

        // A server with a more recent restore would rank higher, and may be about to become a candidate. Wait for it, up to the usual limit.
        let has_waited = now_ms >= since_ms + self.founder.wait_ms;
        let may_be_later = |server: &&ServerInfo| {
            server.is_hashing() && server.etcd_id().is_none() || rank(server).0 < rank(&own).0
        };
        if !has_waited && present.values().any(may_be_later) {
            return Step::Wait(Waiting::Ballot);
        }

        let next =
            if self.is_storing() { None } else { self.lead(&census, &present, has_waited, now_ms) };
        if let Some(Step::Store(next)) = &next {
            if next.promised != self.acceptor.promised {
                let most_ms = BACKOFF_MS << self.ballots.min(MAX_DOUBLINGS);
                self.next_ballot_ms = now_ms + self.prng.below(most_ms);
                self.ballots += 1;
            }
            self.storing = Some((next.clone(), now_ms));
        }
        next.unwrap_or(Step::Wait(Waiting::Ballot))
    }

    /// Returns the servers that count in this server's ballots: itself, and the eligible servers without a cluster whose latest response satisfies `test`.
    fn electors<'a>(&self, census: &Census<'a>, test: impl Fn(&StateReply) -> bool) -> Servers<'a> {
        let poll = &census.discovery.poll;
        let is_listed = |answer: &&StateReply| {
            list_of(census.own).is_empty()
                || self.founder.seats.iter().any(|seat| is_seat_of(seat, &answer.from))
        };
        let seeds = census.discovery.others().filter_map(|addr| poll.at(addr));
        let is_expected = |answer: &&StateReply| {
            let is_seed = census.discovery.seed_servers().any(|seed| seed.id == answer.from.id);
            !self.founder.guards_copy || answer.from.copy().is_some() || is_seed
        };
        let answers: Vec<_> = match census.electorate {
            Electorate::Listed(_) => seeds.filter(is_listed).collect(),
            Electorate::Expected(_) | Electorate::Answering => {
                poll.answers().filter(is_expected).collect()
            }
        };

        let answers =
            answers.into_iter().filter(|answer| answer.from.acceptor().is_some() && test(answer));
        let others =
            answers.map(|answer| &answer.from).filter(|server| concerns(census.own, server));
        others.chain([census.own]).map(|server| (server.id, server)).collect()
    }

    /// Returns the entry that this server has accepted, if a quorum has accepted it in the same ballot.
    fn chosen(&self, census: &Census<'_>) -> Option<&FirstEntry> {
        let entry = self.accepted().filter(|entry| entry.origin == census.own.origin())?;
        let agrees =
            |answer: &StateReply| ballots_of(&answer.from).accepted == self.acceptor.accepted;
        // Wait until the local restored data is hashed. Before that, it would count as different from the entry's state, and would be quarantined and fetched again.
        let is_chosen =
            !census.own.is_hashing() && census.carries(entry, &self.electors(census, agrees));
        is_chosen.then_some(entry)
    }

    /// Returns the reason why the responding servers must not bootstrap a cluster together, such as different backups or duplicate names.
    fn conflict(&self, census: &Census<'_>, present: &Servers<'_>) -> Option<Waiting> {
        let own = census.own;
        let answers = census.discovery.poll.answers().filter(|answer| concerns(own, &answer.from));
        let servers = answers.clone().map(|answer| &answer.from);
        let is_counted = census.electorate != Electorate::Answering;

        // A restore with a counted quorum replaces a running cluster, so it ignores servers that already have one. Without such a quorum they are checked too, because nothing else would prevent two clusters from different backups.
        let is_enough = census.is_quorum(present) && is_counted;
        for StateReply { from: other, has_namesake, .. } in answers {
            let competes = own.origin() != 0
                && other.origin() != 0
                && (other.cluster().is_none() || !is_enough);
            if competes && other.origin() != own.origin() {
                return Some(Waiting::OtherBackup(other.name.clone()));
            } else if competes && *has_namesake {
                return Some(Waiting::RestoredAgain(other.name.clone()));
            }
        }
        if let Some(other) = servers.clone().find(|other| self.has_other_list(own, other)) {
            return Some(Waiting::OtherList(other.name.clone()));
        }

        // Names must be unique, because a server that loses its disk later replaces its old member by name.
        let mut names = BTreeSet::new();
        let twin = present.values().find(|server| !names.insert(&server.name))?;
        Some(Waiting::Namesakes(twin.name.clone()))
    }

    /// Returns whether `other` was restored with a different initial member list than this server. A majority of one list might not intersect a majority of the other.
    fn has_other_list(&self, own: &ServerInfo, other: &ServerInfo) -> bool {
        if own.id == other.id || list_of(own).is_empty() || list_of(other).is_empty() {
            return false;
        }

        // A server's own name may differ from its name in the list, so match the other server by its entry, which also compares addresses.
        let seats = &self.founder.seats;
        let is_same = list_of(own).len() == list_of(other).len()
            && seats.iter().any(|seat| is_seat_of(seat, other))
            && seats
                .iter()
                .all(|seat| is_seat_of(seat, other) || list_of(other).contains(&seat.name));
        !is_same
    }

    /// Runs the proposer's side of Paxos. Returns the next step, or `None` if the proposer has to wait.
    fn lead(
        &self,
        census: &Census<'_>,
        present: &Servers<'_>,
        has_waited: bool,
        now_ms: u64,
    ) -> Option<Step> {
        let own = census.own;
        let needs_all = own.origin() == 0 && matches!(census.electorate, Electorate::Expected(_));
        let further = self.seeds_of_seeds(census.discovery);
        let has_asked_further = further.iter().all(|addr| census.discovery.poll.has_tried(addr));
        let may_begin = |servers: &Servers<'_>| match census.is_complete(servers) {
            true => has_waited || servers.len() == present.len() && has_asked_further,
            false => has_waited && !needs_all && census.is_quorum(servers),
        };

        // If no other server takes part, skip Paxos and choose the entry directly.
        if present.len() == 1 && self.accepted().is_none() {
            let has_asked = has_waited
                || census.discovery.has_tried_all() && census.discovery.seeds.unresolved.is_empty();
            return (has_asked && may_begin(present))
                .then(|| Step::Chosen(self.new_entry(own, present)));
        }

        // Phase 1: start a new ballot, unless this server's ballot is the highest and can still succeed.
        let Acceptor { promised, accepted, .. } = self.acceptor;
        let latest = present.values().map(|server| ballots_of(server).promised).max()?;
        let is_spent = accepted == promised && census.pending(present) != self.accepted();
        if latest != promised || promised.node != own.id.0 || is_spent {
            let promised = Ballot { round: latest.round + 1, node: own.id.0 };
            let next = Acceptor { promised, ..self.acceptor.clone() };
            return (now_ms >= self.next_ballot_ms && next.is_valid()).then_some(Step::Store(next));
        } else if accepted == promised {
            return None;
        }

        // Phase 2: propose the entry that an earlier ballot may have chosen, or else a new entry.
        let has_promised =
            |answer: &StateReply| answer.consents && ballots_of(&answer.from).promised == promised;
        let promisers = self.electors(census, has_promised);
        let entry = match census.pending(&promisers) {
            Some(entry) => census.carries(entry, &promisers).then(|| entry.clone())?,
            None => may_begin(&promisers).then(|| self.new_entry(own, &promisers))?,
        };
        Some(Step::Store(Acceptor { promised, accepted: promised, entry: Some(entry) }))
    }

    /// Builds a first entry with this server and `founders` as voters. Listed servers that are absent get reserved member entries.
    pub(super) fn new_entry(&self, own: &ServerInfo, founders: &Servers<'_>) -> FirstEntry {
        let Founder { seats, cluster, .. } = &self.founder;
        let others = founders.values().copied().filter(|founder| founder.id != own.id);
        let founders = Vec::from_iter([own].into_iter().chain(others).take(MAX_MEMBERS));
        let is_absent = |seat: &&Seat| !founders.iter().any(|founder| is_seat_of(seat, founder));
        let taken = founders.iter().filter_map(|founder| founder.copy()?.seat.as_deref());
        let seats = seats.iter().filter(is_absent).chain(taken).cloned().collect();

        let configuration = Configuration {
            voters: founders.iter().map(|founder| founder.id).collect(),
            members: founders.iter().map(|founder| (founder.id, founder.to_member())).collect(),
            roster: Roster { seats, origin: own.origin(), ..Roster::default() },
            ..Configuration::default()
        };
        let mut encoded = BytesMut::new();
        configuration.encode(&mut encoded);

        // Each proposal needs its own cluster id. A proposer accepts its own proposal first, so the configured id is unused if this server has accepted nothing. Otherwise, derive a new id from the ballot.
        let cluster = match self.accepted() {
            None => cluster.0,
            Some(_) => {
                Prng::new(cluster.0 ^ u64::from(self.acceptor.promised.round)).next_u64().max(1)
            }
        };
        FirstEntry {
            cluster,
            configuration: encoded.freeze(),
            origin: own.origin(),
            state: own.copy_state(),
        }
    }
}

/// Returns the key that orders candidates, lowest first: the most recently restored server wins, and then the lowest id.
///
/// A later restore has a higher revision. A restored server exposes its revision in stale reads, so the cluster must not begin below it. An earlier restore may also be left over from a cluster that has already used its revision.
fn rank(server: &ServerInfo) -> (Reverse<u64>, NodeId) {
    let restored = server.copy_state().filter(|_| server.etcd_id().is_none());
    (Reverse(restored.map_or(0, |state| state.compacted)), server.id)
}

/// Returns whether `other` matters in the ballots of the first server. A server that migrates from a frozen etcd ignores all servers that do not have the same data.
fn concerns(founder: &ServerInfo, other: &ServerInfo) -> bool {
    founder.etcd_id().is_none() || other.origin() == founder.origin()
}

fn is_seat_of(seat: &Seat, server: &ServerInfo) -> bool {
    seat.name == server.name || seat.is_at(&server.peer_addr)
}

/// Returns the names in the initial member list that a server was restored with. Empty if it has no such list.
fn list_of(server: &ServerInfo) -> &[String] {
    server.copy().map_or(&[], |copy| &copy.list)
}
