//! The handshake of a peer connection.
//!
//! The dialer sends a hello and waits. The acceptor responds, and closes the connection if it
//! rejects the hello. So an unknown server gets no data, and the dialer can log why it was
//! rejected.
//!
//! ```text
//!  hello    0       4         6       7   8          16      24      32
//!           +-------+---------+-------+---+----------+-------+-------+
//!           | magic | version |purpose| F | cluster  | from  | to    |   cluster 0: none yet
//!           +-------+---------+-------+---+----------+-------+-------+   to 0: any server
//!              u32      u16      u8    u8     u64       u64     u64
//!                                             F: the latest store format that the sender supports
//!  response 0       4         6       7   8          16      24
//!           +-------+---------+-------+---+----------+-------+
//!           | magic | version |outcome| F | cluster  | node  |           of the acceptor
//!           +-------+---------+-------+---+----------+-------+
//! ```
//!
//! The magic and version of a hello, and the whole response, have the same layout in every protocol
//! version. So two servers of different versions can report the mismatch. The only longer response
//! is the rejection [`Fenced`](HandshakeRejection::Fenced), which a [`PredecessorLog`] follows.
//!
//! A link is a connection that carries Raft messages. The store format is the version of the
//! replicated data. A forced recovery creates a new cluster from the data of one member, its
//! predecessor. Members of the old cluster are then fenced: their dials are rejected with the
//! notice that their cluster has been replaced.

use bytes::{Buf, BufMut, BytesMut};
use strum::VariantArray;
use thiserror::Error;

use crate::types::{ClusterId, ForeignDial, NodeId, PredecessorLog, StoreFormat, SuccessorCluster};

/// The version of the peer protocol, which includes the messages of Raft and gossip.
pub(super) const PROTOCOL_VERSION: u16 = 1;

/// The protocol version in the response to a peer whose release is too old to support
/// [`StoreFormat::AUTOMATIC`]. It differs from the real version on purpose, so that the old server
/// logs a version mismatch, which an operator understands. The old server would log a new rejection
/// code only as unknown.
pub(super) const VERSION_FOR_OUTDATED: u16 = 2;

/// The longest body of a hello or a response in any version, in bytes.
pub(super) const MAX_HELLO_BYTES: usize = 256;

/// The bytes "MOKV", which distinguish peers from other programs.
const MAGIC: u32 = u32::from_le_bytes(*b"MOKV");

/// The length of the magic and the version, with which both the hello and the response begin.
const PREAMBLE_BYTES: usize = 6;
const HELLO_BYTES: usize = 32;
const RESPONSE_BYTES: usize = 24;

/// The purpose of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConnectionPurpose {
    /// A long-lived link that carries messages from the dialer.
    Link,
    /// A short connection for gossip's full state exchange: one request and one reply.
    PushPull,
    /// A long-lived connection that carries gossip packets from the dialer.
    Tunnel,
    /// A second link to the same peer, for urgent messages that must overtake the backlog of a busy
    /// link.
    UrgentLink,
}

impl ConnectionPurpose {
    /// Returns whether a peer whose latest store format is `latest_format` is too old for this kind
    /// of connection.
    ///
    /// Only links, which carry Raft messages, are rejected. If gossip's state exchanges were
    /// rejected too, this server would look unreachable to the old peer, whose recovery or
    /// bootstrap could then create a second cluster beside this one.
    pub(super) fn is_too_old(self, latest_format: StoreFormat) -> bool {
        matches!(self, ConnectionPurpose::Link | ConnectionPurpose::UrgentLink)
            && latest_format < StoreFormat::AUTOMATIC
    }
}

/// The first frame of every connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PeerHello {
    pub(super) purpose: ConnectionPurpose,
    /// The dialer's cluster, or `None` if it has not joined one.
    pub(super) cluster: Option<ClusterId>,
    /// The dialer.
    pub(super) from: NodeId,
    /// The server that the dialer wants to reach, or `None` for any server at this address.
    pub(super) to: Option<NodeId>,
    /// The latest store format that the dialer supports.
    pub(super) latest_format: StoreFormat,
}

