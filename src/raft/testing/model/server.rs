//! One server of the model: the real [`Raft`], its disk, and the writes in flight.
//!
//! The clock always shows [`NOW_MS`]. Raft only compares stored times with the clock, so to fire a
//! timeout the model changes the stored time, such as a deadline or the last contact with a peer.
//! Thus states never differ only in their times, and any timeout may fire in any state.

use std::collections::VecDeque;
use std::fmt;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::raft::testing::cluster::default_config;
use crate::raft::testing::disk::Disk;
use crate::raft::{ApplyLimit, Config, Raft, RaftMessage, RaftRole, Ready};
use crate::types::{Configuration, Entry, HardState, Index, NodeId, SnapshotMeta, Term};

/// The constant time of every clock.
pub(super) const NOW_MS: u64 = 1_000;
/// A time more than an election timeout before `NOW_MS`.
const LONG_AGO_MS: u64 = 0;

/// A message in flight.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Envelope {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) message: RaftMessage,
}

/// A running server. The model has no stopped servers: a crash includes the restart.
#[derive(Clone, Debug)]
pub(super) struct Server {
    pub(super) raft: Raft,
    pub(super) disk: Disk,
    /// Readys that wait for the disk, oldest first.
    pub(super) writing: VecDeque<Ready>,
    /// The entries that the server has applied since it last started.
    pub(super) applied: Vec<Entry>,
}

impl Server {
    /// Returns a server whose log holds entries of these terms.
    pub(super) fn new(
        id: NodeId,
        configuration: Configuration,
        hard_state: HardState,
        terms: &[u64],
    ) -> Server {
        let mut disk = Disk::default();
        disk.hard_state = hard_state;
        for (&term, index) in terms.iter().zip(1..) {
            disk.entries.push(Entry::noop(Index(index), Term(term)));
        }
        let meta = SnapshotMeta { configuration, ..SnapshotMeta::default() };
        disk.snapshots.insert(Index(0), (meta, bytes::Bytes::new()));
        Server::start(id, disk)
    }

    /// Restarts the server and loses its unfinished writes. If `torn`, the entries of the oldest
    /// write reach the disk, but its term and vote do not.
    pub(super) fn crash(&self, torn: bool) -> Server {
        let mut disk = self.disk.clone();
        if let (true, Some(ready)) = (torn, self.writing.front()) {
            disk.store_entries(&ready.entries);
        }
        Server::start(self.id(), disk)
    }

    /// Calls `act` and returns the messages that result.
    pub(super) fn act(&mut self, act: impl FnOnce(&mut Raft)) -> Vec<Envelope> {
        // Disable leader stickiness. A follower that ignores a vote request is equivalent to one
        // that never receives it, and the model explores that case anyway.
        self.raft.leader_contact_ms = LONG_AGO_MS;
        act(&mut self.raft);
        self.raft.config.timing = default_config().timing;
        self.process_readys()
    }

    /// Finishes the oldest write and returns the messages that result.
    pub(super) fn persist(&mut self) -> Vec<Envelope> {
        let Some(ready) = self.writing.pop_front() else { return Vec::new() };
        self.disk.store_hard_state(&ready);
        self.disk.store_entries(&ready.entries);
        self.raft.persisted(ready.number, NOW_MS);
        let mut sent = self.envelopes(ready.send_after_persist);
        // A Ready with nothing to write was queued only to wait for the write that has just
        // finished.
        while let Some(next) = self.writing.pop_front_if(|next| !next.must_sync()) {
            sent.extend(self.envelopes(next.send_after_persist));
        }
        sent.extend(self.process_readys());
        sent
    }

    /// Fires the election timeout and lets the pre-vote succeed. This only adds states: a pre-vote
    /// affects nothing except who campaigns, and when.
    pub(super) fn campaign(&mut self) -> Vec<Envelope> {
        self.act(|raft| {
            raft.election_deadline_ms = NOW_MS;
            raft.tick(NOW_MS);
            let granted = RaftMessage::PreVoteReply { term: raft.term().next(), granted: true };
            let configuration = raft.log.configuration();
            let voters: Vec<NodeId> =
                configuration.voters.union(&configuration.outgoing).copied().collect();
            for voter in voters {
                raft.step(voter, granted.clone(), NOW_MS).expect("a possible message");
            }
        })
    }

    /// Lets a leader detect that it has had no contact for an election timeout.
    pub(super) fn lose_contact(&mut self) -> Vec<Envelope> {
        self.act(|raft| {
            if let RaftRole::Leader(leader) = &mut raft.role {
                for progress in leader.progress.values_mut() {
                    progress.record_contact(LONG_AGO_MS);
                }
            }
            raft.tick(NOW_MS);
        })
    }

