//! Dispatches each input and each peer message to the components of the replica that handle it.
//!
//! *Peer info* is the message in which a server reports its settings and its state. A peer is
//! *outdated* if its release is too old to form a cluster with this one. A follower passes its
//! clients' writes to the leader with `Propose`, `Forward` or `Delegate` (`message/mod.rs`).

use bytes::Bytes;

use super::Replica;
use crate::raft::{self, ImpossibleMessage};
use crate::replica::action::ReplicaEvent;
use crate::replica::apply::reject_unknown_format;
use crate::replica::capacity::log_space_received;
use crate::replica::input::ReplicaInput;
use crate::replica::message::PeerMessage;
use crate::types::{Index, NodeId, PeerInfo, StoreFormat};

impl<R> Replica<R> {
    /// Handles an input. The caller must then call [`advance`](Replica::advance), which processes
    /// its consequences.
    pub fn input(&mut self, input: ReplicaInput, now_ms: u64) {
        match input {
            ReplicaInput::Message(from, body) => self.handle_encoded_message(from, body, now_ms),
            ReplicaInput::Receiving(peer, since_ms) => {
                self.partial_message_received(peer, since_ms, now_ms)
            }
            ReplicaInput::DialRefused(peer) => {
                self.membership.fencing.record_dial(peer, &mut self.raft);
                self.detect_pause(now_ms);
                self.raft.on_dial_refused(peer, now_ms);
            }
            ReplicaInput::DialFailed(peer) => {
                self.with_membership(now_ms, |membership, cx| membership.dial_failed(peer, cx))
            }
            ReplicaInput::Fenced(peer, successor) => self
                .with_membership(now_ms, |membership, cx| {
                    membership.handle_fencing_response(peer, successor, cx)
                }),
            ReplicaInput::ForeignDial(dial) => self
                .with_membership(now_ms, |membership, cx| membership.handle_foreign_dial(dial, cx)),
            ReplicaInput::LinkUp(peer) => {
                self.membership.fencing.record_dial(peer, &mut self.raft);
                self.peers.set_link_up(peer, true);
                self.with_membership(now_ms, |membership, cx| {
                    membership.dial_policy.send_peer_info(peer, cx)
                });
            }
            ReplicaInput::LinkDown(peer) => self.handle_link_down(peer, now_ms),
            ReplicaInput::PeerConnected(peer, latest) => {
                self.handle_peer_connected(peer, latest, now_ms)
            }
            ReplicaInput::DialedByCluster(cluster) => {
                self.membership.join_state.record_dial_by_id(cluster)
            }
            ReplicaInput::Packet(from, bytes) => self.handle_packet(from, &bytes, now_ms),
            ReplicaInput::PushPullReply(from, reply) => self.push_pull_reply(from, reply, now_ms),
            ReplicaInput::Seeds(seeds) => self.with_membership(now_ms, |membership, cx| {
                membership.join_state.handle_resolved_seeds(seeds, cx)
            }),
            ReplicaInput::Addresses(found) => self.peers.addresses.resolved(found, now_ms),
            ReplicaInput::DiskDone(queue) => self.disk_done(queue, now_ms),
            ReplicaInput::DiskFull(queue, op) => self.disk_full(queue, op, now_ms),
            ReplicaInput::FileRead(read, result) => self.file_read(*read, result, now_ms),
            ReplicaInput::ResidentMemory(bytes) => {
                self.capacity.set_resident_memory(bytes, self.memory_usage())
            }
            ReplicaInput::DiskUse(disk) => self.persistence.set_disk_use(disk),
            ReplicaInput::Traffic(traffic) => self.latency.set_traffic(traffic),
            ReplicaInput::WallClock(unix_ms) => self.peers.set_wall_clock(unix_ms, now_ms),
            ReplicaInput::Certificates(warnings) => self.peers.own_certificates = Some(warnings),
            ReplicaInput::Stop => self.stop(now_ms),
        }
    }

    /// Handles a new connection from `peer`, which supports store formats up to `latest`.
    fn handle_peer_connected(&mut self, peer: NodeId, latest: StoreFormat, now_ms: u64) {
        self.peers.peer_connected(peer, latest, now_ms);
        if latest < StoreFormat::AUTOMATIC {
            return self.reject_outdated_peer(peer);
        }
        self.applier.format_received(peer, latest, context!(&self));
        self.with_membership(now_ms, |membership, cx| {
            membership.dial_policy.send_peer_info(peer, cx)
        });
        self.messages_lost(peer);
    }

    fn handle_link_down(&mut self, peer: NodeId, now_ms: u64) {
        self.peers.set_link_up(peer, false);
        if self.requests.link_ended(peer, &self.leadership, &self.raft, now_ms) {
            self.update_serving_state(now_ms);
        }
        self.applier.forget_reply(peer);
        self.messages_lost(peer);
    }

