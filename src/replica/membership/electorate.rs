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
use crate::replica::waiting::Waiting;
use crate::types::{Acceptor, FirstEntry, NodeId, ServerInfo};

/// Servers by id.
pub(super) type Servers<'a> = BTreeMap<NodeId, &'a ServerInfo>;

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
    pub(super) own: &'a ServerInfo,
    /// Another server has this one as a seed.
    pub(super) is_seed: bool,
    pub(super) discovery: &'a Discovery,
}

impl Census<'_> {
    /// Returns the least number of servers in a quorum.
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

    /// Returns whether no server of the electorate is missing from `servers`.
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

    /// Returns the reason why the servers that are `present` are too few for a ballot.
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
            // An absent seed may belong to a cluster.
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

    /// Returns the entry of the latest ballot among `servers`, unless no cluster can run with it.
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

    /// Returns whether `servers` are enough to choose `entry`.
    pub(super) fn carries(&self, entry: &FirstEntry, servers: &Servers<'_>) -> bool {
        let voters = entry.configuration().members;
        let mut remembering = servers.clone();
        remembering.retain(|id, server| {
            voters.contains_key(id) || voters.values().all(|voter| voter.name != server.name)
        });
        has_voters(entry, servers) && (self.is_quorum(&remembering) || self.is_complete(servers))
    }

    /// Returns the id of each server among the resolved seeds, or `None` for one that does not answer.
    fn seeds(&self) -> Vec<Option<NodeId>> {
        let node_at = |addr: &String| match self.discovery.is_local(addr) {
            true => Some(self.own.id),
            false => self.discovery.poll.at(addr).map(|answer| answer.from.id),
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
        // A silent non-voter still counts, which only enlarges the quorum.
        addrs.retain(|addr| {
            !self.discovery.poll.at(addr).is_some_and(|seed| seed.from.is_non_voter())
        });

        // The driver omits this server's own name. Without it, a quorum is larger than it must be.
        let has_no_number = self.electorate == Electorate::Expected(0);
        let own = (self.is_seed || has_no_number).then_some(self.own.id);
        let known: BTreeSet<_> = addrs.iter().filter_map(|addr| node_at(addr)).chain(own).collect();
        let silent = addrs.iter().filter(|addr| node_at(addr).is_none()).count();
        let unresolved = if has_no_number { self.discovery.seeds.unresolved.len() } else { 0 };
        known.into_iter().map(Some).chain(vec![None; silent + unresolved]).collect()
    }
}

/// Returns the state of an elector in the ballots.
pub(super) fn ballots_of(elector: &ServerInfo) -> &Acceptor {
    elector.acceptor().expect("an elector takes part in ballots")
}

/// Returns whether `servers` have a majority of the entry's voters, and one with the state that it names.
fn has_voters(entry: &FirstEntry, servers: &Servers<'_>) -> bool {
    let voters = entry.configuration().voters;
    let present = Vec::from_iter(voters.iter().filter_map(|id| servers.get(id)));
    present.len() > voters.len() / 2
        && present.iter().any(|voter| voter.copy_state() == entry.state)
}

/// Names the voters of an entry that are not `present`.
pub(super) fn absent_founders(entry: &FirstEntry, present: &Servers<'_>) -> Waiting {
    let voters = entry.configuration().members.into_iter();
    let absent = voters.filter(|(id, _)| !present.contains_key(id));
    Waiting::AbsentFounders(absent.map(|(_, member)| member.name).collect())
}
