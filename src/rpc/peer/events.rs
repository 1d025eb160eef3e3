//! The interface through which the transport between servers reports to the server.
//!
//! A link is a TCP connection that carries Raft messages in one direction. A packet is a gossip
//! datagram, and a push-pull is gossip's full exchange of state. A forced recovery creates a new
//! cluster from the data of one member. To fence a member of the old cluster is to reject its dial
//! with the notice that its cluster has been replaced.

use std::time::Duration;

use bytes::Bytes;

use crate::types::{ClusterId, ForeignDial, NodeId, PredecessorLog, StoreFormat, SuccessorCluster};

/// The server's callbacks for the events of the transport.
///
/// No method may block or panic. The transport never invokes them from within one of its own
/// methods, so they may call the transport. Most have an empty default, because a server that is
/// still starting ignores those events.
pub trait PeerEvents: 'static {
    /// Handles a message from `from`, of 1 to
    /// [`MAX_FRAME_BYTES`](crate::rpc::peer::MAX_FRAME_BYTES). Messages of one link come in order.
    /// `body` may share a read buffer with other messages.
    fn message(&self, _from: NodeId, _body: Bytes) {}
    /// Called when another part of a slowly arriving message from `from` is received. `since` is
    /// the time since its first part.
    fn message_arriving(&self, _from: NodeId, _since: Duration) {}
    /// Called when a dial to `peer` was refused, which means that no process listens at its
    /// address.
    fn dial_refused(&self, _peer: NodeId) {}
    /// Called when a dial to `peer` has failed, unless [`dial_refused`](PeerEvents::dial_refused)
    /// or [`fenced`](PeerEvents::fenced) reports that failure.
    fn dial_failed(&self, _peer: NodeId) {}
    /// Called when the server at the address of `peer` belongs to a new cluster, which a forced
    /// recovery has created from the data of `peer`. This server's cluster has been replaced.
    fn fenced(&self, _peer: NodeId, _successor: SuccessorCluster) {}
    /// Called when a member of another cluster dials this server.
    ///
    /// A forced recovery creates a new cluster from the data of one member of an old one. If this
    /// server's cluster was created that way from the dialer's, returns a description of that
    /// member, and the dialer is told that its cluster is obsolete. Returns `None` otherwise.
    fn foreign_dial(&self, _dial: ForeignDial) -> Option<PredecessorLog> {
        None
    }
    /// Called when the outgoing link to `peer` is up, so that messages can be sent.
    fn link_up(&self, _peer: NodeId) {}
    /// Called when the outgoing link to `peer` is down. Unsent messages are lost. The transport
    /// redials until the peer is removed.
    fn link_down(&self, _peer: NodeId) {}
    /// Called when `peer` has opened a link to this server. Messages on its earlier link may have
    /// been lost. `latest` is the newest store format that the peer supports.
    fn peer_linked(&self, _peer: NodeId, _latest: StoreFormat) {}
    /// Called when a member of `cluster` has dialed this server by its node id, although this
    /// server has not joined a cluster. Members dial by id only the servers in their configuration,
    /// so this shows that `cluster` has added this server.
    fn dialed_by_member(&self, _cluster: ClusterId) {}
    /// Handles a packet of up to [`MAX_PACKET_BYTES`](crate::rpc::peer::MAX_PACKET_BYTES). The
    /// sender's address is not verified.
    fn packet(&self, _from: &str, _bytes: &[u8]) {}
    /// Returns the reply to a push-pull (gossip's full exchange of state), of up to
    /// [`MAX_PUSH_PULL_BYTES`](crate::rpc::peer::MAX_PUSH_PULL_BYTES), or `None` to decline.
    fn push_pull_request(&self, from: &str, body: Bytes) -> Option<Bytes>;
    /// Handles the result of a push-pull: the reply or the cause of the
    /// failure.
    fn push_pull_reply(&self, _to: &str, _result: Result<Bytes, String>) {}
}
