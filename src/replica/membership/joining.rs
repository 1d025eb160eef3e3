//! Finds a cluster for a server that has none, or creates one.
//!
//! ```text
//!              the seeds belong to one cluster
//!   +──────────────────────────────────────────────────────> enter it ───> member
//!   |
//!  search ── all expected servers search, none has a cluster ─> create one ─> voter
//!   |
//!   +── otherwise, or the seeds disagree ──> keep searching
//! ```
//!
//! All servers may be configured with the same number of servers to expect. Once that many servers
//! without a cluster know each other and every seed is one of them, the one with the least id
//! creates a cluster of them all. It never does while a seed is unreachable: the seed may belong to
//! a cluster. The first entry names all founders as voters, so none of them decides alone. A
//! founder may lose its volume once a majority of the others has that entry. Until then the creator
//! must not lose its own; no write is acknowledged in that time.
//!
//! With a list of the members instead, a majority of them is enough (`founding`). The absent ones get
//! reservations.
//!
//! Another server may take over an address. So a server with seeds enters only a cluster that its
//! seeds report, or one whose configuration has its id, as the creator need not be a seed. Any
//! other cluster that contacts it only keeps it from creating one.
//!
//! A server that bootstraps alone creates a cluster of one. It may have done so before and lost its
//! volume, so it first asks its seeds, but waits only until one exchange with each has ended.
//!
//! A server whose data directory has belonged to a cluster only enters one: its clients would take
//! an empty cluster for the old one. It is no founder of another server's cluster either, because
//! gossip hides it from servers without a cluster.

use std::collections::{BTreeMap, BTreeSet};

use super::policy::MAX_MEMBERS;
use crate::gossip;
use crate::replica::seeds::Seeds;
use crate::types::{ClusterId, NodeId};

/// The least time for which a server that bootstraps alone waits for silent seeds.
const SEED_TIMEOUT_MS: u64 = 3_000;
/// The delay before a server reports that it has found no cluster.
const WAITING_DELAY_MS: u64 = 5_000;
/// The interval between two such reports.
const WAITING_INTERVAL_MS: u64 = 60_000;

/// The rule by which a server may create a cluster, if none of its seeds has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bootstrap {
    /// The server never creates one.
    Never,
    /// The server creates one alone, once all seeds have answered or after some seconds.
    Alone,
    /// This many servers with the same setting create one together, itself included.
    Together(usize),
    /// A majority of this many servers, which are itself and its seeds, creates one.
    Majority(usize),
}

/// The part of gossip's state that a server without a cluster needs.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiscoveryView {
    /// The clusters of all servers that gossip knows.
    pub(crate) clusters: BTreeSet<ClusterId>,
    /// Living servers without a cluster, including this one.
    pub(crate) searching: BTreeSet<NodeId>,
    /// Whether two of them have the same address. One of them is dead and was replaced.
    pub(crate) has_replaced: bool,
    /// Whether two of them have the same name. Neither could replace a lost disk later.
    pub(crate) has_namesakes: bool,
    /// Whether every seed is resolved and alive.
    pub(crate) seeds_answer: bool,
    /// The servers that have chosen this one to create their cluster.
    pub(crate) founders: Option<BTreeSet<NodeId>>,
}

/// The state of a search that has not found a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiting {
    /// The rule by which it may create one.
    pub bootstrap: Bootstrap,
    /// Its data directory has belonged to a cluster, so it creates none.
    pub is_former_member: bool,
    /// The number of its seeds, without itself.
    pub seeds: usize,
    /// The number of known servers without a cluster, including itself.
    pub searching: usize,
    /// The clusters that it may enter. It enters one only if there is exactly one.
    pub invitations: BTreeSet<ClusterId>,
    /// The clusters of all servers that gossip knows. It creates none if there is one.
    pub clusters: BTreeSet<ClusterId>,
}

/// The end of the search.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Found {
    /// Enter this cluster.
    Enter(ClusterId),
    /// Create a cluster of these servers.
    Create(BTreeSet<NodeId>),
}

