//! Dispatches each input and each peer message to the components of the replica that handle it.

use super::Replica;
use crate::raft::{self, ImpossibleMessage};
use crate::replica::action::Event;
use crate::replica::apply::refuses_format;
use crate::replica::capacity::room_received;
use crate::replica::input::Input;
use crate::replica::message::PeerMessage;
use crate::types::{Format, Index, NodeId, Profile};

impl<R> Replica<R> {
    /// Handles an input. The caller must then call [`advance`](Replica::advance), which processes its consequences.
    pub fn input(&mut self, input: Input, now_ms: u64) {
        match input {
            Input::Message(from, body) => {
                self.notice_pause(now_ms);
                match PeerMessage::decode(body) {
                    Ok(PeerMessage::Profile(profile)) => self.profile_received(from, profile),
                    _ if self.peers.is_outdated(from) => {}
                    Ok(message) => self.message(from, message, now_ms),
                    Err(error) => self.output.refuse_message(from, &error, now_ms),
                }
            }
            Input::Receiving(peer, since_ms) => self.receiving(peer, since_ms, now_ms),
            Input::DialRefused(peer) => {
                self.membership.succession.dialed(peer, &mut self.raft);
                self.notice_pause(now_ms);
                self.raft.dial_refused(peer, now_ms);
            }
            Input::DialFailed(peer) => {
                self.with_membership(now_ms, |membership, cx| membership.dial_failed(peer, cx))
            }
            Input::Superseded(peer, successor) => self.with_membership(now_ms, |membership, cx| {
                membership.superseded(peer, successor, cx)
            }),
            Input::ForeignDial(dial) => {
                self.with_membership(now_ms, |membership, cx| membership.foreign_dial(dial, cx))
            }
            Input::LinkUp(peer) => {
                self.membership.succession.dialed(peer, &mut self.raft);
                self.peers.set_link_up(peer, true);
                self.with_membership(now_ms, |membership, cx| membership.links.introduce(peer, cx));
            }
            Input::LinkDown(peer) => {
                self.peers.set_link_up(peer, false);
                if self.requests.link_ended(peer, &self.leadership, &self.raft, now_ms) {
                    self.judge_serving(now_ms);
                }
                self.applier.forget_reply(peer);
                self.messages_lost(peer);
            }
            Input::PeerLinked(peer, latest) => {
                self.peers.linked(peer, latest, now_ms);
                if latest < Format::AUTOMATIC {
                    return self.refuse_release(peer);
                }
                self.applier.format_received(peer, latest, context!(&self));
                self.with_membership(now_ms, |membership, cx| membership.links.introduce(peer, cx));
                self.messages_lost(peer);
            }
            Input::NamedBy(cluster) => self.membership.lifecycle.named_by(cluster),
            Input::Packet(from, bytes) => self.packet(from, &bytes, now_ms),
            Input::PushPullReply(from, reply) => self.push_pull_reply(from, reply, now_ms),
            Input::Seeds(seeds) => self
                .with_membership(now_ms, |membership, cx| membership.lifecycle.resolved(seeds, cx)),
            Input::Addresses(found) => self.peers.addresses.resolved(found, now_ms),
            Input::DiskDone(queue) => self.disk_done(queue, now_ms),
            Input::DiskFull(queue, op) => self.disk_full(queue, op, now_ms),
            Input::FileRead(read, result) => self.file_read(*read, result, now_ms),
            Input::ResidentMemory(bytes) => self.capacity.resident_memory(bytes, self.usage()),
            Input::DiskUse(disk) => self.persistence.set_disk_use(disk),
            Input::Traffic(traffic) => self.pace.set_traffic(traffic),
            Input::WallClock(unix_ms) => self.peers.set_wall_clock(unix_ms, now_ms),
            Input::Certificates(warnings) => self.peers.own_certificates = Some(warnings),
            Input::Stop => self.stop(now_ms),
        }
    }

    /// Handles a Raft message or a message about forwarded writes, and passes all others to `control_message`.
    fn message(&mut self, from: NodeId, message: PeerMessage, now_ms: u64) {
        match message {
            PeerMessage::Raft(message) => self.raft_message(from, message, now_ms),
            PeerMessage::Patient(allows_delay) => self.raft.allow_delay(from, allows_delay),
            PeerMessage::Forward { id, commands } => {
                self.forward_received(from, id, None, &commands, now_ms)
            }
            PeerMessage::Propose(it) => {
                if self.requests.takes_proposal(&it, &self.leadership) {
                    self.forward_received(from, it.number, Some(it.origin), &it.commands, now_ms);
                }
            }
            PeerMessage::ForwardReply { id, failure } => {
                self.forward_refused(from, id, failure, now_ms)
            }
            PeerMessage::Placed { id, place } => {
                let delivered = self.applier.delivered();
                self.requests.forward_placed(
                    (from, id),
                    place,
                    delivered,
                    &mut self.output,
                    now_ms,
                );
            }
            PeerMessage::Received(receipt) => self.requests.proposal_queued(from, receipt, now_ms),
            PeerMessage::Delegate { id, command } => {
                self.delegate_received(from, id, command, now_ms)
            }
            PeerMessage::Outcome { id, applied } => {
                self.requests.outcome_received(from, id, applied, &mut self.output)
            }
            message => self.control_message(from, message, now_ms),
        }
    }

