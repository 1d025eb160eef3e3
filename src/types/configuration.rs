//! Defines the cluster's configuration, and its encoding in a log entry.
//!
//! A change of voters goes through a joint configuration (Raft §6): while `outgoing` is not empty,
//! every decision needs a majority of `voters` and a majority of `outgoing`. Learners receive the
//! log and do not vote.
//!
//! The configuration also records the ids of removed members. The leader rejects a server with such
//! an id, and notifies it of its removal.
//!
//! Only the last 256 removed ids are kept. A server with an older id can join again, but only as a
//! learner.
//!
//! A *node id* identifies a server's data directory, and Raft uses it. A *member id* identifies a
//! member in etcd's API. The two are equal unless the *member list* has an entry that says
//! otherwise.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;
use thiserror::Error;

use super::{
    EntryBuilder, EntryKind, MemberChange, MemberChangeKind, MemberEntry, MemberList, NodeId,
};

/// The maximum number of members, including learners.
const MAX_MEMBERS: usize = 64;
/// The maximum length of a member's name or address, in bytes.
const MAX_LABEL_BYTES: usize = 255;
/// The maximum number of removed ids that are kept. A server whose id was dropped from the list may
/// join again as a learner, which is safe.
const MAX_REMOVED: usize = 256;
/// The maximum size of the encoded member list, which must fit in the header of a snapshot.
const MAX_MEMBER_LIST_BYTES: usize = 1 << 20;

/// The name and addresses of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ClusterMember {
    /// The human-readable name. A replacement may have the same name as the dead member that it
    /// replaces.
    pub name: String,
    /// `host:port` for peers. A DNS name is resolved at each dial.
    pub peer_addr: String,
    /// `host:port` for clients.
    pub rpc_addr: String,
}

impl ClusterMember {
    /// Returns whether the name and the addresses have lengths that a configuration can encode.
    #[must_use]
    pub fn is_within_limits(&self) -> bool {
        let labels = [&self.name, &self.peer_addr, &self.rpc_addr];
        labels.iter().all(|label| (1..=MAX_LABEL_BYTES).contains(&label.len()))
    }
}

/// The members of a cluster, and which of them vote.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Configuration {
    /// The voters. In a joint configuration, these are the incoming ones.
    pub voters: BTreeSet<NodeId>,
    /// The outgoing voters of a joint configuration. Empty otherwise.
    pub outgoing: BTreeSet<NodeId>,
    /// The members that receive the log and do not vote. Disjoint from `voters`.
    pub learners: BTreeSet<NodeId>,
    /// The name and addresses of each member. The keys are exactly the ids in `voters`, `outgoing`
    /// and `learners`.
    pub members: BTreeMap<NodeId, ClusterMember>,
    /// The ids of the most recently removed members, oldest first. In a joint configuration,
    /// `outgoing` may still contain them.
    pub removed: Vec<NodeId>,
    /// The member list of etcd's API: member ids, URLs, and members that were added but have not
    /// started. Raft does not use it.
    pub member_list: MemberList,
}

/// The reason why bytes are not a configuration.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ConfigurationError {
    /// The input is truncated or has trailing bytes.
    #[error("a configuration has the wrong length")]
    Length,
    /// There are too many members or removed ids.
    #[error("a configuration is over its limits")]
    Limit,
    /// A name or address is not UTF-8.
    #[error("a member's name or address is not UTF-8")]
    InvalidUtf8,
    /// The member list does not decode.
    #[error("a configuration's roster is malformed")]
    MemberList,
    /// The role is unknown to this version, or missing.
    #[error("a member has the unknown role {0}")]
    Role(u8),
}

const VOTER: u8 = 1;
const OUTGOING: u8 = 2;
const LEARNER: u8 = 4;

impl Configuration {
    /// Returns the peer addresses of all members, including those that `MemberAdd` has reserved but
    /// that have not started.
    pub fn peer_addrs(&self) -> impl Iterator<Item = String> {
        let members = self.members.values().map(|member| member.peer_addr.clone());
        members.chain(self.member_list.entries.iter().flat_map(MemberEntry::addrs))
    }

    /// Returns whether any member has the peer address `addr`, either as its `peer_addr` or among
    /// its peer URLs in the member list.
    #[must_use]
    pub fn has_member_at(&self, addr: &str) -> bool {
        self.members.keys().any(|id| !self.is_member_at_other_addr(*id, addr))
    }

    /// Returns whether `id` is a member, and `addr` is none of its peer addresses.
    #[must_use]
    pub fn is_member_at_other_addr(&self, id: NodeId, addr: &str) -> bool {
        self.members.get(&id).is_some_and(|member| member.peer_addr != addr)
            && !self.member_list.entry_of(id).is_some_and(|entry| entry.is_at(addr))
    }

