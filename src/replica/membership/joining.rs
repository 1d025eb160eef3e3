//! Finds a cluster for a server that has none, or lets it found one.
//!
//! ```text
//!              the seeds belong to one cluster
//!   +──────────────────────────────────────────────────────> enter it
//!   |
//!  search ── no cluster is known, and enough servers search ─> ballots (`founding`) ─> enter it as a voter
//!   |
//!   +── otherwise, or the seeds disagree ──> keep searching, and report why
//! ```
//!
//! Another server may take over an address. So a server with seeds enters only a cluster that its
//! seeds report, or one whose first entry or configuration has its id, as no founder need be a seed. Any
//! other cluster that contacts it only keeps it from founding one.
//!
//! A server that bootstraps alone may have done so before and lost its volume. So it first asks its seeds, but
//! waits only until one exchange with each has ended.
//!
//! A server whose data directory has belonged to a cluster founds no empty one: its clients would take that
//! for the old one. Gossip hides it from servers without a cluster.
//!
//! A restored server does not gossip, and enters only a cluster of its own backup that has no server of its name.
//! Otherwise the backup was restored for the second time. An empty server prefers it to a cluster without a
//! leader, which the restore is about to replace.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use super::discovery::Discovery;
use super::electorate::{Electorate, Servers, absent_founders};
use super::founding::{Founding, Step};
use crate::replica::action::Founded;
use crate::replica::config::Bootstrap;
use crate::replica::waiting::Waiting;
use crate::types::{Acceptor, ClusterId, FirstEntry, NodeId, ServerInfo, StateReply};

/// The least time for which a server that bootstraps alone waits for silent seeds.
const SEED_TIMEOUT_MS: u64 = 3_000;
/// The longest time for which a server waits for further seeds before it enters a cluster without a leader.
const LEADERLESS_MS: u64 = 1_000;
/// The delay before a server reports that it has found no cluster, and before it reports another reason.
const WAITING_DELAY_MS: u64 = 5_000;
/// The interval between two reports of the same reason.
const WAITING_INTERVAL_MS: u64 = 60_000;

/// The findings of gossip and of `newcomer` that a server without a cluster needs.
#[derive(Clone, Debug, Default)]
pub(super) struct DiscoveryView {
    /// The clusters of the living servers that contact this one.
    pub(super) clusters: BTreeSet<ClusterId>,
    /// The addresses of the living servers without a cluster, by id.
    pub(super) searching: BTreeMap<NodeId, String>,
    /// Whether every seed is resolved and alive.
    pub(super) seeds_answer: bool,
    /// The reason why this server may found no cluster now.
    pub(super) obstacle: Option<Waiting>,
    /// The name of a seed whose cluster it may not join.
    pub(super) refuser: Option<String>,
}

/// The next step of a search.
#[derive(Debug)]
pub(super) enum SearchStep {
    /// Store this state of the ballots.
    Store(Acceptor),
    Enter(Founded),
    Report(Waiting),
}

/// The search for a cluster.
#[derive(Debug, Default)]
pub(super) struct Joining {
    started_ms: u64,
    /// A cluster whose configuration has this server's id.
    pub(super) named_by: Option<ClusterId>,
    /// The time since when this server may enter exactly one cluster.
    invited_ms: Option<u64>,
    pub(super) waiting: Option<Waiting>,
    /// The last reason that was reported, and the time of that.
    reported: Option<(Waiting, u64)>,
    /// This server is restored, and has waited in vain for a majority.
    pub(super) is_outnumbered: bool,
}

impl Joining {
    pub(super) fn new(now_ms: u64) -> Joining {
        Joining { started_ms: now_ms, ..Joining::default() }
    }

    /// Returns the next step, if one is due.
    pub(super) fn advance(
        &mut self,
        founding: &mut Founding,
        discovery: &Discovery,
        view: &DiscoveryView,
        now_ms: u64,
    ) -> Option<SearchStep> {
        let existing = self.existing(founding, discovery, view, now_ms);
        let reason = match existing.or(view.obstacle.clone().map(Err)) {
            Some(Ok(found)) => return Some(SearchStep::Enter(found)),
            Some(Err(reason)) => {
                founding.withdraw();
                reason
            }
            None => {
                // On a slow link the first answer may take longer.
                let is_late =
                    now_ms >= self.started_ms + SEED_TIMEOUT_MS && discovery.has_tried_all();
                match found(founding, discovery, view.seeds_answer || is_late, now_ms) {
                    Step::Store(acceptor) => return Some(SearchStep::Store(acceptor)),
                    Step::Chosen(entry) => {
                        return Some(SearchStep::Enter(chosen(
                            &founding.describe(discovery),
                            &entry,
                        )));
                    }
                    Step::Wait(
                        reason @ (Waiting::NoBootstrap
                        | Waiting::FormerMember
                        | Waiting::TooFew { .. }),
                    ) => view.refuser.clone().map_or(reason, Waiting::Unlisted),
                    Step::Wait(reason) => reason,
                }
            }
        };
        self.is_outnumbered = matches!(reason, Waiting::RestoredMinority { .. })
            && now_ms >= self.started_ms + founding.founder.wait_ms;
        let due_ms = match &self.reported {
            Some((last, at_ms)) if discriminant(last) == discriminant(&reason) => {
                at_ms + WAITING_INTERVAL_MS
            }
            Some((_, at_ms)) => at_ms + WAITING_DELAY_MS,
            // No answer is outstanding.
            None if reason == Waiting::FormerMember && !discovery.has_seeds() => self.started_ms,
            // A candidate may wait that long for absent servers.
            None if reason == Waiting::Ballot => {
                self.started_ms + founding.founder.wait_ms + WAITING_DELAY_MS
            }
            None => self.started_ms + WAITING_DELAY_MS,
        };
        self.waiting = Some(reason.clone());
        (now_ms >= due_ms).then(|| {
            self.reported = Some((reason.clone(), now_ms));
            SearchStep::Report(reason)
        })
    }