/// The search for a cluster.
#[derive(Debug)]
pub(crate) struct Joining {
    local: NodeId,
    /// The address that this server advertises.
    local_addr: String,
    bootstrap: Bootstrap,
    /// See [`Config::is_former_member`](crate::replica::Config::is_former_member).
    is_former_member: bool,
    /// The time from which a server that bootstraps alone waits for its seeds.
    pub(crate) started_ms: u64,
    /// The last result of resolving the seeds. Before the first, one counts as unresolved.
    pub(crate) seeds: Seeds,
    /// The server that last answered at the address of a seed, and its cluster.
    reported: BTreeMap<String, (NodeId, Option<ClusterId>)>,
    /// The seeds with which an exchange has ended, with an answer or without.
    tried: BTreeSet<String>,
    /// A cluster whose configuration has this server's id.
    pub(crate) named_by: Option<ClusterId>,
    /// The time of the last report that there is no cluster.
    reported_waiting_ms: Option<u64>,
    /// Whether a cluster was chosen, which ends the search.
    pub(crate) is_over: bool,
}

impl Joining {
    pub(crate) fn new(
        local: &gossip::Identity,
        bootstrap: Bootstrap,
        is_former_member: bool,
        now_ms: u64,
    ) -> Joining {
        Joining {
            local: local.id,
            local_addr: local.peer_addr.clone(),
            bootstrap,
            is_former_member,
            started_ms: now_ms,
            seeds: Seeds { resolved: Vec::new(), unresolved: 1 },
            reported: BTreeMap::new(),
            tried: BTreeSet::new(),
            named_by: None,
            reported_waiting_ms: None,
            is_over: false,
        }
    }

    /// Records the result of resolving the seeds.
    pub(crate) fn found(&mut self, seeds: Seeds) {
        let addrs = seeds.addrs();
        self.reported.retain(|addr, _| addrs.contains(addr));
        self.tried.retain(|addr| addrs.contains(addr));
        self.seeds = seeds;
    }

    /// Records that the server at `addr` did not answer.
    pub(crate) fn failed(&mut self, addr: &str) {
        self.tried.extend(self.seeds.resolved.iter().flatten().find(|it| *it == addr).cloned());
    }

    /// Records that the server `node` at `addr` answered as a member of `cluster`, or of none.
    pub(crate) fn answered(&mut self, addr: &str, node: NodeId, cluster: Option<ClusterId>) {
        if let Some(addr) = self.seeds.resolved.iter().flatten().find(|it| *it == addr) {
            self.tried.insert(addr.clone());
            self.reported.insert(addr.clone(), (node, cluster));
        }
    }

    /// Returns the server that is known to have been at the address of a seed.
    pub(crate) fn node_at(&self, addr: &str) -> Option<NodeId> {
        let reported = || self.reported.get(addr).map(|(node, _)| *node);
        if addr == self.local_addr { Some(self.local) } else { reported() }
    }

    /// Returns the addresses of the seeds, without those that are known to be this server's.
    pub(crate) fn others(&self) -> impl Iterator<Item = &String> {
        self.seeds.addrs().into_iter().filter(|addr| self.node_at(addr) != Some(self.local))
    }

    /// Returns the report that no cluster was found, when it is due.
    pub(crate) fn report_waiting(&mut self, view: &DiscoveryView, now_ms: u64) -> Option<Waiting> {
        let seeds = self.others().count() + self.seeds.unresolved;
        let due_ms = match self.reported_waiting_ms {
            Some(at_ms) => at_ms + WAITING_INTERVAL_MS,
            // No answer is outstanding, and the server may not create a cluster.
            None if self.is_former_member && seeds == 0 => self.started_ms,
            None => self.started_ms + WAITING_DELAY_MS,
        };
        if now_ms < due_ms {
            return None;
        }
        self.reported_waiting_ms = Some(now_ms);
        Some(Waiting {
            bootstrap: self.bootstrap,
            is_former_member: self.is_former_member,
            seeds,
            searching: view.searching.len(),
            invitations: self.invitations(view),
            clusters: view.clusters.clone(),
        })
    }

    /// Returns the cluster to enter or to create, once it is known.
    pub(crate) fn decide(&mut self, view: &DiscoveryView, now_ms: u64) -> Option<Found> {
        let invitations = self.invitations(view);
        let found = if let (1, Some(cluster)) = (invitations.len(), invitations.first()) {
            Some(Found::Enter(*cluster))
        } else if invitations.is_empty() && view.clusters.is_empty() {
            self.founders(view, now_ms).map(Found::Create)
        } else {
            None
        };
        self.is_over = found.is_some();
        found
    }

