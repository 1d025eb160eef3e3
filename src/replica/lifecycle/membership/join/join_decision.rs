//! Decides whether a server without a cluster joins one, bootstraps (creates) one, or waits.
//!
//! Such a server is either *empty*, or *restored* from a backup. A *seed* is a configured address
//! at which it looks for other servers. Servers that bootstrap together agree by Paxos on the
//! *first entry* of the cluster's log, which names the initial members.
//!
//! The first row that applies wins. The log, `/readyz` and `mokv status` show the reason for a
//! wait.
//!
//! | | the server | and | so it |
//! |---|---|---|---|
//! | 1 | has accepted a first entry in the bootstrap Paxos | that cluster exists | joins it |
//! | 2 | is restored | a cluster was created from its backup, and has no member with its name | joins it |
//! | 3 | is restored | | bootstraps a cluster with a majority |
//! | 4 | is invited by several clusters | | waits |
//! | 5 | is invited by a cluster without a leader | a restore or a ballot is in progress | waits |
//! | 6 | is invited by one cluster | most seeds report it, or all have responded or timed out | joins it |
//! | 7 | has seen any cluster | | waits |
//! | 8 | has no seeds | a cluster has listed or contacted its address, or the server is still listening for that | waits |
//! | 9 | has most voters of a cluster in its initial member list | that cluster does not expect it | waits |
//! | 10 | has seen a restored server | | waits |
//! | 11 | is not configured to bootstrap, or has a directory that forbids it | | waits |
//! | 12 | expects other initial members | | bootstraps a cluster with them |
//! | 13 | has `bootstrap` | all its seeds respond, and none of them has precedence | bootstraps a cluster alone |
//!
//! A non-voter never bootstraps a cluster.
//!
//! A cluster *invites* a server if one of the server's seeds belongs to it, or if it dials the
//! server by node id. Other contact does not count, because the server may have taken over the
//! address of an unrelated server. Without seeds, any cluster that contacts the server invites it.
//! The [join filter](super::join_filter) restricts both cases, and the [bootstrap
//! Paxos](super::bootstrap_paxos) runs the ballots.
//!
//! A restore replaces the cluster that its backup was taken from, even if that cluster still runs.
//! A former member never bootstraps an empty cluster, because its clients would take that for the
//! old one. The same holds for a directory with the files of another program, and for a server that
//! was configured to join. These servers still join a cluster that exists.
//!
//! An unreachable seed may have the data, so `bootstrap` waits for it without a time limit. Several
//! servers with that setting would then bootstrap separate clusters at once, when the last one
//! starts. So a server gives precedence to a seed that also has `bootstrap`. If two servers are
//! each other's seeds, the lower id has precedence.
//!
//! A server with `bootstrap` and no seeds may be a first member that has lost its disk. So it
//! listens for 2 s before it bootstraps, or for 15 s if a member dials it meanwhile; on a loopback
//! address it does not wait. If a cluster appears, the server logs how to join it or how to stay
//! separate. Once other servers have joined, it warns `bootstrap is still set` at each start, until
//! it has seeds.
//!
//! A directory remembers `--initial-cluster-state=existing`, since a tool may restart the server
//! without the `--initial-*` flags. `--initial-cluster-state=new` revokes that.

use std::collections::{BTreeMap, BTreeSet};

use super::bootstrap_paxos::{BootstrapPaxos, BootstrapStep};
use super::bootstrap_quorum::{BootstrapQuorum, ServersById, absent_initial_members};
use super::discovery::SeedDiscovery;
use super::join_filter::{AddressClaim, ClusterMismatch};
use crate::replica::action::BootstrappedCluster;
use crate::replica::config::BootstrapPolicy;
use crate::replica::wait_reason::ClusterWaitReason;
use crate::types::{
    AcceptorState, ClusterId, ClusterProposal, DiscoveryReply, JoinedState, NodeId, RestoredCopy,
    ServerDescription,
};

/// How long a server waits for seeds that do not resolve, before it joins the cluster that its
/// other seeds report.
const SEED_TIMEOUT_MS: u64 = 3_000;