    /// Returns the cluster to enter, or the reason why the known ones are not entered. Returns `None` if no
    /// cluster keeps this server from founding one.
    fn existing(
        &mut self,
        founding: &Founding,
        discovery: &Discovery,
        view: &DiscoveryView,
        now_ms: u64,
    ) -> Option<Result<Founded, Waiting>> {
        let own = founding.describe(discovery);
        if own.is_hashing() {
            return None;
        }
        let mut members = discovery.poll.servers().filter_map(ServerInfo::as_member);
        let answering = members.clone().map(|member| member.cluster);
        let reported = discovery.clusters().map(|(cluster, _)| cluster);
        let mut known = view.clusters.clone();
        known.extend(answering.chain(reported).chain(self.named_by));
        if let Some(entry) = founding.accepted().filter(|it| known.contains(&ClusterId(it.cluster)))
        {
            return Some(Ok(chosen(&own, entry)));
        } else if let Some(copy) = own.copy() {
            // A restore replaces the cluster that it was taken from, even if that still runs.
            let is_own = |answer: &&StateReply| {
                answer.from.origin() == copy.origin && !answer.has_namesake
                    || copy.etcd_id.is_some() && answer.reserved_id == copy.etcd_id
            };
            return discovery.poll.answers().filter(is_own).find_map(|answer| {
                let seed = Some(answer.from.peer_addr.clone());
                Some(Ok(Founded { cluster: answer.from.cluster()?, first: None, seed }))
            });
        }
        let mut invitations = self.invitations(discovery, view);
        if invitations.len() > 1 && discovery.has_seeds() && discovery.has_tried_all() {
            // The members of a replaced cluster stop, and never take their answers back.
            invitations.retain(|cluster| members.clone().any(|it| it.cluster == *cluster));
        }
        let cluster = invitations.first().copied().filter(|_| invitations.len() == 1);
        self.invited_ms = cluster.map(|_| self.invited_ms.unwrap_or(now_ms));
        let restored = discovery.poll.servers().find(|server| server.copy().is_some());
        let Some((cluster, since_ms)) = cluster.zip(self.invited_ms) else {
            return Some(Err(match (invitations.is_empty(), restored) {
                (false, _) => Waiting::SeveralClusters,
                _ if known.is_empty() => return None,
                (true, Some(restored)) => Waiting::BesideRestored(restored.name.clone()),
                _ if discovery.clusters().next().is_some() => Waiting::SilentSeeds,
                (true, None) => Waiting::Uninvited,
            }));
        };
        let is_needed = self.named_by == Some(cluster)
            || members.any(|it| it.cluster == cluster && it.has_leader);
        let has_asked = now_ms >= since_ms + LEADERLESS_MS || discovery.has_tried_all();
        Some(match restored {
            Some(restored) if !is_needed => Err(Waiting::BesideRestored(restored.name.clone())),
            // Its entry may be chosen, and that cluster needs its vote.
            _ if !is_needed && founding.accepted().is_some() => Err(Waiting::SeveralClusters),
            _ if is_needed || has_asked => Ok(Founded { cluster, first: None, seed: None }),
            _ => Err(Waiting::SilentSeeds),
        })
    }

    /// Returns the clusters that this server may enter: those of which a seed has data, and the one that has
    /// dialed it by its id. Without seeds, it may enter any cluster that contacts it.
    fn invitations(&self, discovery: &Discovery, view: &DiscoveryView) -> BTreeSet<ClusterId> {
        if discovery.has_seeds() {
            let with_data = discovery.clusters().filter(|(_, is_blank)| !is_blank);
            with_data.map(|(cluster, _)| cluster).chain(self.named_by).collect()
        } else {
            view.clusters.clone()
        }
    }
}

/// Returns the next step of a server that knows of no cluster.
fn found(founding: &mut Founding, discovery: &Discovery, may_go_alone: bool, now_ms: u64) -> Step {
    let own = founding.describe(discovery);
    let founder = &founding.founder;
    let electorate = match (founder.restores, founding.restored_peer(), founder.bootstrap) {
        (Some(electorate), ..) => Ok(electorate),
        (_, Some(name), _) => Err(Waiting::BesideRestored(name.clone())),
        _ if founder.is_former_member => Err(Waiting::FormerMember),
        (.., Bootstrap::Never) => Err(Waiting::NoBootstrap),
        (.., Bootstrap::Together(count)) => Ok(Electorate::Expected(count)),
        (.., Bootstrap::Majority(count)) => Ok(Electorate::Listed(count)),
        (.., Bootstrap::Alone) => match founding.accepted() {
            Some(entry) => Err(absent_founders(entry, &[(own.id, &own)].into())),
            None if founding.is_storing() => Err(Waiting::Ballot),
            None if may_go_alone => return Step::Chosen(founding.new_entry(&own, &Servers::new())),
            None => Err(Waiting::SilentSeeds),
        },
    };
    match electorate {
        Ok(electorate) => founding.step(electorate, discovery, now_ms),
        Err(reason) => {
            founding.withdraw();
            Step::Wait(reason)
        }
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