    /// Decodes and handles a peer's message. If the peer's release is too old, only its `PeerInfo`
    /// is handled, which can show that it was upgraded.
    fn handle_encoded_message(&mut self, from: NodeId, body: Bytes, now_ms: u64) {
        self.detect_pause(now_ms);
        match PeerMessage::decode(body) {
            Ok(PeerMessage::PeerInfo(peer_info)) => self.peer_info_received(from, peer_info),
            _ if self.peers.is_outdated(from) => {}
            Ok(message) => self.handle_message(from, message, now_ms),
            Err(error) => self.output.report_bad_message(from, &error, now_ms),
        }
    }

    /// Handles a Raft message or a message about forwarded writes, and passes all others to
    /// `handle_control_message`.
    fn handle_message(&mut self, from: NodeId, message: PeerMessage, now_ms: u64) {
        match message {
            PeerMessage::Raft(message) => self.handle_raft_message(from, message, now_ms),
            PeerMessage::LazyCommit(allows_delay) => self.raft.set_lazy_commit(from, allows_delay),
            PeerMessage::Forward { id, commands } => {
                self.forward_received(from, id, None, &commands, now_ms)
            }
            PeerMessage::Propose(proposal) => {
                if self.requests.accept_proposal(&proposal, &self.leadership) {
                    self.forward_received(
                        from,
                        proposal.number,
                        Some(proposal.origin),
                        &proposal.commands,
                        now_ms,
                    );
                }
            }
            PeerMessage::ForwardReply { id, failure } => {
                self.forward_rejected(from, id, failure, now_ms)
            }
            PeerMessage::Placed { id, batch_position } => {
                let committed_index = self.applier.last_enqueued();
                self.requests.forward_placed(
                    (from, id),
                    batch_position,
                    committed_index,
                    &mut self.output,
                    now_ms,
                );
            }
            PeerMessage::Received(receipt) => self.requests.proposal_queued(from, receipt, now_ms),
            PeerMessage::Delegate { id, command } => {
                self.delegate_received(from, id, command, now_ms)
            }
            PeerMessage::DelegateResult { id, applied } => {
                self.requests.delegate_result_received(from, id, applied, &mut self.output)
            }
            message => self.handle_control_message(from, message, now_ms),
        }
    }

    /// Handles a message that concerns neither Raft nor forwarded writes. Some are ignored unless
    /// they come from the leader or from a member, or unless this server leads.
    fn handle_control_message(&mut self, from: NodeId, message: PeerMessage, now_ms: u64) {
        let is_from_leader = self.leadership.leader == Some(from);
        let is_leader = self.is_leader();
        let is_member = self.raft.configuration().contains(from);

        match message {
            PeerMessage::Leave { .. }
            | PeerMessage::Remove { .. }
            | PeerMessage::Transfer { .. }
            | PeerMessage::CancelLeave
            | PeerMessage::Removed
            | PeerMessage::RemovedByApi
            | PeerMessage::RemovedAsDead
            | PeerMessage::Replaced
            | PeerMessage::Change(_) => self.with_membership(now_ms, |membership, cx| {
                membership.handle_message(from, message, cx)
            }),
            PeerMessage::LogSpace(log_space) => {
                log_space_received(&mut self.peers, from, log_space, now_ms)
            }
            PeerMessage::Alarms(alarms) if is_from_leader => {
                self.capacity.alarms_received(alarms, now_ms)
            }
            PeerMessage::ProgressRequest
            | PeerMessage::Progress(_)
            | PeerMessage::ReportRequest
            | PeerMessage::Report(_)
            | PeerMessage::Condition(_)
            | PeerMessage::UsageRequest
            | PeerMessage::Usage(_) => self.handle_status_message(from, message, now_ms),
            PeerMessage::HashRequest(index) => self.applier.hash_requested(
                from,
                Index(index),
                &self.requests,
                context!(self),
                now_ms,
            ),
            PeerMessage::Hash(hash) => self.applier.hash_received(from, hash, context!(&self)),
            // This message can make the member discard its data, so it must come from the current
            // leader. Check with Raft directly, because `leadership` is updated only at the next
            // `advance`.
            PeerMessage::HashOutcome(outcome) if self.raft.leadership().1 == Some(from) => {
                self.handle_hash_outcome(outcome)
            }
            PeerMessage::Poll(number) => self.output.send(from, PeerMessage::PollReply(number)),
            PeerMessage::PollReply(number) if is_member => self.applier.poll_replied(from, number),
            PeerMessage::Finalize(term)
                if is_leader && is_member && self.leadership.term.0 == term =>
            {
                _ = self.finalize_upgrade(now_ms)
            }
            PeerMessage::Alarms(_)
            | PeerMessage::HashOutcome(_)
            | PeerMessage::PollReply(_)
            | PeerMessage::Finalize(_) => {}
            PeerMessage::Raft(_)
            | PeerMessage::LazyCommit(_)
            | PeerMessage::Forward { .. }
            | PeerMessage::Propose(_)
            | PeerMessage::ForwardReply { .. }
            | PeerMessage::Placed { .. }
            | PeerMessage::Received(_)
            | PeerMessage::Delegate { .. }
            | PeerMessage::DelegateResult { .. }
            | PeerMessage::PeerInfo(_) => unreachable!("a caller handles it"),
        }
    }

