//! Defines the member list of etcd's API, which is part of the cluster's configuration: member ids,
//! URLs, and reservations for members that were added but have not started.
//!
//! ```text
//!   MemberAdd ──> reserved ── the first server with its URL joins ──> in use ── MemberRemove ──> gone
//! ```
//!
//! A member id is separate from the node id, which is the random id of a data directory. An
//! operator can therefore refer to a member before its server exists, and an empty disk never
//! inherits a vote. A member needs no entry in the list as long as its member id equals its node id
//! and its URLs can be derived from its addresses.
//!
//! A reservation can be used only once, and has no vote. Its server joins as a learner like any
//! other, so `MemberAdd` can never make the cluster lose its quorum.
//!
//! The list also names the cluster's *predecessors*: the clusters that it has replaced by a *forced
//! recovery* (`force-new-cluster`), which creates a new cluster from one member's log. [`PeerInfo`]
//! holds the URLs and other settings that each server reports to its peers.

use std::net::SocketAddr;

use prost::{Enumeration, Message};

use super::NodeId;

/// The maximum number of peer URLs of a member, and also of its client URLs.
pub const MAX_URLS: usize = 16;
/// The longest URL without its scheme, in bytes.
const MAX_ADDRESS_BYTES: usize = 248;
/// The maximum length of [`MemberList::removed_by_api`], and also of [`MemberList::banned_addrs`].
/// The oldest items are dropped first.
const MAX_REMOVED_BY_API: usize = 256;
/// The maximum length of [`MemberList::predecessors`]. The oldest items are dropped first.
const MAX_PREDECESSORS: usize = 8;

/// The member entries of etcd's API, and the servers that must not rejoin the cluster. The field
/// numbers are part of the on-disk format.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct MemberList {
    /// The members that were added but have not started, and the running members whose etcd member
    /// id or URLs need storing. A member has no entry if its member id equals its node id and its
    /// URLs follow from its addresses.
    #[prost(message, repeated, tag = "1")]
    pub entries: Vec<MemberEntry>,
    /// The ids of the nodes that `MemberRemove` has removed, oldest first. Nodes that were removed
    /// for being unreachable appear with their bits inverted; see
    /// [`MemberList::record_timeout_removal`].
    #[prost(fixed64, repeated, tag = "2")]
    pub removed_by_api: Vec<u64>,
    /// The peer addresses of servers that were still running when `MemberRemove` removed them. No
    /// server may join from these until `MemberAdd` names them again.
    #[prost(string, repeated, tag = "3")]
    pub banned_addrs: Vec<String>,
    /// The hash of the backup that the cluster was restored from, or 0 if it was not restored. By
    /// it, a server that was restored from the same backup recognizes the cluster that it should
    /// join.
    #[prost(fixed64, tag = "4")]
    pub origin: u64,
    /// The clusters that `force-new-cluster` has replaced with this one, oldest first.
    #[prost(message, repeated, tag = "5")]
    pub predecessors: Vec<PredecessorLog>,
}

/// Identifies the member, and the position in its log, from which a forced recovery created a new
/// cluster.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Message)]
pub struct PredecessorLog {
    /// The id of the replaced cluster.
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    /// The member's node id in the replaced cluster.
    #[prost(fixed64, tag = "2")]
    pub node: u64,
    /// The index of the last entry of the member's log that the new cluster has kept.
    #[prost(uint64, tag = "3")]
    pub index: u64,
    /// The term of the last log entry that the new cluster has kept from the replaced one.
    #[prost(uint64, tag = "4")]
    pub term: u64,
    /// The store's revision after the last log entry that the new cluster has kept from the
    /// replaced one.
    #[prost(uint64, tag = "5")]
    pub revision: u64,
}

impl PredecessorLog {
    /// Returns the protobuf encoding, which the peer handshake sends to a member of the replaced
    /// cluster to make it stop.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    /// Decodes the result of [`PredecessorLog::to_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<PredecessorLog> {
        PredecessorLog::decode(bytes).ok()
    }
}

