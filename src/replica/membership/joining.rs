//! Decides whether an empty or restored server joins a cluster, bootstraps one, or waits. The first row that applies wins. The log, `/readyz` and `mokv status` show the reason for a wait.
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
//! | 8 | has no seeds | a cluster has listed or contacted its address, or still may | waits |
//! | 9 | lists most voters of a cluster | that cluster does not expect it | waits |
//! | 10 | has seen a restored server | | waits |
//! | 11 | is not configured to bootstrap, or has a directory that forbids it | | waits |
//! | 12 | expects other initial members | | bootstraps a cluster with them |
//! | 13 | has `bootstrap` | all its seeds respond, and none of them has precedence | bootstraps a cluster alone |
//!
//! A non-voter never bootstraps a cluster.
//!
//! A cluster *invites* a server if one of the server's seeds belongs to it, or if it dials the server by node id. Other contact does not count, because the server may have taken over the address of an unrelated server. Without seeds, any cluster that contacts the server invites it. The [join filter](super::newcomer) restricts both cases, and the [bootstrap Paxos](super::founding) runs the ballots.
//!
//! A restore replaces the cluster that its backup was taken from, even if that cluster still runs. A former member never bootstraps an empty cluster, because its clients would take that for the old one. The same holds for a directory with the files of another program, and for a server that was configured to join. These servers still join a cluster that exists.
//!
//! An unreachable seed may have the data, so `bootstrap` waits for it without a time limit. Several servers with that setting would then bootstrap separate clusters at once, when the last one starts. So a server gives precedence to a seed that also has `bootstrap`. If two servers are each other's seeds, the lower id has precedence.
//!
//! A server with `bootstrap` and no seeds may be a first member that has lost its disk. So it listens for 2 s before it bootstraps, or for 15 s if a member dials it meanwhile; on a loopback address it does not wait. If a cluster appears, the server logs how to join it or how to stay separate. Once other servers have joined, it warns `bootstrap is still set` at each start, until it has seeds.
//!
//! A directory remembers `--initial-cluster-state=existing`, since a tool may restart the server without the
//! `--initial-*` flags. `--initial-cluster-state=new` revokes that.

use std::collections::{BTreeMap, BTreeSet};

use super::discovery::Discovery;
use super::electorate::{Electorate, Servers, absent_founders};
use super::founding::{Founding, Step};
use super::newcomer::{AddressClaim, Mismatch};
use crate::replica::action::Founded;
use crate::replica::config::Bootstrap;
use crate::replica::waiting::Waiting;
use crate::types::{
    Acceptor, ClusterId, FirstEntry, MemberState, NodeId, RestoredCopy, ServerInfo, StateReply,
};

/// How long a server waits for seeds that do not resolve, before it joins the cluster that its other seeds report.
const SEED_TIMEOUT_MS: u64 = 3_000;

/// What gossip, the peer links and the join filter have observed. The decision to join or bootstrap is based on this.
#[derive(Clone, Debug, Default)]
pub(super) struct Evidence {
    /// The time at which this server began to search for a cluster.
    pub(super) since_ms: u64,
    /// The clusters of the live servers that contact this server.
    pub(super) clusters: BTreeSet<ClusterId>,
    /// A cluster that has dialed this server by its node id, and so has it in its configuration.
    pub(super) named_by: Option<ClusterId>,
    /// The addresses of the live servers without a cluster, by id.
    pub(super) searching: BTreeMap<NodeId, String>,
    pub(super) claim: Option<AddressClaim>,
    /// The reason why a seed's responses are ignored, and the name of that seed.
    pub(super) mismatch: Option<(Mismatch, String)>,
}

/// The next action of a server that searches for a cluster.
#[derive(Debug)]
pub(super) enum SearchStep {
    Enter(Founded),
    /// Persist this Paxos acceptor state.
    Store(Acceptor),
    Wait(Waiting),
}

/// Whether a server joins a cluster, bootstraps one with other servers, or waits.
#[expect(clippy::large_enum_variant, reason = "it is only returned")]
enum Verdict {
    Join(Founded),
    FoundWith(Electorate),
    Wait(Waiting),
}

/// The inputs of the decision to join, bootstrap or wait.
struct Situation<'a> {
    own: &'a ServerInfo,
    founding: &'a Founding,
    discovery: &'a Discovery,
    evidence: &'a Evidence,
    now_ms: u64,
}