    /// Handles a request for a member's progress, status or usage, or the response to one. Ignores
    /// the message if the sender or this server lacks the role that it requires.
    fn handle_status_message(&mut self, from: NodeId, message: PeerMessage, now_ms: u64) {
        let is_from_leader = self.leadership.leader == Some(from);
        let is_leader = self.is_leader();
        let is_member = self.raft.configuration().contains(from);

        match message {
            PeerMessage::ProgressRequest if is_leader => {
                let members = self.peers.progress_as_leader(&self.raft, now_ms);
                self.output.send(from, PeerMessage::Progress(members));
            }
            PeerMessage::Progress(members) if is_from_leader => {
                self.peers.progress_received(members, now_ms)
            }
            PeerMessage::ReportRequest => self.send_report(from, now_ms),
            PeerMessage::Report(report) if is_member => {
                self.peers.report_received(from, *report, now_ms)
            }
            PeerMessage::Condition(condition) if is_member => {
                self.peers.condition_received(from, *condition, now_ms)
            }
            PeerMessage::UsageRequest if is_member => {
                self.output.send(from, PeerMessage::Usage(self.peers.usage_requested(now_ms)))
            }
            PeerMessage::Usage(usage) if is_member => {
                self.peers.usage_received(from, &usage, now_ms)
            }
            _ => {}
        }
    }

    fn peer_info_received(&mut self, from: NodeId, peer_info: PeerInfo) {
        if peer_info.generation < PeerInfo::OLDEST_GENERATION {
            self.reject_outdated_peer(from);
        } else {
            self.peers.info_received(from, peer_info);
        }
    }

    /// Stops exchanging messages with a peer whose release is too old, and logs that once.
    fn reject_outdated_peer(&mut self, peer: NodeId) {
        if self.peers.mark_outdated(peer) {
            self.event(ReplicaEvent::OutdatedPeer(self.name_of(peer)));
            self.messages_lost(peer);
        }
    }

    fn handle_raft_message(&mut self, from: NodeId, message: raft::RaftMessage, now_ms: u64) {
        if !reject_unknown_format(from, &message, context!(self))
            && !self.drop_append_if_full(&message)
            && let Err(error) = self.raft.step(from, message, now_ms)
        {
            self.handle_impossible_message(from, error, now_ms);
        }
    }

    /// Handles a message that Raft has rejected as impossible.
    ///
    /// A leader sends a follower only commit indexes that the follower has acknowledged. A commit
    /// index beyond the log therefore shows that entries were lost to corruption. Recovery at
    /// startup detects such a loss only up to the end mark, the file that records how far the log
    /// reaches. Beyond it, the loss looks like a torn write.
    fn handle_impossible_message(&mut self, from: NodeId, error: ImpossibleMessage, now_ms: u64) {
        let members = &self.raft.configuration().members;
        let is_member = members.is_empty() || members.contains_key(&from);
        match error {
            ImpossibleMessage::Commit { commit, .. } if is_member => {
                self.persistence.mark_loss(commit)
            }
            _ => self.output.report_bad_message(from, &error, now_ms),
        }
    }

    /// Handles another part of an incomplete message from `peer`, whose first part arrived
    /// `since_ms` ago. A slow transfer still shows that the peer is alive.
    fn partial_message_received(&mut self, peer: NodeId, since_ms: u64, now_ms: u64) {
        if !self.detect_pause(now_ms) {
            self.latency.record_link_latency(since_ms, peer, now_ms);
        }
        self.raft.on_partial_message(peer, now_ms);
        if self.leadership.leader == Some(peer) {
            self.requests.log_progressed(now_ms);
        }
    }

    /// Tells Raft and the pending requests that messages to or from `peer` may have been lost.
    fn messages_lost(&mut self, peer: NodeId) {
        self.raft.on_link_broken(peer);
        self.requests.messages_lost(peer, &self.leadership, &mut self.output);
    }
}
