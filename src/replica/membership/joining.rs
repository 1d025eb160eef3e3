//! Decides whether an empty or restored server joins a cluster, founds one, or waits. The first row that applies
//! wins, and its reason is what the log, `/readyz` and `mokv status` show.
//!
//! | | the server | and | so it |
//! |---|---|---|---|
//! | 1 | has accepted a first entry | that cluster exists | joins it |
//! | 2 | is restored | a cluster has begun with its backup, and without its name | joins it |
//! | 3 | is restored | | founds one with a majority |
//! | 4 | is invited by several clusters | | waits |
//! | 5 | is invited by one without a leader | a restore or a ballot is under way | waits |
//! | 6 | is invited by one | most seeds report it, or all have answered or timed out | joins it |
//! | 7 | knows of any cluster | | waits |
//! | 8 | has no seeds | a cluster has listed it or asked for it, or still may | waits |
//! | 9 | lists most voters of a cluster | that does not expect it | waits |
//! | 10 | has heard of a restored server | | waits |
//! | 11 | has no setting to bootstrap, or a directory that forbids it | | waits |
//! | 12 | expects other founders | | founds one with them |
//! | 13 | has `bootstrap` | all its seeds answer, and none of them goes first | founds one alone |
//!
//! A non-voter founds nothing.
//!
//! Another server may take over an address. So only its seeds invite a server, or a cluster that dials it by its id.
//! Without seeds, any cluster that contacts it does. `newcomer` filters both, and `founding` runs the ballots.
//!
//! A restore replaces the cluster that it was taken from, even if that still runs. A former member founds no empty
//! cluster, because its clients would take that for the old one. The same holds beside the files of another program,
//! and for a server that was told to join. These servers still join a cluster that exists.
//!
//! A silent seed may have the data, so `bootstrap` waits for it without a limit. Several servers with that setting
//! would then found their clusters at the same moment, when the last one starts. So a server yields to such a seed,
//! and of two that are each other's seeds, the least id goes first.
//!
//! A server with `bootstrap` and no seeds may be a first member that has lost its disk. So it listens for 2 s before it
//! founds a cluster, or for 15 s if a member dials it meanwhile; on a loopback address it does not wait. If a cluster
//! turns up, its log says how to join that or to stay apart. Once others have joined, it warns `bootstrap is still set`
//! at each start, until it has seeds.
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

/// The time for which a server waits for seeds that do not resolve, before it joins the cluster of the others.
const SEED_TIMEOUT_MS: u64 = 3_000;

/// The findings of gossip, of the links and of `newcomer`.
#[derive(Clone, Debug, Default)]
pub(super) struct Evidence {
    /// The time at which the search has begun.
    pub(super) since_ms: u64,
    /// The clusters of the living servers that contact this one.
    pub(super) clusters: BTreeSet<ClusterId>,
    /// A cluster whose configuration has this server's id.
    pub(super) named_by: Option<ClusterId>,
    /// The addresses of the living servers without a cluster, by id.
    pub(super) searching: BTreeMap<NodeId, String>,
    pub(super) claim: Option<AddressClaim>,
    /// The reason why the seed with this name counts as silent.
    pub(super) mismatch: Option<(Mismatch, String)>,
}

/// The next step of a search.
#[derive(Debug)]
pub(super) enum SearchStep {
    Enter(Founded),
    /// Store this state of the ballots.
    Store(Acceptor),
    Wait(Waiting),
}

/// The result of the table.
#[expect(clippy::large_enum_variant, reason = "it is only returned")]
enum Verdict {
    Join(Founded),
    FoundWith(Electorate),
    Wait(Waiting),
}

