//! Keeps what a server knows of its seeds: their addresses, and the servers that have answered there.

use std::collections::BTreeMap;

use super::poll::Poll;
use crate::gossip::{Gossip, State};
use crate::replica::seeds::Seeds;
use crate::types::{ClusterId, NodeId, ServerInfo, StateReply};

/// The seeds of a server.
#[derive(Debug)]
pub(super) struct Discovery {
    local: NodeId,
    /// The address that this server advertises.
    local_addr: String,
    /// The last result of resolving the seeds.
    pub(super) seeds: Seeds,
    /// The last server that has answered at the address of each seed. Its silence does not change that.
    reported: BTreeMap<String, Report>,
    /// The present answers of the seeds, and of other founders.
    pub(super) poll: Poll,
}

#[derive(Clone, Copy, Debug)]
struct Report {
    node: NodeId,
    cluster: Option<ClusterId>,
    /// The server has nothing of that cluster but its id.
    is_blank: bool,
}

impl Discovery {
    pub(super) fn new(local: NodeId, local_addr: String) -> Discovery {
        let seeds = Seeds::pending();
        Discovery { local, local_addr, seeds, reported: BTreeMap::new(), poll: Poll::default() }
    }

    /// Records the result of resolving the seeds.
    pub(super) fn resolved(&mut self, seeds: Seeds) {
        let addrs = seeds.addrs();
        self.reported.retain(|addr, _| addrs.contains(addr));
        self.seeds = seeds;
    }

    /// Records that the server `node` at `addr` has gossiped as a member of `cluster`, or of none.
    pub(super) fn gossiped(&mut self, addr: &str, node: NodeId, cluster: Option<ClusterId>) {
        let is_blank = self.reported.get(addr).is_some_and(|it| it.node == node && it.is_blank);
        self.record(addr, Report { node, cluster, is_blank });
    }

    /// Records the answer of the server at `addr`, or `None` if an exchange with it has failed.
    pub(super) fn answered(&mut self, addr: &str, answer: Option<StateReply>, now_ms: u64) {
        let Some(answer) = answer else { return self.poll.failed(addr) };
        let is_blank = answer.from.as_member().is_some_and(|member| member.is_blank);
        self.record(
            addr,
            Report { node: answer.from.id, cluster: answer.from.cluster(), is_blank },
        );
        self.poll.answered(addr, answer, now_ms);
    }

    /// Counts the server at `addr` as silent, and forgets its earlier answers.
    pub(super) fn ignore(&mut self, addr: &str) {
        self.reported.remove(addr);
        self.poll.failed(addr);
    }

    /// Returns whether another server answers with the address that `node` has advertised.
    pub(super) fn has_heir(&self, node: NodeId, addr: &str) -> bool {
        self.poll.servers().any(|server| server.peer_addr == addr && server.id != node)
    }

    fn record(&mut self, addr: &str, report: Report) {
        if self.seeds.resolved.iter().flatten().any(|it| it == addr) {
            self.reported.insert(addr.to_owned(), report);
        }
    }

    /// Returns the server that is known to have been at the address of a seed.
    fn node_at(&self, addr: &str) -> Option<NodeId> {
        let reported = || self.reported.get(addr).map(|report| report.node);
        if addr == self.local_addr { Some(self.local) } else { reported() }
    }

    /// Returns the addresses of the seeds, without those that are known to be this server's.
    pub(super) fn others(&self) -> impl Iterator<Item = &String> {
        self.seeds.addrs().into_iter().filter(|addr| !self.is_local(addr))
    }

    /// Returns the servers that answer now at those addresses.
    pub(super) fn seed_servers(&self) -> impl Iterator<Item = &ServerInfo> {
        self.others().filter_map(|addr| Some(&self.poll.at(addr)?.from))
    }

    pub(super) fn is_local(&self, addr: &str) -> bool {
        self.node_at(addr) == Some(self.local)
    }

    /// Returns whether there is a seed other than this server, or may be one.
    pub(super) fn has_seeds(&self) -> bool {
        self.others().next().is_some() || !self.seeds.unresolved.is_empty()
    }

    /// Returns whether an exchange with each resolved seed has ended.
    pub(super) fn has_tried_all(&self) -> bool {
        self.others().all(|addr| self.poll.has_tried(addr))
    }

    /// Returns whether every seed answers now, and passes `test`.
    pub(super) fn all_answer(&self, test: impl Fn(&ServerInfo) -> bool) -> bool {
        self.seeds.are_all(|addr| {
            self.is_local(addr) || self.poll.at(addr).is_some_and(|answer| test(&answer.from))
        })
    }

    /// Returns the addresses of the seeds that do not answer now, and the names that do not resolve.
    pub(super) fn silent(&self) -> Vec<String> {
        self.seeds.failing(|addr| self.is_local(addr) || self.poll.at(addr).is_some())
    }

    /// Returns whether the server that last answered at the address of a seed is alive.
    pub(super) fn is_alive(&self, addr: &str, gossip: &Gossip) -> bool {
        let server = self.node_at(addr).and_then(|id| gossip.member(id));
        server.is_some_and(|server| server.state == State::Alive)
    }

    /// Returns whether a seed is no living member of any cluster. It may start empty at any moment.
    pub(super) fn misses_seed(&self, gossip: &Gossip) -> bool {
        // An answer may be 20 s old, so it counts only for a server that gossip does not watch.
        let is_foreign = |it: &ServerInfo| it.cluster().is_some() && gossip.member(it.id).is_none();
        let has_cluster = |addr: &str| self.poll.at(addr).is_some_and(|it| is_foreign(&it.from));
        !self.seeds.are_all(|addr| self.is_alive(addr, gossip) || has_cluster(addr))
    }

    /// Returns the cluster that each seed has reported, and whether that seed has only its id.
    pub(super) fn clusters(&self) -> impl Iterator<Item = (ClusterId, bool)> {
        self.reported.values().filter_map(|report| Some((report.cluster?, report.is_blank)))
    }
}