/// Returns the next step of a server without a cluster.
pub(super) fn next_step(
    founding: &mut Founding,
    discovery: &Discovery,
    evidence: &Evidence,
    now_ms: u64,
) -> SearchStep {
    let own = founding.describe(discovery);
    let situation = Situation { own: &own, founding, discovery, evidence, now_ms };
    let reason = match situation.for_non_voter(situation.verdict()) {
        Verdict::Join(found) => return SearchStep::Enter(found),
        Verdict::FoundWith(electorate) => match founding.step(electorate, discovery, now_ms) {
            Step::Chosen(entry) => return SearchStep::Enter(chosen(&own, &entry)),
            Step::Store(acceptor) => return SearchStep::Store(acceptor),
            Step::Wait(reason) => reason,
        },
        Verdict::Wait(reason) => {
            founding.withdraw();
            reason
        }
    };

    // If servers seem to be missing while a seed is being ignored, report why it is ignored. That is more useful to the operator.
    let lacks_servers = matches!(
        reason,
        Waiting::NoBootstrap
            | Waiting::NonVoter
            | Waiting::FormerMember
            | Waiting::TooFew { .. }
            | Waiting::SilentSeeds
            | Waiting::AbsentSeeds(_)
    );
    SearchStep::Wait(match evidence.mismatch.clone() {
        Some((Mismatch::OtherName, seed)) if lacks_servers => Waiting::OtherName(seed),
        Some((_, seed)) if lacks_servers => Waiting::Unlisted(seed),
        _ => reason,
    })
}