/// What gossip, the peer links and the join filter have observed. The decision to join or bootstrap
/// is based on this.
#[derive(Clone, Debug, Default)]
pub(in crate::replica::lifecycle::membership) struct JoinEvidence {
    /// The time at which this server began to search for a cluster.
    pub(in crate::replica::lifecycle::membership) since_ms: u64,
    /// The clusters whose live members have contacted this server. Any of them keeps a server
    /// without data from bootstrapping a cluster. A server without seeds may join one of them.
    pub(in crate::replica::lifecycle::membership) clusters: BTreeSet<ClusterId>,
    /// A cluster that has dialed this server by its node id, and so has it in its configuration.
    pub(in crate::replica::lifecycle::membership) dialed_by: Option<ClusterId>,
    /// The addresses of the live servers without a cluster, by id.
    pub(in crate::replica::lifecycle::membership) searching: BTreeMap<NodeId, String>,
    /// Set if an existing cluster expects a member at this server's address, or if the server is
    /// still listening for such a cluster. The server must not bootstrap then, because it may be a
    /// member that has lost its disk.
    pub(super) claim: Option<AddressClaim>,
    /// The reason why a seed's responses are ignored, and the name of that seed.
    pub(super) mismatch: Option<(ClusterMismatch, String)>,
}

/// The next action of a server that searches for a cluster.
#[derive(Debug)]
pub(in crate::replica::lifecycle::membership) enum SearchStep {
    /// Become a member of this cluster, which either exists or has just been agreed on.
    Enter(BootstrappedCluster),
    /// Persist this Paxos acceptor state.
    Store(AcceptorState),
    Wait(ClusterWaitReason),
}

/// Whether a server joins a cluster, bootstraps one with other servers, or waits.
#[expect(clippy::large_enum_variant, reason = "it is only returned")]
enum JoinDecision {
    Join(BootstrappedCluster),
    BootstrapWith(BootstrapQuorum),
    Wait(ClusterWaitReason),
}

/// The inputs of the decision to join, bootstrap or wait.
struct JoinInputs<'a> {
    own: &'a ServerDescription,
    paxos: &'a BootstrapPaxos,
    discovery: &'a SeedDiscovery,
    evidence: &'a JoinEvidence,
    now_ms: u64,
}

/// Returns the next step of a server without a cluster.
pub(in crate::replica::lifecycle::membership) fn next_step(
    paxos: &mut BootstrapPaxos,
    discovery: &SeedDiscovery,
    evidence: &JoinEvidence,
    now_ms: u64,
) -> SearchStep {
    let own = paxos.describe(discovery);
    let inputs = JoinInputs { own: &own, paxos, discovery, evidence, now_ms };
    let reason = match inputs.restrict_if_non_voter(inputs.decide()) {
        JoinDecision::Join(cluster_choice) => return SearchStep::Enter(cluster_choice),
        JoinDecision::BootstrapWith(quorum) => match paxos.step(quorum, discovery, now_ms) {
            BootstrapStep::Chosen(entry) => {
                return SearchStep::Enter(choice_from_entry(&own, &entry));
            }
            BootstrapStep::Store(acceptor) => return SearchStep::Store(acceptor),
            BootstrapStep::Wait(reason) => reason,
        },
        JoinDecision::Wait(reason) => {
            paxos.withdraw();
            reason
        }
    };

    // A seed is ignored if its cluster has another `cluster-name`, or does not list this server.
    // That then looks like a lack of servers. Report why the seed is ignored instead, because that
    // is what the operator has to fix.
    let lacks_servers = matches!(
        reason,
        ClusterWaitReason::NoBootstrap
            | ClusterWaitReason::NonVoter
            | ClusterWaitReason::FormerMember
            | ClusterWaitReason::TooFew { .. }
            | ClusterWaitReason::SilentSeeds
            | ClusterWaitReason::AbsentSeeds(_)
    );
    SearchStep::Wait(match evidence.mismatch.clone() {
        Some((ClusterMismatch::OtherName, seed)) if lacks_servers => {
            ClusterWaitReason::OtherClusterName(seed)
        }
        Some((_, seed)) if lacks_servers => ClusterWaitReason::Unlisted(seed),
        _ => reason,
    })
}

