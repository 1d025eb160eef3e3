//! Decides which sets of servers are a quorum for the Paxos round that bootstraps a cluster.
//!
//! The servers agree on the cluster's first log entry, which names its voters. A server is either
//! *empty*, or *restored* from a backup; the entry of a restored cluster also names the *state*
//! (the hashed contents) of the store that the cluster begins with. A *seed* is a configured
//! address at which a server looks for others.
//!
//! | rule | a quorum is | a new cluster is proposed once |
//! |---|---|---|
//! | `Listed` | a majority of the initial member list | all listed servers respond, or a quorum does after a wait |
//! | `Expected` | a majority of the expected number of servers, and of the resolved seeds | that many servers and all seeds respond; after a restore, also once a quorum responds after a wait |
//! | `Responding` | all restored servers that respond | all seeds respond, or after a wait |
//!
//! Under the first two rules, any two quorums intersect, as long as all servers have the same list
//! or the same seeds. An expected number alone would not ensure that, because more servers than
//! expected may be running. The last rule is safe only while the restored servers can reach each
//! other.

use std::collections::{BTreeMap, BTreeSet};

use super::discovery::SeedDiscovery;
use crate::replica::wait_reason::ClusterWaitReason;
use crate::types::{AcceptorState, ClusterProposal, NodeId, ServerDescription};

/// Servers by id.
pub(in crate::replica::lifecycle::membership) type ServersById<'a> =
    BTreeMap<NodeId, &'a ServerDescription>;

/// The rule for which servers must agree before a cluster is bootstrapped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica::lifecycle::membership) enum BootstrapQuorum {
    /// A majority of an initial member list of this length. The list consists of this server and
    /// its seeds.
    Listed(usize),
    /// A majority of this many expected servers, which must include a majority of the seeds. If the
    /// number is 0, the quorum is a majority of this server and its seeds, including the seeds
    /// whose host names do not resolve.
    Expected(usize),
    /// The quorum is all servers that were restored from a backup and that respond, however few. A
    /// restored server with `force-new-cluster` uses this rule. It is safe only while the restored
    /// servers can reach each other.
    Responding,
}

/// Evaluates a bootstrap quorum rule against the seeds and responses that this server has seen.
pub(in crate::replica::lifecycle::membership) struct BootstrapVoteCounter<'a> {
    pub(in crate::replica::lifecycle::membership) quorum: BootstrapQuorum,
    pub(in crate::replica::lifecycle::membership) own: &'a ServerDescription,
    /// Another server has this server as a configured seed. This server then counts itself as a
    /// seed when it checks for a majority of the seeds.
    pub(in crate::replica::lifecycle::membership) is_seed: bool,
    pub(in crate::replica::lifecycle::membership) discovery: &'a SeedDiscovery,
}

