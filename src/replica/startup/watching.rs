//! Asks the other members whether their cluster still works, before a new one is forced.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::refusal::Refusal;
use crate::replica::seeds::Seeds;
use crate::types::{ClusterId, NodeId, Standing};

/// The time for which the other members are watched, if some answer. They may be electing a leader.
const WATCH_MS: u64 = 3_000;

#[derive(Debug)]
pub(super) struct Watching {
    own: Standing,
    /// The hash of the backup that this server has restored, or 0.
    origin: u64,
    pub(super) members: Vec<String>,
    /// By address: `None` until the first exchange has ended, then the last answer of a member.
    answers: BTreeMap<String, Option<Option<Standing>>>,
    /// The time of the first requests.
    began_ms: Option<u64>,
}

impl Watching {
    pub(super) fn new(node: NodeId, cluster: ClusterId, origin: u64, members: Vec<String>) -> Self {
        let own = Standing { node: node.0, cluster: cluster.0, ..Standing::default() };
        Watching { own, origin, members, answers: BTreeMap::new(), began_ms: None }
    }

    pub(super) fn requests(&mut self, found: &Seeds, now_ms: u64) -> Vec<(String, Bytes)> {
        self.began_ms.get_or_insert(now_ms);
        for addr in found.addrs() {
            self.answers.entry(addr.clone()).or_default();
        }
        self.answers.keys().map(|addr| (addr.clone(), self.own.to_bytes())).collect()
    }

    pub(super) fn replied(&mut self, from: &str, reply: Option<Bytes>) {
        let answer = reply.and_then(|reply| Standing::from_bytes(&reply));
        let is_member = |it: &Standing| {
            it.cluster == self.own.cluster
                || it.replaces.contains(&self.own.cluster)
                || self.origin != 0 && it.origin == self.origin
        };
        self.answers.insert(from.to_owned(), Some(answer.filter(is_member)));
    }

    /// Returns `Some` once the watch is over, with a refusal if the cluster works or has a successor.
    pub(super) fn outcome(&self, now_ms: u64) -> Option<Result<(), Refusal>> {
        let is_late = now_ms >= self.began_ms? + WATCH_MS;
        let are_gone = self.answers.values().all(|answer| *answer == Some(None));
        let refusal = |answer: &Standing| match answer.replaces.contains(&self.own.cluster) {
            true => Some(Refusal::already_forced(&answer.name)),
            false => answer.has_leader.then(|| Refusal::has_leader(&answer.name)),
        };
        let mut members = self.answers.values().flatten().flatten();
        (are_gone || is_late).then(|| members.find_map(refusal).map_or(Ok(()), Err))
    }
}