    /// Handles a message that concerns neither Raft nor forwarded writes. Some are ignored unless they come from the leader or from a member, or unless this server leads.
    fn control_message(&mut self, from: NodeId, message: PeerMessage, now_ms: u64) {
        let is_from_leader = self.leadership.leader == Some(from);
        let is_leader = self.is_leader();
        let is_member = self.raft.configuration().contains(from);

        match message {
            PeerMessage::Leave { .. }
            | PeerMessage::Remove { .. }
            | PeerMessage::Transfer { .. }
            | PeerMessage::Stay
            | PeerMessage::Removed
            | PeerMessage::Expelled
            | PeerMessage::TimedOut
            | PeerMessage::Replaced
            | PeerMessage::Change(_) => {
                self.with_membership(now_ms, |membership, cx| membership.message(from, message, cx))
            }
            PeerMessage::LogRoom(room) => room_received(&mut self.peers, from, room, now_ms),
            PeerMessage::Alarms(it) if is_from_leader => self.capacity.alarms_received(it, now_ms),
            PeerMessage::AskProgress if is_leader => {
                let members = self.peers.led_progress(&self.raft, now_ms);
                self.output.send(from, PeerMessage::Progress(members));
            }
            PeerMessage::Progress(members) if is_from_leader => {
                self.peers.progress_received(members, now_ms)
            }
            PeerMessage::AskReport => self.report_asked(from, now_ms),
            PeerMessage::Report(it) if is_member => self.peers.report_received(from, *it, now_ms),
            PeerMessage::Condition(it) if is_member => {
                self.peers.condition_received(from, *it, now_ms)
            }
            PeerMessage::AskUsage if is_member => {
                self.output.send(from, PeerMessage::Usage(self.peers.want_usage(now_ms)))
            }
            PeerMessage::Usage(it) if is_member => self.peers.usage_received(from, &it, now_ms),
            PeerMessage::AskHash(index) => {
                self.applier.hash_asked(from, Index(index), &self.requests, context!(self), now_ms)
            }
            PeerMessage::Hash(hash) => self.applier.hash_received(from, hash, context!(&self)),
            // This message can make the member discard its data, so it must come from the current leader. Check with Raft directly, because `leadership` is updated only at the next `advance`.
            PeerMessage::Verdict(verdict) if self.raft.leadership().1 == Some(from) => {
                self.take_verdict(verdict)
            }
            PeerMessage::Poll(number) => self.output.send(from, PeerMessage::PollReply(number)),
            PeerMessage::PollReply(number) if is_member => self.applier.poll_replied(from, number),
            PeerMessage::Finish(term)
                if is_leader && is_member && self.leadership.term.0 == term =>
            {
                _ = self.finish_upgrade(now_ms)
            }
            PeerMessage::Alarms(_)
            | PeerMessage::AskProgress
            | PeerMessage::Progress(_)
            | PeerMessage::Report(_)
            | PeerMessage::Condition(_)
            | PeerMessage::AskUsage
            | PeerMessage::Usage(_)
            | PeerMessage::Verdict(_)
            | PeerMessage::PollReply(_)
            | PeerMessage::Finish(_) => {}
            PeerMessage::Raft(_)
            | PeerMessage::Patient(_)
            | PeerMessage::Forward { .. }
            | PeerMessage::Propose(_)
            | PeerMessage::ForwardReply { .. }
            | PeerMessage::Placed { .. }
            | PeerMessage::Received(_)
            | PeerMessage::Delegate { .. }
            | PeerMessage::Outcome { .. }
            | PeerMessage::Profile(_) => unreachable!("a caller handles it"),
        }
    }

    fn profile_received(&mut self, from: NodeId, profile: Profile) {
        if profile.generation < Profile::OLDEST_GENERATION {
            self.refuse_release(from);
        } else {
            self.peers.profile_received(from, profile);
        }
    }

    /// Stops exchanging messages with a peer whose release is too old, and logs that once.
    fn refuse_release(&mut self, peer: NodeId) {
        if self.peers.mark_outdated(peer) {
            self.event(Event::Outdated(self.name_of(peer)));
            self.messages_lost(peer);
        }
    }

    fn raft_message(&mut self, from: NodeId, message: raft::Message, now_ms: u64) {
        if !refuses_format(from, &message, context!(self))
            && !self.defers(&message)
            && let Err(error) = self.raft.step(from, message, now_ms)
        {
            self.impossible_message(from, error, now_ms);
        }
    }

    /// Handles a message that Raft has rejected as impossible.
    ///
    /// A leader sends a follower only commit indexes that the follower has acknowledged. A commit index beyond the log therefore shows that entries were lost to corruption. Recovery cannot detect that beyond the end mark, where it looks like a torn write.
    fn impossible_message(&mut self, from: NodeId, error: ImpossibleMessage, now_ms: u64) {
        let members = &self.raft.configuration().members;
        let is_member = members.is_empty() || members.contains_key(&from);
        match error {
            ImpossibleMessage::Commit { commit, .. } if is_member => {
                self.persistence.mark_loss(commit)
            }
            _ => self.output.refuse_message(from, &error, now_ms),
        }
    }

    /// Handles another part of an incomplete message from `peer`, whose first part arrived `since_ms` ago. A slow transfer still shows that the peer is alive.
    fn receiving(&mut self, peer: NodeId, since_ms: u64, now_ms: u64) {
        if !self.notice_pause(now_ms) {
            self.pace.link_took(since_ms, peer, now_ms);
        }
        self.raft.receiving(peer, now_ms);
        if self.leadership.leader == Some(peer) {
            self.requests.log_progressed(now_ms);
        }
    }

    fn messages_lost(&mut self, peer: NodeId) {
        self.raft.link_broke(peer);
        self.requests.messages_lost(peer, &self.leadership, &mut self.output);
    }
}
