//! Follows a server from its search for a cluster until it is a member.

use super::blank::{LossTimer, is_blank};
use super::copy::CopyHash;
use super::discovery::Discovery;
use super::electorate::Electorate;
use super::founding::{Founder, Founding, WAIT_MS};
use super::joining::{DiscoveryView, Joining, SearchStep};
use super::newcomer::Newcomer;
use super::scope::{Effect, Scope};
use crate::gossip::{self, Gossip, State};
use crate::prng::Prng;
use crate::raft::{self, Raft};
use crate::replica::action::{Action, Ending, Event, Founded, Step};
use crate::replica::config::{Bootstrap, Config};
use crate::replica::log::LogRequest;
use crate::replica::seeds::Seeds;
use crate::replica::waiting::Waiting;
use crate::store::Store;
use crate::types::{
    Acceptor, ClusterId, Entry, HardState, Index, Member, MemberState, NodeId, RestoredCopy, Seat,
    ServerInfo, ServerState, StateReply, StateRequest, Term,
};

/// The interval at which a server without a cluster's data, or that knows no living server, asks its seeds.
const ASK_INTERVAL_MS: u64 = 500;
/// The interval at which a member asks the seeds that it does not know to be alive.
const REJOIN_INTERVAL_MS: u64 = 10_000;
/// The bytes of a backup that a slow server loads in a millisecond. It does not answer meanwhile.
const LOADED_BYTES_PER_MS: u64 = 20 << 10;

/// The place of one server in the life cycle.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    /// The id, the name and the addresses of this server.
    own: ServerInfo,
    phase: Phase,
    discovery: Discovery,
    newcomer: Newcomer,
    /// The last time when the seeds were resolved.
    asked_ms: Option<u64>,
}

#[derive(Debug)]
enum Phase {
    Searching(Box<Search>),
    /// The server stores its choice. It answers others with its last state meanwhile.
    Entering(Box<ServerInfo>),
    Member {
        cluster: ClusterId,
        /// Data of an earlier server is set aside.
        is_healing: bool,
        loss: LossTimer,
    },
}

#[derive(Debug)]
struct Search {
    joining: Joining,
    founding: Founding,
    hash: Option<CopyHash>,
}

impl Phase {
    fn member(cluster: ClusterId, config: &Config) -> Phase {
        Phase::Member { cluster, is_healing: config.is_healing, loss: LossTimer::default() }
    }
}

impl Lifecycle {
    /// Continues from the recovered ballots and log.
    pub(super) fn new(config: &Config, acceptor: &Acceptor, raft: &Raft, now_ms: u64) -> Lifecycle {
        let gossip::Identity { id, name, peer_addr, rpc_addr, .. } = config.gossip.identity.clone();
        let discovery = Discovery::new(id, peer_addr.clone());
        let own = ServerInfo::new(id, Member { name, peer_addr, rpc_addr });

        let phase = match config.cluster() {
            Some(cluster) => Phase::member(cluster, config),
            None => {
                let founding = Founding::new(founder(&own, config, raft), acceptor.clone());
                Phase::Searching(
                    Search { joining: Joining::new(now_ms), founding, hash: None }.into(),
                )
            }
        };
        Lifecycle { own, phase, discovery, newcomer: Newcomer::new(config), asked_ms: None }
    }