/// The inputs of the table.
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

    // A seed that only counts as silent explains more than a lack of servers does.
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

        // Rows 1 to 3. A copy that is not hashed yet would be quarantined as different.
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

    /// Narrows a verdict if this server is a non-voter.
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

    /// Decides rows 4 to 7.
    fn beside_cluster(&self) -> Verdict {
        let invitations = Vec::from_iter(self.invitations());
        let restored = self.discovery.poll.servers().find(|server| server.copy().is_some());
        let is_needed = invitations.first().is_some_and(|cluster| self.is_needed_by(*cluster));

        Verdict::Wait(match (&invitations[..], restored) {
            ([_, _, ..], _) => Waiting::SeveralClusters,
            (_, Some(restored)) if !is_needed => Waiting::BesideRestored(restored.name.clone()),
            // Its entry may be chosen, and that cluster needs its vote.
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

    /// Decides rows 8 to 13.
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

    /// Decides row 13. The server may have helped other founders, or may have lost its disk.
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

    /// Returns whether a seed has `bootstrap` too, and goes first. It does so unless it yields to this server, which it
    /// knows only as a seed of its own.
    fn yields_to(&self, seed: &ServerInfo) -> bool {
        let seed_yields = self.own.id < seed.id && self.founding.is_seed_of(seed.id);
        seed.as_searching().is_some_and(|search| search.bootstraps_alone) && !seed_yields
    }

    /// Returns the servers with a cluster that answer now.
    fn members(&self) -> impl Iterator<Item = &MemberState> {
        self.discovery.poll.servers().filter_map(ServerInfo::as_member)
    }

    fn known_clusters(&self) -> BTreeSet<ClusterId> {
        let answering = self.members().map(|member| member.cluster);
        let reported = self.discovery.clusters().map(|(cluster, _)| cluster);
        let contacting = self.evidence.clusters.iter().copied().chain(self.evidence.named_by);
        answering.chain(reported).chain(contacting).collect()
    }

    /// Returns the cluster that has begun with a copy's backup, or that reserves its seat. A cluster with this
    /// server's name comes from an earlier restore.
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

    /// Returns the clusters that invite this server.
    fn invitations(&self) -> BTreeSet<ClusterId> {
        if !self.discovery.has_seeds() {
            return self.evidence.clusters.clone();
        }

        let with_data = self.discovery.clusters().filter(|(_, is_blank)| !is_blank);
        let mut clusters = BTreeSet::from_iter(
            with_data.map(|(cluster, _)| cluster).chain(self.evidence.named_by),
        );
        // The members of a replaced cluster stop, and never take their answers back.
        if clusters.len() > 1 && self.discovery.has_tried_all() {
            clusters.retain(|cluster| self.members().any(|member| member.cluster == *cluster));
        }
        clusters
    }

    /// Returns whether a cluster serves, or has this server's id.
    fn is_needed_by(&self, cluster: ClusterId) -> bool {
        self.evidence.named_by == Some(cluster)
            || self.members().any(|member| member.cluster == cluster && member.has_leader)
    }

    /// Returns whether one stale seed cannot be all that speaks for a cluster.
    fn is_confirmed(&self, cluster: ClusterId) -> bool {
        let seeds = self.discovery.others().count() + self.discovery.seeds.unresolved.len();
        let reports =
            self.discovery.clusters().filter(|(reported, _)| *reported == cluster).count();
        self.evidence.named_by == Some(cluster) || reports > seeds / 2
    }

    /// Returns whether each seed has answered or timed out.
    fn has_heard_seeds(&self) -> bool {
        let is_late = self.now_ms >= self.evidence.since_ms + SEED_TIMEOUT_MS;
        self.discovery.has_tried_all() && (self.discovery.seeds.unresolved.is_empty() || is_late)
    }
}

/// Returns the way into the cluster that begins with `entry`.
fn chosen(own: &ServerInfo, entry: &FirstEntry) -> Founded {
    let configuration = entry.configuration();
    let mut others = configuration.members.iter().filter(|(id, _)| **id != own.id);
    let seed = others.next().map(|(_, member)| member.peer_addr.clone());

    // An empty founder of a restored cluster gets the snapshot from the leader.
    let has_state = own.origin() == entry.origin && own.copy_state() == entry.state;
    let first = (has_state && configuration.contains(own.id)).then_some(configuration);
    Founded { cluster: ClusterId(entry.cluster), first, seed }
}