    /// Returns the clusters that this server may enter: those of its seeds, and the one that it is
    /// a founder of. Without seeds, it may enter any cluster that contacts it.
    fn invitations(&self, view: &DiscoveryView) -> BTreeSet<ClusterId> {
        if self.others().next().is_some() || self.seeds.unresolved > 0 {
            self.reported
                .values()
                .filter_map(|(_, cluster)| *cluster)
                .chain(self.named_by)
                .collect()
        } else {
            view.clusters.clone()
        }
    }

    /// Returns the founders of a new cluster, if this server should create it now.
    fn founders(&self, view: &DiscoveryView, now_ms: u64) -> Option<BTreeSet<NodeId>> {
        if self.is_former_member {
            return None;
        }
        match self.bootstrap {
            Bootstrap::Never => None,
            Bootstrap::Alone => {
                // On a slow link the first answer may take longer.
                let is_late = now_ms >= self.started_ms + SEED_TIMEOUT_MS
                    && self.others().all(|addr| self.tried.contains(addr));
                (view.seeds_answer || is_late).then(|| BTreeSet::from([self.local]))
            }
            Bootstrap::Majority(_) => {
                view.founders.clone().filter(|it| it.is_subset(&view.searching))
            }
            Bootstrap::Together(expected) => {
                let all_search = view.searching.len() >= expected;
                let is_first = view.searching.first() == Some(&self.local);
                let are_distinct = !view.has_replaced && !view.has_namesakes;
                let is_ready = view.seeds_answer && all_search && is_first && are_distinct;
                is_ready.then(|| view.searching.iter().copied().take(MAX_MEMBERS).collect())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a view with these servers that search for a cluster, and these known clusters.
    fn view(searching: &[u64], seeds_answer: bool, clusters: &[u64]) -> DiscoveryView {
        DiscoveryView {
            clusters: clusters.iter().copied().map(ClusterId).collect(),
            searching: searching.iter().copied().map(NodeId).collect(),
            seeds_answer,
            has_replaced: false,
            has_namesakes: false,
            founders: None,
        }
    }

    fn joining(bootstrap: Bootstrap) -> Joining {
        let mut joining = Joining::new(&local(), bootstrap, false, 0);
        joining.found(Seeds { resolved: [2, 3].map(|id| vec![addr(id)]).into(), unresolved: 0 });
        joining
    }

    fn local() -> gossip::Identity {
        let (name, peer_addr, rpc_addr) = (String::new(), addr(1), String::new());
        let addr = ([127, 0, 1, 1], 8401).into();
        gossip::Identity {
            id: NodeId(1),
            name,
            cluster: None,
            addr,
            peer_addr,
            rpc_addr,
            incarnation: 0,
        }
    }

    fn addr(id: u8) -> String {
        format!("10.0.0.{id}:8401")
    }

    fn founders(ids: &[u64]) -> Option<Found> {
        Some(Found::Create(ids.iter().copied().map(NodeId).collect()))
    }

    #[test]
    fn a_lone_bootstrapper_creates_one_cluster_at_once_if_no_seed_has_one() {
        let mut joining = joining(Bootstrap::Alone);
        assert_eq!(joining.decide(&view(&[1, 2], true, &[]), 0), founders(&[1]));
        assert!(joining.is_over);
    }

    #[test]
    fn a_lone_bootstrapper_enters_the_cluster_of_its_seeds() {
        let mut joining = joining(Bootstrap::Alone);
        assert_eq!(joining.decide(&view(&[1], false, &[]), 0), None);
        joining.answered(&addr(2), NodeId(2), Some(ClusterId(7)));
        assert_eq!(joining.decide(&view(&[1], true, &[7]), 20), Some(Found::Enter(ClusterId(7))));
    }

    #[test]
    fn a_cluster_that_no_seed_reports_is_not_entered_and_prevents_a_new_one() {
        let (mut joining, uninvited) = (joining(Bootstrap::Alone), view(&[1, 2], true, &[7]));
        joining.answered(&addr(9), NodeId(9), Some(ClusterId(7)));
        assert_eq!(joining.decide(&uninvited, 0), None);
        assert_eq!(joining.decide(&uninvited, 100_000), None);
        joining.answered(&addr(2), NodeId(2), Some(ClusterId(8)));
        assert_eq!(joining.decide(&uninvited, 100_001), Some(Found::Enter(ClusterId(8))));
    }

    #[test]
    fn a_founder_enters_the_cluster_that_names_it_even_if_no_seed_has_one() {
        let mut joining = joining(Bootstrap::Together(3));
        joining.named_by = Some(ClusterId(7));
        assert_eq!(joining.decide(&view(&[1, 2], true, &[7]), 0), Some(Found::Enter(ClusterId(7))));
    }

    #[test]
    fn no_cluster_is_created_while_a_replaced_server_counts_as_alive() {
        let mut joining = joining(Bootstrap::Together(3));
        let unsure = DiscoveryView { has_replaced: true, ..view(&[1, 2, 3], true, &[]) };
        assert_eq!(joining.decide(&unsure, 0), None);
        assert_eq!(joining.decide(&view(&[1, 2, 3], true, &[]), 1), founders(&[1, 2, 3]));
    }

    #[test]
    fn no_cluster_is_created_of_servers_that_share_a_name() {
        let clones = DiscoveryView { has_namesakes: true, ..view(&[1, 2, 3], true, &[]) };
        assert_eq!(joining(Bootstrap::Together(3)).decide(&clones, 100_000), None);
        assert_eq!(joining(Bootstrap::Alone).decide(&clones, 0), founders(&[1]));
    }

    #[test]
    fn a_new_cluster_has_at_most_the_allowed_number_of_members() {
        let crowd: Vec<u64> = (1..=70).collect();
        let some: Vec<u64> = (1..=MAX_MEMBERS as u64).collect();
        let mut joining = joining(Bootstrap::Together(3));
        assert_eq!(joining.decide(&view(&crowd, true, &[]), 0), founders(&some));
    }

    #[test]
    fn a_seed_that_turns_out_to_be_this_server_is_none() {
        let mut joining = joining(Bootstrap::Never);
        joining.found(Seeds { resolved: vec![vec![addr(1), addr(9)]], unresolved: 0 });
        assert_eq!(joining.decide(&view(&[1], true, &[7]), 0), None);
        joining.answered(&addr(9), NodeId(1), None);
        assert_eq!(joining.decide(&view(&[1], true, &[7]), 0), Some(Found::Enter(ClusterId(7))));
    }

    #[test]
    fn a_name_answers_with_all_its_addresses_of_one_family() {
        let addrs = ["10.0.0.2:1", "10.0.0.3:1", "[fd00::2]:1"].map(String::from);
        let seeds = Seeds { resolved: vec![addrs.to_vec()], unresolved: 0 };
        let without =
            |silent: &[usize]| seeds.are_all(|it| silent.iter().all(|at| addrs[*at] != it));
        assert_eq!([without(&[2]), without(&[0]), without(&[0, 2])], [true, true, false]);
    }

    #[test]
    fn the_answer_of_a_former_seed_is_forgotten() {
        let mut joining = joining(Bootstrap::Never);
        joining.answered(&addr(2), NodeId(2), Some(ClusterId(7)));
        joining.found(Seeds { resolved: [3].map(|id| vec![addr(id)]).into(), unresolved: 0 });
        assert_eq!(joining.decide(&view(&[1], true, &[7]), 0), None);
    }

    #[test]
    fn a_server_without_seeds_enters_the_cluster_that_contacts_it() {
        let mut joining = Joining::new(&local(), Bootstrap::Never, false, 0);
        let invited = view(&[1], false, &[7]);
        assert_eq!(
            joining.decide(&invited, 0),
            None,
            "it may have seeds that are not resolved yet"
        );
        joining.found(Seeds::default());
        assert_eq!(joining.decide(&invited, 1), Some(Found::Enter(ClusterId(7))));
    }

    #[test]
    fn a_lone_bootstrapper_waits_for_silent_seeds_before_it_creates_a_cluster() {
        let (mut joining, silent) = (joining(Bootstrap::Alone), view(&[1], false, &[]));
        assert_eq!(joining.decide(&silent, 0), None);
        assert_eq!(joining.decide(&silent, 100), None);
        assert_eq!(joining.decide(&silent, SEED_TIMEOUT_MS), None, "the answer may be on its way");
        [2, 3].map(addr).iter().for_each(|addr| joining.failed(addr));
        assert_eq!(joining.decide(&silent, 500), None);
        assert_eq!(joining.decide(&silent, SEED_TIMEOUT_MS), founders(&[1]));
    }

    #[test]
    fn a_server_without_bootstrap_never_creates_a_cluster() {
        let mut joining = joining(Bootstrap::Never);
        for now_ms in (0..100_000).step_by(100) {
            assert_eq!(joining.decide(&view(&[1, 2, 3], true, &[]), now_ms), None);
        }
    }

    #[test]
    fn a_former_member_enters_a_cluster_but_creates_none() {
        for bootstrap in [Bootstrap::Alone, Bootstrap::Together(1), Bootstrap::Together(3)] {
            let mut joining = Joining { is_former_member: true, ..joining(bootstrap) };
            assert_eq!(joining.decide(&view(&[1, 2, 3], true, &[]), 100_000), None);
            joining.answered(&addr(2), NodeId(2), Some(ClusterId(7)));
            let found = joining.decide(&view(&[1], true, &[7]), 100_001);
            assert_eq!(found, Some(Found::Enter(ClusterId(7))));
        }
    }

    #[test]
    fn a_former_member_without_seeds_reports_at_once_that_it_waits() {
        let mut joining = Joining::new(&local(), Bootstrap::Alone, true, 0);
        let alone = view(&[1], true, &[]);
        assert_eq!(joining.report_waiting(&alone, 0), None, "its seeds are not resolved yet");
        joining.found(Seeds::default());
        assert!(joining.report_waiting(&alone, 1).is_some_and(|it| it.is_former_member));
        assert_eq!(joining.report_waiting(&alone, 2), None);
    }

    #[test]
    fn a_server_without_a_cluster_reports_that_at_intervals() {
        let (mut joining, alone) = (joining(Bootstrap::Never), view(&[1], false, &[]));
        let waiting = Waiting {
            bootstrap: Bootstrap::Never,
            is_former_member: false,
            seeds: 2,
            searching: 1,
            invitations: BTreeSet::new(),
            clusters: BTreeSet::new(),
        };
        let mut reports = |now_ms| joining.report_waiting(&alone, now_ms);
        assert_eq!(reports(WAITING_DELAY_MS - 1), None);
        assert_eq!(reports(WAITING_DELAY_MS), Some(waiting.clone()));
        assert_eq!(reports(WAITING_DELAY_MS + 1), None, "it is not repeated at once");
        assert_eq!(reports(WAITING_DELAY_MS + WAITING_INTERVAL_MS), Some(waiting));
    }

    #[test]
    fn seeds_that_disagree_are_reported_and_never_entered() {
        let mut joining = joining(Bootstrap::Alone);
        let view = view(&[1], true, &[1, 2]);
        joining.answered(&addr(2), NodeId(2), Some(ClusterId(1)));
        joining.answered(&addr(3), NodeId(3), Some(ClusterId(2)));
        assert_eq!(joining.decide(&view, 100_000), None);
        assert_eq!(joining.report_waiting(&view, 100_000).map(|it| it.invitations.len()), Some(2));
    }

    #[test]
    fn the_expected_server_with_the_least_id_creates_the_cluster() {
        let all = view(&[1, 2, 3], true, &[]);
        assert_eq!(joining(Bootstrap::Together(3)).decide(&all, 0), founders(&[1, 2, 3]));
        let mut second = Joining::new(
            &gossip::Identity { id: NodeId(2), ..local() },
            Bootstrap::Together(3),
            false,
            0,
        );
        assert_eq!(second.decide(&all, 0), None);
    }

    #[test]
    fn expected_servers_wait_for_missing_servers_and_silent_seeds() {
        let mut joining = joining(Bootstrap::Together(3));
        for now_ms in (0..100_000).step_by(100) {
            let (few, silent) = (view(&[1, 2], true, &[]), view(&[1, 2, 3], false, &[]));
            assert_eq!(joining.decide(&few, now_ms), None);
            assert_eq!(joining.decide(&silent, now_ms), None);
        }
    }

    #[test]
    fn expected_servers_enter_the_cluster_of_a_seed() {
        let mut joining = joining(Bootstrap::Together(3));
        joining.answered(&addr(3), NodeId(3), Some(ClusterId(7)));
        assert_eq!(joining.decide(&view(&[1, 2], true, &[7]), 0), Some(Found::Enter(ClusterId(7))));
    }
}