    /// Lets a leader's heartbeat interval pass.
    pub(super) fn heartbeat(&mut self) -> Vec<Envelope> {
        self.act(|raft| {
            if let RaftRole::Leader(leader) = &mut raft.role {
                leader.heartbeat_deadline_ms = NOW_MS;
            }
            raft.tick(NOW_MS);
            if let RaftRole::Leader(leader) = &mut raft.role {
                leader.heartbeat_deadline_ms = NOW_MS;
                leader.progress.values_mut().for_each(|progress| progress.undelivered_ms = 0);
            }
        })
    }

    /// Makes a leader consider its followers slow, so that it sends them the commit index before
    /// they acknowledge the entries.
    pub(super) fn expect_slow_followers(&mut self) -> Vec<Envelope> {
        self.act(|raft| {
            if let RaftRole::Leader(leader) = &mut raft.role {
                leader.progress.values_mut().for_each(|progress| progress.latency.record(1_000));
            }
        })
    }

    /// Returns the applied entries that a crash would lose.
    pub(super) fn applied_ahead(&self) -> impl Iterator<Item = &Entry> {
        self.applied.iter().filter(|entry| !self.disk.contains(entry))
    }

    pub(super) fn id(&self) -> NodeId {
        self.raft.config.id
    }

    pub(super) fn term(&self) -> Term {
        self.raft.term()
    }

    pub(super) fn is_leader(&self) -> bool {
        matches!(self.raft.role, RaftRole::Leader(_))
    }

    pub(super) fn log(&self) -> Vec<Entry> {
        self.raft.log.entries_from(Index(1)).cloned().collect()
    }

    /// Returns a hash of all state that affects the server's future. It omits times, random numbers
    /// and the numbers of Readys; state that no action of the model uses (reads, snapshots,
    /// transfers); and state that follows from the rest (applied entries, entries passed to the
    /// disk, configurations).
    pub(super) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        let raft = &self.raft;
        (raft.hard_state, raft.leader, raft.log.commit(), self.log()).hash(&mut hasher);
        match &raft.role {
            RaftRole::Follower => 0.hash(&mut hasher),
            RaftRole::PreCandidate(ballot) => (1, ballot).hash(&mut hasher),
            RaftRole::Candidate(campaign) => (2, campaign).hash(&mut hasher),
            RaftRole::Leader(leader) => (3, leader.term_start, &leader.progress).hash(&mut hasher),
        }
        (raft.durability.index(), self.disk.hard_state, &self.disk.entries).hash(&mut hasher);
        for ready in &self.writing {
            (ready.hard_state, &ready.entries, &ready.send_after_persist).hash(&mut hasher);
        }
        hasher.finish()
    }

    fn start(id: NodeId, disk: Disk) -> Server {
        // Appends carry one entry each, so a follower may receive any part of the missing entries.
        let config = Config {
            id,
            max_append_bytes: 1,
            max_inflight_appends: usize::MAX,
            ..default_config()
        };
        let mut raft = Raft::new(config, disk.recover(), NOW_MS);
        raft.set_apply_limit(ApplyLimit::Committed);
        let mut server = Server { raft, disk, writing: VecDeque::new(), applied: Vec::new() };
        let sent = server.process_readys();
        assert!(sent.is_empty(), "a server that starts says nothing");
        server
    }

    /// Takes all Readys and returns the messages to send at once.
    fn process_readys(&mut self) -> Vec<Envelope> {
        let mut sent = Vec::new();
        while let Some(mut ready) = self.raft.ready() {
            sent.extend(self.envelopes(std::mem::take(&mut ready.send_now)));
            self.applied.append(&mut ready.committed);
            let waits = !self.writing.is_empty() && !ready.send_after_persist.is_empty();
            if ready.must_sync() || waits {
                self.writing.push_back(ready);
            } else {
                sent.extend(self.envelopes(ready.send_after_persist));
            }
        }
        sent
    }

    fn envelopes(&self, messages: Vec<(NodeId, RaftMessage)>) -> Vec<Envelope> {
        let from = self.id();
        let sent = messages.into_iter().filter(|(_, message)| !has_no_effect(message));
        sent.map(|(to, message)| Envelope { from, to, message }).collect()
    }
}

/// Returns whether the message has no effect in the model: pre-votes always succeed, and replies to
/// heartbeats are never overdue.
fn has_no_effect(message: &RaftMessage) -> bool {
    matches!(message, RaftMessage::PreVote { .. } | RaftMessage::HeartbeatReply { .. })
}

impl fmt::Debug for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} → {} {}", self.from.0, self.to.0, self.message)
    }
}
