//! Chooses the one server that creates a cluster, although some servers of its list may be absent.
//!
//! ```text
//!   candidate: the least id that it sees          each other server
//!   Standing(is_candidate) ─────────────────────> stores a pledge, unless it has one
//!   Standing(is_candidate) ─────────────────────>
//!             <────────────────────────────────── Standing(pledge)
//!   creates the cluster once all have pledged, or a majority and the others stay absent
//! ```
//!
//! Any two majorities of the list share a server, and a server has one pledge, so there is one
//! creator. A pledge never expires. It ends when its candidate answers a later question and is no
//! candidate, or has lost its disk. So rivals cannot block each other for good, and no clock matters.
//!
//! Restored servers choose in the same way whose copy becomes the cluster. Only servers with the same
//! origin count for each other. The others then join with an empty directory.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::replica::seeds::Seeds;
use crate::types::{ClusterId, NodeId, Pledge, Standing};

/// The interval between two questions to a server.
const INTERVAL_MS: u64 = 500;
/// The same while the answers change.
const BUSY_INTERVAL_MS: u64 = 40;
/// The time after a change for which that interval applies.
const BUSY_MS: u64 = 1_000;
/// The time after which a question counts as lost.
const LOST_MS: u64 = 10_000;
/// The most servers that are asked because they have asked this one.
const MAX_LEARNED: usize = 64;

/// The servers whose consent a candidate needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Electorate {
    /// The number of servers in the list, of which it needs a majority. With 0, it needs all that answer.
    pub listed: usize,
    /// The time for which it waits for absent ones.
    pub wait_ms: u64,
}

/// The result of the choice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Choice {
    /// This server creates the cluster. These servers have consented, itself included.
    Create(BTreeSet<NodeId>),
    /// The server at this address belongs to a cluster of this server's origin.
    Join(ClusterId, String),
}

/// One server's part in the choice. The driver passes on the [questions](Founding::questions).
#[derive(Debug)]
pub struct Founding {
    /// The name, the origin and whether this server may create a cluster.
    own: Standing,
    electorate: Electorate,
    /// The pledge, and the last question that was sent before this server last confirmed it.
    pledge: Option<(Pledge, u64)>,
    /// The number of pledges that are being stored.
    unstored: usize,
    /// The first question that asked for pledges, and the time when that began.
    candidacy: Option<(u64, u64)>,
    seeds: Seeds,
    peers: BTreeMap<String, Peer>,
    /// The addresses of restored servers that are no seeds.
    learned: BTreeSet<String>,
    /// The name of a restored server of another origin.
    stranger: Option<String>,
    busy_until_ms: u64,
}

#[derive(Debug, Default)]
struct Peer {
    asked_ms: Option<u64>,
    is_awaited: bool,
    answer: Option<Standing>,
}

impl Founding {
    /// The time for which a candidate waits for absent servers, unless they have much to load.
    pub const WAIT_MS: u64 = 5_000;

    /// Begins the choice for the server `own`, which has stored this `pledge`.
    #[must_use]
    pub fn new(own: Standing, electorate: Electorate, pledge: Option<Pledge>) -> Founding {
        Founding {
            own,
            electorate,
            pledge: pledge.map(|pledge| (pledge, 0)),
            unstored: 0,
            candidacy: None,
            seeds: Seeds { resolved: Vec::new(), unresolved: 1 },
            peers: BTreeMap::new(),
            learned: BTreeSet::new(),
            stranger: None,
            busy_until_ms: 0,
        }
    }

    /// Returns the addresses that are to be resolved with the seeds.
    #[must_use]
    pub fn learned(&self) -> Vec<String> {
        self.learned.iter().cloned().collect()
    }

    /// Returns the name of a server whose restored data keeps this one from creating a cluster.
    #[must_use]
    pub fn stranger(&self) -> Option<&String> {
        let is_other = |it: &&Standing| ![0, self.own.origin].contains(&it.origin);
        self.stranger.as_ref().or(self.answers().find(is_other).map(|it| &it.name))
    }

