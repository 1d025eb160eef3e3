//! Lets a restored server without seeds listen for other servers with the same backup, before it
//! bootstraps a cluster alone.
//!
//! A *seed* is a configured address at which a server looks for other servers. The first member of
//! a cluster often has no seeds, although it is the seed of the others. It listens before its
//! replica starts, so that a server that turns out to be alone loads its data only once. If a peer
//! makes contact, the server uses it as a seed, and takes part in the usual bootstrap.

use bytes::Bytes;

use crate::replica::config::RestoreRecord;
use crate::replica::lifecycle::membership::join::join_filter::LISTEN_MS;
use crate::types::{
    AcceptorState, DiscoveryReply, DiscoveryRequest, LifecycleState, RestoredCopy, SearchingState,
    ServerDescription,
};

/// The state of a restored server without seeds, while it waits for requests from servers with the
/// same backup.
#[derive(Debug)]
pub(super) struct RestorePeerListener {
    own: ServerDescription,
    end_ms: u64,
    /// The address of a server with the same backup, once one has sent a request.
    pub(super) peer: Option<String>,
}

impl RestorePeerListener {
    pub(super) fn new(
        own: &ServerDescription,
        copy: &RestoreRecord,
        now_ms: u64,
    ) -> RestorePeerListener {
        let state = SearchingState {
            copy: Some(RestoredCopy { origin: copy.origin, ..RestoredCopy::default() }),
            acceptor: Some(AcceptorState::default()),
            ..SearchingState::default()
        };
        RestorePeerListener {
            own: own.in_state(LifecycleState::Searching(state)),
            end_ms: now_ms + LISTEN_MS,
            peer: None,
        }
    }

    /// Handles a state request. The response shows this server as restored, which keeps empty
    /// servers from bootstrapping, but does not consent to any Paxos ballot.
    pub(super) fn handle_request(
        &mut self,
        DiscoveryRequest { from, .. }: DiscoveryRequest,
    ) -> Bytes {
        if from.origin() == self.own.origin() && from.matches_cluster_name(&self.own.cluster_name) {
            self.peer = Some(from.peer_addr);
        }
        DiscoveryReply::from(self.own.clone()).into_bytes()
    }

    pub(super) fn is_over(&self, now_ms: u64) -> bool {
        self.peer.is_some() || now_ms >= self.end_ms
    }
}
