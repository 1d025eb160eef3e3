//! Tracks a server from its search for a cluster until it is a member, and exchanges that state with other servers.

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

/// The interval at which a server polls its seeds while it has no data of a cluster, or gossip has found no live peer.
const ASK_INTERVAL_MS: u64 = 500;
/// The interval at which a member polls its seeds while one of them is missing. An empty server that starts at that address listens only briefly before it bootstraps, and must be contacted within that time.
const MISSING_INTERVAL_MS: u64 = LISTEN_MS / 2;
/// The interval at which a member polls its seeds while all of them are alive.
const REJOIN_INTERVAL_MS: u64 = 10_000;

/// The progress of this server towards membership: searching for a cluster, entering one, or being a member.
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
    /// The server is persisting the cluster that it has chosen, or is about to restart. Meanwhile, it responds to requests with its previous state.
    Entering(Box<ServerInfo>),
    Member {
        cluster: ClusterId,
        /// The files of this directory's previous server are quarantined, and this server is copying the data from the cluster.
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
    /// Resumes from the Paxos acceptor state and the Raft log that were recovered from disk.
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

    /// Returns whether this server is restored, and has not found a majority for the bootstrap within the usual wait.
    pub(crate) fn is_outnumbered(&self) -> bool {
        matches!(&self.phase, Phase::Searching(search) if search.is_outnumbered)
    }

    /// Returns whether this server must neither send nor accept gossip, because it has no cluster yet and gossip cannot show which cluster it may join.
    pub(crate) fn is_quiet(&self) -> bool {
        self.cluster().is_none() && self.newcomer.is_quiet(&self.discovery)
    }

    pub(crate) fn is_healing(&self) -> bool {
        matches!(self.phase, Phase::Member { is_healing: true, .. })
    }

    /// Returns why this server is still waiting to enter a cluster, or to receive its cluster's data.
    pub(crate) fn waiting(&self) -> Option<&Waiting> {
        self.reminder.reason()
    }

    /// Returns the description of this server that it sends in state requests and responses.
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

    /// Sends a state request to the server at `to`.
    pub(super) fn ask<R>(&self, to: String, cx: &mut Scope<'_, R>) {
        let bytes = StateRequest::from(self.describe(cx)).into_bytes();
        cx.output.push(Action::PushPull { to, bytes });
    }

    /// Returns true, and restarts the timer, if the seeds should be resolved and polled now.
    ///
    /// That happens often while this server has no data or no live peer, and rarely otherwise. It never stops: if all servers restart during a partition, each side finds only its own servers, and must find the other side later.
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

    /// Stores the resolved seed addresses, and contacts the seeds that are not already known to be live members.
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

        // Poll the unknown seeds, because they may belong to another cluster. A member without data polls all seeds, to detect whether its cluster is lost.
        if cx.cluster.is_some() {
            let asked = if is_blank(cx.raft) { &others } else { &unknown };
            for to in self.discovery.poll.due(&asked.iter().collect(), cx.now_ms) {
                self.ask(to, cx);
            }
        }
    }

    /// Records that a member of `cluster` has dialed this server by its node id.
    pub(crate) fn named_by(&mut self, cluster: ClusterId) {
        if let Phase::Searching(search) = &mut self.phase {
            search.named_by = Some(cluster);
        }
    }

    /// Records that a member of `cluster`, which this server does not belong to, has dialed this server's address.
    pub(crate) fn dialed(&mut self, cluster: ClusterId) {
        self.newcomer.dialed(cluster);
    }

    /// Records that the server `node` at `from` has gossiped as a member of `cluster`, or of none.
    pub(crate) fn gossiped(&mut self, from: &str, node: NodeId, cluster: Option<ClusterId>) {
        self.discovery.gossiped(from, node, cluster);
    }

    /// Records that a state request to the server at `from` has failed.
    pub(crate) fn unanswered(&mut self, from: &str) {
        if let Phase::Searching(search) = &mut self.phase {
            search.founding.answered(from, None, &self.discovery);
        }
        self.discovery.poll.failed(from);
    }

    /// Handles the response of the server at `from` to a state request.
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
            // This server may not join that cluster. Record it as leaderless, so that a member without data does not take it for the replacement of its own cluster.
            (_, ServerState::Member(other)) if !may_join => other.has_leader = false,
            _ => {}
        }
        self.discovery.answered(from, Some(reply), cx.now_ms);
    }

    /// Handles another server's state request, and returns the response.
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

    /// Records that the pending write of the Paxos acceptor state is durable.
    pub(crate) fn stored(&mut self, now_ms: u64) {
        if let Phase::Searching(search) = &mut self.phase {
            search.founding.stored(&mut self.discovery, now_ms);
        }
    }

    /// Makes this server a member of `cluster`, once the cluster id is durable. On an initial member, Raft restarts with `first` as its log.
    pub(super) fn entered<R>(
        &mut self,
        cluster: ClusterId,
        first: Option<(Entry, HardState)>,
        cx: &mut Scope<'_, R>,
    ) {
        assert_matches!(self.phase, Phase::Entering(_), "a server enters only one cluster");

        // If gossip was suppressed until now, contact the seeds at once instead of waiting for the timer.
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

    /// Hashes the next part of the restored data. The store must be fully loaded.
    pub(crate) fn hash_copy(&mut self, store: &mut Store, config: &Config) {
        if let Phase::Searching(search) = &mut self.phase {
            search.hash_copy(store, config);
        }
    }

    /// Returns whether the hashing of the restored data has begun and is not complete.
    pub(crate) fn is_hashing(&self) -> bool {
        matches!(&self.phase, Phase::Searching(search) if search.is_hashing())
    }

    /// Continues the search for a cluster. On a member, checks whether healing is complete, and whether the cluster is lost.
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

/// Returns whether a response comes from `cluster`, or from a cluster that replaced it by a forced recovery and in which this server's name is free.
///
/// Such a response bypasses the join filter: this server passed it when it entered `cluster`, and its initial member list may be outdated by now.
fn continues(cluster: ClusterId, reply: &StateReply) -> bool {
    reply.from.as_member().is_some_and(|member| {
        member.cluster == cluster || member.replaces.contains(&cluster) && !reply.has_namesake
    })
}

/// Persists the chosen cluster. A restored server restarts to do so, because its files must be rewritten.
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

/// Returns the position of the last log entry, or `None` while a leader is known. Under a leader the position changes constantly, which would make every response differ from the previous one.
fn leaderless_log_end(raft: &Raft) -> Option<LogEnd> {
    let last = raft.outline().last;
    raft.leadership().1.is_none().then_some(LogEnd { term: last.term.0, index: last.index.0 })
}

/// Builds the response of a member to a state request: its own description `own`, and what its configuration says about the requester.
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