    /// Returns true during a change of voters.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Returns true if `id` votes, in either half of a joint configuration.
    #[must_use]
    pub fn is_voter(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.outgoing.contains(&id)
    }

    /// Returns true if `id` is a member in any role.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.members.contains_key(&id)
    }

    /// Returns true if `id` was a member and no longer is.
    #[must_use]
    pub fn has_removed(&self, id: NodeId) -> bool {
        self.removed.contains(&id) && !self.contains(id)
    }

    /// Makes a voter a learner.
    pub fn demote(&mut self, id: NodeId) {
        self.voters.remove(&id);
        self.learners.insert(id);
    }

    /// Removes a member permanently, and records both its node id and its etcd member id as
    /// removed.
    pub fn remove(&mut self, id: NodeId) {
        self.voters.remove(&id);
        self.learners.remove(&id);
        if self.members.remove(&id).is_some() {
            self.retire_member_id(self.member_list.member_id(id));
            self.retire_member_id(id.0);
        }
    }

    /// Removes the member list entry with this etcd member id, if there is one, and records the id
    /// as removed so that it is not reused.
    pub fn retire_member_id(&mut self, id: u64) {
        self.member_list.entries.retain(|entry| entry.id != id);
        self.removed.retain(|removed| removed.0 != id);
        self.removed.push(NodeId(id));
        self.removed.drain(..self.removed.len().saturating_sub(MAX_REMOVED));
    }

    /// Returns the node id of the voter or learner that has this member id in etcd's API.
    #[must_use]
    pub fn node_of(&self, id: u64) -> Option<NodeId> {
        let mut nodes = self.voters.iter().chain(&self.learners).copied();
        nodes.find(|node| self.member_list.member_id(*node) == id)
    }

    /// Returns whether a change requested through etcd's member API has taken effect in this
    /// configuration.
    #[must_use]
    pub fn reflects_change(&self, change: &MemberChange) -> bool {
        let entry = self.member_list.entries.iter().find(|entry| entry.id == change.id);
        let node = self.node_of(change.id);
        let is_retired = self.has_removed(NodeId(change.id));
        !self.is_joint()
            && match change.kind() {
                MemberChangeKind::AddVoter | MemberChangeKind::AddLearner => {
                    entry.is_some() || node.is_some() || is_retired
                }
                MemberChangeKind::Update => {
                    entry.is_some_and(|entry| entry.peer_urls == change.peer_urls)
                }
                MemberChangeKind::Promote => node.is_some_and(|node| self.voters.contains(&node)),
                MemberChangeKind::Remove => is_retired,
            }
    }

    /// Encodes the configuration into an entry without index and term.
    ///
    /// # Panics
    /// When it exceeds the limits. The membership policy checks them before it proposes.
    #[must_use]
    pub fn to_entry(&self) -> EntryBuilder {
        let mut builder = EntryBuilder::new(EntryKind::Configuration, 64 * self.members.len());
        self.encode(builder.body_mut());
        builder
    }

    /// Appends the encoded configuration to `out`:
    ///
    /// 1. the number of members, then each member's id, role bits, name, peer address and client
    ///    address
    /// 2. the number of removed ids, then those ids
    /// 3. the length-prefixed member list, unless it is empty
    pub fn encode(&self, out: &mut BytesMut) {
        assert!(
            self.members.len() <= MAX_MEMBERS,
            "a configuration has at most {MAX_MEMBERS} members"
        );

        out.put_u16_le(self.members.len() as u16);
        for (id, member) in &self.members {
            let sets =
                [(VOTER, &self.voters), (OUTGOING, &self.outgoing), (LEARNER, &self.learners)];
            let role_bits =
                sets.iter().filter(|(_, set)| set.contains(id)).fold(0, |all, (bit, _)| all | bit);
            assert!(role_bits != 0, "member {id} has no role");

            out.put_u64_le(id.0);
            out.put_u8(role_bits);
            for label in [&member.name, &member.peer_addr, &member.rpc_addr] {
                assert!(label.len() <= MAX_LABEL_BYTES, "the label {label:?} is too long");
                out.put_u8(label.len() as u8);
                out.put_slice(label.as_bytes());
            }
        }

        assert!(self.removed.len() <= MAX_REMOVED, "too many removed ids");
        out.put_u16_le(self.removed.len() as u16);
        for id in &self.removed {
            out.put_u64_le(id.0);
        }

        if !self.member_list.is_empty() {
            self.member_list.encode_length_delimited(out).expect("the buffer grows");
        }
    }

    /// Decodes the output of [`encode`](Configuration::encode).
    ///
    /// # Errors
    /// When the bytes are not exactly one configuration.
    pub fn decode(mut bytes: Bytes) -> Result<Configuration, ConfigurationError> {
        let mut configuration = Configuration::default();

        let count = bytes.try_get_u16_le().map_err(|_| ConfigurationError::Length)?;
        if count as usize > MAX_MEMBERS {
            return Err(ConfigurationError::Limit);
        }
        for _ in 0..count {
            let id = NodeId(bytes.try_get_u64_le().map_err(|_| ConfigurationError::Length)?);
            let role = bytes.try_get_u8().map_err(|_| ConfigurationError::Length)?;
            if role == 0 || role & !(VOTER | OUTGOING | LEARNER) != 0 {
                return Err(ConfigurationError::Role(role));
            }
            let sets = [
                (VOTER, &mut configuration.voters),
                (OUTGOING, &mut configuration.outgoing),
                (LEARNER, &mut configuration.learners),
            ];
            for (bit, set) in sets {
                if role & bit != 0 {
                    set.insert(id);
                }
            }

            let name = read_label(&mut bytes)?;
            let peer_addr = read_label(&mut bytes)?;
            let rpc_addr = read_label(&mut bytes)?;
            configuration.members.insert(id, ClusterMember { name, peer_addr, rpc_addr });
        }

        let count = bytes.try_get_u16_le().map_err(|_| ConfigurationError::Length)?;
        if count as usize > MAX_REMOVED {
            return Err(ConfigurationError::Limit);
        }
        for _ in 0..count {
            let id = bytes.try_get_u64_le().map_err(|_| ConfigurationError::Length)?;
            configuration.removed.push(NodeId(id));
        }

        if bytes.len() > MAX_MEMBER_LIST_BYTES {
            return Err(ConfigurationError::Limit);
        } else if bytes.has_remaining() {
            let member_list = MemberList::decode_length_delimited(&mut bytes)
                .ok()
                .filter(|list| !list.is_empty());
            configuration.member_list = member_list.ok_or(ConfigurationError::MemberList)?;
        }

        if bytes.has_remaining() { Err(ConfigurationError::Length) } else { Ok(configuration) }
    }
}