/// An entry in the member list of etcd's API: a member, or a reservation for a future one.
#[derive(Clone, PartialEq, Eq, Hash, Message)]
pub struct MemberEntry {
    /// The member id.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// The node id (the random id of a data directory) of the server that acts as this member. It
    /// is 0 while the member has been added but its server has not joined yet.
    #[prost(fixed64, tag = "2")]
    pub node: u64,
    /// The name of a member that was listed when the cluster was created, but whose server has not
    /// joined yet.
    #[prost(string, tag = "3")]
    pub name: String,
    /// The peer URLs in the member list.
    #[prost(string, repeated, tag = "4")]
    pub peer_urls: Vec<String>,
    /// The peer URLs in the server's own settings. When these change, they overwrite `peer_urls`.
    #[prost(string, repeated, tag = "5")]
    pub advertised: Vec<String>,
    /// The client URLs in the node's settings.
    #[prost(string, repeated, tag = "6")]
    pub client_urls: Vec<String>,
    /// The member gets no vote until `MemberPromote`.
    #[prost(bool, tag = "7")]
    pub is_learner: bool,
}

/// The settings and state that a server reports to each of its peers.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct PeerInfo {
    /// The server's URLs for peers.
    #[prost(string, repeated, tag = "1")]
    pub peer_urls: Vec<String>,
    /// The server's URLs for clients.
    #[prost(string, repeated, tag = "2")]
    pub client_urls: Vec<String>,
    /// True if the server runs with etcd's flags, so that its membership is managed through etcd's
    /// member API. After `MemberRemove`, it then stays out of the cluster instead of rejoining
    /// automatically.
    #[prost(bool, tag = "3")]
    pub is_managed: bool,
    /// The server is shutting down, so a leader should not transfer leadership to it.
    #[prost(bool, tag = "4")]
    pub is_draining: bool,
    /// The memory that this server cannot free while it writes a snapshot or a backup. The leader
    /// compacts more key history to make up for it, so that the server stays within its memory
    /// limit.
    #[prost(uint64, tag = "5")]
    pub pinned_bytes: u64,
    /// A number that each release of mökv raises. A server exchanges no messages with a peer whose
    /// number shows that it is older than the previous release.
    #[prost(uint32, tag = "6")]
    pub generation: u32,
    /// True if the server has the setting `non-voter`, so the leader must not promote it to a
    /// voter.
    #[prost(bool, tag = "7")]
    pub is_non_voter: bool,
    /// The server's setting `leader-priority`. A voter with a higher priority is preferred as
    /// leader.
    #[prost(uint64, tag = "8")]
    pub leader_priority: u64,
    /// True if the server has a `leader-priority` above 0, is ready to serve, and its disk is not
    /// slow. A leader with a lower priority may then transfer leadership to it.
    #[prost(bool, tag = "9")]
    pub wants_leadership: bool,
    /// True if the server is waiting for a snapshot to free memory or disk space. Client puts are
    /// paused while that applies to the leader, or to a follower that the majority needs.
    #[prost(bool, tag = "10")]
    pub pauses_puts: bool,
    /// The server's setting `election-timeout`.
    #[prost(uint64, optional, tag = "11")]
    pub election_timeout_ms: Option<u64>,
    /// True if the cluster removed this server for being unreachable too long, and it has restarted
    /// itself to join again. The leader then rejects it if another member has taken its name,
    /// instead of replacing that member.
    #[prost(bool, tag = "12")]
    pub is_rejoining: bool,
    /// The node ids of the servers that this leader refuses to admit because it does not expect
    /// them: access control is on, peers need no certificate, and neither `MemberAdd` nor the
    /// settings name them. By this list, such a server learns that it was rejected.
    #[prost(fixed64, repeated, tag = "13")]
    pub rejected_servers: Vec<u64>,
}

/// A request through etcd's API to add, update, promote or remove a member. It is safe to send
/// again.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct MemberChange {
    /// The operation to perform.
    #[prost(enumeration = "MemberChangeKind", tag = "1")]
    pub kind: i32,
    /// The member id.
    #[prost(fixed64, tag = "2")]
    pub id: u64,
    /// The URLs of a member that is added or updated.
    #[prost(string, repeated, tag = "3")]
    pub peer_urls: Vec<String>,
    /// A random id of this attempt. The leader rejects a change by sending the request back with
    /// `error` set, and the member that sent it matches that reply by this id.
    #[prost(fixed64, tag = "4")]
    pub number: u64,
    /// The reason for a rejection. The leader sets it and sends the request back.
    #[prost(enumeration = "MemberChangeError", optional, tag = "5")]
    pub error: Option<i32>,
}

