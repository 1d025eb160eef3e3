//! Follows a server from its search for a cluster until it is a member.

use std::assert_matches;

use super::blank::{self, LossTimer, is_blank};
use super::discovery::Discovery;
use super::newcomer::{LISTEN_MS, Newcomer};
use super::reminder::{PATIENCE_MS, Reminder};
use super::scope::{Effect, Scope};
use super::search::Search;
use crate::gossip::{self, Gossip};
use crate::raft::{self, Raft};
use crate::replica::action::{Action, Ending, Founded, Step};
use crate::replica::config::{Bootstrap, Config};
use crate::replica::log::LogRequest;
use crate::replica::seeds::Seeds;
use crate::replica::waiting::Waiting;
use crate::store::Store;
use crate::types::{
    Acceptor, ClusterId, Entry, HardState, Index, LogEnd, Member, MemberState, NodeId, ServerInfo,
    ServerState, StateReply, StateRequest, Term,
};

/// The interval at which a server without a cluster's data, or that knows no living server, asks its seeds.
const ASK_INTERVAL_MS: u64 = 500;
/// The same while a member misses a seed. An empty server there must hear of the cluster while it listens.
const MISSING_INTERVAL_MS: u64 = LISTEN_MS / 2;
/// The same otherwise.
const REJOIN_INTERVAL_MS: u64 = 10_000;

/// The place of one server in the life cycle.
#[derive(Debug)]
pub(crate) struct Lifecycle {
    /// The id, the name and the addresses of this server.
    own: ServerInfo,
    phase: Phase,
    discovery: Discovery,
    newcomer: Newcomer,
    reminder: Reminder,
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
        /// Data of an earlier server is quarantined.
        is_healing: bool,
        loss: LossTimer,
    },
}

impl Phase {
    fn member(cluster: ClusterId, config: &Config) -> Phase {
        Phase::Member { cluster, is_healing: config.start.is_healing, loss: LossTimer::default() }
    }
}

impl Lifecycle {
    /// Continues from the recovered ballots and log.
    pub(super) fn new(config: &Config, acceptor: &Acceptor, raft: &Raft, now_ms: u64) -> Lifecycle {
        let gossip::Identity { id, name, peer_addr, rpc_addr, .. } = config.gossip.identity.clone();
        let discovery = Discovery::new(id, peer_addr.clone());
        let mut own = ServerInfo::new(id, Member { name, peer_addr, rpc_addr });
        own.cluster_name.clone_from(&config.settings.cluster_name);

        let phase = match config.cluster() {
            Some(cluster) => Phase::member(cluster, config),
            None => Phase::Searching(Search::new(&own, acceptor, config, raft, now_ms).into()),
        };
        Lifecycle {
            own,
            phase,
            discovery,
            newcomer: Newcomer::new(config),
            reminder: Reminder::default(),
            asked_ms: None,
        }
    }

