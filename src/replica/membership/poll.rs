//! Polls other servers for their state at intervals, and keeps their latest responses.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{ServerInfo, ServerState, StateReply};

/// The normal interval between two state requests to the same server.
const INTERVAL_MS: u64 = 500;
/// The shorter polling interval that applies while responses keep changing, so that a bootstrap proceeds quickly.
const BUSY_INTERVAL_MS: u64 = 40;
/// How long the shorter polling interval applies after a change.
const BUSY_MS: u64 = 1_000;
/// The time after which a request without a response counts as lost, and is sent again.
const LOST_MS: u64 = 10_000;

/// Schedules state requests to other servers, and keeps the latest response from each address.
#[derive(Debug, Default)]
pub(super) struct Poll {
    peers: BTreeMap<String, Peer>,
    busy_until_ms: u64,
}

#[derive(Debug, Default)]
struct Peer {
    asked_ms: Option<u64>,
    /// An exchange with the server has succeeded or failed since the last request was sent.
    has_ended: bool,
    /// A response has arrived since the last request was sent.
    has_answered: bool,
    /// The time of the request before the last one. The stored response is no older than this.
    earlier_ms: Option<u64>,
    answer: Option<StateReply>,
}

impl Poll {
    /// Returns those of `addrs` that are due for a request, and marks them as requested. Forgets all addresses that are not in `addrs`.
    pub(super) fn due(&mut self, addrs: &BTreeSet<&String>, now_ms: u64) -> Vec<String> {
        self.peers.retain(|addr, _| addrs.contains(addr));
        let mut due = Vec::new();
        for addr in addrs {
            let peer = self.peers.entry((*addr).clone()).or_default();
            let pause_ms = match (peer.has_ended, peer.has_answered) {
                (false, _) => LOST_MS,
                // A server that is hidden from gossip rejects gossip exchanges, and that failure may arrive before its response to the state request. Wait the full interval, so that the response is not dropped.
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

    /// Switches to the shorter polling interval for `BUSY_MS`.
    pub(super) fn hurry(&mut self, now_ms: u64) {
        self.busy_until_ms = now_ms + BUSY_MS;
    }

    /// Records the response of the server at `from`.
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

    /// Records that an exchange with the server at `from` has failed.
    pub(super) fn failed(&mut self, from: &str) {
        if let Some(peer) = self.peers.get_mut(from) {
            peer.has_ended = true;
        }
    }

    /// Updates the stored response of a server with the Paxos acceptor state from its own request, if that state is newer.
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

    /// Returns the latest response from `addr`, unless a later request went without one.
    pub(super) fn at(&self, addr: &str) -> Option<&StateReply> {
        self.peers.get(addr)?.answer.as_ref()
    }

    /// Returns whether the server at `addr` has been tried at least once, successfully or not.
    pub(super) fn has_tried(&self, addr: &str) -> bool {
        self.peers.get(addr).is_some_and(|peer| peer.has_ended || peer.earlier_ms.is_some())
    }

    /// Returns whether all stored responses belong to requests that were sent after `since_ms`.
    pub(super) fn is_newer_than(&self, since_ms: u64) -> bool {
        self.peers.values().all(|peer| peer.answer.is_none() || peer.earlier_ms > Some(since_ms))
    }

    /// Returns the latest response from each address. A server with several addresses appears several times.
    pub(super) fn answers(&self) -> impl Iterator<Item = &StateReply> + Clone {
        self.peers.values().filter_map(|peer| peer.answer.as_ref())
    }

    /// Returns the sender of the latest response from each address.
    pub(super) fn servers(&self) -> impl Iterator<Item = &ServerInfo> + Clone {
        self.answers().map(|answer| &answer.from)
    }
}
