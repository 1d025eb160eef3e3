//! Decides which sets of servers are a quorum for the Paxos round that bootstraps a cluster.
//!
//! | rule | a quorum is | a new cluster is proposed once |
//! |---|---|---|
//! | `Listed` | a majority of the initial member list | all listed servers respond, or a quorum does after a wait |
//! | `Expected` | a majority of the expected number of servers, and of the resolved seeds | that many servers and all seeds respond; after a restore, as for a list |
//! | `Answering` | all restored servers that respond | all seeds respond, or after a wait |
//!
//! Under the first two rules, any two quorums intersect, as long as all servers have the same list or the same seeds. An expected number alone would not ensure that, because more servers than expected may be running. The last rule is safe only while the restored servers can reach each other.

use std::collections::{BTreeMap, BTreeSet};

use super::discovery::Discovery;
use crate::replica::waiting::Waiting;
use crate::types::{Acceptor, FirstEntry, NodeId, ServerInfo};

/// Servers by id.
pub(super) type Servers<'a> = BTreeMap<NodeId, &'a ServerInfo>;

/// The rule for which servers must agree before a cluster is bootstrapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Electorate {
    /// A majority of an initial member list of this length. The list consists of this server and its seeds.
    Listed(usize),
    /// A majority of this many expected servers, and of the seeds. With 0, a majority of this server and its seeds, including those that do not resolve.
    Expected(usize),
    /// All restored servers that respond. A restored server with `force-new-cluster` uses this rule.
    Answering,
}

/// Evaluates a bootstrap quorum rule against the seeds and responses that this server has seen.
pub(super) struct Census<'a> {
    pub(super) electorate: Electorate,
    pub(super) own: &'a ServerInfo,
    /// Another server lists this server among its seeds.
    pub(super) is_seed: bool,
    pub(super) discovery: &'a Discovery,
}

