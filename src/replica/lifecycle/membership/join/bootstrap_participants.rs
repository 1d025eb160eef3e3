//! Decides which servers take part in this server's [bootstrap](super::bootstrap_paxos), and
//! detects servers that must not bootstrap a cluster together.
//!
//! In a *bootstrap*, servers without a cluster agree by Paxos on the first log entry of a new one.
//! Each server is either *empty*, or *restored* from a backup. Its *origin* is the hash of that
//! backup, or 0 if it is empty. A *seed* is a configured address at which a server looks for
//! others.
//!
//! An *initial member list* names the servers that are to form the cluster. A *reservation* is a
//! member entry that is kept for a listed server that has not joined yet.

use std::collections::BTreeSet;

use super::bootstrap_quorum::{BootstrapQuorum, BootstrapVoteCounter, ServersById};
use super::discovery::SeedDiscovery;
use crate::replica::config::{BootstrapPolicy, MAX_MEMBERS};
use crate::replica::wait_reason::ClusterWaitReason;
use crate::types::{ClusterId, DiscoveryReply, MemberEntry, RestoredCopy, ServerDescription};

/// The maximum number of servers that this server polls beyond its own seeds, such as those that
/// have contacted it.
pub(super) const MAX_LEARNED_SERVERS: usize = 2 * MAX_MEMBERS;

/// The fixed inputs with which a server takes part in a bootstrap.
#[derive(Clone, Debug)]
pub(in crate::replica::lifecycle::membership) struct BootstrapSettings {
    /// The id, name and addresses of this server.
    pub(in crate::replica::lifecycle::membership) own: ServerDescription,
    /// The description of this server's restored data, or `None` if it is empty.
    pub(in crate::replica::lifecycle::membership) copy: Option<RestoredCopy>,
    /// Whether, and with how many others, this server is configured to bootstrap a cluster.
    pub(in crate::replica::lifecycle::membership) bootstrap: BootstrapPolicy,
    /// Set if this server must not help to create an empty cluster because of what its data
    /// directory holds, such as traces of an earlier membership. Clients would take the empty
    /// cluster for the one that had their keys.
    pub(in crate::replica::lifecycle::membership) bootstrap_ban: Option<ClusterWaitReason>,
    /// This server is a non-voter, so it neither bootstraps a cluster nor helps another server to.
    pub(in crate::replica::lifecycle::membership) is_non_voter: bool,
    /// This server was restored from a backup that has access control enabled. Every initial member
    /// receives all keys, so a server without data may become one only if it is among this server's
    /// configured seeds.
    pub(in crate::replica::lifecycle::membership) admits_only_seeds: bool,
    /// The quorum rule to use if this server is restored.
    pub(in crate::replica::lifecycle::membership) restore_quorum: Option<BootstrapQuorum>,
    /// The other servers of the initial member list. If one of them misses the bootstrap, the new
    /// cluster reserves its entry, so that it can join later.
    pub(in crate::replica::lifecycle::membership) reservations: Vec<MemberEntry>,
    /// The id that this server first proposes for the new cluster. Later proposals derive other ids
    /// from it, because no two proposals may share an id.
    pub(in crate::replica::lifecycle::membership) cluster: ClusterId,
    /// How long this server waits for absent servers before it proceeds with a quorum.
    pub(in crate::replica::lifecycle::membership) wait_ms: u64,
    /// The seed of the random number generator for the backoff between Paxos ballots. It is
    /// unrelated to the seed addresses.
    pub(in crate::replica::lifecycle::membership) seed: u64,
}

impl BootstrapSettings {
    /// Returns whether this server is empty, and may bootstrap a cluster alone, without a Paxos
    /// round.
    pub(super) fn bootstraps_alone(&self) -> bool {
        self.bootstrap == BootstrapPolicy::Alone
            && self.copy.is_none()
            && self.bootstrap_ban.is_none()
    }

    /// Returns the addresses that other servers use as seeds, but this server does not. This server
    /// polls them too, to find every server that may take part in the bootstrap. They do not
    /// enlarge the quorum.
    ///
    /// Returns none if gossip or an initial member list already identifies all those servers.
    pub(super) fn seeds_of_seeds(&self, discovery: &SeedDiscovery) -> BTreeSet<String> {
        let BootstrapSettings { own, copy, reservations, .. } = self;
        let gossips = copy.is_none() && own.cluster_name.is_empty();
        if gossips || !reservations.is_empty() {
            return BTreeSet::new();
        }

        let searching = discovery.poll.servers().filter_map(ServerDescription::as_searching);
        let mut addrs = BTreeSet::from_iter(searching.flat_map(|search| &search.seeds));
        let seeds = discovery.seeds.addrs();
        addrs.retain(|addr| !seeds.contains(addr) && !discovery.is_local(addr));
        addrs.into_iter().take(MAX_LEARNED_SERVERS).cloned().collect()
    }

