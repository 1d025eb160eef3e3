//! The events that a driver passes to a replica.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;

use bytes::Bytes;

use super::action::DiskQueue;
use super::file_read::FileRead;
use super::report::{DiskUse, Traffic};
use super::seeds::Seeds;
use crate::storage::DiskOp;
use crate::types::{CertificateWarnings, ClusterId, ForeignDial, Format, NodeId, Successor};

/// One event of the network, the disk or the process.
#[derive(Debug)]
pub enum Input {
    /// A message has come from a peer.
    Message(NodeId, Bytes),
    /// A further part of a message has come from a peer, this many ms after the first.
    Receiving(NodeId, u64),
    /// No process listens at the address of a peer.
    DialRefused(NodeId),
    /// A dial of a peer has failed for another reason.
    DialFailed(NodeId),
    /// The server at the address of a peer is in a cluster that was forced from that peer.
    Superseded(NodeId, Successor),
    /// A member of another cluster has dialed this server. [`predecessor_for`](super::Replica::predecessor_for) has the answer.
    ForeignDial(ForeignDial),
    /// The link to a peer is up, so messages can be sent.
    LinkUp(NodeId),
    /// The link to a peer is down. Messages that were sent recently may be lost.
    LinkDown(NodeId),
    /// A peer, which knows formats up to this one, has made a link to this server. Messages on its
    /// earlier link may be lost.
    PeerLinked(NodeId, Format),
    /// A member of this cluster has dialed this server, so its configuration has this server's id.
    NamedBy(ClusterId),
    /// A gossip packet has come from an address.
    Packet(String, Bytes),
    /// The reply to [`Action::PushPull`](super::Action::PushPull), or `None` if it failed.
    PushPullReply(String, Option<Bytes>),
    /// The result of [`Action::ResolveSeeds`](super::Action::ResolveSeeds).
    Seeds(Seeds),
    /// The result of [`Action::LookUp`](super::Action::LookUp). A name that does not resolve has no address.
    Addresses(BTreeMap<String, Vec<SocketAddr>>),
    /// The write in flight of a queue is durable.
    DiskDone(DiskQueue),
    /// The disk had no room for the write in flight of a queue.
    DiskFull(DiskQueue, DiskOp),
    /// The result of [`Action::Read`](super::Action::Read).
    FileRead(Box<FileRead>, io::Result<Bytes>),
    /// The resident memory of the process, in bytes.
    ResidentMemory(usize),
    /// The sizes of this server's files and of their disk.
    DiskUse(DiskUse),
    /// The calls that this server has answered.
    Traffic(Traffic),
    /// The Unix time, in ms.
    WallClock(u64),
    /// The present faults of this server's certificates.
    Certificates(CertificateWarnings),
    /// The process stops. The replica takes no more requests.
    Stop,
}