    /// Returns the push-pulls that are due, given the addresses of the seeds.
    pub fn questions(&mut self, seeds: &Seeds, now_ms: u64) -> Vec<(String, Bytes)> {
        let addrs = seeds.addrs();
        self.seeds.clone_from(seeds);
        self.peers.retain(|addr, _| addrs.contains(addr));
        if !self.own.may_create && self.pledge.is_none() {
            return Vec::new();
        }
        let interval_ms = if now_ms < self.busy_until_ms { BUSY_INTERVAL_MS } else { INTERVAL_MS };
        let mut questions = Vec::new();
        for addr in addrs {
            let peer = self.peers.entry(addr.clone()).or_default();
            let pause_ms = if peer.is_awaited { LOST_MS } else { interval_ms };
            if peer.asked_ms.is_none_or(|at_ms| now_ms >= at_ms + pause_ms) {
                (peer.asked_ms, peer.is_awaited) = (Some(now_ms), true);
                self.own.number += 1;
                questions.push((addr.clone(), self.standing().to_bytes()));
            }
        }
        questions
    }

    /// Returns the answer to a question, and a new pledge. The driver stores that, and then calls
    /// [`stored`](Founding::stored). With `is_open` false, the server makes no pledge.
    pub fn answer(
        &mut self,
        asker: &Standing,
        is_open: bool,
        now_ms: u64,
    ) -> (Bytes, Option<Pledge>) {
        let is_alike = asker.origin == self.own.origin && asker.node != self.own.node;
        if self.own.origin == 0 && asker.origin != 0 {
            // That server is about to become the cluster.
            self.stranger = Some(asker.name.clone());
        } else if is_alike && self.electorate.listed == 0 && self.learned.len() < MAX_LEARNED {
            self.learned.insert(asker.peer_addr.clone());
        }
        if asker.may_create && !self.answers().any(|known| known.node == asker.node) {
            self.busy_until_ms = now_ms + BUSY_MS;
        }
        // A server that was told to join helps only if no member of the list can have a cluster.
        let consents = is_open && is_alike && (self.own.may_create || asker.sees_all);
        let is_free = self.pledge.is_none() && self.candidacy.is_none();
        let new = (asker.is_candidate && consents && is_free).then(|| asker.to_pledge());
        self.unstored += usize::from(new.is_some());
        // On a slow link, the questions of a former candidate would pass each answer that ends the pledge.
        if new.is_some() || asker.is_candidate && self.is_pledged_to(asker.node) {
            self.pledge = Some((asker.to_pledge(), self.own.number));
        }
        (Standing { number: asker.number, ..self.standing() }.to_bytes(), new)
    }

    /// Notes that the oldest pledge that was being stored is durable.
    pub fn stored(&mut self) {
        self.unstored -= 1;
    }

    /// Handles the answer of the server at `from`, or `None` if it gave none.
    pub fn answered(&mut self, from: &str, answer: Option<Standing>, now_ms: u64) {
        let Some(peer) = self.peers.get_mut(from) else { return };
        if let (Some(answer), Some((pledge, confirmed))) = (&answer, self.pledge) {
            let has_withdrawn = answer.node == pledge.node.0 && !answer.is_candidate;
            let is_successor =
                answer.node != pledge.node.0 && answer.to_pledge().name == pledge.name;
            if (has_withdrawn || is_successor) && answer.cluster == 0 && answer.number > confirmed {
                self.pledge = None;
            }
        }
        let state = |it: &Standing| (it.node, it.is_candidate, it.may_create, it.pledge);
        if peer.answer.as_ref().map(state) != answer.as_ref().map(state) {
            self.busy_until_ms = now_ms + BUSY_MS;
        }
        (peer.is_awaited, peer.answer) = (false, answer);
    }

