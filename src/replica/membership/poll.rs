//! Asks other servers for their state at intervals, and keeps their last answers.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{ServerInfo, ServerState, StateReply};

/// The interval between two questions to a server.
const INTERVAL_MS: u64 = 500;
/// The same while the answers change.
const BUSY_INTERVAL_MS: u64 = 40;
/// The time after a change for which that interval applies.
const BUSY_MS: u64 = 1_000;
/// The time after which a question counts as lost.
const LOST_MS: u64 = 10_000;

/// The questions and answers of one server, by address.
#[derive(Debug, Default)]
pub(super) struct Poll {
    peers: BTreeMap<String, Peer>,
    busy_until_ms: u64,
}

#[derive(Debug, Default)]
struct Peer {
    asked_ms: Option<u64>,
    /// An exchange has ended since the last question.
    has_ended: bool,
    /// An answer has come since the last question.
    has_answered: bool,
    /// The time of the question before the last. No answer is older.
    earlier_ms: Option<u64>,
    answer: Option<StateReply>,
}

impl Poll {
    /// Returns those of `addrs` that are to be asked now. Forgets all other addresses.
    pub(super) fn due(&mut self, addrs: &BTreeSet<&String>, now_ms: u64) -> Vec<String> {
        self.peers.retain(|addr, _| addrs.contains(addr));
        let mut due = Vec::new();
        for addr in addrs {
            let peer = self.peers.entry((*addr).clone()).or_default();
            let pause_ms = match (peer.has_ended, peer.has_answered) {
                (false, _) => LOST_MS,
                // A hidden server refuses gossip, and that failure may precede its answer.
                (true, false) if peer.answer.is_some() => INTERVAL_MS,
                (true, _) if now_ms < self.busy_until_ms => BUSY_INTERVAL_MS,
                (true, _) => INTERVAL_MS,
            };
            if peer.asked_ms.is_none_or(|at_ms| now_ms >= at_ms + pause_ms) {
                let answer = peer.answer.take().filter(|_| peer.has_answered);
                let earlier_ms = peer.asked_ms;
                *peer = Peer { asked_ms: Some(now_ms), earlier_ms, answer, ..Peer::default() };
                due.push((*addr).clone());
            }
        }
        due
    }

    /// Shortens the interval for a while.
    pub(super) fn hurry(&mut self, now_ms: u64) {
        self.busy_until_ms = now_ms + BUSY_MS;
    }

    /// Handles the answer of the server at `from`.
    pub(super) fn answered(&mut self, from: &str, answer: StateReply, now_ms: u64) {
        let addr = if self.peers.contains_key(from) { from } else { &answer.from.peer_addr };
        let Some(peer) = self.peers.get_mut(addr) else { return };
        if peer.answer.as_ref() != Some(&answer) {
            self.busy_until_ms = now_ms + BUSY_MS;
        }
        peer.has_ended = true;
        peer.has_answered = true;
        peer.answer = Some(answer);
    }

    /// Notes that an exchange with the server at `from` has failed.
    pub(super) fn failed(&mut self, from: &str) {
        if let Some(peer) = self.peers.get_mut(from) {
            peer.has_ended = true;
        }
    }

    /// Takes the state in the ballots from a question, if that is newer than the asker's last answer.
    pub(super) fn overheard(&mut self, asker: &ServerInfo) {
        let Some(asked) = asker.acceptor() else { return };
        for answer in self.peers.values_mut().filter_map(|peer| peer.answer.as_mut()) {
            if answer.from.id == asker.id
                && let ServerState::Searching(search) = &mut answer.from.state
                && let Some(known) = &mut search.acceptor
                && (asked.promised, asked.accepted) > (known.promised, known.accepted)
            {
                known.clone_from(asked);
            }
        }
    }

    /// Returns the last answer at `addr`, unless a later question has failed.
    pub(super) fn at(&self, addr: &str) -> Option<&StateReply> {
        self.peers.get(addr)?.answer.as_ref()
    }

    /// Returns whether an exchange with the server at `addr` has ended.
    pub(super) fn has_tried(&self, addr: &str) -> bool {
        self.peers.get(addr).is_some_and(|peer| peer.has_ended || peer.earlier_ms.is_some())
    }

    /// Returns whether all answers belong to questions from after `since_ms`.
    pub(super) fn is_newer_than(&self, since_ms: u64) -> bool {
        self.peers.values().all(|peer| peer.answer.is_none() || peer.earlier_ms > Some(since_ms))
    }

    /// Returns the last answer at each address. A server may have several.
    pub(super) fn answers(&self) -> impl Iterator<Item = &StateReply> + Clone {
        self.peers.values().filter_map(|peer| peer.answer.as_ref())
    }

    /// Returns the senders of those answers.
    pub(super) fn servers(&self) -> impl Iterator<Item = &ServerInfo> + Clone {
        self.answers().map(|answer| &answer.from)
    }
}
