//! Defines the durable state of the single-decree Paxos with which servers agree on the id and the
//! first log entry of a new cluster. `replica/lifecycle/membership/join/bootstrap_paxos.rs`
//! explains the protocol.

use bytes::Bytes;
use prost::Message;

use super::Configuration;

/// A Paxos ballot number: one attempt to choose a new cluster's first log entry. The default value
/// is lower than all real ballots.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct PaxosBallot {
    /// The number of the attempt, starting at 1.
    #[prost(uint32, tag = "1")]
    pub round: u32,
    /// The node id of the proposer. It breaks ties between equal rounds.
    #[prost(fixed64, tag = "2")]
    pub node: u64,
}

/// The value that Paxos chooses: the id and the first log entry of a new cluster. The field numbers
/// are part of the on-disk format.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ClusterProposal {
    /// The id of the proposed cluster. Every proposal has a different one.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// The cluster's initial [`Configuration`], encoded.
    #[prost(bytes = "bytes", tag = "2")]
    pub configuration: Bytes,
    /// The hash of the backup that the cluster's data comes from, or 0 if the cluster starts empty.
    #[prost(fixed64, tag = "3")]
    pub origin: u64,
    /// The hash, compacted revision and format of the restored backup data that the new cluster
    /// starts with; `None` if it starts empty. An initial member whose own data differs receives a
    /// snapshot from the leader.
    #[prost(message, optional, tag = "4")]
    pub state: Option<RestoredState>,
}

/// A fingerprint of a store that was restored from a backup. Servers that form a cluster compare it
/// to tell whether they start with identical data. The backup's hash is not enough, because two
/// restores of one backup can keep different amounts of history.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct RestoredState {
    /// The hash of the revision, keys, history, leases and users.
    #[prost(fixed64, tag = "1")]
    pub hash: u64,
    /// The compacted revision of the restored store: the oldest revision that can still be read.
    #[prost(uint64, tag = "2")]
    pub compacted: u64,
    /// The format of the store.
    #[prost(uint32, tag = "3")]
    pub format: u32,
}

/// The durable state of a Paxos acceptor while a cluster is bootstrapped. The field numbers are
/// part of the on-disk format.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct AcceptorState {
    /// The highest ballot for which the server has made a Paxos promise. It rejects proposals in
    /// lower ballots.
    #[prost(message, required, tag = "1")]
    pub promised: PaxosBallot,
    /// The last ballot in which the server has accepted a proposal.
    #[prost(message, required, tag = "2")]
    pub accepted: PaxosBallot,
    /// The cluster id and first log entry that this Paxos acceptor accepted in the ballot
    /// `accepted`; `None` if it has accepted no proposal yet.
    #[prost(message, optional, tag = "3")]
    pub entry: Option<ClusterProposal>,
}

impl ClusterProposal {
    /// Decodes the proposed configuration.
    ///
    /// # Panics
    /// When the configuration is malformed, which [`AcceptorState::is_valid`] rules out.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        Configuration::decode(self.configuration.clone()).expect("it was checked")
    }
}

impl AcceptorState {
    /// Returns the encoding for the disk.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    /// Decodes the result of [`AcceptorState::to_bytes`], if it is valid.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<AcceptorState> {
        AcceptorState::decode(bytes).ok().filter(AcceptorState::is_valid)
    }

    /// Returns whether a correct Paxos acceptor could have this state. For example, its accepted
    /// ballot must not exceed its promised one, and an accepted proposal must have a well-formed
    /// configuration of voters only. State from the disk or from a peer is rejected otherwise.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let is_valid_entry = |entry: &ClusterProposal| {
            let has_only_voters = |proposed: Configuration| {
                proposed.voters.iter().eq(proposed.members.keys())
                    && !proposed.voters.is_empty()
                    && !proposed.is_joint()
            };
            entry.cluster != 0
                && (entry.origin != 0) == entry.state.is_some()
                && Configuration::decode(entry.configuration.clone()).is_ok_and(has_only_voters)
        };
        self.accepted <= self.promised
            && self.promised.round < u32::MAX
            && self.entry.as_ref().map_or(self.accepted == PaxosBallot::default(), is_valid_entry)
    }
}
