//! Tracks the seeds of a server: their resolved addresses, and the servers that have responded at
//! those addresses.
//!
//! A *seed* is a configured address at which a server looks for its cluster. A host name may
//! resolve to several seeds. The server learns who is at a seed from gossip, and from *polling* it:
//! sending it periodic requests for its id, name and cluster.

use std::collections::BTreeMap;

use super::poll::StatePoller;
use crate::gossip::{Gossip, GossipState};
use crate::replica::seeds::ResolvedSeeds;
use crate::types::{ClusterId, DiscoveryReply, NodeId, ServerDescription};

/// The seeds of a server, and their latest responses.
#[derive(Debug)]
pub(in crate::replica::lifecycle::membership) struct SeedDiscovery {
    local: NodeId,
    /// The address that this server advertises.
    local_addr: String,
    /// The last result of resolving the seeds.
    pub(in crate::replica::lifecycle::membership) seeds: ResolvedSeeds,
    /// The last server that responded at each seed address. An entry stays when that server stops
    /// responding.
    reported: BTreeMap<String, SeedReport>,
    /// The current responses of the seeds, and of other servers that take part in a bootstrap.
    pub(in crate::replica::lifecycle::membership) poll: StatePoller,
}

/// The server that was last seen at a seed address, by gossip or by polling.
#[derive(Clone, Copy, Debug)]
struct SeedReport {
    node: NodeId,
    cluster: Option<ClusterId>,
    /// The server has stored the cluster's id, but no log entry, snapshot or vote.
    is_blank: bool,
}

impl SeedDiscovery {
    pub(in crate::replica::lifecycle::membership) fn new(
        local: NodeId,
        local_addr: String,
    ) -> SeedDiscovery {
        let seeds = ResolvedSeeds::pending();
        SeedDiscovery {
            local,
            local_addr,
            seeds,
            reported: BTreeMap::new(),
            poll: StatePoller::default(),
        }
    }

    /// Records the result of resolving the seeds.
    pub(in crate::replica::lifecycle::membership) fn set_seeds(&mut self, seeds: ResolvedSeeds) {
        let addrs = seeds.addrs();
        self.reported.retain(|addr, _| addrs.contains(addr));
        self.seeds = seeds;
    }

    /// Records that the server `node` at `addr` has gossiped as a member of `cluster`, or of none.
    pub(in crate::replica::lifecycle::membership) fn record_gossip(
        &mut self,
        addr: &str,
        node: NodeId,
        cluster: Option<ClusterId>,
    ) {
        let is_blank =
            self.reported.get(addr).is_some_and(|report| report.node == node && report.is_blank);
        self.record(addr, SeedReport { node, cluster, is_blank });
    }

    /// Records the response of the server at `addr`. `None` means that the exchange failed.
    pub(in crate::replica::lifecycle::membership) fn record_response(
        &mut self,
        addr: &str,
        answer: Option<DiscoveryReply>,
        now_ms: u64,
    ) {
        let Some(answer) = answer else { return self.poll.record_failure(addr) };
        let is_blank = answer.from.as_member().is_some_and(|member| member.is_blank);
        self.record(
            addr,
            SeedReport { node: answer.from.id, cluster: answer.from.cluster(), is_blank },
        );
        self.poll.record_response(addr, answer, now_ms);
    }

    /// Treats the server at `addr` as unreachable, and forgets which cluster it has reported.
    pub(in crate::replica::lifecycle::membership) fn ignore(&mut self, addr: &str) {
        self.reported.remove(addr);
        self.poll.record_failure(addr);
    }

    /// Returns whether a server other than `node` now responds with the peer address `addr`, which
    /// `node` used to advertise.
    pub(super) fn is_addr_taken_over(&self, node: NodeId, addr: &str) -> bool {
        self.poll.servers().any(|server| server.peer_addr == addr && server.id != node)
    }

    /// Remembers which server and cluster were seen at `addr`, if that is the address of a
    /// configured seed. Other addresses are ignored, because a server there may belong to an
    /// unrelated cluster.
    fn record(&mut self, addr: &str, report: SeedReport) {
        if self.seeds.resolved.iter().flatten().any(|seed| seed == addr) {
            self.reported.insert(addr.to_owned(), report);
        }
    }