/// The acceptor's response to a hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct HelloResponse {
    /// `None` if the acceptor has accepted the connection.
    pub(super) rejection: Option<HandshakeRejection>,
    /// The acceptor's protocol version.
    pub(super) version: u16,
    /// The acceptor's cluster.
    pub(super) cluster: Option<ClusterId>,
    /// The id of the server that sends this response.
    pub(super) node: NodeId,
    /// The latest store format that the acceptor supports.
    pub(super) latest_format: StoreFormat,
    /// Set if a forced recovery has replaced the dialer's cluster with the responding server's: the
    /// member of the old cluster from whose data the new one was created. Present if and only if
    /// the rejection is [`HandshakeRejection::Fenced`].
    pub(super) predecessor: Option<PredecessorLog>,
}

/// The reason why an acceptor rejects a dialer. The discriminant is the code on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, VariantArray, strum::FromRepr)]
pub(super) enum HandshakeRejection {
    /// The protocol versions differ.
    Version = 1,
    /// The clusters differ.
    Cluster = 2,
    /// The dialer expects another server at this address.
    Node = 3,
    /// The acceptor has not joined a cluster, so it cannot check the dialer's.
    NotMember = 4,
    /// The acceptor has reached its limit of connections for this purpose.
    Busy = 5,
    /// The dialer presented the certificate of a client, not of a member.
    Certificate = 6,
    /// The dialer's cluster is obsolete. A forced recovery has created a new cluster from the data
    /// of the member that it dialed, and the responding server belongs to that one.
    Fenced = 7,
}

/// The reason why a hello or its response is invalid.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(super) enum HelloError {
    /// The magic or the length is wrong, or the dialer has no id.
    #[error("not a message of the peer protocol")]
    Malformed,
    /// The hello has another version.
    #[error(
        "the dialer speaks version {0} of the peer protocol, this node version {PROTOCOL_VERSION}"
    )]
    Version(u16),
    /// The purpose or the rejection code has an unknown value.
    #[error("unknown code {0} in the handshake")]
    UnknownCode(u8),
}

