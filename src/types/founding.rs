//! Defines the durable state with which servers agree on a new cluster.
//! `replica/membership/founding.rs` explains its use.

use bytes::Bytes;
use prost::Message;

use super::Configuration;

/// One attempt to choose a first entry. The default precedes all attempts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Message)]
pub struct Ballot {
    /// The number of the attempt, from 1 on.
    #[prost(uint32, tag = "1")]
    pub round: u32,
    /// The candidate.
    #[prost(fixed64, tag = "2")]
    pub node: u64,
}

/// A proposed cluster. Field numbers are a format on disk.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct FirstEntry {
    /// The cluster's id. No other first entry has the same.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// Its encoded [`Configuration`].
    #[prost(bytes = "bytes", tag = "2")]
    pub configuration: Bytes,
    /// The hash of the backup that its data comes from, or 0 if it begins empty.
    #[prost(fixed64, tag = "3")]
    pub origin: u64,
    /// The state of the restored copy that it begins with.
    #[prost(message, optional, tag = "4")]
    pub state: Option<CopyState>,
}

/// The state of a restored store. Copies of one backup differ if they keep different amounts of history.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct CopyState {
    /// The hash of the revision, keys, history, leases and users.
    #[prost(fixed64, tag = "1")]
    pub hash: u64,
    /// The first revision that can be read.
    #[prost(uint64, tag = "2")]
    pub compacted: u64,
    /// The format of the store.
    #[prost(uint32, tag = "3")]
    pub format: u32,
}

/// The durable state of a server in the ballots. Field numbers are a format on disk.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Acceptor {
    /// The server accepts nothing in an earlier ballot.
    #[prost(message, required, tag = "1")]
    pub promised: Ballot,
    /// The last ballot in which it has accepted an entry.
    #[prost(message, required, tag = "2")]
    pub accepted: Ballot,
    /// That entry.
    #[prost(message, optional, tag = "3")]
    pub entry: Option<FirstEntry>,
}

impl FirstEntry {
    /// Returns the configuration.
    ///
    /// # Panics
    /// When the entry is part of no [valid](Acceptor::is_valid) state.
    #[must_use]
    pub fn configuration(&self) -> Configuration {
        Configuration::decode(self.configuration.clone()).expect("it was checked")
    }
}

impl Acceptor {
    /// Returns the encoding for the disk.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    /// Decodes the result of [`Acceptor::to_bytes`], if it is valid.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Acceptor> {
        Acceptor::decode(bytes).ok().filter(Acceptor::is_valid)
    }

    /// Returns whether a correct server can have this state.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let is_sound = |entry: &FirstEntry| {
            let has_only_voters = |it: Configuration| {
                it.voters.iter().eq(it.members.keys()) && !it.voters.is_empty() && !it.is_joint()
            };
            entry.cluster != 0
                && (entry.origin != 0) == entry.state.is_some()
                && Configuration::decode(entry.configuration.clone()).is_ok_and(has_only_voters)
        };
        self.accepted <= self.promised
            && self.promised.round < u32::MAX
            && self.entry.as_ref().map_or(self.accepted == Ballot::default(), is_sound)
    }
}
