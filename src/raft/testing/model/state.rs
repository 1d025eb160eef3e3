//! Defines one state of the model checker: the servers, the network, and the history that the
//! properties need.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use super::server::{Envelope, Server};
use crate::raft::quorum;
use crate::types::{Index, NodeId, Term};

/// Servers, network and history. States are equal if the fingerprints of all parts are equal.
#[derive(Clone, Debug)]
pub(super) struct ModelState {
    /// Each server with its fingerprint.
    pub(super) servers: BTreeMap<NodeId, (u64, Arc<Server>)>,
    /// All messages ever sent, by hash, except those whose term is older than their receiver's
    /// durable term. Each may be delivered at any time, repeatedly, or never.
    pub(super) network: Arc<BTreeMap<u64, Arc<Envelope>>>,
    pub(super) history: Arc<History>,
    pub(super) action_counts: ActionCounts,
    /// The server that panicked, if any.
    pub(super) panicked: Option<NodeId>,
}

/// The facts about earlier states that the properties need.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct History {
    /// Each leader with its term.
    pub(super) leaders: BTreeSet<(Term, NodeId)>,
    /// Each committed entry, with the term of the first server that committed it.
    pub(super) committed: BTreeMap<(Index, Term), Term>,
    /// Entries that were not on the disks of a majority when they were committed.
    pub(super) committed_without_majority: BTreeSet<(Index, Term)>,
}

/// The number of bounded actions taken so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ActionCounts {
    pub(super) campaigns: u8,
    pub(super) commands: u8,
    pub(super) changes: u8,
    pub(super) crashes: u8,
    pub(super) lost_contacts: u8,
    pub(super) heartbeats: u8,
}

impl ModelState {
    /// Returns the initial state of these servers.
    pub(super) fn new(servers: impl IntoIterator<Item = Server>) -> ModelState {
        let servers = servers.into_iter();
        ModelState {
            servers: servers
                .map(|server| (server.id(), (server.fingerprint(), Arc::new(server))))
                .collect(),
            network: Arc::default(),
            history: Arc::default(),
            action_counts: ActionCounts::default(),
            panicked: None,
        }
    }

    /// Runs `act` on one server. A panic ends the exploration there and is reported as a violation.
    pub(super) fn act(&mut self, id: NodeId, act: impl FnOnce(&mut Server) -> Vec<Envelope>) {
        let (_, server) = &self.servers[&id];
        let mut server = Server::clone(server);
        let Ok(sent) = catch_unwind(AssertUnwindSafe(|| act(&mut server))) else {
            self.panicked = Some(id);
            return;
        };
        self.servers.insert(id, (server.fingerprint(), Arc::new(server)));
        for envelope in sent {
            self.send(envelope);
        }
        self.drop_outdated_messages(id);
        self.record_history(id);
    }

    pub(super) fn server(&self, id: NodeId) -> &Server {
        &self.servers[&id].1
    }

    pub(super) fn each_server(&self) -> impl Iterator<Item = &Server> {
        self.servers.values().map(|(_, server)| &**server)
    }

    fn send(&mut self, envelope: Envelope) {
        let mut hasher = DefaultHasher::new();
        envelope.hash(&mut hasher);
        let hash = hasher.finish();
        if !self.network.contains_key(&hash) && !self.is_outdated(&envelope) {
            Arc::make_mut(&mut self.network).insert(hash, Arc::new(envelope));
        }
    }

    /// Removes the messages to server `to` whose term is older than its durable term.
    fn drop_outdated_messages(&mut self, to: NodeId) {
        let late: Vec<u64> = self
            .network
            .iter()
            .filter(|(_, envelope)| envelope.to == to && self.is_outdated(envelope))
            .map(|(&hash, _)| hash)
            .collect();
        for hash in late {
            Arc::make_mut(&mut self.network).remove(&hash);
        }
    }

    fn is_outdated(&self, envelope: &Envelope) -> bool {
        envelope.message.term() < self.server(envelope.to).disk.hard_state.term
    }

    fn record_history(&mut self, id: NodeId) {
        let (_, server) = &self.servers[&id];
        let leadership = (server.term(), id);
        if server.is_leader() && !self.history.leaders.contains(&leadership) {
            Arc::make_mut(&mut self.history).leaders.insert(leadership);
        }
        let commit = server.raft.log.commit();
        for entry in server.log().iter().take_while(|entry| entry.index() <= commit) {
            let position = (entry.index(), entry.term());
            if self.history.committed.contains_key(&position) {
                continue;
            }
            Arc::make_mut(&mut self.history).committed.insert(position, server.term());
            let is_on_disk = |voter: NodeId| {
                self.servers.get(&voter).is_some_and(|(_, server)| server.disk.contains(entry))
            };
            if quorum::majority_value(server.raft.log.configuration(), is_on_disk) != Some(true) {
                Arc::make_mut(&mut self.history).committed_without_majority.insert(position);
            }
        }
    }
}

impl Hash for ModelState {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        for (fingerprint, _) in self.servers.values() {
            fingerprint.hash(hasher);
        }
        for hash in self.network.keys() {
            hash.hash(hasher);
        }
        (&self.history, self.action_counts, self.panicked).hash(hasher);
    }
}

impl PartialEq for ModelState {
    fn eq(&self, other: &ModelState) -> bool {
        let fingerprints = |state: &ModelState| -> Vec<u64> {
            state.servers.values().map(|(fingerprint, _)| *fingerprint).collect()
        };
        fingerprints(self) == fingerprints(other)
            && (Arc::ptr_eq(&self.network, &other.network)
                || self.network.keys().eq(other.network.keys()))
            && (&self.history, self.action_counts, self.panicked)
                == (&other.history, other.action_counts, other.panicked)
    }
}
