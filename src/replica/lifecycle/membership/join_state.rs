//! Tracks a server from its search for a cluster until it is a member, and exchanges that state
//! with other servers.
//!
//! The server polls its *seeds*, the configured addresses of other servers, with *state requests*.
//! Both the request and the response describe their sender: its id, its name, and its cluster or
//! its progress in a bootstrap. To *enter* a cluster is to store the cluster's id on disk. A server
//! that has entered a cluster is *blank* until it has a log entry, a snapshot or a vote.

use std::assert_matches;

use super::context::{MembershipContext, MembershipEffect};
use super::join::discovery::SeedDiscovery;
use super::join::join_filter::{JoinFilter, LISTEN_MS};
use super::join::lost_cluster::{self, ClusterLossTimer, is_blank};
use super::join::search::ClusterSearch;
use super::warnings::{PeriodicWarning, WARNING_DELAY_MS};
use crate::gossip::{self, Gossip};
use crate::raft::{self, Raft};
use crate::replica::action::{BootstrappedCluster, ReplicaAction, ShutdownReason, TraceStep};
use crate::replica::config::{BootstrapPolicy, ReplicaConfig};
use crate::replica::log::LogRequest;
use crate::replica::seeds::ResolvedSeeds;
use crate::replica::wait_reason::ClusterWaitReason;
use crate::store::Store;
use crate::types::{
    AcceptorState, ClusterId, ClusterMember, DiscoveryReply, DiscoveryRequest, Entry, HardState,
    Index, JoinedState, LifecycleState, LogEnd, NodeId, ServerDescription, Term,
};

/// The interval at which a server polls its seeds while it has no data of a cluster, or gossip has
/// found no live peer.
const SEARCH_INTERVAL_MS: u64 = 500;
/// The interval at which a member polls its seeds while one of them is missing. An empty server
/// that starts at that address listens only briefly before it bootstraps, and must be contacted
/// within that time.
const MISSING_SEED_INTERVAL_MS: u64 = LISTEN_MS / 2;
/// The interval at which a member polls its seeds while all of them are alive.
const REJOIN_INTERVAL_MS: u64 = 10_000;

/// The progress of this server towards membership: searching for a cluster, entering one, or being
/// a member.
#[derive(Debug)]
pub(crate) struct JoinState {
    /// The id, the name and the addresses of this server.
    own: ServerDescription,
    phase: JoinPhase,
    discovery: SeedDiscovery,
    join_filter: JoinFilter,
    wait_warning: PeriodicWarning,
    /// The last time when DNS lookups of the seeds were requested. The next lookup and poll is due
    /// one polling interval later, or at once if this is `None`.
    seeds_resolved_ms: Option<u64>,
}

#[derive(Debug)]
enum JoinPhase {
    Searching(Box<ClusterSearch>),
    /// The server is persisting the cluster that it has chosen, or is about to restart. Meanwhile,
    /// it responds to requests with its previous state.
    Entering(Box<ServerDescription>),
    Member {
        cluster: ClusterId,
        /// This server has set aside the corrupt files that it had under its previous id, and is
        /// copying the data from the cluster.
        is_healing: bool,
        loss: ClusterLossTimer,
    },
}

impl JoinPhase {
    fn member(cluster: ClusterId, config: &ReplicaConfig) -> JoinPhase {
        JoinPhase::Member {
            cluster,
            is_healing: config.start.is_healing,
            loss: ClusterLossTimer::default(),
        }
    }
}