/// The kind of a [`MemberChange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum MemberChangeKind {
    /// Replaces the peer URLs.
    Update = 0,
    /// Reserves an entry for a new member, which becomes a voter once it has caught up.
    AddVoter = 1,
    /// Reserves an entry for a new member, which stays a learner until `MemberPromote`.
    AddLearner = 2,
    /// Makes a learner a voter.
    Promote = 3,
    /// Removes a member or a reservation.
    Remove = 4,
}

/// The reason why a [`MemberChange`] is rejected. The messages are identical to etcd's, because
/// tools match on them.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    Enumeration,
    thiserror::Error,
    strum::IntoStaticStr,
    strum::EnumMessage,
    strum::VariantArray,
)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
#[repr(i32)]
pub enum MemberChangeError {
    /// The removal would leave the cluster without a healthy majority, or another membership change
    /// is in progress. Retry later.
    #[error("etcdserver: unhealthy cluster")]
    Unhealthy = 0,
    /// No member has this name or id. See `mokv servers`.
    #[error("etcdserver: member not found")]
    NoSuchMember = 1,
    /// A peer URL is missing its scheme, host or port.
    #[error("etcdserver: given member URLs are invalid")]
    InvalidUrls = 2,
    /// `MemberAdd` or `MemberUpdate` specifies a peer URL that belongs to another member.
    #[error("etcdserver: Peer URLs already exists")]
    UrlExists = 3,
    /// The target of `MemberPromote` is already a voter.
    #[error("etcdserver: can only promote a learner member")]
    NotLearner = 4,
    /// The target of `MemberPromote` is a learner that has not caught up. Retry later.
    #[error("etcdserver: can only promote a learner member which is in sync with leader")]
    LearnerNotReady = 5,
    /// The only voter cannot be removed.
    #[error("etcdserver: re-configuration failed due to not enough started members")]
    LastVoter = 6,
    /// The cluster has the maximum number of members. Remove one first.
    #[error("the cluster has as many members as it may have; remove one")]
    TooManyMembers = 7,
    /// The target of `MemberPromote` has the `non-voter` setting. Restart it without that setting.
    #[error("the member has the setting non-voter; restart it without that, and promote it then")]
    NonVoter = 8,
}

