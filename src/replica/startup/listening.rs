//! Lets a restored copy without seeds listen for other servers with its backup, before it begins a cluster alone.
//!
//! The first member of a cluster often has no seeds, although it is the seed of others. This wait precedes the
//! replica, so that a single server loads its data only once. A copy that hears of a peer takes that as its seed,
//! and goes on like any other.

use bytes::Bytes;

use crate::replica::config::Restored;
use crate::replica::membership::newcomer::LISTEN_MS;
use crate::types::{
    Acceptor, RestoredCopy, SearchState, ServerInfo, ServerState, StateReply, StateRequest,
};

/// A copy that listens.
#[derive(Debug)]
pub(super) struct Listening {
    own: ServerInfo,
    end_ms: u64,
    /// The address of a server with the same backup.
    pub(super) peer: Option<String>,
}

impl Listening {
    pub(super) fn new(own: &ServerInfo, copy: &Restored, now_ms: u64) -> Listening {
        let state = SearchState {
            copy: Some(RestoredCopy { origin: copy.origin, ..RestoredCopy::default() }),
            acceptor: Some(Acceptor::default()),
            ..SearchState::default()
        };
        Listening {
            own: own.in_state(ServerState::Searching(state)),
            end_ms: now_ms + LISTEN_MS,
            peer: None,
        }
    }

    /// Handles a request. The reply keeps empty servers from bootstrapping, and consents to no ballot.
    pub(super) fn asked(&mut self, StateRequest { from, .. }: StateRequest) -> Bytes {
        if from.origin() == self.own.origin() && from.matches(&self.own.cluster_name) {
            self.peer = Some(from.peer_addr);
        }
        StateReply::from(self.own.clone()).into_bytes()
    }

    pub(super) fn is_over(&self, now_ms: u64) -> bool {
        self.peer.is_some() || now_ms >= self.end_ms
    }
}
