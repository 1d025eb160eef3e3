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
//!
//! Only data binds a server. One without an entry, a snapshot or a vote keeps asking its seeds. The id that it
//! has stored keeps it from founding a cluster until [`is_lost`] says otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;

use bytes::Bytes;

use super::discovery::Discovery;
use super::founding::{Founding, Step};
use crate::replica::action::{Ending, Founded};
use crate::replica::waiting::Waiting;
use crate::types::{Acceptor, ClusterId, FirstEntry, NodeId, Standing};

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
    pub(super) searching: BTreeMap<u64, String>,
    /// Whether every seed is resolved and alive.
    pub(super) seeds_answer: bool,
    /// The reason why this server may found no cluster now.
    pub(super) obstacle: Option<Waiting>,
    /// The name of a seed whose cluster it may not join.
    pub(super) refuser: Option<String>,
}

/// A step that the replica executes for its `Membership`.
#[derive(Debug)]
pub(crate) enum Effect {
    /// Send a push-pull to this address.
    Ask(String, Bytes),
    /// Store this state of the ballots, then call `Membership::stored`.
    Store(Acceptor),
    /// Store the id of this cluster and its first entry, then call `Membership::entered`.
    Enter(Founded),
    End(Ending),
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
    ) -> Option<Effect> {
        let existing = self.existing(founding, discovery, view, now_ms);
        let reason = match existing.or(view.obstacle.clone().map(Err)) {
            Some(Ok(found)) => return Some(Effect::Enter(found)),
            Some(Err(reason)) => {
                founding.withdraw();
                reason
            }
            None => {
                // On a slow link the first answer may take longer.
                let is_late =
                    now_ms >= self.started_ms + SEED_TIMEOUT_MS && discovery.has_tried_all();
                match founding.step(discovery, view.seeds_answer || is_late, now_ms) {
                    Step::Store(acceptor) => return Some(Effect::Store(acceptor)),
                    Step::Chosen(entry) => return Some(Effect::Enter(chosen(founding, &entry))),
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
            Effect::Report(reason)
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
        let (own, answers) = (&founding.founder.own, discovery.poll.answers());
        if own.origin != 0 && own.state.is_none() {
            return None;
        }
        let mut members = answers.clone().filter(|it| it.cluster != 0);
        let answering = members.clone().map(|it| ClusterId(it.cluster));
        let reported = discovery.clusters().map(|(cluster, _)| cluster);
        let mut known = view.clusters.clone();
        known.extend(answering.chain(reported).chain(self.named_by));
        if let Some(entry) = founding.accepted().filter(|it| known.contains(&ClusterId(it.cluster)))
        {
            return Some(Ok(chosen(founding, entry)));
        } else if own.origin != 0 {
            // A restore replaces the cluster that it was taken from, even if that still runs.
            let is_own = |it: &Standing| it.origin == own.origin && !it.has_namesake;
            let member = members.find(|it| is_own(it) || it.reserves(own.etcd_id))?;
            let seed = Some(member.peer_addr.clone());
            return Some(Ok(Founded { cluster: ClusterId(member.cluster), first: None, seed }));
        }
        let mut invitations = self.invitations(discovery, view);
        if invitations.len() > 1 && discovery.has_seeds() && discovery.has_tried_all() {
            // The members of a replaced cluster stop, and never take their answers back.
            invitations.retain(|cluster| members.clone().any(|it| it.cluster == cluster.0));
        }
        let cluster = invitations.first().copied().filter(|_| invitations.len() == 1);
        self.invited_ms = cluster.map(|_| self.invited_ms.unwrap_or(now_ms));
        let restored = answers.clone().find(|it| it.is_restored());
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
            || members.any(|it| it.cluster == cluster.0 && it.has_leader);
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

/// Returns whether a server without data may give `cluster` up: no seed has its data, and either all seeds
/// answer and say the same of theirs, or another cluster serves in its place.
pub(super) fn is_lost(ClusterId(cluster): ClusterId, discovery: &Discovery) -> bool {
    let is_successor = |it: &Standing| it.has_leader || it.is_restored() && it.sees_all;
    let are_all_heard = discovery.all_answer(|it| it.cluster != cluster || it.sees_all);
    discovery.has_tried_all()
        && !discovery.poll.answers().any(|it| it.has_data_of(cluster))
        && (are_all_heard && discovery.has_seeds() || discovery.poll.answers().any(is_successor))
}

/// Returns the serving clusters that a server may enter in place of the `lost` one: its successors, or else all.
pub(super) fn heirs(ClusterId(lost): ClusterId, discovery: &Discovery) -> BTreeSet<ClusterId> {
    let serving = discovery.poll.answers().filter(|it| it.has_leader);
    let has_successor = serving.clone().any(|it| it.replaces.contains(&lost));
    serving
        .filter(|it| it.replaces.contains(&lost) == has_successor)
        .map(|it| ClusterId(it.cluster))
        .collect()
}

/// Returns the way into the cluster that begins with `entry`.
fn chosen(founding: &Founding, entry: &FirstEntry) -> Founded {
    let (own, configuration) = (&founding.founder.own, entry.configuration());
    let mut others = configuration.members.iter().filter(|(id, _)| id.0 != own.node);
    let seed = others.next().map(|(_, member)| member.peer_addr.clone());
    // An empty founder of a restored cluster gets the snapshot from the leader.
    let has_state = (own.origin, own.state) == (entry.origin, entry.state);
    let first = Some(configuration).filter(|it| has_state && it.contains(NodeId(own.node)));
    Founded { cluster: ClusterId(entry.cluster), first, seed }
}