impl MemberList {
    /// Returns whether the list has no content, so that an encoded configuration can omit it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == MemberList::default()
    }

    /// Returns the entry that a node uses, if it has one.
    #[must_use]
    pub fn entry_of(&self, node: NodeId) -> Option<&MemberEntry> {
        self.entries.iter().find(|entry| entry.node == node.0)
    }

    /// Returns the id of a node in etcd's API.
    #[must_use]
    pub fn member_id(&self, node: NodeId) -> u64 {
        self.entry_of(node).map_or(node.0, |entry| entry.id)
    }

    /// Returns whether a node waits for `MemberPromote`.
    #[must_use]
    pub fn awaits_promotion(&self, node: NodeId) -> bool {
        self.entry_of(node).is_some_and(|entry| entry.is_learner)
    }

    /// Returns the entries that are reserved for servers that have not joined yet.
    pub fn reservations(&self) -> impl Iterator<Item = &MemberEntry> {
        self.entries.iter().filter(|entry| entry.node == 0)
    }

    /// Returns the entry with the etcd member id `id`, and creates it if it is missing. A member
    /// without an entry has a member id equal to its node id, so in that case `id` must be a node
    /// id.
    pub fn entry_mut(&mut self, id: u64) -> &mut MemberEntry {
        let at = self.entries.iter().position(|entry| entry.id == id).unwrap_or_else(|| {
            self.entries.push(MemberEntry { id, node: id, ..MemberEntry::default() });
            self.entries.len() - 1
        });
        &mut self.entries[at]
    }

    /// Records that the server `node` has joined as the member `id`, which was added earlier but
    /// had not started. Copies the server's own URLs into that member's entry.
    pub fn fill_reservation(&mut self, id: u64, node: NodeId, peer_info: &PeerInfo) {
        let entry = self.entry_mut(id);
        assert_eq!(entry.node, 0, "a reservation is taken once");
        entry.node = node.0;
        entry.advertised.clone_from(&peer_info.peer_urls);
        entry.client_urls.clone_from(&peer_info.client_urls);
    }

    /// Allows servers with these peer URLs to join again.
    pub fn unban(&mut self, urls: &[String]) {
        self.banned_addrs.retain(|banned| !addresses(urls).any(|addr| addr == *banned));
    }

    /// Records that `MemberRemove` has removed a node, and bans servers with `urls` from joining.
    pub fn record_api_removal(&mut self, node: NodeId, urls: &[String]) {
        self.removed_by_api.push(node.0);
        self.removed_by_api.drain(..self.removed_by_api.len().saturating_sub(MAX_REMOVED_BY_API));
        self.banned_addrs.extend(addresses(urls));
        self.banned_addrs.drain(..self.banned_addrs.len().saturating_sub(MAX_REMOVED_BY_API));
    }

    /// Records that the leader has removed a node automatically because it was unreachable for too
    /// long; such a node may rejoin by itself. The id shares a list with the removals by
    /// `MemberRemove`, and is stored with all bits inverted to tell the two apart.
    pub fn record_timeout_removal(&mut self, node: NodeId) {
        self.record_api_removal(NodeId(!node.0), &[]);
    }

    /// Returns whether a node was removed for being unreachable.
    #[must_use]
    pub fn was_removed_for_timeout(&self, node: NodeId) -> bool {
        self.removed_by_api.contains(&!node.0)
    }

    /// Records that a forced recovery created this cluster from `predecessor`. Only the newest
    /// predecessors are kept.
    pub fn add_predecessor(&mut self, predecessor: PredecessorLog) {
        self.predecessors.push(predecessor);
        self.predecessors.drain(..self.predecessors.len().saturating_sub(MAX_PREDECESSORS));
    }

    /// Returns whether any of these peer URLs is banned from joining.
    #[must_use]
    pub fn bans_any(&self, urls: &[String]) -> bool {
        addresses(urls).any(|address| self.banned_addrs.contains(&address))
    }
}

impl MemberEntry {
    /// Returns the member list entry for one of the servers that form a new cluster; its etcd
    /// member id is its node id. `peer_urls` are the URLs that the member list reports for it, and
    /// `advertised` those in its own settings.
    #[must_use]
    pub fn for_initial_member(
        node: u64,
        peer_urls: Vec<String>,
        advertised: Vec<String>,
    ) -> MemberEntry {
        MemberEntry { id: node, node, peer_urls, advertised, ..MemberEntry::default() }
    }

    /// Returns whether this is a well-formed entry for `node` as one of the servers that form a new
    /// cluster: it has valid URLs, and only the fields that [`MemberEntry::for_initial_member`]
    /// sets. Entries received from other servers during bootstrap are checked with it.
    #[must_use]
    pub fn is_for_initial_member(&self, node: u64) -> bool {
        are_valid_urls(&self.peer_urls)
            && (self.advertised.is_empty() || are_valid_urls(&self.advertised))
            && *self
                == MemberEntry::for_initial_member(
                    node,
                    self.peer_urls.clone(),
                    self.advertised.clone(),
                )
    }

    /// Returns whether `addr` is one of the member's peer addresses, either in the member list or
    /// in its own settings.
    #[must_use]
    pub fn is_at(&self, addr: &str) -> bool {
        self.addrs().any(|own| own == addr)
    }

    /// Returns the addresses in the member list and in the node's settings.
    pub fn addrs(&self) -> impl Iterator<Item = String> {
        addresses(&self.peer_urls).chain(addresses(&self.advertised))
    }

    /// Returns an address from the member's listed peer URLs, if none of them matches the URLs in
    /// the server's own settings, as after `MemberUpdate`. Prefers an address that is not a
    /// loopback address. Returns `None` if the two sets of URLs overlap.
    #[must_use]
    pub fn overridden_addr(&self) -> Option<String> {
        if urls_overlap(&self.peer_urls, &self.advertised) {
            return None;
        }
        addresses(&self.peer_urls).min_by_key(|address| address.starts_with("127."))
    }
}