    /// Returns the choice, once it is made.
    pub fn choose(&mut self, now_ms: u64) -> Option<Choice> {
        let Standing { node, origin, .. } = self.own;
        // A restore replaces the cluster that it was taken from, even if that still runs.
        let is_home = |it: &&Standing| it.cluster != 0 && (origin == 0 || it.origin == origin);
        if let Some(member) = self.answers().find(is_home) {
            return Some(Choice::Join(ClusterId(member.cluster), member.peer_addr.clone()));
        }
        if !self.is_eligible() {
            self.candidacy = None;
            return None;
        } else if self.candidacy.is_none() {
            self.candidacy = Some((self.own.number + 1, now_ms));
            self.busy_until_ms = now_ms + BUSY_MS;
        }
        let (first, since_ms) = self.candidacy?;
        let pledged = self.alike().filter(|it| it.pledge == node && it.number >= first);
        let founders: BTreeSet<_> = pledged.map(|it| it.node).chain([node]).map(NodeId).collect();
        let is_unopposed = self.alike().all(|it| founders.contains(&NodeId(it.node)));
        let has_waited = now_ms >= since_ms + self.electorate.wait_ms;
        let is_chosen = match self.electorate.listed {
            0 => is_unopposed && (has_waited || self.sees_all()),
            listed => founders.len() >= listed || has_waited && founders.len() > listed / 2,
        };
        is_chosen.then_some(Choice::Create(founders))
    }

    /// Returns whether this server has the least id among enough servers that may create a cluster.
    fn is_eligible(&self) -> bool {
        let named: BTreeSet<_> =
            self.alike().chain([&self.own]).map(|it| (&it.name, it.node)).collect();
        let names: BTreeSet<_> = named.iter().map(|(name, _)| name).collect();
        // Each server of a list has its own name.
        let are_enough = names.len() > self.electorate.listed / 2
            && (names.len() == named.len() || self.electorate.listed == 0);
        let has_rival = self.alike().any(|it| it.may_create && it.node < self.own.node);
        self.standing().may_create && are_enough && !has_rival
    }

    fn standing(&self) -> Standing {
        let pledge = self.pledge.filter(|_| self.unstored == 0);
        Standing {
            may_create: self.own.may_create && self.pledge.is_none() && self.stranger().is_none(),
            is_candidate: self.candidacy.is_some(),
            sees_all: self.sees_all(),
            pledge: pledge.map_or(0, |(pledge, _)| pledge.node.0),
            ..self.own.clone()
        }
    }

    fn is_pledged_to(&self, node: u64) -> bool {
        self.pledge.is_some_and(|(pledge, _)| pledge.node.0 == node)
    }

    fn sees_all(&self) -> bool {
        self.seeds.are_all(|addr| self.peers.get(addr).is_some_and(|peer| peer.answer.is_some()))
    }

    /// Returns the last answer of each other server that still answers.
    fn answers(&self) -> impl Iterator<Item = &Standing> {
        let all = self.peers.values().filter_map(|peer| peer.answer.as_ref());
        all.filter(|it| it.node != self.own.node)
    }

    /// Returns those of the servers that have no cluster, and the same origin.
    fn alike(&self) -> impl Iterator<Item = &Standing> {
        self.answers().filter(|it| it.cluster == 0 && it.origin == self.own.origin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_question_of_a_candidate_outdates_its_withdrawal() {
        for is_candidate in [false, true] {
            let standing = |node: u64| Standing {
                node,
                name: format!("n{node}"),
                may_create: true,
                ..Standing::default()
            };
            let electorate = Electorate { listed: 3, wait_ms: Founding::WAIT_MS };
            let mut founding =
                Founding::new(standing(2), electorate, Some(standing(1).to_pledge()));
            let seeds = Seeds { resolved: vec![vec!["n1:2380".to_owned()]], unresolved: 0 };
            assert_eq!(founding.questions(&seeds, 0).len(), 1);
            founding.answer(&Standing { is_candidate, ..standing(1) }, true, 1);
            founding.answered("n1:2380", Some(Standing { number: 1, ..standing(1) }), 2);
            assert_eq!(founding.is_pledged_to(1), is_candidate);
        }
    }
}