    /// Returns the cluster that this server has entered.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        let Phase::Member { cluster, .. } = self.phase else { return None };
        Some(cluster)
    }

    /// Returns whether this restored server has waited in vain for a majority.
    pub(crate) fn is_outnumbered(&self) -> bool {
        matches!(&self.phase, Phase::Searching(search) if search.joining.is_outnumbered)
    }

    /// Returns whether this server neither sends nor takes gossip.
    pub(crate) fn is_quiet(&self) -> bool {
        self.cluster().is_none() && self.newcomer.is_quiet(&self.discovery)
    }

    pub(crate) fn is_healing(&self) -> bool {
        matches!(self.phase, Phase::Member { is_healing: true, .. })
    }

    /// Returns the reason why the search has not ended.
    pub(crate) fn waiting(&self) -> Option<&Waiting> {
        let Phase::Searching(search) = &self.phase else { return None };
        search.joining.waiting.as_ref()
    }

    /// Returns the state of this server for others.
    pub(super) fn describe(&self, raft: &Raft) -> ServerInfo {
        match self.phase {
            Phase::Searching(ref search) => search.founding.describe(&self.discovery),
            Phase::Entering(ref last) => ServerInfo::clone(last),
            Phase::Member { cluster, .. } => self.own.in_state(ServerState::Member(MemberState {
                has_leader: raft.leadership().1.is_some(),
                is_blank: is_blank(raft),
                seeds_lack_data: self.discovery.all_answer(|seed| !seed.has_data_of(cluster)),
                ..MemberState::new(cluster, raft.configuration())
            })),
        }
    }

    /// Asks the server at `to` for its state.
    pub(super) fn ask<R>(&self, to: String, cx: &mut Scope<'_, R>) {
        let bytes = StateRequest::from(self.describe(cx.raft)).into_bytes();
        cx.output.push(Action::PushPull { to, bytes });
    }

    /// Returns true if the seeds are to be resolved now: often without a cluster or while gossip knows no living
    /// server, and rarely otherwise. If all servers restart during a partition, each side finds only its own
    /// servers, and must go on to find the other side.
    pub(super) fn resolves_seeds(&mut self, gossip: &Gossip, raft: &Raft, now_ms: u64) -> bool {
        let has_data = self.cluster().is_some() && !is_blank(raft);
        let interval_ms =
            if has_data && !gossip.is_alone() { REJOIN_INTERVAL_MS } else { ASK_INTERVAL_MS };
        let is_due = self.asked_ms.is_none_or(|asked_ms| now_ms >= asked_ms + interval_ms);
        if is_due {
            self.asked_ms = Some(now_ms);
        }
        is_due
    }

    /// Takes the addresses of the seeds, and gossips with those that may know further servers.
    pub(crate) fn resolved<R>(&mut self, seeds: Seeds, cx: &mut Scope<'_, R>) {
        self.discovery.resolved(seeds);
        let others = Vec::from_iter(self.discovery.others().cloned());
        let mut unknown = others.clone();
        unknown.retain(|addr| cx.cluster.is_none() || !self.discovery.is_alive(addr, cx.gossip));

        if cx.config.restored.is_none() && !self.is_quiet() {
            cx.gossip.join(&unknown, cx.now_ms);
            if let Some(caller) = self.newcomer.caller()
                && cx.gossip.is_alone()
            {
                cx.gossip.join(std::slice::from_ref(&caller.peer_addr), cx.now_ms);
            }
        }

        // The unknown seeds may belong to another cluster. A blank member needs the state of all.
        if cx.cluster.is_some() {
            let asked = if is_blank(cx.raft) { &others } else { &unknown };
            for to in self.discovery.poll.due(&asked.iter().collect(), cx.now_ms) {
                self.ask(to, cx);
            }
        }
    }

    /// Notes that a member of `cluster` has dialed this server by its id.
    pub(crate) fn named_by(&mut self, cluster: ClusterId) {
        if let Phase::Searching(search) = &mut self.phase {
            search.joining.named_by = Some(cluster);
        }
    }

    /// Notes that a member of another cluster wants a link to this address.
    pub(crate) fn dialed(&mut self) {
        self.newcomer.dialed();
    }

    /// Notes that the server `node` at `from` has gossiped as a member of `cluster`, or of none.
    pub(crate) fn gossiped(&mut self, from: &str, node: NodeId, cluster: Option<ClusterId>) {
        self.discovery.gossiped(from, node, cluster);
    }

    /// Notes that an exchange with the server at `from` has failed.
    pub(crate) fn unanswered(&mut self, from: &str) {
        if let Phase::Searching(search) = &mut self.phase {
            search.founding.answered(from, None, &self.discovery);
        }
        self.discovery.poll.failed(from);
    }

    /// Handles the reply of the server at `from`.
    pub(super) fn answered(&mut self, from: &str, mut reply: StateReply, now_ms: u64) {
        let is_own = self.cluster().is_some() && reply.from.cluster() == self.cluster();
        let may_join = is_own || self.newcomer.accepts(from, &reply.from);
        match (&mut self.phase, &mut reply.from.state) {
            (Phase::Searching(_), _) if !may_join => return self.discovery.ignore(from),
            (Phase::Searching(search), _) => {
                search.founding.answered(from, Some(&reply), &self.discovery)
            }
            // A blank member must not take that cluster for the heir of its own.
            (_, ServerState::Member(other)) if !may_join => other.has_leader = false,
            _ => {}
        }
        self.discovery.answered(from, Some(reply), now_ms);
    }

    /// Returns the reply to the request of another server.
    pub(super) fn asked<R>(&mut self, request: &StateRequest, cx: &mut Scope<'_, R>) -> StateReply {
        match &mut self.phase {
            Phase::Searching(search) => {
                self.newcomer.asked(request, &self.discovery, cx.now_ms);
                let (reply, next) = search.founding.answer(request, &mut self.discovery, cx.now_ms);
                if let Some(acceptor) = next {
                    store_ballot(acceptor, cx);
                }
                reply
            }
            Phase::Entering(_) => self.describe(cx.raft).into(),
            Phase::Member { .. } => reply_of_member(self.describe(cx.raft), &request.from, cx.raft),
        }
    }

    /// Notes that the last state of the ballots is durable.
    pub(crate) fn stored(&mut self, now_ms: u64) {
        if let Phase::Searching(search) = &mut self.phase {
            search.founding.stored(&mut self.discovery, now_ms);
        }
    }

    /// Notes that the cluster id is durable. A founder's Raft restarts from the `first` entry.
    pub(super) fn entered<R>(
        &mut self,
        cluster: ClusterId,
        first: Option<(Entry, HardState)>,
        cx: &mut Scope<'_, R>,
    ) {
        assert!(matches!(self.phase, Phase::Entering(_)), "a server enters only one cluster");

        // A quiet server begins to gossip at once.
        if self.is_quiet() {
            self.asked_ms = None;
        }
        self.phase = Phase::member(cluster, cx.config);
        cx.cluster = Some(cluster);
        cx.gossip.set_cluster(cluster);
        cx.output.push(Action::EnterCluster { cluster });

        let may_be_founder =
            matches!(cx.config.bootstrap, Bootstrap::Together(_) | Bootstrap::Majority(_));
        if may_be_founder && !cx.config.is_former_member {
            cx.effects.push(Effect::HoldRequests);
        }
        if let Some((entry, hard_state)) = first {
            let recovered =
                raft::Recovered { hard_state, entries: vec![entry], ..Default::default() };
            let config = raft::Config { timing: *cx.raft.timing(), ..cx.config.raft.clone() };
            *cx.raft = Raft::new(config, recovered, cx.now_ms);
        }
    }

    /// Hashes the next part of a restored copy, which must be loaded.
    pub(crate) fn hash_copy(&mut self, store: &mut Store) {
        if let Phase::Searching(search) = &mut self.phase
            && let Some(copy) = &mut search.founding.founder.copy
            && copy.state.is_none()
            && let Some(state) = search.hash.get_or_insert_with(|| CopyHash::new(store)).step(store)
        {
            copy.state = Some(state);
            search.hash = None;
        }
    }

    /// Returns whether parts of it are left.
    pub(crate) fn is_hashing(&self) -> bool {
        matches!(&self.phase, Phase::Searching(search) if search.hash.is_some())
    }

    /// Takes the steps that are due.
    pub(super) fn advance<R>(&mut self, cx: &mut Scope<'_, R>) {
        self.newcomer.tick(&self.discovery, cx.now_ms);
        match &mut self.phase {
            Phase::Searching(search) => {
                let view = view(cx.gossip, &self.discovery, &self.newcomer, cx.now_ms);
                if let Some(found) = search.advance(&mut self.discovery, &view, cx) {
                    self.phase = Phase::Entering(self.describe(cx.raft).into());
                    enter(found, cx);
                }
            }
            Phase::Entering(_) => {}
            Phase::Member { cluster, is_healing, loss } => {
                // A learner's copy counts for no quorum, so the cluster may still need the data that was set aside.
                if *is_healing && cx.has_caught_up && cx.applied.voters.contains(&cx.id()) {
                    *is_healing = false;
                    cx.output.push(Action::Healed);
                }
                if let Some(ending) = loss.advance(*cluster, cx.raft, &self.discovery, cx.now_ms) {
                    self.phase = Phase::Entering(self.describe(cx.raft).into());
                    cx.cluster = None;
                    cx.output.push(Action::End(ending));
                }
            }
        }
    }
}