impl PeerInfo {
    /// The [`generation`](PeerInfo::generation) of this release: a number that each release raises,
    /// and that servers exchange to reject peers that are too old.
    pub const GENERATION: u32 = 6;
    /// The generation of the [previous release](super::PREVIOUS_RELEASE). A server exchanges no
    /// messages with peers of a lower generation.
    pub const OLDEST_GENERATION: u32 = 5;

    /// Returns whether the peer and client URLs are valid for the member list.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        are_valid_urls(&self.peer_urls) && are_valid_urls(&self.client_urls)
    }
}

/// Returns whether these are 1 to [`MAX_URLS`] URLs that etcd accepts for a member.
#[must_use]
pub fn are_valid_urls(urls: &[String]) -> bool {
    (1..=MAX_URLS).contains(&urls.len()) && addresses(urls).count() == urls.len()
}

/// Returns whether two lists have a URL with the same address.
#[must_use]
pub fn urls_overlap(one: &[String], other: &[String]) -> bool {
    addresses(one).any(|address| addresses(other).any(|candidate| candidate == address))
}

/// Returns the addresses that the valid URLs lead to, as `host:port` or `unix://path`.
pub fn addresses(urls: &[String]) -> impl Iterator<Item = String> {
    urls.iter().filter_map(|url| address_of(url))
}

/// Splits `host:port`, and removes the brackets of an IPv6 address. Returns `None` for a Unix
/// socket.
#[must_use]
pub fn host_and_port(addr: &str) -> Option<(&str, u16)> {
    if addr.starts_with("unix://") {
        return None;
    }
    let (host, port) = addr.rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// Normalizes a member URL to `host:port` or `unix://path`. `localhost` and the unspecified IP
/// address become `127.0.0.1`. Returns `None` if the URL is invalid.
fn address_of(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    if !(1..=MAX_ADDRESS_BYTES).contains(&rest.len()) || rest.contains(char::is_control) {
        return None;
    } else if matches!(scheme, "unix" | "unixs") {
        return Some(format!("unix://{rest}"));
    } else if !matches!(scheme, "http" | "https") {
        return None;
    }

    let (host, port) = rest.rsplit_once(':')?;
    let host = host.to_ascii_lowercase();
    let port = port.parse::<u16>().ok()?;
    let is_name = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    match rest.parse::<SocketAddr>() {
        Ok(addr) if !addr.ip().is_unspecified() => Some(addr.to_string()),
        Err(_) if host != "localhost" => {
            (!host.is_empty() && host.chars().all(is_name)).then(|| format!("{host}:{port}"))
        }
        _ => Some(format!("127.0.0.1:{port}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spellings_of_a_url_have_one_address() {
        for (url, address) in [
            ("https://Node-1:2380", "node-1:2380"),
            ("http://localhost:1", "127.0.0.1:1"),
            ("http://0.0.0.0:1", "127.0.0.1:1"),
            ("http://[fd00:0::1]:1", "[fd00::1]:1"),
            ("unixs://a:1", "unix://a:1"),
        ] {
            assert_eq!(address_of(url).as_deref(), Some(address));
        }
        for url in [
            "a:1",
            "ftp://a:1",
            "http://a",
            "http://:1",
            "http://a:1/b",
            "http://a b:1",
            "unix://\n",
        ] {
            assert_eq!(address_of(url), None, "{url}");
        }
    }

    #[test]
    fn a_filled_reservation_keeps_its_id_and_follows_an_update() {
        let urls = |url: &str| vec![url.to_owned()];
        let peer_info = |url| PeerInfo { peer_urls: urls(url), ..PeerInfo::default() };
        let entry = MemberEntry { id: 9, peer_urls: urls("http://a:1"), ..MemberEntry::default() };
        let mut member_list = MemberList { entries: vec![entry], ..MemberList::default() };
        member_list.fill_reservation(9, NodeId(2), &peer_info("https://a:1"));
        assert_eq!([1, 2, 3].map(|node| member_list.member_id(NodeId(node))), [1, 9, 3]);
        assert_eq!(member_list.entries[0].overridden_addr(), None);
        member_list.entry_mut(9).peer_urls = urls("http://c:1");
        assert_eq!(member_list.entries[0].overridden_addr().as_deref(), Some("c:1"));
    }
}
