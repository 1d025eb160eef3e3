//! Passes the events of the peer transport to the replica, as its inputs.

use std::time::Duration;

use bytes::Bytes;

use super::driver::ReplicaDriver;
use crate::replica::ReplicaInput;
use crate::rpc::peer::PeerEvents;
use crate::types::{ClusterId, ForeignDial, NodeId, PredecessorLog, StoreFormat, SuccessorCluster};

impl PeerEvents for ReplicaDriver {
    fn message(&self, from: NodeId, body: Bytes) {
        self.peer_counters.count(from, |counts| counts.received_bytes += body.len() as u64);
        self.send_input(ReplicaInput::Message(from, body));
    }

    fn message_arriving(&self, from: NodeId, since: Duration) {
        self.send_input(ReplicaInput::Receiving(from, since.as_millis() as u64));
    }

    fn dial_refused(&self, peer: NodeId) {
        self.send_input(ReplicaInput::DialRefused(peer));
    }

    fn dial_failed(&self, peer: NodeId) {
        self.send_input(ReplicaInput::DialFailed(peer));
    }

    fn fenced(&self, peer: NodeId, successor: SuccessorCluster) {
        self.send_input(ReplicaInput::Fenced(peer, successor));
    }

    fn foreign_dial(&self, dial: ForeignDial) -> Option<PredecessorLog> {
        let predecessor = self.replica().predecessor_for(&dial);
        self.send_input(ReplicaInput::ForeignDial(dial));
        predecessor
    }

    fn link_up(&self, peer: NodeId) {
        self.contact.borrow_mut().record_link(peer, self.now_ms());
        self.send_input(ReplicaInput::LinkUp(peer));
    }

    fn link_down(&self, peer: NodeId) {
        self.send_input(ReplicaInput::LinkDown(peer));
    }

    fn peer_linked(&self, peer: NodeId, latest: StoreFormat) {
        self.contact.borrow_mut().record_link(peer, self.now_ms());
        self.send_input(ReplicaInput::PeerConnected(peer, latest));
    }

    fn dialed_by_member(&self, cluster: ClusterId) {
        self.send_input(ReplicaInput::DialedByCluster(cluster));
    }

    fn packet(&self, from: &str, bytes: &[u8]) {
        self.context.metrics.mokv_gossip_packets_received_total.inc();
        self.send_input(ReplicaInput::Packet(from.to_owned(), Bytes::copy_from_slice(bytes)));
    }

    fn push_pull_request(&self, from: &str, body: Bytes) -> Option<Bytes> {
        self.has_input.raise();
        self.service.borrow_mut().push_pull(from.to_owned(), &body, self.now_ms())
    }

    fn push_pull_reply(&self, to: &str, result: Result<Bytes, String>) {
        self.send_input(ReplicaInput::PushPullReply(to.to_owned(), result.ok()));
    }
}