impl JoinState {
    /// Resumes from the Paxos acceptor state and the Raft log that were recovered from disk.
    pub(super) fn new(
        config: &ReplicaConfig,
        acceptor: &AcceptorState,
        raft: &Raft,
        now_ms: u64,
    ) -> JoinState {
        let gossip::GossipIdentity { id, name, peer_addr, rpc_addr, .. } =
            config.gossip.identity.clone();
        let discovery = SeedDiscovery::new(id, peer_addr.clone());
        let mut own = ServerDescription::new(id, ClusterMember { name, peer_addr, rpc_addr });
        own.cluster_name.clone_from(&config.settings.cluster_name);

        let phase = match config.cluster() {
            Some(cluster) => JoinPhase::member(cluster, config),
            None => JoinPhase::Searching(
                ClusterSearch::new(&own, acceptor, config, raft, now_ms).into(),
            ),
        };
        JoinState {
            own,
            phase,
            discovery,
            join_filter: JoinFilter::new(config),
            wait_warning: PeriodicWarning::default(),
            seeds_resolved_ms: None,
        }
    }

    /// Returns the cluster that this server has entered.
    pub(crate) fn cluster(&self) -> Option<ClusterId> {
        let JoinPhase::Member { cluster, .. } = self.phase else { return None };
        Some(cluster)
    }

    /// Returns whether this server is restored from a backup, and has not found a majority for the
    /// bootstrap within the time that it waits for absent servers.
    pub(crate) fn lacks_restore_quorum(&self) -> bool {
        matches!(&self.phase, JoinPhase::Searching(search) if search.lacks_restore_quorum)
    }

    /// Returns whether this server must neither send nor accept gossip, because it has no cluster
    /// yet and gossip cannot show which cluster it may join.
    pub(crate) fn suppresses_gossip(&self) -> bool {
        self.cluster().is_none() && self.join_filter.suppresses_gossip(&self.discovery)
    }

    pub(crate) fn is_healing(&self) -> bool {
        matches!(self.phase, JoinPhase::Member { is_healing: true, .. })
    }

    /// Returns why this server is still waiting to enter a cluster, or to receive its cluster's
    /// data.
    pub(crate) fn waiting(&self) -> Option<&ClusterWaitReason> {
        self.wait_warning.reason()
    }

    /// Returns the description of this server that it sends in state requests and responses.
    pub(super) fn describe<R>(&self, cx: &MembershipContext<'_, R>) -> ServerDescription {
        let raft = &*cx.raft;
        match self.phase {
            JoinPhase::Searching(ref search) => search.paxos.describe(&self.discovery),
            JoinPhase::Entering(ref last) => ServerDescription::clone(last),
            JoinPhase::Member { cluster, .. } => {
                self.own.in_state(LifecycleState::Member(JoinedState {
                    has_leader: raft.leadership().1.is_some(),
                    is_blank: is_blank(raft),
                    log_end: leaderless_log_end(raft),
                    seeds_lack_data: self
                        .discovery
                        .all_seeds_respond(|seed| !seed.has_data_of(cluster)),
                    ..JoinedState::new(cluster, raft.configuration())
                }))
            }
        }
    }

    /// Returns the addresses of the seeds, and of the members that this server may contact.
    pub(super) fn seeds(&self) -> impl Iterator<Item = &String> {
        self.discovery.other_seed_addrs()
    }

    /// Sends a state request to the server at `to`.
    pub(super) fn request_state<R>(&self, to: String, cx: &mut MembershipContext<'_, R>) {
        let bytes = DiscoveryRequest::from(self.describe(cx)).into_bytes();
        cx.output.push(ReplicaAction::PushPull { to, bytes });
    }

    /// Returns true, and restarts the timer, if the seeds should be resolved and polled now.
    ///
    /// The seeds are polled often while this server has no data or no live peer, and rarely
    /// otherwise. The polling never stops: if all servers restart during a partition, each side
    /// finds only its own servers, and must find the other side later.
    pub(super) fn poll_seed_timer(&mut self, gossip: &Gossip, raft: &Raft, now_ms: u64) -> bool {
        let has_data = self.cluster().is_some() && !is_blank(raft);
        let interval_ms = if !has_data || gossip.is_alone() {
            SEARCH_INTERVAL_MS
        } else if self.discovery.has_missing_seed(gossip) {
            MISSING_SEED_INTERVAL_MS
        } else {
            REJOIN_INTERVAL_MS
        };
        let is_due = self
            .seeds_resolved_ms
            .is_none_or(|seeds_resolved_ms| now_ms >= seeds_resolved_ms + interval_ms);
        if is_due {
            self.seeds_resolved_ms = Some(now_ms);
        }
        is_due
    }