impl Situation<'_> {
    fn verdict(&self) -> Verdict {
        let known = self.known_clusters();

        // Rows 1 to 3 of the module's table. A restored server joins only once its data is hashed; before that, the data would count as different from the cluster's, and be quarantined.
        if !self.own.is_hashing() {
            let accepted =
                self.founding.accepted().filter(|entry| known.contains(&ClusterId(entry.cluster)));
            let accepted = accepted.map(|entry| chosen(self.own, entry));
            if let Some(found) = accepted.or_else(|| self.cluster_of(self.own.copy()?)) {
                return Verdict::Join(found);
            }
        }
        if let Some(electorate) = self.founding.founder.restores {
            return Verdict::FoundWith(electorate);
        }

        if known.is_empty() { self.without_cluster() } else { self.beside_cluster() }
    }

    /// Restricts a decision for a non-voter, which may join a cluster that exists but never bootstraps one.
    fn for_non_voter(&self, verdict: Verdict) -> Verdict {
        match verdict {
            _ if !self.own.is_non_voter() => verdict,
            Verdict::Join(found) if self.known_clusters().contains(&found.cluster) => {
                Verdict::Join(found)
            }
            Verdict::Join(_) | Verdict::FoundWith(_) | Verdict::Wait(Waiting::NoBootstrap) => {
                Verdict::Wait(Waiting::NonVoter)
            }
            Verdict::Wait(_) => verdict,
        }
    }

    /// Decides whether to join or wait when some cluster is known to exist (rows 4 to 7 of the module's table).
    fn beside_cluster(&self) -> Verdict {
        let invitations = Vec::from_iter(self.invitations());
        let restored = self.discovery.poll.servers().find(|server| server.copy().is_some());
        let is_needed = invitations.first().is_some_and(|cluster| self.is_needed_by(*cluster));

        Verdict::Wait(match (&invitations[..], restored) {
            ([_, _, ..], _) => Waiting::SeveralClusters,
            (_, Some(restored)) if !is_needed => Waiting::BesideRestored(restored.name.clone()),
            // This server has accepted the first entry of another new cluster. Paxos may have chosen that entry, and that cluster would then need this server's vote.
            ([_], _) if !is_needed && self.founding.accepted().is_some() => {
                Waiting::SeveralClusters
            }
            (&[cluster], _)
                if self.has_heard_seeds() || is_needed && self.is_confirmed(cluster) =>
            {
                return Verdict::Join(Founded { cluster, first: None, seed: None });
            }
            ([], _) if self.discovery.clusters().next().is_none() => Waiting::Uninvited,
            _ => Waiting::SilentSeeds,
        })
    }

    /// Decides whether to bootstrap or wait when no cluster is known (rows 8 to 13 of the module's table).
    fn without_cluster(&self) -> Verdict {
        let founder = &self.founding.founder;
        let Evidence { claim, mismatch, .. } = self.evidence;
        Verdict::Wait(match (claim, mismatch, self.founding.restored_peer(), founder.bootstrap) {
            (Some(AddressClaim::ListedBy(name)), ..) => Waiting::Awaited(name.clone()),
            (Some(AddressClaim::SeedOf(name)), ..) => Waiting::AskedFor(name.clone()),
            (Some(AddressClaim::Unknown), ..) => Waiting::Listening,
            (_, Some((Mismatch::Unlisted, name)), ..) => Waiting::Unlisted(name.clone()),
            (.., Some(name), _) => Waiting::BesideRestored(name.clone()),
            _ if let Some(reason) = &founder.bootstrap_ban => reason.clone(),
            (.., Bootstrap::Never) => Waiting::NoBootstrap,
            (.., Bootstrap::Together(count)) => {
                return Verdict::FoundWith(Electorate::Expected(count));
            }
            (.., Bootstrap::Majority(count)) => {
                return Verdict::FoundWith(Electorate::Listed(count));
            }
            (.., Bootstrap::Alone) => return self.alone(),
        })
    }

    /// Decides whether a server with `bootstrap` may create a cluster alone (row 13 of the module's table). It must wait if it has accepted another server's proposal, or if an unreachable seed may have a cluster that it belonged to before it lost its disk.
    fn alone(&self) -> Verdict {
        let founders = Servers::from([(self.own.id, self.own)]);
        if let Some(entry) = self.founding.accepted() {
            Verdict::Wait(absent_founders(entry, &founders))
        } else if self.founding.is_storing() {
            Verdict::Wait(Waiting::Ballot)
        } else if !self.own.hears_all_seeds() {
            Verdict::Wait(Waiting::AbsentSeeds(self.discovery.silent()))
        } else if let Some(seed) = self.discovery.seed_servers().find(|seed| self.yields_to(seed)) {
            Verdict::Wait(Waiting::OtherFounder(seed.name.clone()))
        } else {
            Verdict::Join(chosen(self.own, &self.founding.new_entry(self.own, &founders)))
        }
    }

    /// Returns whether `seed` also has `bootstrap`, and has precedence over this server. This server has precedence only if it has the lower id and is itself a seed of that server; otherwise that server would not wait for it.
    fn yields_to(&self, seed: &ServerInfo) -> bool {
        let seed_yields = self.own.id < seed.id && self.founding.is_seed_of(seed.id);
        seed.as_searching().is_some_and(|search| search.bootstraps_alone) && !seed_yields
    }

    /// Returns the states of the polled servers that currently respond and have a cluster.
    fn members(&self) -> impl Iterator<Item = &MemberState> {
        self.discovery.poll.servers().filter_map(ServerInfo::as_member)
    }

    fn known_clusters(&self) -> BTreeSet<ClusterId> {
        let answering = self.members().map(|member| member.cluster);
        let reported = self.discovery.clusters().map(|(cluster, _)| cluster);
        let contacting = self.evidence.clusters.iter().copied().chain(self.evidence.named_by);
        answering.chain(reported).chain(contacting).collect()
    }

    /// Returns the cluster that a restored server should join: one that was created from the same backup, or that reserves its etcd member id. A cluster that already has a member with this server's name comes from an earlier restore, and does not count.
    fn cluster_of(&self, copy: &RestoredCopy) -> Option<Founded> {
        let is_own = |answer: &&StateReply| {
            answer.from.origin() == copy.origin && !answer.has_namesake
                || copy.etcd_id.is_some() && answer.reserved_id == copy.etcd_id
        };
        self.discovery.poll.answers().filter(is_own).find_map(|answer| {
            let seed = Some(answer.from.peer_addr.clone());
            Some(Founded { cluster: answer.from.cluster()?, first: None, seed })
        })
    }

    /// Returns the clusters that this server may join: those whose data its seeds have, and one that has dialed it by id. Without seeds, returns all clusters that contact it.
    fn invitations(&self) -> BTreeSet<ClusterId> {
        if !self.discovery.has_seeds() {
            return self.evidence.clusters.clone();
        }

        let with_data = self.discovery.clusters().filter(|(_, is_blank)| !is_blank);
        let mut clusters = BTreeSet::from_iter(
            with_data.map(|(cluster, _)| cluster).chain(self.evidence.named_by),
        );
        // The members of a replaced cluster stop, but their last reports stay recorded. So if several clusters were reported, keep only those with a member that still responds.
        if clusters.len() > 1 && self.discovery.has_tried_all() {
            clusters.retain(|cluster| self.members().any(|member| member.cluster == *cluster));
        }
        clusters
    }

    /// Returns whether `cluster` has a leader, or has dialed this server by its node id.
    fn is_needed_by(&self, cluster: ClusterId) -> bool {
        self.evidence.named_by == Some(cluster)
            || self.members().any(|member| member.cluster == cluster && member.has_leader)
    }

    /// Returns whether a majority of the seeds reports `cluster`, or it has dialed this server by id. A single stale seed is then not the only evidence for it.
    fn is_confirmed(&self, cluster: ClusterId) -> bool {
        let seeds = self.discovery.others().count() + self.discovery.seeds.unresolved.len();
        let reports =
            self.discovery.clusters().filter(|(reported, _)| *reported == cluster).count();
        self.evidence.named_by == Some(cluster) || reports > seeds / 2
    }

    /// Returns whether each seed has responded, failed, or stayed unresolved until the timeout.
    fn has_heard_seeds(&self) -> bool {
        let is_late = self.now_ms >= self.evidence.since_ms + SEED_TIMEOUT_MS;
        self.discovery.has_tried_all() && (self.discovery.seeds.unresolved.is_empty() || is_late)
    }
}

/// Returns what this server needs to enter the cluster whose first entry is `entry`.
fn chosen(own: &ServerInfo, entry: &FirstEntry) -> Founded {
    let configuration = entry.configuration();
    let mut others = configuration.members.iter().filter(|(id, _)| **id != own.id);
    let seed = others.next().map(|(_, member)| member.peer_addr.clone());

    // An initial member that lacks the entry's restored state starts without the entry, and receives the snapshot from the leader.
    let has_state = own.origin() == entry.origin && own.copy_state() == entry.state;
    let first = (has_state && configuration.contains(own.id)).then_some(configuration);
    Founded { cluster: ClusterId(entry.cluster), first, seed }
}
