//! Drives a server's search for a cluster: gathers the inputs of the [join
//! decision](super::join_decision), and executes its steps.
//!
//! The server polls its *seeds*, the configured addresses of other servers, with *state requests*,
//! which ask for their id, name and cluster. It then joins a cluster, or agrees on a new one with
//! other servers by Paxos. A *restored* server has the data of a backup, which the code calls its
//! *copy*. It hashes that data first, so that the initial members can compare theirs.

use super::bootstrap_participants::BootstrapSettings;
use super::bootstrap_paxos::{ABSENT_SERVERS_WAIT_MS, BootstrapPaxos};
use super::bootstrap_quorum::BootstrapQuorum;
use super::discovery::SeedDiscovery;
use super::join_decision::{JoinEvidence, SearchStep, next_step};
use super::join_filter::JoinFilter;
use super::restore_hash::RestoredStoreHasher;
use crate::gossip::GossipState;
use crate::prng::Prng;
use crate::raft::Raft;
use crate::replica::action::{BootstrappedCluster, ReplicaAction};
use crate::replica::config::{BootstrapPolicy, ReplicaConfig};
use crate::replica::lifecycle::membership::context::{MembershipContext, MembershipEffect};
use crate::replica::lifecycle::membership::warnings::{PeriodicWarning, WARNING_DELAY_MS};
use crate::replica::log::LogRequest;
use crate::replica::wait_reason::ClusterWaitReason;
use crate::store::Store;
use crate::types::{
    AcceptorState, ClusterId, DiscoveryReply, DiscoveryRequest, MemberEntry, RestoredCopy,
    ServerDescription,
};

/// The state of a server without a cluster.
#[derive(Debug)]
pub(in crate::replica::lifecycle::membership) struct ClusterSearch {
    since_ms: u64,
    /// A cluster that has dialed this server by its node id, and so has it in its configuration.
    pub(in crate::replica::lifecycle::membership) dialed_by: Option<ClusterId>,
    /// This server is restored from a backup, and has not found a majority for the bootstrap within
    /// the time that it waits for absent servers.
    pub(in crate::replica::lifecycle::membership) lacks_restore_quorum: bool,
    pub(in crate::replica::lifecycle::membership) paxos: BootstrapPaxos,
    hasher: Option<RestoredStoreHasher>,
}

impl ClusterSearch {
    pub(in crate::replica::lifecycle::membership) fn new(
        own: &ServerDescription,
        acceptor: &AcceptorState,
        config: &ReplicaConfig,
        raft: &Raft,
        now_ms: u64,
    ) -> ClusterSearch {
        let paxos = BootstrapPaxos::new(bootstrap_settings(own, config, raft), acceptor.clone());
        ClusterSearch {
            since_ms: now_ms,
            dialed_by: None,
            lacks_restore_quorum: false,
            paxos,
            hasher: None,
        }
    }

    /// Hashes the next part of the restored data, if there is any.
    pub(in crate::replica::lifecycle::membership) fn hash_copy(
        &mut self,
        store: &mut Store,
        config: &ReplicaConfig,
    ) {
        if let Some(copy) = &mut self.paxos.settings.copy
            && copy.state.is_none()
            && let Some(state) =
                self.hasher.get_or_insert_with(|| RestoredStoreHasher::new(store)).step(store)
        {
            copy.state = Some(state);
            self.hasher = None;

            // If the restored store has access control, only seeds may become initial members
            // without data of their own. This cannot be set before the store is loaded. It is early
            // enough here, because this server starts no Paxos ballot before it has hashed the
            // store.
            self.paxos.settings.admits_only_seeds =
                store.auth().is_enabled() && !config.settings.membership.open_joins;
        }
    }

    pub(in crate::replica::lifecycle::membership) fn is_hashing(&self) -> bool {
        self.hasher.is_some()
    }

