//! The events that a driver passes to a replica.

use std::error::Error;
use std::io;

use bytes::Bytes;

use super::disk::queues::DiskQueue;
use super::disk::snapshot_reader::FileRead;
use super::report::Traffic;
use super::seeds::Seeds;
use super::{Event, PeerMessage, Replica};
use crate::raft;
use crate::storage::DiskOp;
use crate::types::{ClusterId, ForeignDial, Format, Index, NodeId, Standing, Successor, Term};

/// The least interval between two reports of refused messages.
const REFUSAL_INTERVAL_MS: u64 = 1_000;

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
    /// A member of another cluster has dialed this server. [`Replica::predecessor_for`] has the answer.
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
    /// The server at an address has refused a push-pull, because it belongs to this other cluster.
    OtherCluster(String, NodeId, ClusterId),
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
            Input::DialRefused(peer) => {
                self.succession.dialed(peer, &mut self.raft);
                self.dial_refused(peer, now_ms);
            }
            Input::DialFailed(peer) => self.succession.dialed(peer, &mut self.raft),
            Input::Superseded(peer, successor) => self.superseded(peer, successor),
            Input::ForeignDial(dial) => self.foreign_dial(dial, now_ms),
            Input::LinkUp(peer) => {
                self.succession.dialed(peer, &mut self.raft);
                self.connected.insert(peer);
                self.introduce(peer);
            }
            Input::LinkDown(peer) => {
                self.connected.remove(&peer);
                self.link_ended(peer, now_ms);
                self.forget_reply(peer);
                self.messages_lost(peer);
            }
            Input::PeerLinked(peer, latest) => {
                self.format_received(peer, latest);
                // The peer may have other settings now.
                self.seating.profiles.retain(|id, _| *id != peer || *id == self.id);
                self.introduce(peer);
                self.messages_lost(peer);
            }
            Input::NamedBy(cluster) => self.membership.named_by(cluster),
            Input::OtherCluster(from, NodeId(node), ClusterId(cluster)) => {
                let answer = Standing { node, cluster, ..Standing::default() };
                self.membership.answered(&from, Some(answer), now_ms);
            }
            Input::Packet(from, bytes) => self.packet(from, &bytes, now_ms),
            Input::PushPullReply(from, reply) => self.push_pull_reply(from, reply, now_ms),
            Input::Seeds(seeds) => self.membership.resolved(seeds, &mut self.gossip, now_ms),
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

    /// Handles a message from the peer `from`.
    fn message(&mut self, from: NodeId, body: Bytes, now_ms: u64) {
        self.notice_pause(now_ms);
        match PeerMessage::decode(body) {
            Ok(PeerMessage::Raft(message)) => self.raft_message(from, message, now_ms),
            Ok(PeerMessage::Forward { id, commands }) => {
                self.forward_received(from, id, None, &commands, now_ms);
            }
            Ok(PeerMessage::Propose(proposal)) => self.proposal_received(from, proposal, now_ms),
            Ok(PeerMessage::ForwardReply { id, outcome }) => {
                self.forward_answered(from, id, outcome, now_ms);
            }
            Ok(PeerMessage::Placed { id, place }) => self.forward_placed(from, id, place, now_ms),
            Ok(PeerMessage::Received(id)) => self.proposal_queued(from, id, now_ms),
            Ok(PeerMessage::Leave { is_forced }) => self.leave_received(from, is_forced, now_ms),
            Ok(PeerMessage::Remove { term, id, is_forced }) => {
                self.remove_received(from, term, id, is_forced, now_ms);
            }
            Ok(PeerMessage::Transfer { term, to }) => {
                self.transfer_received(from, term, to, now_ms)
            }
            Ok(PeerMessage::Stay) => {
                self.leaving_members.remove(&from);
            }
            Ok(PeerMessage::LogRoom(room)) => self.log_room_received(from, room, now_ms),
            Ok(PeerMessage::Delegate { id, command }) => {
                self.delegate_received(from, id, command, now_ms)
            }
            Ok(PeerMessage::Outcome { id, applied }) => self.outcome_received(from, id, applied),
            Ok(PeerMessage::Alarms(alarms)) => self.alarms_received(from, alarms, now_ms),
            Ok(PeerMessage::AskProgress) => self.progress_asked(from, now_ms),
            Ok(PeerMessage::Progress(members)) => self.progress_received(from, members, now_ms),
            Ok(PeerMessage::Patient(is_patient)) => self.raft.set_patient(from, is_patient),
            Ok(PeerMessage::AskReport) => self.report_asked(from),
            Ok(PeerMessage::Report(report)) => self.report_received(from, *report, now_ms),
            Ok(PeerMessage::Condition(condition)) => self.condition_received(from, *condition),
            Ok(PeerMessage::Removed) => self.removal_received(from, false, now_ms),
            Ok(PeerMessage::Expelled) => self.removal_received(from, true, now_ms),
            Ok(PeerMessage::Profile(profile)) => drop(self.seating.profiles.insert(from, profile)),
            Ok(PeerMessage::Change(change)) => self.change_received(from, change, now_ms),
            Ok(PeerMessage::AskHash(index)) => self.hash_asked(from, Index(index), now_ms),
            Ok(PeerMessage::Hash(hash)) => self.hash_received(from, hash),
            Ok(PeerMessage::Verdict(verdict)) => self.verdict_received(from, verdict),
            Ok(PeerMessage::Poll(number)) => self.send(from, PeerMessage::PollReply(number)),
            Ok(PeerMessage::PollReply(number)) => self.poll_replied(from, number),
            Ok(PeerMessage::Finish(term)) => self.finish_received(from, Term(term), now_ms),
            Err(error) => self.refuse_message(from, &error, now_ms),
        }
    }

    fn raft_message(&mut self, from: NodeId, message: raft::Message, now_ms: u64) {
        if let Some(format) = self.unknown_format_in(&message) {
            self.refuse_format(from, message.term(), format);
        } else if !self.defers(&message)
            && let Err(error) = self.raft.step(from, message, now_ms)
        {
            self.impossible_message(from, error, now_ms);
        }
    }

    /// Reports a refused message, but at most one a second: a faulty peer may send many.
    pub(super) fn refuse_message(&mut self, from: NodeId, error: &dyn Error, now_ms: u64) {
        if now_ms >= self.report_refusal_at_ms {
            self.report_refusal_at_ms = now_ms + REFUSAL_INTERVAL_MS;
            self.event(Event::BadMessage { from, cause: error.to_string() });
        }
    }

    fn messages_lost(&mut self, peer: NodeId) {
        self.raft.link_broke(peer);
        self.patient_in.take_if(|told| told.leader == Some(peer));
        self.forwards_lost(peer);
    }
}