    /// Stores the resolved seed addresses, and contacts the seeds that are not already known to be
    /// live members.
    pub(crate) fn handle_resolved_seeds<R>(
        &mut self,
        seeds: ResolvedSeeds,
        cx: &mut MembershipContext<'_, R>,
    ) {
        self.discovery.set_seeds(seeds);
        let others = Vec::from_iter(self.discovery.other_seed_addrs().cloned());
        let mut unknown = others.clone();
        unknown.retain(|addr| cx.cluster.is_none() || !self.discovery.is_alive(addr, cx.gossip));

        if cx.config.start.restored.is_none() && !self.suppresses_gossip() {
            cx.gossip.join(&unknown, cx.now_ms);
            if let Some(caller) = self.join_filter.inviter()
                && cx.gossip.is_alone()
            {
                cx.gossip.join(std::slice::from_ref(&caller.peer_addr), cx.now_ms);
            }
        }

        // Poll the seeds that gossip does not report as alive, because they may belong to another
        // cluster. A member that has received no data yet polls all seeds, to detect whether any
        // server still has its cluster's data.
        if cx.cluster.is_some() {
            let asked = if is_blank(cx.raft) { &others } else { &unknown };
            for to in self.discovery.poll.take_due(&asked.iter().collect(), cx.now_ms) {
                self.request_state(to, cx);
            }
        }
    }

    /// Records that a member of `cluster` has dialed this server by its node id.
    pub(crate) fn record_dial_by_id(&mut self, cluster: ClusterId) {
        if let JoinPhase::Searching(search) = &mut self.phase {
            search.dialed_by = Some(cluster);
        }
    }

    /// Records that a member of `cluster`, which this server does not belong to, has dialed this
    /// server's address.
    pub(crate) fn record_foreign_dial(&mut self, cluster: ClusterId) {
        self.join_filter.record_dial(cluster);
    }

    /// Records that the server `node` at `from` has gossiped as a member of `cluster`, or of none.
    pub(crate) fn record_gossip(&mut self, from: &str, node: NodeId, cluster: Option<ClusterId>) {
        self.discovery.record_gossip(from, node, cluster);
    }

    /// Records that a state request to the server at `from` has failed.
    pub(crate) fn handle_failed_request(&mut self, from: &str) {
        if let JoinPhase::Searching(search) = &mut self.phase {
            search.paxos.handle_response(from, None, &self.discovery);
        }
        self.discovery.poll.record_failure(from);
    }

    /// Handles the response of the server at `from` to a state request.
    pub(super) fn handle_response<R>(
        &mut self,
        from: &str,
        mut reply: DiscoveryReply,
        cx: &mut MembershipContext<'_, R>,
    ) {
        let former = cx.config.start.rejoins.as_ref().map(|rejoin| rejoin.cluster);
        let is_own =
            self.cluster().or(former).is_some_and(|cluster| is_same_or_successor(cluster, &reply));
        let has_data = self.cluster().is_some() && !is_blank(cx.raft);
        let may_join = is_own
            || has_data
            || self.join_filter.check_response(
                from,
                &reply.from,
                &mut cx.peers.addresses,
                cx.now_ms,
            );

        match (&mut self.phase, &mut reply.from.state) {
            (JoinPhase::Searching(_), _) if !may_join => return self.discovery.ignore(from),
            (JoinPhase::Searching(search), _) => {
                search.paxos.handle_response(from, Some(&reply), &self.discovery)
            }
            // This server may not join the responder's cluster, so record that cluster as having no
            // leader. A member without data looks for a cluster with a leader to replace its own,
            // and must not pick this one.
            (_, LifecycleState::Member(other)) if !may_join => other.has_leader = false,
            _ => {}
        }
        self.discovery.record_response(from, Some(reply), cx.now_ms);
    }