impl PeerHello {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u32_le(MAGIC);
        out.put_u16_le(PROTOCOL_VERSION);
        out.put_u8(match self.purpose {
            ConnectionPurpose::Link => 1,
            ConnectionPurpose::PushPull => 2,
            ConnectionPurpose::Tunnel => 3,
            ConnectionPurpose::UrgentLink => 4,
        });
        out.put_u8(self.latest_format.0);
        out.put_u64_le(self.cluster.map_or(0, |cluster| cluster.0));
        out.put_u64_le(self.from.0);
        out.put_u64_le(self.to.map_or(0, |to| to.0));
    }

    /// Decodes the body of a connection's first frame.
    ///
    /// # Errors
    /// When the frame is not a hello of this protocol version. Only [`HelloError::Version`] gets a
    /// response; for other errors, the acceptor just closes the connection.
    pub(super) fn decode(mut bytes: &[u8]) -> Result<PeerHello, HelloError> {
        let version = decode_preamble(&mut bytes)?;
        if version != PROTOCOL_VERSION {
            return Err(HelloError::Version(version));
        }
        if bytes.len() != HELLO_BYTES - PREAMBLE_BYTES {
            return Err(HelloError::Malformed);
        }

        let purpose = match bytes.get_u8() {
            1 => ConnectionPurpose::Link,
            2 => ConnectionPurpose::PushPull,
            3 => ConnectionPurpose::Tunnel,
            4 => ConnectionPurpose::UrgentLink,
            other => return Err(HelloError::UnknownCode(other)),
        };
        let latest_format = StoreFormat(bytes.get_u8());
        let cluster = some_unless_zero(bytes.get_u64_le()).map(ClusterId);
        let from = some_unless_zero(bytes.get_u64_le()).map(NodeId).ok_or(HelloError::Malformed)?;
        let to = some_unless_zero(bytes.get_u64_le()).map(NodeId);
        Ok(PeerHello { purpose, cluster, from, to, latest_format })
    }

    /// Checks whether the acceptor, server `node` of `cluster`, may serve this dialer.
    ///
    /// A link carries Raft messages, so both ends must be in the same cluster. A new server
    /// discovers its cluster through gossip, so gossip connections are rejected only if the two
    /// ends are in different clusters.
    ///
    /// # Errors
    /// The rejection to send to the dialer.
    pub(super) fn validate(
        &self,
        node: NodeId,
        cluster: Option<ClusterId>,
    ) -> Result<(), HandshakeRejection> {
        if self.to.is_some_and(|to| to != node) {
            return Err(HandshakeRejection::Node);
        }
        match (self.purpose, cluster, self.cluster) {
            (_, Some(ours), Some(theirs)) if ours != theirs => Err(HandshakeRejection::Cluster),
            (_, Some(_), Some(_))
            | (ConnectionPurpose::PushPull | ConnectionPurpose::Tunnel, _, _) => Ok(()),
            (ConnectionPurpose::Link | ConnectionPurpose::UrgentLink, None, _) => {
                Err(HandshakeRejection::NotMember)
            }
            (ConnectionPurpose::Link | ConnectionPurpose::UrgentLink, Some(_), None) => {
                Err(HandshakeRejection::Cluster)
            }
        }
    }

    /// Returns the dialer's identity if it belongs to a cluster other than `ours`, and wants to
    /// send Raft messages. The caller then checks whether a forced recovery has replaced that
    /// cluster with this one. Returns `None` for any other dialer.
    pub(super) fn foreign_dial(
        &self,
        ours: Option<ClusterId>,
        host: String,
    ) -> Option<ForeignDial> {
        let cluster = self.cluster?;
        if Some(cluster) == ours || self.purpose != ConnectionPurpose::Link {
            return None;
        }
        Some(ForeignDial { cluster, from: self.from, to: self.to?, host })
    }
}

impl HelloResponse {
    pub(super) fn encode(&self, out: &mut BytesMut) {
        out.put_u32_le(MAGIC);
        out.put_u16_le(self.version);
        out.put_u8(self.rejection.map_or(0, |rejection| rejection as u8));
        out.put_u8(self.latest_format.0);
        out.put_u64_le(self.cluster.map_or(0, |cluster| cluster.0));
        out.put_u64_le(self.node.0);
        if let Some(predecessor) = self.predecessor {
            out.put_slice(&predecessor.to_bytes());
        }
    }

    /// Decodes the body of the acceptor's first frame, which may be of any version.
    ///
    /// # Errors
    /// When the frame is not a valid response.
    pub(super) fn decode(mut bytes: &[u8]) -> Result<HelloResponse, HelloError> {
        let version = decode_preamble(&mut bytes)?;
        if bytes.len() < RESPONSE_BYTES - PREAMBLE_BYTES {
            return Err(HelloError::Malformed);
        }

        let code = bytes.get_u8();
        let rejection = match code {
            0 => None,
            _ => Some(
                HandshakeRejection::from_repr(code.into()).ok_or(HelloError::UnknownCode(code))?,
            ),
        };
        let latest_format = StoreFormat(bytes.get_u8());
        let cluster = some_unless_zero(bytes.get_u64_le()).map(ClusterId);
        let node = NodeId(bytes.get_u64_le());

        let predecessor = match (rejection == Some(HandshakeRejection::Fenced), bytes.is_empty()) {
            (true, false) => Some(PredecessorLog::from_bytes(bytes).ok_or(HelloError::Malformed)?),
            (false, true) => None,
            (true, true) | (false, false) => return Err(HelloError::Malformed),
        };
        Ok(HelloResponse { rejection, version, cluster, node, latest_format, predecessor })
    }

