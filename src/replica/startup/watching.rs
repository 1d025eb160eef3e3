//! Asks the other members whether their cluster still works, before a new one is forced.
//!
//! A setting that all members share forces them together. They meet here, and the one with the latest log
//! goes on.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::refusal::Refusal;
use crate::replica::seeds::Seeds;
use crate::types::{Predecessor, Standing};

/// The time for which the other members are watched. They may be starting, or electing a leader.
const WATCH_MS: u64 = 3_000;

#[derive(Debug)]
pub(super) struct Watching {
    own: Standing,
    pub(super) members: Vec<String>,
    /// The last answer of a member, by address.
    answers: BTreeMap<String, Option<Standing>>,
    /// The name of a member that is forced in place of this one.
    rival: Option<String>,
    /// The time of the first requests.
    began_ms: Option<u64>,
}

impl Watching {
    pub(super) fn new(log: Predecessor, name: String, members: Vec<String>) -> Self {
        let (node, cluster, forces) = (log.node, log.cluster, Some(log));
        let own = Standing { node, cluster, name, forces, ..Standing::default() };
        Watching { own, members, answers: BTreeMap::new(), rival: None, began_ms: None }
    }

    pub(super) fn requests(&mut self, found: &Seeds, now_ms: u64) -> Vec<(String, Bytes)> {
        self.began_ms.get_or_insert(now_ms);
        for addr in found.addrs() {
            self.answers.entry(addr.clone()).or_default();
        }
        self.answers.keys().map(|addr| (addr.clone(), self.own.to_bytes())).collect()
    }

    /// Answers only a server that is being forced too. Others would take this one for a member.
    pub(super) fn asked(&mut self, request: &[u8]) -> Option<Bytes> {
        self.meet(&Standing::from_bytes(request).filter(|it| it.forces.is_some())?);
        Some(self.own.to_bytes())
    }

    pub(super) fn replied(&mut self, from: &str, reply: Option<Bytes>) {
        let answer = reply.and_then(|reply| Standing::from_bytes(&reply));
        answer.iter().for_each(|it| self.meet(it));
        let is_member = |it: &Standing| {
            it.cluster == self.own.cluster || it.replaces.contains(&self.own.cluster)
        };
        self.answers.insert(from.to_owned(), answer.filter(is_member));
    }

    fn meet(&mut self, other: &Standing) {
        let rank = |it: &Standing| it.forces.map(|log| (log.term, log.index, log.node));
        if other.cluster == self.own.cluster && rank(other) > rank(&self.own) {
            self.rival = Some(other.name.clone());
        }
    }

    /// Returns `Some` once the watch is over, with a refusal if the cluster works or has a successor.
    pub(super) fn outcome(&self, now_ms: u64) -> Option<Result<(), Refusal>> {
        let is_over = now_ms >= self.began_ms? + WATCH_MS || self.answers.is_empty();
        let refusal = |answer: &Standing| match answer.replaces.contains(&self.own.cluster) {
            true => Some(Refusal::already_forced(&answer.name)),
            false => answer.has_leader.then(|| Refusal::has_leader(&answer.name)),
        };
        let refusal = self.answers.values().flatten().find_map(refusal);
        is_over
            .then(|| refusal.or(self.rival.as_deref().map(Refusal::forced_too)).map_or(Ok(()), Err))
    }
}