    /// Returns the servers whose votes count in this server's Paxos ballots for a new cluster:
    /// itself, and the servers without a cluster whose latest response satisfies `test`.
    ///
    /// If the initial members are configured as a list, only the seeds in that list count.
    /// Otherwise any responding server counts, except that a backup with access control excludes
    /// servers that have no data and are not seeds.
    pub(super) fn participants<'a>(
        &self,
        vote_counter: &BootstrapVoteCounter<'a>,
        test: impl Fn(&DiscoveryReply) -> bool,
    ) -> ServersById<'a> {
        let poll = &vote_counter.discovery.poll;
        let is_listed = |answer: &&DiscoveryReply| {
            restore_list(vote_counter.own).is_empty()
                || self
                    .reservations
                    .iter()
                    .any(|member_entry| is_entry_of(member_entry, &answer.from))
        };
        let seeds =
            vote_counter.discovery.other_seed_addrs().filter_map(|addr| poll.response_at(addr));
        let is_expected = |answer: &&DiscoveryReply| {
            let is_seed =
                vote_counter.discovery.seed_servers().any(|seed| seed.id == answer.from.id);
            !self.admits_only_seeds || answer.from.copy().is_some() || is_seed
        };
        let answers: Vec<_> = match vote_counter.quorum {
            BootstrapQuorum::Listed(_) => seeds.filter(is_listed).collect(),
            BootstrapQuorum::Expected(_) | BootstrapQuorum::Responding => {
                poll.responses().filter(is_expected).collect()
            }
        };

        let answers =
            answers.into_iter().filter(|answer| answer.from.acceptor().is_some() && test(answer));
        let others = answers
            .map(|answer| &answer.from)
            .filter(|server| is_relevant_to(vote_counter.own, server));
        others.chain([vote_counter.own]).map(|server| (server.id, server)).collect()
    }

    /// Returns the reason why the responding servers must not bootstrap a cluster together, such as
    /// different backups or duplicate names.
    pub(super) fn conflict(
        &self,
        vote_counter: &BootstrapVoteCounter<'_>,
        present: &ServersById<'_>,
    ) -> Option<ClusterWaitReason> {
        let own = vote_counter.own;
        let answers = vote_counter
            .discovery
            .poll
            .responses()
            .filter(|answer| is_relevant_to(own, &answer.from));
        let servers = answers.clone().map(|answer| &answer.from);
        let is_counted = vote_counter.quorum != BootstrapQuorum::Responding;

        // Check for servers that were restored from another backup. If this server has a majority
        // of its expected servers, its restore is meant to replace any running cluster, so servers
        // that already have a cluster are no conflict. Without such a majority they are, because
        // nothing else would prevent two clusters from different backups.
        let is_enough = vote_counter.is_quorum(present) && is_counted;
        for DiscoveryReply { from: other, has_duplicate_name, .. } in answers {
            let competes = own.origin() != 0
                && other.origin() != 0
                && (other.cluster().is_none() || !is_enough);
            if competes && other.origin() != own.origin() {
                return Some(ClusterWaitReason::OtherBackup(other.name.clone()));
            } else if competes && *has_duplicate_name {
                return Some(ClusterWaitReason::RestoredAgain(other.name.clone()));
            }
        }
        if let Some(other) = servers.clone().find(|other| self.has_other_list(own, other)) {
            return Some(ClusterWaitReason::OtherList(other.name.clone()));
        }

        // Names must be unique, because a server that loses its disk later replaces its old member
        // by name.
        let mut names = BTreeSet::new();
        let duplicate = present.values().find(|server| !names.insert(&server.name))?;
        Some(ClusterWaitReason::DuplicateName(duplicate.name.clone()))
    }

    /// Returns whether `other` was restored with a different list of initial members than this
    /// server. The two must not bootstrap together: majorities of two different lists need not
    /// intersect, so they could create two clusters.
    fn has_other_list(&self, own: &ServerDescription, other: &ServerDescription) -> bool {
        if own.id == other.id || restore_list(own).is_empty() || restore_list(other).is_empty() {
            return false;
        }

        // `other` may run under another name than this server's initial member list gives it. So
        // find its entry in that list by name or by address, and compare only the remaining entries
        // by name.
        let reservations = &self.reservations;
        let is_same = restore_list(own).len() == restore_list(other).len()
            && reservations.iter().any(|member_entry| is_entry_of(member_entry, other))
            && reservations.iter().all(|member_entry| {
                is_entry_of(member_entry, other) || restore_list(other).contains(&member_entry.name)
            });
        !is_same
    }
}

/// Returns whether `other` can vote for or block the cluster that `own` wants to bootstrap. Any
/// server can, unless `own` has migrated its data from etcd. Then only servers with the same data
/// count, because only a majority of those proves that etcd has not resumed writes.
pub(super) fn is_relevant_to(own: &ServerDescription, other: &ServerDescription) -> bool {
    own.etcd_id().is_none() || other.origin() == own.origin()
}

/// Returns whether `member_entry` has the name or the address of `server`.
pub(super) fn is_entry_of(member_entry: &MemberEntry, server: &ServerDescription) -> bool {
    member_entry.name == server.name || member_entry.is_at(&server.peer_addr)
}

/// Returns the names in the initial member list that a server was restored with. Empty if it has no
/// such list.
fn restore_list(server: &ServerDescription) -> &[String] {
    server.copy().map_or(&[], |copy| &copy.member_names)
}