    /// Returns the responding server's cluster, if the response says that a forced recovery has
    /// created it to replace the dialer's. The dialer's cluster is then obsolete.
    pub(super) fn successor(&self) -> Option<SuccessorCluster> {
        Some(SuccessorCluster { cluster: self.cluster?, predecessor: self.predecessor? })
    }

    /// Describes the rejection for the dialer's log.
    pub(super) fn explain(&self, rejection: HandshakeRejection) -> String {
        match rejection {
            HandshakeRejection::Version => format!(
                "it speaks version {} of the peer protocol, this node version {PROTOCOL_VERSION}",
                self.version
            ),
            // The two servers belong to different clusters, and either may hold the only valid
            // data. So the message must not advise deleting a data directory.
            HandshakeRejection::Cluster | HandshakeRejection::Fenced => match self.cluster {
                Some(theirs) => format!(
                    "it belongs to another cluster, {theirs}; correct the address, or stop the \
                     server that is in the wrong cluster"
                ),
                None => "it belongs to another cluster".to_owned(),
            },
            HandshakeRejection::Node => format!("its address now belongs to node {}", self.node),
            HandshakeRejection::NotMember => "it is not a member of a cluster yet".to_owned(),
            HandshakeRejection::Busy => "it serves as many peers as it may".to_owned(),
            HandshakeRejection::Certificate => {
                "this node needs the certificate of a member".to_owned()
            }
        }
    }
}

/// Reads magic and version, and returns the version.
fn decode_preamble(bytes: &mut &[u8]) -> Result<u16, HelloError> {
    if bytes.len() < PREAMBLE_BYTES || bytes.get_u32_le() != MAGIC {
        return Err(HelloError::Malformed);
    }
    Ok(bytes.get_u16_le())
}

fn some_unless_zero(id: u64) -> Option<u64> {
    (id != 0).then_some(id)
}

