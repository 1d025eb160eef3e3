//! Reports the state of a replica.

use strum::{AsRefStr, VariantArray};

use super::Replica;
use crate::proto::etcdserverpb::ResponseHeader;
use crate::storage::Storage;
use crate::store::{Store, Version};
use crate::types::{ClusterId, Configuration, Index, Member, NodeId, Revision, Term};
use crate::{gossip, raft};

/// The role of a server in its cluster. `mokv.v1.StatusResponse` and the metrics have its name in
/// lower case. A [`Report`](super::Report) has its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, AsRefStr, VariantArray)]
#[strum(serialize_all = "snake_case")]
pub enum Role {
    /// Searches for a cluster, or is not a member yet.
    Joining,
    /// Receives the log and has no vote.
    Learner,
    /// Votes and follows a leader.
    Follower,
    /// Requests votes.
    Candidate,
    /// Leads.
    Leader,
    /// Was removed from its cluster.
    Removed,
    /// Has a restored copy, and waits for a majority of the servers that its settings expect.
    Restored,
}

/// The state of a replica at one moment.
#[derive(Clone, Debug)]
pub struct Status {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: NodeId,
    /// Its cluster, if it has entered one.
    pub cluster: Option<ClusterId>,
    /// Its role in the cluster.
    pub role: Role,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The name of the leader, or empty if unknown.
    pub leader_name: String,
    /// The current term.
    pub term: Term,
    /// The last entry known to be committed.
    pub commit: Index,
    /// The last entry applied to the store.
    pub applied: Index,
    /// The last entry of the log.
    pub last_index: Index,
    /// The last entry that the newest snapshot covers.
    pub snapshot_index: Index,
    /// `None` while the store is being recovered: see [`Replica::has_caught_up`].
    pub contents: Option<Contents>,
    /// The reason why the replica is not ready.
    pub unready: Option<super::Unready>,
    /// The parts of the server that are slow.
    pub slowness: super::Slowness,
}

/// A summary of the store. Its revision never decreases, not even across a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// The revision of the last change.
    pub revision: Revision,
    /// The first revision that can be read.
    pub compacted: Revision,
    /// The number of keys.
    pub keys: u64,
    /// The size of all keys and values.
    pub payload_bytes: u64,
    /// The number of leases.
    pub leases: u64,
}

/// A member, as reported to clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerView {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// `host:port` for peers.
    pub peer_addr: String,
    /// `host:port` for clients.
    pub rpc_addr: String,
    /// Whether it is the leader.
    pub is_leader: bool,
    /// Whether it has a vote in every majority. In a joint configuration, a server may vote in one
    /// majority and not in the other.
    pub is_voter: bool,
}

impl ServerView {
    /// Returns whether this is the member's name or its id.
    #[must_use]
    pub fn is_called(&self, name: &str) -> bool {
        self.name == name || self.id.to_string() == name
    }
}

impl<R> Replica<R> {
    /// Returns the current state of this replica.
    #[must_use]
    pub fn status(&self) -> Status {
        let raft = self.raft.status();
        let leader = raft.leader.and_then(|leader| raft.configuration.members.get(&leader));
        Status {
            name: self.gossip.name().to_owned(),
            id: self.id,
            cluster: self.membership.cluster(),
            role: self.role(&raft),
            leader: raft.leader,
            leader_name: leader.map(|member| member.name.clone()).unwrap_or_default(),
            term: raft.term,
            commit: raft.commit,
            applied: self.applied.index,
            last_index: raft.last_index,
            snapshot_index: raft.snapshot_index,
            contents: self.has_caught_up().then(|| Contents {
                revision: self.store.revision(),
                compacted: self.store.compacted(),
                keys: self.store.len() as u64,
                payload_bytes: self.store.payload_bytes() as u64,
                leases: self.store.leases().len() as u64,
            }),
            unready: self.unready(),
            slowness: self.slowness(),
        }
    }

    /// Returns the memory that keys, history and the log need.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.store.memory_bytes() + self.raft.memory_bytes()
    }

    /// Returns the memory at which new values are refused.
    #[must_use]
    pub fn max_memory_bytes(&self) -> usize {
        self.config.max_memory_bytes
    }

    /// Returns the Raft state machine.
    #[must_use]
    pub fn raft(&self) -> &raft::Raft {
        &self.raft
    }

    /// Returns the newest version of a key that has a value.
    ///
    /// # Panics
    /// While the store is being loaded from a snapshot.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<&Version> {
        assert!(!self.is_loading(), "the store holds a part of a snapshot");
        self.store.get(key)
    }

    /// Returns the store. While it is being loaded from a snapshot, it holds a part of that.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the store, to read ranges and views of it. Only the log changes its keys.
    pub fn reader(&mut self) -> &mut Store {
        &mut self.store
    }

    /// Returns the header of a response in etcd's API. Its revision may be sent only while this
    /// replica [has caught up](Replica::has_caught_up).
    #[must_use]
    pub fn header(&self) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.membership.cluster().map_or(0, |cluster| cluster.0),
            member_id: self.member_id(self.id),
            revision: self.store.revision().0.cast_signed(),
            raft_term: self.leadership.term.0,
        }
    }

    /// Returns the state of the files on disk.
    #[must_use]
    pub fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Returns the gossip state machine.
    #[must_use]
    pub fn gossip(&self) -> &gossip::Gossip {
        &self.gossip
    }

    /// Returns whether this replica has caught up with the current leader.
    pub(super) fn is_current(&self) -> bool {
        self.caught_up_in == Some(self.leadership)
    }

    /// Returns whether this replica has caught up with a leader since it started, and is not
    /// replacing its store with a snapshot. Otherwise the store may miss entries of its own log,
    /// and cannot serve even a stale read. A restored copy has no log.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.caught_up_in.is_some() && !self.raft.is_installing()
            || self.membership.is_outnumbered()
    }

    /// Returns the members of the latest configuration, by id.
    #[must_use]
    pub fn servers(&self) -> Vec<ServerView> {
        let Configuration { voters, outgoing, members, .. } = self.raft.configuration();
        let view = |(id, member): (&NodeId, &Member)| ServerView {
            id: *id,
            name: member.name.clone(),
            peer_addr: member.peer_addr.clone(),
            rpc_addr: member.rpc_addr.clone(),
            is_leader: self.leadership.leader == Some(*id),
            is_voter: voters.contains(id) && (outgoing.is_empty() || outgoing.contains(id)),
        };
        members.iter().map(view).collect()
    }

    fn role(&self, raft: &raft::Status<'_>) -> Role {
        if self.membership.is_removed() {
            return Role::Removed;
        } else if self.membership.is_outnumbered() {
            return Role::Restored;
        }
        if self.membership.cluster().is_none() || !raft.configuration.contains(self.id) {
            return Role::Joining;
        }
        match raft.role {
            raft::RoleName::Leader => Role::Leader,
            raft::RoleName::Follower => Role::Follower,
            raft::RoleName::PreCandidate | raft::RoleName::Candidate => Role::Candidate,
            raft::RoleName::Learner => Role::Learner,
        }
    }
}