fn read_label(bytes: &mut Bytes) -> Result<String, ConfigurationError> {
    let len = bytes.try_get_u8().map_err(|_| ConfigurationError::Length)? as usize;
    if bytes.len() < len {
        return Err(ConfigurationError::Length);
    }
    let label = bytes.split_to(len);
    std::str::from_utf8(&label).map(str::to_owned).map_err(|_| ConfigurationError::InvalidUtf8)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_configuration_decodes_to_its_input(
            roles in proptest::collection::btree_map(1u64.., 1u8..8, 0..9),
            removed in proptest::collection::vec(1u64.., 0..9),
        ) {
            let removed = removed.into_iter().map(NodeId).collect();
            let mut configuration = Configuration { removed, ..Configuration::default() };
            for (id, role) in roles {
                let id = NodeId(id);
                if role & VOTER != 0 { configuration.voters.insert(id); }
                if role & OUTGOING != 0 { configuration.outgoing.insert(id); }
                if role & LEARNER != 0 { configuration.learners.insert(id); }
                let label = |port: u16| format!("node-{id}.mokv:{port}");
                configuration.members.insert(id, ClusterMember { name: id.to_string(), peer_addr: label(8401), rpc_addr: label(8400) });
            }
            let mut bytes = BytesMut::new();
            configuration.encode(&mut bytes);
            prop_assert_eq!(Configuration::decode(bytes.freeze()), Ok(configuration));
        }

        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = Configuration::decode(Bytes::from(bytes));
        }
    }

    #[test]
    fn removed_ids_are_kept_up_to_a_limit() {
        let member = ClusterMember {
            name: "n".to_owned(),
            peer_addr: String::new(),
            rpc_addr: String::new(),
        };
        let mut configuration = Configuration::default();
        for id in 0..=MAX_REMOVED as u64 {
            configuration.members.insert(NodeId(id), member.clone());
            assert!(!configuration.has_removed(NodeId(id)));
            configuration.remove(NodeId(id));
            assert!(configuration.has_removed(NodeId(id)));
        }
        assert!(!configuration.has_removed(NodeId(0)), "the oldest id is dropped");
        configuration.remove(NodeId(9_999));
        assert!(!configuration.has_removed(NodeId(9_999)), "it was never a member");
    }
}