    /// Returns the id of the server that was last seen at the seed address `addr`.
    fn node_at(&self, addr: &str) -> Option<NodeId> {
        let reported = || self.reported.get(addr).map(|report| report.node);
        if addr == self.local_addr { Some(self.local) } else { reported() }
    }

    /// Returns the addresses of the seeds, without those that are known to be this server's.
    pub(in crate::replica::lifecycle::membership) fn other_seed_addrs(
        &self,
    ) -> impl Iterator<Item = &String> {
        self.seeds.addrs().into_iter().filter(|addr| !self.is_local(addr))
    }

    /// Returns the seeds, other than this server, that currently respond.
    pub(super) fn seed_servers(&self) -> impl Iterator<Item = &ServerDescription> {
        self.other_seed_addrs().filter_map(|addr| Some(&self.poll.response_at(addr)?.from))
    }

    /// Returns whether `addr` is known to lead to this server.
    pub(in crate::replica::lifecycle::membership) fn is_local(&self, addr: &str) -> bool {
        self.node_at(addr) == Some(self.local)
    }

    /// Returns whether there is a seed other than this server. A seed that has not resolved counts
    /// as one.
    pub(in crate::replica::lifecycle::membership) fn has_seeds(&self) -> bool {
        self.other_seed_addrs().next().is_some() || !self.seeds.unresolved.is_empty()
    }

    /// Returns whether each resolved seed has been tried at least once, successfully or not.
    pub(super) fn has_tried_all(&self) -> bool {
        self.other_seed_addrs().all(|addr| self.poll.has_tried(addr))
    }

    /// Returns whether every seed other than this server currently responds, and satisfies `test`.
    pub(in crate::replica::lifecycle::membership) fn all_seeds_respond(
        &self,
        test: impl Fn(&ServerDescription) -> bool,
    ) -> bool {
        self.seeds.all_pass(|addr| {
            self.is_local(addr)
                || self.poll.response_at(addr).is_some_and(|answer| test(&answer.from))
        })
    }

    /// Returns the addresses of the seeds that do not currently respond, and the host names that do
    /// not resolve.
    pub(super) fn silent_seeds(&self) -> Vec<String> {
        self.seeds.failing(|addr| self.is_local(addr) || self.poll.response_at(addr).is_some())
    }

    /// Returns whether the server that was last seen at the seed address `addr` is alive according
    /// to gossip.
    pub(in crate::replica::lifecycle::membership) fn is_alive(
        &self,
        addr: &str,
        gossip: &Gossip,
    ) -> bool {
        let server = self.node_at(addr).and_then(|id| gossip.member(id));
        server.is_some_and(|server| server.state == GossipState::Alive)
    }

    /// Returns whether some seed is not a live member of any cluster. An empty server may start at
    /// that address at any time, so the caller polls the seeds more often.
    pub(in crate::replica::lifecycle::membership) fn has_missing_seed(
        &self,
        gossip: &Gossip,
    ) -> bool {
        // If gossip tracks the server at a seed, use its gossip state, because its last polled
        // response may be 20 s old. Gossip does not track members of other clusters, so only for
        // those does the polled response count.
        let is_foreign = |server: &ServerDescription| {
            server.cluster().is_some() && gossip.member(server.id).is_none()
        };
        let has_cluster =
            |addr: &str| self.poll.response_at(addr).is_some_and(|reply| is_foreign(&reply.from));
        !self.seeds.all_pass(|addr| self.is_alive(addr, gossip) || has_cluster(addr))
    }

    /// Returns `(cluster, is_blank)` for each seed that has reported a cluster. `is_blank` means
    /// that the seed has stored the cluster's id, but none of its data.
    pub(super) fn reported_clusters(&self) -> impl Iterator<Item = (ClusterId, bool)> {
        self.reported.values().filter_map(|report| Some((report.cluster?, report.is_blank)))
    }
}