    /// Returns the cluster that this server has entered.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        let Phase::Member { cluster, .. } = self.phase else { return None };
        Some(cluster)
    }

    /// Returns whether this restored server has waited in vain for a majority.
    pub(crate) fn is_outnumbered(&self) -> bool {
        matches!(&self.phase, Phase::Searching(search) if search.is_outnumbered)
    }

    /// Returns whether this server neither sends nor takes gossip.
    pub(crate) fn is_quiet(&self) -> bool {
        self.cluster().is_none() && self.newcomer.is_quiet(&self.discovery)
    }

    pub(crate) fn is_healing(&self) -> bool {
        matches!(self.phase, Phase::Member { is_healing: true, .. })
    }

    /// Returns the reason why this server has no cluster, or none of its data.
    pub(crate) fn waiting(&self) -> Option<&Waiting> {
        self.reminder.reason()
    }

    /// Returns the state of this server for others.
    pub(super) fn describe<R>(&self, cx: &Scope<'_, R>) -> ServerInfo {
        let raft = &*cx.raft;
        match self.phase {
            Phase::Searching(ref search) => search.founding.describe(&self.discovery),
            Phase::Entering(ref last) => ServerInfo::clone(last),
            Phase::Member { cluster, .. } => self.own.in_state(ServerState::Member(MemberState {
                has_leader: raft.leadership().1.is_some(),
                is_blank: is_blank(raft),
                log_end: leaderless_log_end(raft),
                seeds_lack_data: self.discovery.all_answer(|seed| !seed.has_data_of(cluster)),
                ..MemberState::new(cluster, raft.configuration())
            })),
        }
    }

    /// Returns the addresses of the seeds, and of the members that this server may contact.
    pub(super) fn seeds(&self) -> impl Iterator<Item = &String> {
        self.discovery.others()
    }

    /// Asks the server at `to` for its state.
    pub(super) fn ask<R>(&self, to: String, cx: &mut Scope<'_, R>) {
        let bytes = StateRequest::from(self.describe(cx)).into_bytes();
        cx.output.push(Action::PushPull { to, bytes });
    }

    /// Returns true if the seeds are to be resolved now: often without a cluster or while gossip knows no living
    /// server, and rarely otherwise. If all servers restart during a partition, each side finds only its own
    /// servers, and must go on to find the other side.
    pub(super) fn resolves_seeds(&mut self, gossip: &Gossip, raft: &Raft, now_ms: u64) -> bool {
        let has_data = self.cluster().is_some() && !is_blank(raft);
        let interval_ms = if !has_data || gossip.is_alone() {
            ASK_INTERVAL_MS
        } else if self.discovery.misses_seed(gossip) {
            MISSING_INTERVAL_MS
        } else {
            REJOIN_INTERVAL_MS
        };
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

        if cx.config.start.restored.is_none() && !self.is_quiet() {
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
            search.named_by = Some(cluster);
        }
    }

    /// Notes that a member of another cluster wants a link to this address.
    pub(crate) fn dialed(&mut self, cluster: ClusterId) {
        self.newcomer.dialed(cluster);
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
    pub(super) fn answered<R>(&mut self, from: &str, mut reply: StateReply, cx: &mut Scope<'_, R>) {
        let former = cx.config.start.rejoins.as_ref().map(|rejoin| rejoin.cluster);
        let is_own = self.cluster().or(former).is_some_and(|cluster| continues(cluster, &reply));
        let is_bound = self.cluster().is_some() && !is_blank(cx.raft);
        let may_join = is_own
            || is_bound
            || self.newcomer.accepts(from, &reply.from, &mut cx.peers.addresses, cx.now_ms);
        match (&mut self.phase, &mut reply.from.state) {
            (Phase::Searching(_), _) if !may_join => return self.discovery.ignore(from),
            (Phase::Searching(search), _) => {
                search.founding.answered(from, Some(&reply), &self.discovery)
            }
            // A blank member must not take that cluster for the heir of its own.
            (_, ServerState::Member(other)) if !may_join => other.has_leader = false,
            _ => {}
        }
        self.discovery.answered(from, Some(reply), cx.now_ms);
    }

    /// Returns the reply to the request of another server.
    pub(super) fn asked<R>(&mut self, request: &StateRequest, cx: &mut Scope<'_, R>) -> StateReply {
        match &mut self.phase {
            Phase::Searching(search) if request.from.matches(&self.own.cluster_name) => {
                self.newcomer.asked(request, &self.discovery, &mut cx.peers.addresses, cx.now_ms);
                search.asked(request, &mut self.discovery, cx)
            }
            Phase::Searching(_) | Phase::Entering(_) => self.describe(cx).into(),
            Phase::Member { .. } => reply_of_member(self.describe(cx), &request.from, cx.raft),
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
        assert_matches!(self.phase, Phase::Entering(_), "a server enters only one cluster");

        // A quiet server begins to gossip at once.
        if self.is_quiet() {
            self.asked_ms = None;
        }
        self.phase = Phase::member(cluster, cx.config);
        cx.cluster = Some(cluster);
        cx.gossip.set_cluster(cluster);
        cx.output.push(Action::EnterCluster { cluster });

        let may_be_founder =
            matches!(cx.config.bootstrap(), Bootstrap::Together(_) | Bootstrap::Majority(_));
        if may_be_founder && cx.config.start.bootstrap_ban.is_none() {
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
    pub(crate) fn hash_copy(&mut self, store: &mut Store, config: &Config) {
        if let Phase::Searching(search) = &mut self.phase {
            search.hash_copy(store, config);
        }
    }

    /// Returns whether parts of it are left.
    pub(crate) fn is_hashing(&self) -> bool {
        matches!(&self.phase, Phase::Searching(search) if search.is_hashing())
    }

    /// Takes the steps that are due.
    pub(super) fn advance<R>(&mut self, cx: &mut Scope<'_, R>) {
        self.newcomer.tick(&self.discovery, cx.now_ms);
        match &mut self.phase {
            Phase::Searching(search) => {
                if let Some(found) =
                    search.advance(&mut self.discovery, &self.newcomer, &mut self.reminder, cx)
                {
                    self.reminder = Reminder::default();
                    self.phase = Phase::Entering(self.describe(cx).into());
                    enter(found, cx);
                }
            }
            Phase::Entering(_) => {}
            Phase::Member { cluster, is_healing, loss } => {
                if *is_healing && cx.has_new_copy() {
                    *is_healing = false;
                    cx.output.push(Action::Healed);
                }

                match blank::waiting(*cluster, &self.discovery, cx) {
                    Some(reason) => cx.output.extend(
                        self.reminder.wait(reason, PATIENCE_MS, cx.now_ms).map(Action::Event),
                    ),
                    None => self.reminder = Reminder::default(),
                }
                if let Some(ending) = loss.advance(*cluster, cx.raft, &self.discovery, cx.now_ms) {
                    self.phase = Phase::Entering(self.describe(cx).into());
                    cx.cluster = None;
                    cx.output.push(Action::End(ending));
                }
            }
        }
    }
}

/// Returns whether a reply comes from `cluster`, or from a forced successor in which the asker's name is free.
/// The asker was judged when it entered `cluster`, and its list may be outdated by now.
fn continues(cluster: ClusterId, reply: &StateReply) -> bool {
    reply.from.as_member().is_some_and(|member| {
        member.cluster == cluster || member.replaces.contains(&cluster) && !reply.has_namesake
    })
}

/// Stores the choice of a cluster. A restored server restarts for that, because its files must be rewritten.
fn enter<R>(found: Founded, cx: &mut Scope<'_, R>) {
    if cx.config.start.restored.is_some() {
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

/// Returns the end of the log of a member that has no leader. Under a leader, it would change with each answer.
fn leaderless_log_end(raft: &Raft) -> Option<LogEnd> {
    let last = raft.outline().last;
    raft.leadership().1.is_none().then_some(LogEnd { term: last.term.0, index: last.index.0 })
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
