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
use crate::types::Standing;

/// Servers by id.
pub(super) type Servers<'a> = BTreeMap<u64, &'a Standing>;

/// The servers whose consent a candidate needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Electorate {
    /// The members of a list of this length: this server and its seeds.
    Listed(usize),
    /// This many servers. With 0, this server and its seeds, resolved or not.
    Expected(usize),
    /// The restored copies that answer a forced one.
    Answering,
}

/// An electorate, and what one server knows of it.
pub(super) struct Census<'a> {
    pub(super) electorate: Electorate,
    pub(super) own: &'a Standing,
    /// Another server has this one as a seed.
    pub(super) is_seed: bool,
    pub(super) discovery: &'a Discovery,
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
                let mut copies = self.discovery.poll.answers().filter(|it| it.is_restored());
                copies.all(|copy| servers.contains_key(&copy.node))
            }
        }
    }

    /// Returns whether no server of the electorate is missing from `servers`.
    pub(super) fn is_complete(&self, servers: &Servers<'_>) -> bool {
        match self.electorate {
            Electorate::Listed(count) => servers.len() >= count,
            Electorate::Expected(count) => {
                servers.len() >= count
                    && self.discovery.all_answer(|it| servers.contains_key(&it.node))
            }
            Electorate::Answering => self.is_quorum(servers) && self.discovery.all_answer(|_| true),
        }
    }

    /// Returns the id of each server among the resolved seeds, or `None` for one that does not answer.
    fn seeds(&self) -> Vec<Option<u64>> {
        let node_at = |addr: &String| match self.discovery.is_local(addr) {
            true => Some(self.own.node),
            false => self.discovery.poll.at(addr).map(|answer| answer.node),
        };
        let mut addrs = BTreeSet::new();
        for of_name in &self.discovery.seeds.resolved {
            // A name may have each server in both families.
            let (v6, v4): (Vec<_>, Vec<_>) = of_name.iter().partition(|addr| addr.starts_with('['));
            let rank = |family: &Vec<&String>| {
                (family.iter().filter_map(|addr| node_at(addr)).count(), family.len())
            };
            addrs.extend(if rank(&v6) > rank(&v4) { v6 } else { v4 });
        }
        // The driver omits this server's own name. Without it, a quorum is larger than it must be.
        let has_no_number = self.electorate == Electorate::Expected(0);
        let own = (self.is_seed || has_no_number).then_some(self.own.node);
        let known: BTreeSet<_> = addrs.iter().filter_map(|addr| node_at(addr)).chain(own).collect();
        let silent = addrs.iter().filter(|addr| node_at(addr).is_none()).count();
        let unresolved = if has_no_number { self.discovery.seeds.unresolved } else { 0 };
        known.into_iter().map(Some).chain(vec![None; silent + unresolved]).collect()
    }
}