impl BootstrapVoteCounter<'_> {
    /// Returns the minimum number of servers in a quorum.
    fn quorum_size(&self) -> usize {
        match self.quorum {
            BootstrapQuorum::Listed(count) => count / 2 + 1,
            BootstrapQuorum::Expected(count) => count.max(self.seed_ids().len()) / 2 + 1,
            BootstrapQuorum::Responding => 1,
        }
    }

    /// Returns whether `servers` are a quorum under this counter's rule.
    pub(super) fn is_quorum(&self, servers: &ServersById<'_>) -> bool {
        match self.quorum {
            BootstrapQuorum::Listed(count) => servers.len() > count / 2,
            BootstrapQuorum::Expected(count) => {
                let seeds = self.seed_ids();
                let present = seeds.iter().flatten().filter(|id| servers.contains_key(id)).count();
                servers.len() > count / 2 && (seeds.is_empty() || present > seeds.len() / 2)
            }
            BootstrapQuorum::Responding => {
                let mut copies =
                    self.discovery.poll.servers().filter(|server| server.copy().is_some());
                copies.all(|copy| servers.contains_key(&copy.id) || copy.is_non_voter())
            }
        }
    }

    /// Returns whether `servers` contains every server that is expected to take part, not just a
    /// quorum.
    pub(super) fn is_complete(&self, servers: &ServersById<'_>) -> bool {
        match self.quorum {
            BootstrapQuorum::Listed(count) => servers.len() >= count,
            BootstrapQuorum::Expected(count) => {
                servers.len() >= count
                    && self.discovery.all_seeds_respond(|seed| {
                        servers.contains_key(&seed.id) || seed.is_non_voter()
                    })
            }
            BootstrapQuorum::Responding => {
                self.is_quorum(servers) && self.discovery.all_seeds_respond(|_| true)
            }
        }
    }

    /// Returns why the `present` servers are not enough to start a Paxos ballot, or `None` if they
    /// are.
    pub(super) fn missing_quorum_reason(
        &self,
        present: &ServersById<'_>,
    ) -> Option<ClusterWaitReason> {
        if let Some(entry) = self.pending_entry(present) {
            if self.can_choose(entry, present) {
                return None;
            } else if self.is_quorum(present) || !has_voters(entry, present) {
                return Some(absent_initial_members(entry, present));
            }
        }

        let found = present.len();
        let needed = self.quorum_size();
        match (self.own.copy(), self.quorum) {
            (None, BootstrapQuorum::Expected(needed)) if found < needed => {
                Some(ClusterWaitReason::TooFew { found, needed })
            }
            // Wait for all seeds, because one that does not respond may already belong to a
            // cluster.
            (None, BootstrapQuorum::Expected(_)) => {
                (!self.is_complete(present)).then_some(ClusterWaitReason::SilentSeeds)
            }
            _ if self.is_quorum(present) => None,
            (None, _) => Some(ClusterWaitReason::TooFew { found, needed }),
            (Some(copy), _) if copy.etcd_id.is_some() => {
                Some(ClusterWaitReason::FrozenMinority { found, needed })
            }
            (Some(_), _) => {
                Some(ClusterWaitReason::RestoredMinority { found, needed: needed.max(found + 1) })
            }
        }
    }

    /// Returns the proposal for the cluster's first entry that was accepted in the highest ballot
    /// among `servers`. Paxos requires a proposer to adopt that proposal.
    ///
    /// Returns `None` if there is none, or if its cluster could never run: too many of its voters
    /// have lost their disks, or none of the remaining voters has the restored state that the entry
    /// names.
    pub(super) fn pending_entry<'a>(
        &self,
        servers: &ServersById<'a>,
    ) -> Option<&'a ClusterProposal> {
        let competes = |server: &&ServerDescription| {
            server.accepted_entry().is_some_and(|entry| entry.origin == self.own.origin())
        };
        let latest = servers
            .values()
            .copied()
            .filter(competes)
            .max_by_key(|server| acceptor_of(server).accepted);
        let entry = latest?.accepted_entry()?;

        let voters = entry.configuration().members;
        let has_lost_disk = |id: &NodeId| {
            let is_replacement = |server: &&ServerDescription| {
                server.name == voters[id].name && server.peer_addr == voters[id].peer_addr
            };
            !servers.contains_key(id) && servers.values().any(is_replacement)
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

    /// Returns whether the votes of `servers` are enough to choose `entry` as the cluster's first
    /// entry.
    ///
    /// A server with a voter's name but another id has lost its disk, and with it its Paxos
    /// promises. It counts only if all expected servers are present.
    pub(super) fn can_choose(&self, entry: &ClusterProposal, servers: &ServersById<'_>) -> bool {
        let voters = entry.configuration().members;
        let mut with_intact_disks = servers.clone();
        with_intact_disks.retain(|id, server| {
            voters.contains_key(id) || voters.values().all(|voter| voter.name != server.name)
        });
        has_voters(entry, servers)
            && (self.is_quorum(&with_intact_disks) || self.is_complete(servers))
    }

    /// Returns one element for each seed that counts towards the quorum: its node id, or `None` if
    /// it does not respond.
    fn seed_ids(&self) -> Vec<Option<NodeId>> {
        let node_at = |addr: &String| match self.discovery.is_local(addr) {
            true => Some(self.own.id),
            false => self.discovery.poll.response_at(addr).map(|answer| answer.from.id),
        };

        let mut addrs = BTreeSet::new();
        for of_name in &self.discovery.seeds.resolved {
            // A host name may resolve to both an IPv4 and an IPv6 address of each server. Use only
            // one family, so that no server is counted twice.
            let (v6, v4): (Vec<_>, Vec<_>) = of_name.iter().partition(|addr| addr.starts_with('['));
            let rank = |family: &Vec<&String>| {
                (family.iter().filter_map(|addr| node_at(addr)).count(), family.len())
            };
            addrs.extend(if rank(&v6) > rank(&v4) { v6 } else { v4 });
        }

        // Exclude the seeds that respond as non-voters. An unreachable non-voter still counts,
        // which is safe because it only enlarges the quorum.
        addrs.retain(|addr| {
            !self.discovery.poll.response_at(addr).is_some_and(|seed| seed.from.is_non_voter())
        });

        // A quorum needs a majority of the seeds, but the resolved seeds omit this server's own
        // address. Count this server as a seed if another server has it as one, or if no number of
        // servers is configured. Otherwise a majority would need more of the other servers than
        // necessary.
        let has_no_number = self.quorum == BootstrapQuorum::Expected(0);
        let own = (self.is_seed || has_no_number).then_some(self.own.id);
        let known: BTreeSet<_> = addrs.iter().filter_map(|addr| node_at(addr)).chain(own).collect();
        let silent = addrs.iter().filter(|addr| node_at(addr).is_none()).count();
        let unresolved = if has_no_number { self.discovery.seeds.unresolved.len() } else { 0 };
        known.into_iter().map(Some).chain(vec![None; silent + unresolved]).collect()
    }
}

/// Returns the Paxos acceptor state of a server that takes part in the bootstrap.
pub(super) fn acceptor_of(participant: &ServerDescription) -> &AcceptorState {
    participant.acceptor().expect("an elector takes part in ballots")
}

/// Returns whether `servers` contains a majority of the entry's voters, including one that has the
/// restored state that the entry names.
fn has_voters(entry: &ClusterProposal, servers: &ServersById<'_>) -> bool {
    let voters = entry.configuration().voters;
    let present = Vec::from_iter(voters.iter().filter_map(|id| servers.get(id)));
    present.len() > voters.len() / 2
        && present.iter().any(|voter| voter.copy_state() == entry.state)
}

/// Returns the wait reason that names the voters of `entry` that are not `present`.
pub(super) fn absent_initial_members(
    entry: &ClusterProposal,
    present: &ServersById<'_>,
) -> ClusterWaitReason {
    let voters = entry.configuration().members.into_iter();
    let absent = voters.filter(|(id, _)| !present.contains_key(id));
    ClusterWaitReason::AbsentInitialMembers(absent.map(|(_, member)| member.name).collect())
}
