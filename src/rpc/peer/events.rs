//! The interface through which the transport reports to the server.

use std::time::Duration;

use bytes::Bytes;

use crate::types::{ClusterId, ForeignDial, Format, NodeId, Predecessor, Successor};

/// Receives the events of the transport. No method may block or panic. The transport never calls
/// them from inside a call of the transport, so they may call it. A server that is starting ignores most events.
pub trait PeerEvents: 'static {
    /// Handles a message from `from`, of 1 to [`MAX_FRAME_BYTES`](crate::rpc::peer::MAX_FRAME_BYTES). Messages of one link come in
    /// order. `body` may share a read buffer with other messages.
    fn message(&self, _from: NodeId, _body: Bytes) {}
    /// Notes a further part of a message from `from`, whose first part came `since` ago. It is
    /// called only for messages that take a while.
    fn receiving(&self, _from: NodeId, _since: Duration) {}
    /// Notes that no process listens at the address of `peer`.
    fn dial_refused(&self, _peer: NodeId) {}
    /// Notes that a dial for the link to `peer` has failed for another reason.
    fn dial_failed(&self, _peer: NodeId) {}
    /// Notes that the server at the address of `peer` is in a cluster that was forced from `peer`.
    fn superseded(&self, _peer: NodeId, _successor: Successor) {}
    /// Notes a dial from another cluster. Returns the member that this server's cluster was forced
    /// from, if the dialer is to learn of it.
    fn foreign_dial(&self, _dial: ForeignDial) -> Option<Predecessor> {
        None
    }
    /// Notes that the link to `peer` is up, so messages can be sent.
    fn link_up(&self, _peer: NodeId) {}
    /// Notes that the link to `peer` is down. Unsent messages are lost. The transport redials until
    /// the peer is removed.
    fn link_down(&self, _peer: NodeId) {}
    /// Notes that `peer`, which knows formats up to `latest`, made a link to this server. Messages
    /// on its earlier link may be lost.
    fn peer_linked(&self, _peer: NodeId, _latest: Format) {}
    /// Notes that a member of `cluster` dialed this server, which has no cluster. So the
    /// configuration of that cluster contains this server.
    fn named_by(&self, _cluster: ClusterId) {}
    /// Handles a packet of up to [`MAX_PACKET_BYTES`](crate::rpc::peer::MAX_PACKET_BYTES). The sender's address is not verified.
    fn packet(&self, _from: &str, _bytes: &[u8]) {}
    /// Returns the reply to a push-pull, of up to [`MAX_PUSH_PULL_BYTES`](crate::rpc::peer::MAX_PUSH_PULL_BYTES), or `None` to decline.
    fn push_pull_request(&self, from: &str, body: Bytes) -> Option<Bytes>;
    /// Handles the result of a push-pull: the reply or the cause of the
    /// failure.
    fn push_pull_reply(&self, _to: &str, _result: Result<Bytes, String>) {}
}