impl JoinInputs<'_> {
    /// Decides whether this server joins an existing cluster, bootstraps a new one, or waits. The
    /// module's documentation lists the rules. The caller must still keep a non-voter from
    /// bootstrapping.
    fn decide(&self) -> JoinDecision {
        let known = self.known_clusters();

        // Join the cluster whose first entry this server has accepted, or one that was created from
        // this server's backup. A restored server must finish hashing its data first. Otherwise it
        // would treat that data as different from the cluster's, and fetch it again.
        if !self.own.is_hashing() {
            let accepted =
                self.paxos.accepted().filter(|entry| known.contains(&ClusterId(entry.cluster)));
            let accepted = accepted.map(|entry| choice_from_entry(self.own, entry));
            if let Some(cluster_choice) =
                accepted.or_else(|| self.cluster_of_restore(self.own.copy()?))
            {
                return JoinDecision::Join(cluster_choice);
            }
        }
        if let Some(quorum) = self.paxos.settings.restore_quorum {
            return JoinDecision::BootstrapWith(quorum);
        }

        if known.is_empty() {
            self.decide_without_cluster()
        } else {
            self.decide_with_known_cluster()
        }
    }

    /// Restricts a decision for a non-voter, which may join a cluster that exists but never
    /// bootstraps one.
    fn restrict_if_non_voter(&self, decision: JoinDecision) -> JoinDecision {
        match decision {
            _ if !self.own.is_non_voter() => decision,
            JoinDecision::Join(cluster_choice)
                if self.known_clusters().contains(&cluster_choice.cluster) =>
            {
                JoinDecision::Join(cluster_choice)
            }
            JoinDecision::Join(_)
            | JoinDecision::BootstrapWith(_)
            | JoinDecision::Wait(ClusterWaitReason::NoBootstrap) => {
                JoinDecision::Wait(ClusterWaitReason::NonVoter)
            }
            JoinDecision::Wait(_) => decision,
        }
    }

    /// Decides whether to join or wait when this server has seen an existing cluster. It joins only
    /// if exactly one cluster is a candidate, and never bootstraps a second one (rows 4 to 7 of the
    /// module's table).
    fn decide_with_known_cluster(&self) -> JoinDecision {
        let invitations = Vec::from_iter(self.inviting_clusters());
        let restored = self.discovery.poll.servers().find(|server| server.copy().is_some());
        let is_needed = invitations.first().is_some_and(|cluster| self.is_needed_by(*cluster));

        JoinDecision::Wait(match (&invitations[..], restored) {
            ([_, _, ..], _) => ClusterWaitReason::SeveralClusters,
            (_, Some(restored)) if !is_needed => {
                ClusterWaitReason::BesideRestored(restored.name.clone())
            }
            // Do not join the existing cluster: this server has accepted a Paxos proposal for a
            // different, new cluster. The other servers may have chosen that proposal, and their
            // cluster would then need this server's vote.
            ([_], _) if !is_needed && self.paxos.accepted().is_some() => {
                ClusterWaitReason::SeveralClusters
            }
            (&[cluster], _)
                if self.has_tried_seeds() || is_needed && self.is_confirmed(cluster) =>
            {
                return JoinDecision::Join(BootstrappedCluster {
                    cluster,
                    initial_configuration: None,
                    seed: None,
                });
            }
            ([], _) if self.discovery.reported_clusters().next().is_none() => {
                ClusterWaitReason::ContactedByUnknownCluster
            }
            _ => ClusterWaitReason::SilentSeeds,
        })
    }

    /// Decides whether to bootstrap a cluster or to wait, when this server has found none to join.
    /// It waits if there is a sign that data exists elsewhere, or if its settings forbid a
    /// bootstrap (rows 8 to 13 of the module's table).
    fn decide_without_cluster(&self) -> JoinDecision {
        let settings = &self.paxos.settings;
        let JoinEvidence { claim, mismatch, .. } = self.evidence;
        JoinDecision::Wait(
            match (claim, mismatch, self.paxos.restored_peer(), settings.bootstrap) {
                (Some(AddressClaim::ListedBy(name)), ..) => {
                    ClusterWaitReason::ListedByCluster(name.clone())
                }
                (Some(AddressClaim::SeedOf(name)), ..) => {
                    ClusterWaitReason::SeedOfCluster(name.clone())
                }
                (Some(AddressClaim::Unknown), ..) => ClusterWaitReason::Listening,
                (_, Some((ClusterMismatch::Unlisted, name)), ..) => {
                    ClusterWaitReason::Unlisted(name.clone())
                }
                (.., Some(name), _) => ClusterWaitReason::BesideRestored(name.clone()),
                _ if let Some(reason) = &settings.bootstrap_ban => reason.clone(),
                (.., BootstrapPolicy::Never) => ClusterWaitReason::NoBootstrap,
                (.., BootstrapPolicy::Together(count)) => {
                    return JoinDecision::BootstrapWith(BootstrapQuorum::Expected(count));
                }
                (.., BootstrapPolicy::Majority(count)) => {
                    return JoinDecision::BootstrapWith(BootstrapQuorum::Listed(count));
                }
                (.., BootstrapPolicy::Alone) => return self.decide_lone_bootstrap(),
            },
        )
    }

    /// Decides whether a server with the setting `bootstrap` may create a single-member cluster
    /// now.
    ///
    /// It must wait if it has accepted another server's Paxos proposal, or if a seed with the same
    /// setting has precedence. It also waits while a seed is unreachable, because this server may
    /// have lost its disk, and that seed may still run its former cluster.
    fn decide_lone_bootstrap(&self) -> JoinDecision {
        let initial_members = ServersById::from([(self.own.id, self.own)]);
        if let Some(entry) = self.paxos.accepted() {
            JoinDecision::Wait(absent_initial_members(entry, &initial_members))
        } else if self.paxos.is_storing() {
            JoinDecision::Wait(ClusterWaitReason::BallotPending)
        } else if !self.own.reaches_all_seeds() {
            JoinDecision::Wait(ClusterWaitReason::AbsentSeeds(self.discovery.silent_seeds()))
        } else if let Some(seed) = self.discovery.seed_servers().find(|seed| self.yields_to(seed)) {
            JoinDecision::Wait(ClusterWaitReason::OtherBootstrapper(seed.name.clone()))
        } else {
            JoinDecision::Join(choice_from_entry(
                self.own,
                &self.paxos.new_entry(self.own, &initial_members),
            ))
        }
    }

    /// Returns whether this server must leave the creation of the cluster to `seed`, because both
    /// have the setting `bootstrap` and would otherwise create two clusters. This server goes first
    /// only if it has the lower id and is itself a seed of that server; otherwise that server would
    /// not wait for it.
    fn yields_to(&self, seed: &ServerDescription) -> bool {
        let seed_yields = self.own.id < seed.id && self.paxos.is_seed_of(seed.id);
        seed.as_searching().is_some_and(|search| search.bootstraps_alone) && !seed_yields
    }

    /// Returns the states of the polled servers that currently respond and have a cluster.
    fn members(&self) -> impl Iterator<Item = &JoinedState> {
        self.discovery.poll.servers().filter_map(ServerDescription::as_member)
    }

    /// Returns all clusters that this server has evidence of, whether or not it may join them.
    fn known_clusters(&self) -> BTreeSet<ClusterId> {
        let answering = self.members().map(|member| member.cluster);
        let reported = self.discovery.reported_clusters().map(|(cluster, _)| cluster);
        let contacting = self.evidence.clusters.iter().copied().chain(self.evidence.dialed_by);
        answering.chain(reported).chain(contacting).collect()
    }

    /// Returns the running cluster that this server, which was restored from a backup, should join
    /// instead of bootstrapping one. That is a cluster that was created from the same backup, or
    /// that has reserved this server's etcd member id.
    ///
    /// A cluster from the same backup does not count if it already has a member with this server's
    /// name, because it then comes from an earlier restore.
    fn cluster_of_restore(&self, copy: &RestoredCopy) -> Option<BootstrappedCluster> {
        let is_own = |answer: &&DiscoveryReply| {
            answer.from.origin() == copy.origin && !answer.has_duplicate_name
                || copy.etcd_id.is_some() && answer.reserved_id == copy.etcd_id
        };
        self.discovery.poll.responses().filter(is_own).find_map(|answer| {
            let seed = Some(answer.from.peer_addr.clone());
            Some(BootstrappedCluster {
                cluster: answer.from.cluster()?,
                initial_configuration: None,
                seed,
            })
        })
    }

    /// Returns the clusters that this server may join: those with a member that has data at one of
    /// its seed addresses, and one that has dialed it by its node id. Other contact may be meant
    /// for a previous owner of this server's address. Without seeds, returns all clusters that
    /// contact this server.
    fn inviting_clusters(&self) -> BTreeSet<ClusterId> {
        if !self.discovery.has_seeds() {
            return self.evidence.clusters.clone();
        }

        let with_data = self.discovery.reported_clusters().filter(|(_, is_blank)| !is_blank);
        let mut clusters = BTreeSet::from_iter(
            with_data.map(|(cluster, _)| cluster).chain(self.evidence.dialed_by),
        );
        // After a forced recovery, the members of the old cluster stop, but this server still
        // remembers the cluster id that they reported. So if the seeds have reported several
        // clusters, keep only those with a member that still responds.
        if clusters.len() > 1 && self.discovery.has_tried_all() {
            clusters.retain(|cluster| self.members().any(|member| member.cluster == *cluster));
        }
        clusters
    }

    /// Returns whether `cluster` has a leader, or has dialed this server by its node id and so
    /// lists it as a member. This server joins such a cluster even while a restore or a bootstrap
    /// of another cluster is in progress.
    fn is_needed_by(&self, cluster: ClusterId) -> bool {
        self.evidence.dialed_by == Some(cluster)
            || self.members().any(|member| member.cluster == cluster && member.has_leader)
    }

    /// Returns whether the evidence for `cluster` is strong enough to join it before all seeds have
    /// been tried. That requires that a majority of the seeds reports it, or that it has dialed
    /// this server by its node id. The report of a single seed may be outdated.
    fn is_confirmed(&self, cluster: ClusterId) -> bool {
        let seeds =
            self.discovery.other_seed_addrs().count() + self.discovery.seeds.unresolved.len();
        let reports =
            self.discovery.reported_clusters().filter(|(reported, _)| *reported == cluster).count();
        self.evidence.dialed_by == Some(cluster) || reports > seeds / 2
    }

    /// Returns whether each seed has responded, failed, or stayed unresolved until the timeout.
    fn has_tried_seeds(&self) -> bool {
        let is_late = self.now_ms >= self.evidence.since_ms + SEED_TIMEOUT_MS;
        self.discovery.has_tried_all() && (self.discovery.seeds.unresolved.is_empty() || is_late)
    }
}

/// Converts the agreed first log entry of a new cluster into what this server needs to enter it:
/// the cluster id, the address of another member, and the initial configuration if this server can
/// begin with it.
fn choice_from_entry(own: &ServerDescription, entry: &ClusterProposal) -> BootstrappedCluster {
    let configuration = entry.configuration();
    let mut others = configuration.members.iter().filter(|(id, _)| **id != own.id);
    let seed = others.next().map(|(_, member)| member.peer_addr.clone());

    // The first entry contains a hash of the data that the new cluster begins with. If this
    // server's data differs, it must not begin its log with that entry. It starts without a
    // configuration, and receives a snapshot from the leader.
    let has_state = own.origin() == entry.origin && own.copy_state() == entry.state;
    let first = (has_state && configuration.contains(own.id)).then_some(configuration);
    BootstrappedCluster { cluster: ClusterId(entry.cluster), initial_configuration: first, seed }
}
