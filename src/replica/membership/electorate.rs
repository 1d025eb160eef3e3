//! Decides which sets of servers may found a cluster.
//!
//! | electorate | a quorum is | a new cluster is proposed once |
//! |---|---|---|
//! | `Listed` | a majority of the list | all answer, or a quorum after a wait |
//! | `Expected` | a majority of the number, and of the resolved seeds | that many servers and all seeds answer; with a restored copy, as for a list |
//! | `Answering` | all restored copies that answer | all seeds answer, or after a wait |
//!
//! Any two quorums of the first two kinds share a server, as long as the founders have the same list or the
//! same seeds. A number alone would not ensure that, because more servers than expected may run. The last
//! kind is safe only while the copies reach each other.

use std::collections::{BTreeMap, BTreeSet};

use super::discovery::Discovery;
use super::poll::Poll;
use crate::types::Standing;

/// Servers by id.
pub(super) type Servers<'a> = BTreeMap<u64, &'a Standing>;

/// The servers whose consent a candidate needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Electorate {
    /// The members of a list of this length: this server and its seeds.
    Listed(usize),
    /// This many servers.
    Expected(usize),
    /// The restored copies that answer.
    Answering,
}

/// An electorate, and what one server knows of it.
pub(super) struct Census<'a> {
    pub(super) electorate: Electorate,
    pub(super) own: &'a Standing,
    /// Another server has this one as a seed.
    pub(super) is_seed: bool,
    pub(super) discovery: &'a Discovery,
    pub(super) poll: &'a Poll,
}

impl Census<'_> {
    /// Returns the least number of servers in a quorum.
    pub(super) fn needed(&self) -> usize {
        match self.electorate {
            Electorate::Listed(count) => count / 2 + 1,
            Electorate::Expected(count) => count.max(self.seeds().len()) / 2 + 1,
            Electorate::Answering => 1,
        }
    }

    pub(super) fn is_quorum(&self, servers: &Servers<'_>) -> bool {
        match self.electorate {
            Electorate::Listed(count) => servers.len() > count / 2,
            Electorate::Expected(count) => {
                let seeds = self.seeds();
                let present = seeds.iter().flatten().filter(|id| servers.contains_key(id)).count();
                servers.len() > count / 2 && (seeds.is_empty() || present > seeds.len() / 2)
            }
            Electorate::Answering => {
                let mut copies = self.poll.answers().filter(|it| it.is_restored());
                copies.all(|copy| servers.contains_key(&copy.node))
            }
        }
    }

    /// Returns whether no server of the electorate is missing from `servers`.
    pub(super) fn is_complete(&self, servers: &Servers<'_>) -> bool {
        let are_seeds = |test: &dyn Fn(&Standing) -> bool| {
            let passes = |addr: &str| self.poll.at(addr).is_some_and(test);
            self.discovery.seeds().are_all(|addr| self.discovery.is_local(addr) || passes(addr))
        };
        match self.electorate {
            Electorate::Listed(count) => servers.len() >= count,
            Electorate::Expected(count) => {
                servers.len() >= count && are_seeds(&|seed| servers.contains_key(&seed.node))
            }
            Electorate::Answering => self.is_quorum(servers) && are_seeds(&|_| true),
        }
    }

    /// Returns the id of each server among the resolved seeds, or `None` for one that does not answer.
    fn seeds(&self) -> Vec<Option<u64>> {
        let node_at = |addr: &String| match self.discovery.is_local(addr) {
            true => Some(self.own.node),
            false => self.poll.at(addr).map(|answer| answer.node),
        };
        let mut addrs = BTreeSet::new();
        for of_name in &self.discovery.seeds().resolved {
            // A name may have each server in both families.
            let (v6, v4): (Vec<_>, Vec<_>) = of_name.iter().partition(|addr| addr.starts_with('['));
            let rank = |family: &Vec<&String>| {
                (family.iter().filter_map(|addr| node_at(addr)).count(), family.len())
            };
            addrs.extend(if rank(&v6) > rank(&v4) { v6 } else { v4 });
        }
        // The driver omits this server's own name. Without it, a quorum is larger than it must be.
        let own = self.is_seed.then_some(self.own.node);
        let known: BTreeSet<_> = addrs.iter().filter_map(|addr| node_at(addr)).chain(own).collect();
        let silent = addrs.iter().filter(|addr| node_at(addr).is_none()).map(|_| None);
        known.into_iter().map(Some).chain(silent).collect()
    }
}
