//! The events that a driver passes to a replica.

use std::io;

use bytes::Bytes;

use super::Replica;
use super::disk::DiskQueue;
use super::report::Traffic;
use super::seeds::Seeds;
use super::snapshot_reader::FileRead;
use crate::storage::DiskOp;
use crate::types::{ClusterId, Format, NodeId};

/// One event of the network, the disk or the process.
#[derive(Debug)]
pub enum Input {
    /// A message has come from a peer.
    Message(NodeId, Bytes),
    /// A further part of a message has come from a peer, this many ms after the first.
    Receiving(NodeId, u64),
    /// No process listens at the address of a peer.
    DialRefused(NodeId),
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
    /// The write in flight of a queue is durable.
    DiskDone(DiskQueue),
    /// The disk had no room for the write in flight of a queue.
    DiskFull(DiskQueue, DiskOp),
    /// The result of [`Action::Read`](super::Action::Read).
    FileRead(Box<FileRead>, io::Result<Bytes>),
    /// The resident memory of the process, in bytes.
    ResidentMemory(usize),
    /// The sizes of this server's files and of their disk.
    DiskUse(super::DiskUse),
    /// The calls that this server has answered.
    Traffic(Traffic),
    /// The process stops. The replica takes no more requests.
    Stop,
}

impl<R> Replica<R> {
    /// Handles an event. [`advance`](Replica::advance) works out what follows from it.
    pub fn input(&mut self, input: Input, now_ms: u64) {
        match input {
            Input::Message(from, body) => self.message(from, body, now_ms),
            Input::Receiving(peer, since_ms) => self.receiving(peer, since_ms, now_ms),
            Input::DialRefused(peer) => self.dial_refused(peer, now_ms),
            Input::LinkUp(peer) => {
                self.connected.insert(peer);
                self.introduce(peer);
            }
            Input::LinkDown(peer) => {
                self.connected.remove(&peer);
                self.messages_lost(peer);
            }
            Input::PeerLinked(peer, latest) => {
                self.format_received(peer, latest);
                // The peer may have other settings now.
                self.seating.profiles.retain(|id, _| *id != peer || *id == self.id);
                self.introduce(peer);
                self.messages_lost(peer);
            }
            Input::NamedBy(cluster) => self.joining.named_by = Some(cluster),
            Input::Packet(from, bytes) => self.packet(from, &bytes, now_ms),
            Input::PushPullReply(from, reply) => self.push_pull_reply(from, reply, now_ms),
            Input::Seeds(seeds) => self.seeds(seeds, now_ms),
            Input::DiskDone(queue) => self.disk_done(queue, now_ms),
            Input::DiskFull(queue, op) => self.disk_full(queue, op, now_ms),
            Input::FileRead(read, result) => self.file_read(*read, result, now_ms),
            Input::ResidentMemory(bytes) => self.resident_memory(bytes),
            Input::DiskUse(disk) => {
                (self.survey.disk, self.snapshots.free_bytes) = (disk, disk.free_bytes)
            }
            Input::Traffic(traffic) => self.traffic(traffic),
            Input::Stop => self.stop(now_ms),
        }
    }
}
