//! Defines the events that a replica receives. A replica does no I/O itself, so its driver reports
//! what happens on the network, on the disk and in the process.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use bytes::Bytes;

use super::action::DiskQueue;
use super::file_read::FileRead;
use super::report::{DiskUse, TrafficStats};
use super::seeds::ResolvedSeeds;
use crate::storage::DiskOp;
use crate::types::{
    CertificateWarnings, ClusterId, ForeignDial, NodeId, StoreFormat, SuccessorCluster,
};

/// One event of the network, the disk or the process.
#[derive(Debug)]
pub enum ReplicaInput {
    /// A message has come from a peer.
    Message(NodeId, Bytes),
    /// Another part of an incomplete message has arrived from a peer, this many ms after the first
    /// part.
    Receiving(NodeId, u64),
    /// No process listens at the address of a peer.
    DialRefused(NodeId),
    /// A dial of a peer has failed for another reason than a refused connection.
    DialFailed(NodeId),
    /// The server at the address of a peer belongs to a new cluster, which a forced recovery has
    /// created from that peer's data. This server may have to fence itself: stop serving, because
    /// its cluster was replaced.
    Fenced(NodeId, SuccessorCluster),
    /// A member of another cluster has dialed this server.
    /// [`predecessor_for`](super::Replica::predecessor_for) returns the response to send.
    ForeignDial(ForeignDial),
    /// The link to a peer is up, so messages can be sent.
    LinkUp(NodeId),
    /// The link to a peer is down. Messages that were sent recently may be lost.
    LinkDown(NodeId),
    /// A peer has connected to this server, and supports data formats up to the given one. Messages
    /// on its previous connection may be lost.
    PeerConnected(NodeId, StoreFormat),
    /// A member of the given cluster has dialed this server, which shows that the cluster's
    /// configuration contains this server's id.
    DialedByCluster(ClusterId),
    /// A gossip packet has come from an address.
    Packet(String, Bytes),
    /// The reply to [`ReplicaAction::PushPull`](super::ReplicaAction::PushPull), or `None` if it
    /// failed.
    PushPullReply(String, Option<Bytes>),
    /// The result of [`ReplicaAction::ResolveSeeds`](super::ReplicaAction::ResolveSeeds).
    Seeds(ResolvedSeeds),
    /// The result of [`ReplicaAction::LookUp`](super::ReplicaAction::LookUp). A name that does not
    /// resolve has no address.
    Addresses(BTreeMap<String, Vec<SocketAddr>>),
    /// The write in flight of this disk queue is durable.
    DiskDone(DiskQueue),
    /// The write in flight of a queue has failed because the disk is full.
    DiskFull(DiskQueue, DiskOp),
    /// The result of [`ReplicaAction::Read`](super::ReplicaAction::Read).
    FileRead(Box<FileRead>, io::Result<Bytes>),
    /// The resident memory of the process, in bytes.
    ResidentMemory(usize),
    /// The sizes of this server's files and of their disk.
    DiskUse(DiskUse),
    /// Statistics of the calls that this server has completed.
    Traffic(TrafficStats),
    /// The Unix time, in ms.
    WallClock(u64),
    /// The current warnings about this server's TLS certificates.
    Certificates(CertificateWarnings),
    /// The process is shutting down. The replica accepts no more requests.
    Stop,
}