    /// Returns the response to a state request, and persists any Paxos promise or acceptance that
    /// results from the request.
    pub(in crate::replica::lifecycle::membership) fn handle_request<R>(
        &mut self,
        request: &DiscoveryRequest,
        discovery: &mut SeedDiscovery,
        cx: &mut MembershipContext<'_, R>,
    ) -> DiscoveryReply {
        let (reply, next) = self.paxos.handle_request(request, discovery, cx.now_ms);
        if let Some(acceptor) = next {
            store_ballot(acceptor, cx);
        }
        reply
    }

    /// Takes the next step of the search, and sends the state requests that are due. Returns the
    /// cluster to enter once it is known.
    pub(in crate::replica::lifecycle::membership) fn advance<R>(
        &mut self,
        discovery: &mut SeedDiscovery,
        join_filter: &JoinFilter,
        wait_warning: &mut PeriodicWarning,
        cx: &mut MembershipContext<'_, R>,
    ) -> Option<BootstrappedCluster> {
        let evidence = self.evidence(discovery, join_filter, cx);
        match next_step(&mut self.paxos, discovery, &evidence, cx.now_ms) {
            SearchStep::Enter(cluster_choice) => {
                self.paxos.withdraw();
                return Some(cluster_choice);
            }
            SearchStep::Store(acceptor) => store_ballot(acceptor, cx),
            SearchStep::Wait(reason) => self.wait(reason, discovery, wait_warning, cx),
        }

        for (to, bytes) in self.paxos.due_requests(discovery, &evidence.searching, cx.now_ms) {
            cx.output.push(ReplicaAction::PushPull { to, bytes });
        }
        None
    }

    /// Records why this server cannot enter a cluster yet, and logs the reason once it has lasted.
    fn wait<R>(
        &mut self,
        reason: ClusterWaitReason,
        discovery: &SeedDiscovery,
        wait_warning: &mut PeriodicWarning,
        cx: &mut MembershipContext<'_, R>,
    ) {
        let wait_ms = self.paxos.settings.wait_ms;
        self.lacks_restore_quorum = matches!(reason, ClusterWaitReason::RestoredMinority { .. })
            && cx.now_ms >= self.since_ms + wait_ms;

        // This server is only listening briefly for an existing cluster, and will probably create
        // its own afterwards. Clients may call as soon as the port is open, so queue their requests
        // instead of rejecting them.
        if reason == ClusterWaitReason::Listening {
            cx.effects.push(MembershipEffect::HoldRequests);
        }

        let warning_delay_ms = match reason {
            // The data directory forbids a bootstrap, and there is no seed that could report a
            // cluster to join. The wait will not end soon, so log the reason at once.
            _ if self.paxos.settings.bootstrap_ban.as_ref() == Some(&reason)
                && !discovery.has_seeds() =>
            {
                0
            }
            // The Paxos proposer waits up to `wait_ms` for absent servers before it creates the
            // cluster without them. That is normal, so warn only after that time.
            ClusterWaitReason::BallotPending => wait_ms + WARNING_DELAY_MS,
            _ => WARNING_DELAY_MS,
        };
        cx.output.extend(
            wait_warning.update(reason, warning_delay_ms, cx.now_ms).map(ReplicaAction::Event),
        );
    }

    /// Collects the inputs of the join decision from gossip, the peer links and the join filter.
    fn evidence<R>(
        &self,
        discovery: &SeedDiscovery,
        join_filter: &JoinFilter,
        cx: &MembershipContext<'_, R>,
    ) -> JoinEvidence {
        let live = cx.gossip.members().filter(|server| {
            server.state.is_live() && !discovery.is_addr_taken_over(server.id, &server.peer_addr)
        });
        let searching = cx
            .gossip
            .members()
            .filter(|server| server.state == GossipState::Alive && server.cluster.is_none());
        // A server without seeds joins the cluster of a member that has polled it only if that
        // cluster has a leader. A leaderless cluster may have lost all its data. Only seeds could
        // reveal that, so this server would wait for the data forever.
        let inviter =
            join_filter.inviter().filter(|inviter| inviter.has_leader() || discovery.has_seeds());

        JoinEvidence {
            since_ms: self.since_ms,
            clusters: live
                .filter_map(|server| server.cluster)
                .chain(inviter.and_then(ServerDescription::cluster))
                .collect(),
            dialed_by: self.dialed_by,
            searching: searching.map(|server| (server.id, server.peer_addr.clone())).collect(),
            claim: join_filter.claim(discovery, cx.now_ms),
            mismatch: join_filter.mismatch(),
        }
    }
}

