//! Polls other servers for their state at intervals, and keeps their latest responses.
//!
//! A *state request* asks the server at an address for its id, name and cluster, and for its Paxos
//! state if it takes part in a bootstrap. A response is kept until a later request goes unanswered,
//! so the stored responses show which servers are reachable now.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{DiscoveryReply, LifecycleState, ServerDescription};

/// The normal interval between two state requests to the same server.
const INTERVAL_MS: u64 = 500;
/// The shorter polling interval that applies while responses keep changing, so that a bootstrap
/// proceeds quickly.
const BUSY_INTERVAL_MS: u64 = 40;
/// How long the shorter polling interval applies after a change.
const BUSY_MS: u64 = 1_000;
/// The time after which a request without a response counts as lost, and is sent again.
const REQUEST_TIMEOUT_MS: u64 = 10_000;

/// Schedules state requests to other servers, and keeps the latest response from each address.
#[derive(Debug, Default)]
pub(in crate::replica::lifecycle::membership) struct StatePoller {
    peers: BTreeMap<String, PolledServer>,
    /// Until this time, servers are polled at the shorter `BUSY_INTERVAL_MS`. It is extended
    /// whenever a response changes, so that the Paxos rounds of a bootstrap proceed quickly.
    busy_until_ms: u64,
}

/// The last request to one address, and the latest response from it.
#[derive(Debug, Default)]
struct PolledServer {
    requested_ms: Option<u64>,
    /// An exchange with the server has succeeded or failed since the last request was sent. Until
    /// then, the next request waits for `REQUEST_TIMEOUT_MS` instead of the polling interval.
    has_ended: bool,
    /// A response has arrived since the last request was sent. If none has by the next request, the
    /// stored response is discarded, and the server counts as unreachable.
    has_responded: bool,
    /// The time of the request before the last one. The stored response answers one of those two
    /// requests, so it is no older than this.
    previous_request_ms: Option<u64>,
    response: Option<DiscoveryReply>,
}

impl StatePoller {
    /// Returns those of `addrs` that are due for a request, and marks them as requested. Forgets
    /// all addresses that are not in `addrs`.
    pub(in crate::replica::lifecycle::membership) fn take_due(
        &mut self,
        addrs: &BTreeSet<&String>,
        now_ms: u64,
    ) -> Vec<String> {
        self.peers.retain(|addr, _| addrs.contains(addr));
        let mut due_addrs = Vec::new();
        for addr in addrs {
            let peer = self.peers.entry((*addr).clone()).or_default();
            let pause_ms = match (peer.has_ended, peer.has_responded) {
                (false, _) => REQUEST_TIMEOUT_MS,
                // An exchange has failed, but it may have been a gossip exchange with the same
                // address, which some servers reject until they have a cluster. The response to
                // this poll may still arrive. So wait the full interval: sending the next request
                // would discard the stored response, and make the server count as unreachable.
                (true, false) if peer.response.is_some() => INTERVAL_MS,
                (true, _) if now_ms < self.busy_until_ms => BUSY_INTERVAL_MS,
                (true, _) => INTERVAL_MS,
            };
            if peer.requested_ms.is_none_or(|at_ms| now_ms >= at_ms + pause_ms) {
                let response = if peer.has_responded { peer.response.take() } else { None };
                let previous_request_ms = peer.requested_ms;
                *peer = PolledServer {
                    requested_ms: Some(now_ms),
                    previous_request_ms,
                    response,
                    ..PolledServer::default()
                };
                due_addrs.push((*addr).clone());
            }
        }
        due_addrs
    }

    /// Switches to the shorter polling interval for `BUSY_MS`.
    pub(super) fn poll_faster(&mut self, now_ms: u64) {
        self.busy_until_ms = now_ms + BUSY_MS;
    }

    /// Records the response of the server at `from`.
    pub(in crate::replica::lifecycle::membership) fn record_response(
        &mut self,
        from: &str,
        response: DiscoveryReply,
        now_ms: u64,
    ) {
        let addr = if self.peers.contains_key(from) { from } else { &response.from.peer_addr };
        let Some(peer) = self.peers.get_mut(addr) else { return };
        if peer.response.as_ref() != Some(&response) {
            self.busy_until_ms = now_ms + BUSY_MS;
        }
        peer.has_ended = true;
        peer.has_responded = true;
        peer.response = Some(response);
    }

    /// Records that an exchange with the server at `from` has failed.
    pub(in crate::replica::lifecycle::membership) fn record_failure(&mut self, from: &str) {
        if let Some(peer) = self.peers.get_mut(from) {
            peer.has_ended = true;
        }
    }

    /// Copies the Paxos acceptor state that `requester` has sent in a request into the stored
    /// response of that server, if the state is newer.
    pub(super) fn update_from_request(&mut self, requester: &ServerDescription) {
        let Some(asked) = requester.acceptor() else { return };
        for response in self.peers.values_mut().filter_map(|peer| peer.response.as_mut()) {
            if response.from.id == requester.id
                && let LifecycleState::Searching(search) = &mut response.from.state
                && let Some(known) = &mut search.acceptor
                && (asked.promised, asked.accepted) > (known.promised, known.accepted)
            {
                known.clone_from(asked);
            }
        }
    }

    /// Returns the latest response from `addr`, unless a later request went without one.
    pub(super) fn response_at(&self, addr: &str) -> Option<&DiscoveryReply> {
        self.peers.get(addr)?.response.as_ref()
    }

    /// Returns whether the server at `addr` has been tried at least once, successfully or not.
    pub(super) fn has_tried(&self, addr: &str) -> bool {
        self.peers
            .get(addr)
            .is_some_and(|peer| peer.has_ended || peer.previous_request_ms.is_some())
    }

    /// Returns whether all stored responses answer requests that were sent after `since_ms`. A
    /// caller uses this to confirm an observation from that time with fresh responses.
    pub(in crate::replica::lifecycle::membership) fn is_newer_than(&self, since_ms: u64) -> bool {
        self.peers
            .values()
            .all(|peer| peer.response.is_none() || peer.previous_request_ms > Some(since_ms))
    }

    /// Returns the latest response from each address. A server with several addresses appears
    /// several times.
    pub(in crate::replica::lifecycle::membership) fn responses(
        &self,
    ) -> impl Iterator<Item = &DiscoveryReply> + Clone {
        self.peers.values().filter_map(|peer| peer.response.as_ref())
    }

    /// Returns the sender of the latest response from each address.
    pub(in crate::replica::lifecycle::membership) fn servers(
        &self,
    ) -> impl Iterator<Item = &ServerDescription> + Clone {
        self.responses().map(|response| &response.from)
    }
}