impl Census<'_> {
    /// Returns the minimum number of servers in a quorum.
    fn needed(&self) -> usize {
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
                let mut copies =
                    self.discovery.poll.servers().filter(|server| server.copy().is_some());
                copies.all(|copy| servers.contains_key(&copy.id) || copy.is_non_voter())
            }
        }
    }

    /// Returns whether `servers` contains every server that is expected to take part, not just a quorum.
    pub(super) fn is_complete(&self, servers: &Servers<'_>) -> bool {
        match self.electorate {
            Electorate::Listed(count) => servers.len() >= count,
            Electorate::Expected(count) => {
                servers.len() >= count
                    && self
                        .discovery
                        .all_answer(|seed| servers.contains_key(&seed.id) || seed.is_non_voter())
            }
            Electorate::Answering => self.is_quorum(servers) && self.discovery.all_answer(|_| true),
        }
    }

    /// Returns why the `present` servers are not enough to start a Paxos ballot, or `None` if they are.
    pub(super) fn shortfall(&self, present: &Servers<'_>) -> Option<Waiting> {
        if let Some(entry) = self.pending(present) {
            if self.carries(entry, present) {
                return None;
            } else if self.is_quorum(present) || !has_voters(entry, present) {
                return Some(absent_founders(entry, present));
            }
        }

        let found = present.len();
        let needed = self.needed();
        match (self.own.copy(), self.electorate) {
            (None, Electorate::Expected(needed)) if found < needed => {
                Some(Waiting::TooFew { found, needed })
            }
            // Wait for all seeds, because one that does not respond may already belong to a cluster.
            (None, Electorate::Expected(_)) => {
                (!self.is_complete(present)).then_some(Waiting::SilentSeeds)
            }
            _ if self.is_quorum(present) => None,
            (None, _) => Some(Waiting::TooFew { found, needed }),
            (Some(copy), _) if copy.etcd_id.is_some() => {
                Some(Waiting::FrozenMinority { found, needed })
            }
            (Some(_), _) => {
                Some(Waiting::RestoredMinority { found, needed: needed.max(found + 1) })
            }
        }
    }

    /// Returns the first entry that was accepted in the highest ballot among `servers`, which Paxos requires a proposer to adopt.
    ///
    /// Returns `None` if there is none, or if its cluster could never run: too many of its voters have lost their disks, or none of the remaining voters has the restored state that the entry names.
    pub(super) fn pending<'a>(&self, servers: &Servers<'a>) -> Option<&'a FirstEntry> {
        let competes = |server: &&ServerInfo| {
            server.entry().is_some_and(|entry| entry.origin == self.own.origin())
        };
        let latest = servers
            .values()
            .copied()
            .filter(competes)
            .max_by_key(|server| ballots_of(server).accepted);
        let entry = latest?.entry()?;

        let voters = entry.configuration().members;
        let has_lost_disk = |id: &NodeId| {
            let is_heir = |server: &&ServerInfo| {
                server.name == voters[id].name && server.peer_addr == voters[id].peer_addr
            };
            !servers.contains_key(id) && servers.values().any(is_heir)
        };
        let may_have_state = |id: &NodeId| {
            servers
                .get(id)
                .is_none_or(|server| server.copy_state() == entry.state || server.is_hashing())
        };

        let remaining = Vec::from_iter(voters.keys().filter(|id| !has_lost_disk(id)));
        let can_run =
            remaining.len() > voters.len() / 2 && remaining.into_iter().any(may_have_state);
        can_run.then_some(entry)
    }

    /// Returns whether the votes of `servers` are enough to choose `entry` as the cluster's first entry.
    ///
    /// A server with a voter's name but another id has lost its disk, and with it its Paxos promises. It counts only if all expected servers are present.
    pub(super) fn carries(&self, entry: &FirstEntry, servers: &Servers<'_>) -> bool {
        let voters = entry.configuration().members;
        let mut remembering = servers.clone();
        remembering.retain(|id, server| {
            voters.contains_key(id) || voters.values().all(|voter| voter.name != server.name)
        });
        has_voters(entry, servers) && (self.is_quorum(&remembering) || self.is_complete(servers))
    }

    /// Returns one element for each seed that counts towards the quorum: its node id, or `None` if it does not respond.
    fn seeds(&self) -> Vec<Option<NodeId>> {
        let node_at = |addr: &String| match self.discovery.is_local(addr) {
            true => Some(self.own.id),
            false => self.discovery.poll.at(addr).map(|answer| answer.from.id),
        };

        let mut addrs = BTreeSet::new();
        for of_name in &self.discovery.seeds.resolved {
            // A host name may resolve to both an IPv4 and an IPv6 address of each server. Use only one family, so that no server is counted twice.
            let (v6, v4): (Vec<_>, Vec<_>) = of_name.iter().partition(|addr| addr.starts_with('['));
            let rank = |family: &Vec<&String>| {
                (family.iter().filter_map(|addr| node_at(addr)).count(), family.len())
            };
            addrs.extend(if rank(&v6) > rank(&v4) { v6 } else { v4 });
        }

        // Exclude the seeds that respond as non-voters. An unreachable non-voter still counts, which is safe because it only enlarges the quorum.
        addrs.retain(|addr| {
            !self.discovery.poll.at(addr).is_some_and(|seed| seed.from.is_non_voter())
        });

        // The driver omits this server from the resolved seeds. Add it back where it counts, or the quorum would be larger than necessary.
        let has_no_number = self.electorate == Electorate::Expected(0);
        let own = (self.is_seed || has_no_number).then_some(self.own.id);
        let known: BTreeSet<_> = addrs.iter().filter_map(|addr| node_at(addr)).chain(own).collect();
        let silent = addrs.iter().filter(|addr| node_at(addr).is_none()).count();
        let unresolved = if has_no_number { self.discovery.seeds.unresolved.len() } else { 0 };
        known.into_iter().map(Some).chain(vec![None; silent + unresolved]).collect()
    }
}

/// Returns the Paxos acceptor state of a server that takes part in the bootstrap.
pub(super) fn ballots_of(elector: &ServerInfo) -> &Acceptor {
    elector.acceptor().expect("an elector takes part in ballots")
}

/// Returns whether `servers` contains a majority of the entry's voters, including one that has the restored state that the entry names.
fn has_voters(entry: &FirstEntry, servers: &Servers<'_>) -> bool {
    let voters = entry.configuration().voters;
    let present = Vec::from_iter(voters.iter().filter_map(|id| servers.get(id)));
    present.len() > voters.len() / 2
        && present.iter().any(|voter| voter.copy_state() == entry.state)
}

/// Returns the wait reason that names the voters of `entry` that are not `present`.
pub(super) fn absent_founders(entry: &FirstEntry, present: &Servers<'_>) -> Waiting {
    let voters = entry.configuration().members.into_iter();
    let absent = voters.filter(|(id, _)| !present.contains_key(id));
    Waiting::AbsentFounders(absent.map(|(_, member)| member.name).collect())
}