    /// Handles another server's state request, and returns the response.
    pub(super) fn handle_request<R>(
        &mut self,
        request: &DiscoveryRequest,
        cx: &mut MembershipContext<'_, R>,
    ) -> DiscoveryReply {
        match &mut self.phase {
            JoinPhase::Searching(search)
                if request.from.matches_cluster_name(&self.own.cluster_name) =>
            {
                self.join_filter.record_request(
                    request,
                    &self.discovery,
                    &mut cx.peers.addresses,
                    cx.now_ms,
                );
                search.handle_request(request, &mut self.discovery, cx)
            }
            JoinPhase::Searching(_) | JoinPhase::Entering(_) => self.describe(cx).into(),
            JoinPhase::Member { .. } => reply_of_member(self.describe(cx), &request.from, cx.raft),
        }
    }

    /// Records that the pending write of the Paxos acceptor state is durable.
    pub(crate) fn stored(&mut self, now_ms: u64) {
        if let JoinPhase::Searching(search) = &mut self.phase {
            search.paxos.stored(&mut self.discovery, now_ms);
        }
    }

    /// Makes this server a member of `cluster`, once the cluster id is durable. On an initial
    /// member, Raft restarts with `first` as its log.
    pub(super) fn entered<R>(
        &mut self,
        cluster: ClusterId,
        first: Option<(Entry, HardState)>,
        cx: &mut MembershipContext<'_, R>,
    ) {
        assert_matches!(self.phase, JoinPhase::Entering(_), "a server enters only one cluster");

        // Some servers do not gossip until they have a cluster. Such a server may begin now, so
        // contact the seeds at once instead of at the next polling interval.
        if self.suppresses_gossip() {
            self.seeds_resolved_ms = None;
        }
        self.phase = JoinPhase::member(cluster, cx.config);
        cx.cluster = Some(cluster);
        cx.gossip.set_cluster(cluster);
        cx.output.push(ReplicaAction::EnterCluster { cluster });

        let may_be_initial_member = matches!(
            cx.config.bootstrap(),
            BootstrapPolicy::Together(_) | BootstrapPolicy::Majority(_)
        );
        if may_be_initial_member && cx.config.start.bootstrap_ban.is_none() {
            cx.effects.push(MembershipEffect::HoldRequests);
        }
        if let Some((entry, hard_state)) = first {
            let recovered =
                raft::RecoveredRaftState { hard_state, entries: vec![entry], ..Default::default() };
            let config = raft::Config { timing: *cx.raft.timing(), ..cx.config.raft.clone() };
            *cx.raft = Raft::new(config, recovered, cx.now_ms);
        }
    }

    /// Hashes the next part of the restored data. The store must be fully loaded.
    pub(crate) fn hash_copy(&mut self, store: &mut Store, config: &ReplicaConfig) {
        if let JoinPhase::Searching(search) = &mut self.phase {
            search.hash_copy(store, config);
        }
    }

    /// Returns whether the hashing of the restored data has begun and is not complete.
    pub(crate) fn is_hashing(&self) -> bool {
        matches!(&self.phase, JoinPhase::Searching(search) if search.is_hashing())
    }