/// Persists the Paxos acceptor state.
///
/// Once this server accepts a first entry, other servers may choose that entry without this server
/// learning of it. So in a migration from etcd, this first writes the guard file, which keeps etcd
/// from starting on this directory. Otherwise etcd could help its old cluster to accept writes
/// again, beside the new cluster.
fn store_ballot<R>(acceptor: AcceptorState, cx: &mut MembershipContext<'_, R>) {
    if acceptor.entry.is_some() && cx.config.start.restored.iter().any(|copy| copy.etcd_id != 0) {
        cx.output.push(ReplicaAction::WriteEtcdGuard);
    }
    cx.effects.push(MembershipEffect::Store(LogRequest::Ballot(acceptor).into()));
}

/// Derives the settings with which the server `own` takes part in a bootstrap.
fn bootstrap_settings(
    own: &ServerDescription,
    config: &ReplicaConfig,
    raft: &Raft,
) -> BootstrapSettings {
    let mut prng = Prng::new(config.fresh_cluster.0);
    let restored = config.start.restored.clone().unwrap_or_default();
    let reserve = |member_entry: &MemberEntry| MemberEntry {
        id: prng.next_u64().max(1),
        ..member_entry.clone()
    };
    let (restore_quorum, reservations) = match (restored.listed, config.bootstrap()) {
        _ if restored.is_forced => (BootstrapQuorum::Responding, Vec::new()),
        (0, BootstrapPolicy::Together(count)) => (BootstrapQuorum::Expected(count), Vec::new()),
        (0, _) if config.listed_members.is_empty() => (BootstrapQuorum::Expected(0), Vec::new()),
        (0, _) => (
            BootstrapQuorum::Listed(config.listed_members.len() + 1),
            config.listed_members.iter().map(reserve).collect(),
        ),
        (count, _) => (
            BootstrapQuorum::Listed(count),
            raft.configuration().member_list.reservations().cloned().collect(),
        ),
    };

    let names = reservations
        .iter()
        .map(|member_entry| &member_entry.name)
        .chain([&own.name])
        .cloned()
        .collect();
    let copy = RestoredCopy {
        origin: restored.origin,
        state: None,
        member_names: if matches!(restore_quorum, BootstrapQuorum::Listed(_)) {
            names
        } else {
            Vec::new()
        },
        etcd_id: (restored.etcd_id != 0).then_some(restored.etcd_id),
        member_entry: raft.configuration().member_list.entry_of(own.id).cloned().map(Box::new),
    };
    BootstrapSettings {
        own: own.clone(),
        copy: config.start.restored.is_some().then_some(copy),
        bootstrap: config.bootstrap(),
        is_non_voter: config.settings.non_voter && !restored.is_forced,
        bootstrap_ban: config.start.bootstrap_ban.clone(),
        admits_only_seeds: false,
        restore_quorum: config.start.restored.is_some().then_some(restore_quorum),
        reservations,
        // A restore has already written a random cluster id to disk, which no other server has
        // seen. Propose that id for the new cluster. A server without data uses a fresh one.
        cluster: config.gossip.identity.cluster.unwrap_or(config.fresh_cluster),
        wait_ms: ABSENT_SERVERS_WAIT_MS + restored.load_ms(),
        seed: prng.next_u64(),
    }
}