impl Search {
    /// Takes the next step. Returns the cluster once it is known.
    fn advance<R>(
        &mut self,
        discovery: &mut Discovery,
        view: &DiscoveryView,
        cx: &mut Scope<'_, R>,
    ) -> Option<Founded> {
        let step = self.joining.advance(&mut self.founding, discovery, view, cx.now_ms);
        if let Some(SearchStep::Enter(found)) = step {
            self.founding.withdraw();
            return Some(found);
        }

        for (to, bytes) in self.founding.questions(discovery, &view.searching, cx.now_ms) {
            cx.output.push(Action::PushPull { to, bytes });
        }
        match step {
            Some(SearchStep::Store(acceptor)) => store_ballot(acceptor, cx),
            Some(SearchStep::Report(waiting)) => cx.output.event(Event::NoCluster(waiting)),
            Some(SearchStep::Enter(_)) | None => {}
        }

        // Clients may call as soon as the port is open.
        if self.joining.waiting == Some(Waiting::Listening) {
            cx.effects.push(Effect::HoldRequests);
        }
        None
    }
}

/// Stores the choice of a cluster. A restored server restarts for that, because its files must be rewritten.
fn enter<R>(found: Founded, cx: &mut Scope<'_, R>) {
    if cx.config.restored.is_some() {
        return cx.output.push(Action::End(Ending::Founded(found.into())));
    }

    let hard_state = HardState { term: Term(1), vote: None };
    let first = found.first.map(|configuration| configuration.to_entry().seal(Index(1), Term(1)));
    if let Some(entry) = &first {
        cx.output.trace(|| Step::Founding(hard_state, entry.clone()));
    }
    let request = LogRequest::Enter(found.cluster, first.map(|entry| (entry, hard_state)));
    cx.effects.push(Effect::Store(request.into()));
}