    /// Advances this server towards membership. A server without a cluster continues to search for
    /// one. A member that set its old data aside checks whether it has finished copying the data
    /// again. A member without data restarts under a new id if no server has its cluster's data any
    /// more.
    pub(super) fn advance<R>(&mut self, cx: &mut MembershipContext<'_, R>) {
        self.join_filter.tick(&self.discovery, cx.now_ms);
        match &mut self.phase {
            JoinPhase::Searching(search) => {
                if let Some(cluster_choice) = search.advance(
                    &mut self.discovery,
                    &self.join_filter,
                    &mut self.wait_warning,
                    cx,
                ) {
                    self.wait_warning = PeriodicWarning::default();
                    self.phase = JoinPhase::Entering(self.describe(cx).into());
                    enter(cluster_choice, cx);
                }
            }
            JoinPhase::Entering(_) => {}
            JoinPhase::Member { cluster, is_healing, loss } => {
                if *is_healing && cx.has_finished_copying() {
                    *is_healing = false;
                    cx.output.push(ReplicaAction::Healed);
                }

                match lost_cluster::waiting_reason(*cluster, &self.discovery, cx) {
                    Some(reason) => cx.output.extend(
                        self.wait_warning
                            .update(reason, WARNING_DELAY_MS, cx.now_ms)
                            .map(ReplicaAction::Event),
                    ),
                    None => self.wait_warning = PeriodicWarning::default(),
                }
                if let Some(shutdown_reason) =
                    loss.advance(*cluster, cx.raft, &self.discovery, cx.now_ms)
                {
                    self.phase = JoinPhase::Entering(self.describe(cx).into());
                    cx.cluster = None;
                    cx.output.push(ReplicaAction::Shutdown(shutdown_reason));
                }
            }
        }
    }
}

/// Returns whether a response comes from `cluster`, or from a cluster that an operator has forced
/// in its place and in which no other member has this server's name.
///
/// This server may join such a cluster without comparing its voters with the initial members in its
/// settings. That comparison passed when the server entered `cluster`, and the settings may be
/// outdated by now.
fn is_same_or_successor(cluster: ClusterId, reply: &DiscoveryReply) -> bool {
    reply.from.as_member().is_some_and(|member| {
        member.cluster == cluster || member.replaces.contains(&cluster) && !reply.has_duplicate_name
    })
}

/// Begins to store the id of the cluster that this server joins or creates, with the first log
/// entry if it is an initial member. A server that was restored from a backup restarts its replica
/// instead, because its snapshot must be rewritten for that cluster.
fn enter<R>(cluster_choice: BootstrappedCluster, cx: &mut MembershipContext<'_, R>) {
    if cx.config.start.restored.is_some() {
        return cx
            .output
            .push(ReplicaAction::Shutdown(ShutdownReason::Bootstrapped(cluster_choice.into())));
    }

    let hard_state = HardState { term: Term(1), vote: None };
    let first = cluster_choice
        .initial_configuration
        .map(|configuration| configuration.to_entry().seal(Index(1), Term(1)));
    if let Some(entry) = &first {
        cx.output.trace(|| TraceStep::Bootstrapping(hard_state, entry.clone()));
    }
    let request = LogRequest::Enter(cluster_choice.cluster, first.map(|entry| (entry, hard_state)));
    cx.effects.push(MembershipEffect::Store(request.into()));
}

/// Returns the position of the last log entry, which `mokv recover` compares between members to
/// find the newest log. Returns `None` while a leader is known: the position then changes
/// constantly, and every poll of this server would see a changed response.
fn leaderless_log_end(raft: &Raft) -> Option<LogEnd> {
    let last = raft.summary().last;
    let (_, leader) = raft.leadership();
    leader.is_none().then_some(LogEnd { term: last.term.0, index: last.index.0 })
}

/// Builds a member's response to a server that polls it. Besides the member's description `own`, it
/// tells the requester whether another member has its name, whether a forced recovery has replaced
/// its cluster, and whether its etcd member id is reserved here.
fn reply_of_member(
    own: ServerDescription,
    requester: &ServerDescription,
    raft: &Raft,
) -> DiscoveryReply {
    let member_list = &raft.configuration().member_list;
    let mut members = raft.configuration().members.iter();
    let mut predecessors = member_list.predecessors.iter().copied();
    let is_reserved = |id: &u64| {
        own.has_leader() && member_list.reservations().any(|member_entry| member_entry.id == *id)
    };
    DiscoveryReply {
        has_duplicate_name: members
            .any(|(id, member)| member.name == requester.name && *id != requester.id),
        forced_from: predecessors.find(|log| Some(ClusterId(log.cluster)) == requester.cluster()),
        reserved_id: requester.etcd_id().filter(is_reserved),
        ..own.into()
    }
}