#[cfg(test)]
mod released_tests;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const US: NodeId = NodeId(1);
    const THEM: NodeId = NodeId(2);
    const OURS: Option<ClusterId> = Some(ClusterId(7));
    const FOREIGN: Option<ClusterId> = Some(ClusterId(8));

    fn hello(
        purpose: ConnectionPurpose,
        cluster: Option<ClusterId>,
        to: Option<NodeId>,
    ) -> PeerHello {
        PeerHello { purpose, cluster, from: THEM, to, latest_format: StoreFormat::LATEST }
    }

    #[test]
    fn a_link_needs_both_ends_in_one_cluster() {
        let link = |cluster| hello(ConnectionPurpose::Link, cluster, Some(US));
        assert_eq!(link(OURS).validate(US, OURS), Ok(()));
        assert_eq!(link(FOREIGN).validate(US, OURS), Err(HandshakeRejection::Cluster));
        assert_eq!(link(None).validate(US, OURS), Err(HandshakeRejection::Cluster));
        assert_eq!(link(OURS).validate(US, None), Err(HandshakeRejection::NotMember));
        assert_eq!(link(None).validate(US, None), Err(HandshakeRejection::NotMember));
    }

    #[test]
    fn a_push_pull_admits_joiners_and_keeps_clusters_apart() {
        let push_pull = |cluster| hello(ConnectionPurpose::PushPull, cluster, None);
        assert_eq!(push_pull(OURS).validate(US, OURS), Ok(()));
        assert_eq!(push_pull(None).validate(US, OURS), Ok(()));
        assert_eq!(push_pull(OURS).validate(US, None), Ok(()));
        assert_eq!(push_pull(None).validate(US, None), Ok(()));
        assert_eq!(push_pull(FOREIGN).validate(US, OURS), Err(HandshakeRejection::Cluster));
    }

    #[test]
    fn a_hello_to_another_server_id_is_rejected_whatever_the_cluster() {
        for cluster in [None, OURS, FOREIGN] {
            let hello = hello(ConnectionPurpose::Link, OURS, Some(NodeId(9)));
            assert_eq!(hello.validate(US, cluster), Err(HandshakeRejection::Node));
        }
    }

    #[test]
    fn only_a_link_from_another_cluster_is_a_foreign_dial() {
        let is_foreign = |purpose, cluster, to| {
            hello(purpose, cluster, to).foreign_dial(Some(ClusterId(7)), String::new()).is_some()
        };
        assert!(is_foreign(ConnectionPurpose::Link, FOREIGN, Some(NodeId(9))));
        assert!(!is_foreign(ConnectionPurpose::Link, OURS, Some(NodeId(9))));
        assert!(!is_foreign(ConnectionPurpose::Link, None, Some(NodeId(9))));
        assert!(!is_foreign(ConnectionPurpose::Link, FOREIGN, None));
        assert!(!is_foreign(ConnectionPurpose::UrgentLink, FOREIGN, Some(NodeId(9))));
    }

    #[test]
    fn a_hello_of_a_later_version_is_recognized() {
        let mut bytes = BytesMut::new();
        hello(ConnectionPurpose::Link, OURS, None).encode(&mut bytes);
        bytes[4] = 9;
        bytes.put_slice(b"fields of version 9");
        assert_eq!(PeerHello::decode(&bytes), Err(HelloError::Version(9)));
        assert_eq!(PeerHello::decode(b"GET / HTTP/1.1\r\n"), Err(HelloError::Malformed));
    }

    proptest! {
        #[test]
        fn a_hello_reads_back_as_it_was_written(
            link in any::<bool>(), cluster in any::<u64>(), from in 1u64.., to in any::<u64>(),
        ) {
            let hello = PeerHello {
                purpose: if link { ConnectionPurpose::Link } else { ConnectionPurpose::PushPull },
                cluster: some_unless_zero(cluster).map(ClusterId),
                from: NodeId(from),
                to: some_unless_zero(to).map(NodeId),
                latest_format: StoreFormat::LATEST,
            };
            let mut bytes = BytesMut::new();
            hello.encode(&mut bytes);
            prop_assert_eq!(bytes.len(), HELLO_BYTES);
            prop_assert_eq!(PeerHello::decode(&bytes), Ok(hello));
        }

        #[test]
        fn a_response_reads_back_as_it_was_written(
            rejection in proptest::option::of(proptest::sample::select(HandshakeRejection::VARIANTS)),
            version in any::<u16>(),
            cluster in any::<u64>(),
            node in any::<u64>(),
            index in any::<u64>(),
        ) {
            let answer = HelloResponse {
                rejection,
                version,
                cluster: some_unless_zero(cluster).map(ClusterId),
                node: NodeId(node),
                latest_format: StoreFormat::LATEST,
                predecessor: (rejection == Some(HandshakeRejection::Fenced))
                    .then_some(PredecessorLog { cluster: 1, node, index, term: index, revision: index }),
            };
            let mut bytes = BytesMut::new();
            answer.encode(&mut bytes);
            prop_assert_eq!(bytes.len() == RESPONSE_BYTES, answer.predecessor.is_none());
            prop_assert!(bytes.len() <= MAX_HELLO_BYTES);
            prop_assert_eq!(HelloResponse::decode(&bytes), Ok(answer));
        }

        #[test]
        fn garbage_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..48)) {
            let _ = PeerHello::decode(&bytes);
            let _ = HelloResponse::decode(&bytes);
            let mut marked = b"MOKV\x01\x00".to_vec();
            marked.put_slice(&bytes);
            let _ = PeerHello::decode(&marked);
            let _ = HelloResponse::decode(&marked);
            marked.insert(6, 1 + HandshakeRejection::Fenced as u8);
            let _ = HelloResponse::decode(&marked);
        }
    }
}