/// Stores a state of the ballots. Others may choose the entry that this server accepts without its knowing.
/// So from then on no etcd may start here, and help to thaw the cluster that the entry replaces.
fn store_ballot<R>(acceptor: Acceptor, cx: &mut Scope<'_, R>) {
    if acceptor.entry.is_some() && cx.config.restored.iter().any(|copy| copy.etcd_id != 0) {
        cx.output.push(Action::Guard);
    }
    cx.effects.push(Effect::Store(LogRequest::Ballot(acceptor).into()));
}

/// Returns the reply of the member `own`, with what its configuration says about the asker.
fn reply_of_member(own: ServerInfo, asker: &ServerInfo, raft: &Raft) -> StateReply {
    let roster = &raft.configuration().roster;
    let mut members = raft.configuration().members.iter();
    let mut predecessors = roster.predecessors.iter().copied();
    let is_reserved =
        |id: &u64| own.has_leader() && roster.reservations().any(|seat| seat.id == *id);
    StateReply {
        has_namesake: members.any(|(id, member)| member.name == asker.name && *id != asker.id),
        forced_from: predecessors.find(|log| Some(ClusterId(log.cluster)) == asker.cluster()),
        reserved_id: asker.etcd_id().filter(is_reserved),
        ..own.into()
    }
}

/// Returns the settings of the server `own` for the ballots.
fn founder(own: &ServerInfo, config: &Config, raft: &Raft) -> Founder {
    let mut prng = Prng::new(config.fresh_cluster.0);
    let restored = config.restored.clone().unwrap_or_default();
    let reserve = |seat: &Seat| Seat { id: prng.next_u64().max(1), ..seat.clone() };
    let (restores, seats) = match (restored.listed, config.bootstrap) {
        _ if restored.is_forced => (Electorate::Answering, Vec::new()),
        (0, Bootstrap::Together(count)) => (Electorate::Expected(count), Vec::new()),
        (0, _) if config.listed.is_empty() => (Electorate::Expected(0), Vec::new()),
        (0, _) => (
            Electorate::Listed(config.listed.len() + 1),
            config.listed.iter().map(reserve).collect(),
        ),
        (count, _) => (
            Electorate::Listed(count),
            raft.configuration().roster.reservations().cloned().collect(),
        ),
    };

    let names = seats.iter().map(|seat| &seat.name).chain([&own.name]).cloned().collect();
    let copy = RestoredCopy {
        origin: restored.origin,
        state: None,
        list: if matches!(restores, Electorate::Listed(_)) { names } else { Vec::new() },
        etcd_id: (restored.etcd_id != 0).then_some(restored.etcd_id),
        seat: raft.configuration().roster.seat_of(own.id).cloned().map(Box::new),
    };
    Founder {
        own: own.clone(),
        copy: config.restored.is_some().then_some(copy),
        bootstrap: config.bootstrap,
        is_former_member: config.is_former_member,
        restores: config.restored.is_some().then_some(restores),
        seats,
        // A restored copy has a cluster of its own on disk, which no other server knows.
        cluster: config.gossip.identity.cluster.unwrap_or(config.fresh_cluster),
        wait_ms: WAIT_MS + restored.bytes / LOADED_BYTES_PER_MS,
        seed: prng.next_u64(),
    }
}

fn view(gossip: &Gossip, discovery: &Discovery, newcomer: &Newcomer, now_ms: u64) -> DiscoveryView {
    let searching = gossip.members().filter(|it| it.state == State::Alive && it.cluster.is_none());
    let is_living =
        |it: &&gossip::Member| it.state.is_live() && !discovery.has_heir(it.id, &it.peer_addr);
    let gossiped = gossip.members().filter(is_living).filter_map(|it| it.cluster);
    // Without seeds, a server could never give up a cluster that does not return.
    let caller = newcomer.caller().filter(|it| it.has_leader() || discovery.has_seeds());
    DiscoveryView {
        clusters: gossiped.chain(caller.and_then(ServerInfo::cluster)).collect(),
        obstacle: newcomer.obstacle(discovery, now_ms),
        refuser: newcomer.refuser(),
        searching: searching.map(|member| (member.id, member.peer_addr.clone())).collect(),
        seeds_answer: discovery.seeds.are_all(|addr| discovery.is_alive(addr, gossip)),
    }
}
