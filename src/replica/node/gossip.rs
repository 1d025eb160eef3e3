//! Connects gossip to the replica: dispatches incoming datagrams and push-pull exchanges to gossip
//! or to membership, and executes the effects of gossip.
//!
//! A *push-pull* is one request and its reply over a connection. Gossip uses it to exchange its
//! full state. Membership uses the same channel to discover or create a cluster, and for the
//! request of a server that wants to *heal*: to replace its corrupt data with a copy.

use bytes::Bytes;

use super::Replica;
use crate::gossip::{self, GossipState, PacketError};
use crate::replica::action::{ReplicaAction, ReplicaEvent};
use crate::replica::lifecycle::membership::healing::{self, HealSource};
use crate::types::{DiscoveryReply, Index, PushPullRequest};

impl<R> Replica<R> {
    /// Executes the effects of gossip, and refreshes the peer links if a member changed.
    pub(super) fn drain_gossip(&mut self, now_ms: u64) {
        let mut changed = false;
        while let Some(effect) = self.gossip.poll() {
            match effect {
                gossip::GossipEffect::SendPacket { to, bytes } => {
                    self.output.push(ReplicaAction::SendPacket { to, bytes });
                }
                gossip::GossipEffect::PushPull { to, bytes } => {
                    self.output.push(ReplicaAction::PushPull { to, bytes });
                }
                gossip::GossipEffect::Changed(member) => {
                    changed = true;
                    self.report_duplicate_name(&member);
                    let name = member.name;
                    let id = member.id;
                    let state = member.state;
                    self.event(ReplicaEvent::GossipMemberChanged { name, id, state });
                }
            }
        }
        if changed {
            self.with_membership(now_ms, |membership, cx| membership.dial_policy.refresh_links(cx));
        }
    }

    /// Logs a warning if `other` is a live server with this server's name. A server at the same
    /// address is ignored, because it is an earlier incarnation of this one.
    fn report_duplicate_name(&mut self, other: &gossip::GossipMember) {
        let local = &self.config.gossip.identity;
        let is_other = other.id != self.id && other.peer_addr != local.peer_addr;
        if is_other && other.state == GossipState::Alive && other.name == local.name {
            self.event(ReplicaEvent::DuplicateName {
                name: other.name.clone(),
                at: other.peer_addr.clone(),
            });
        }
    }

    /// Handles a gossip datagram.
    pub(super) fn handle_packet(&mut self, from: String, bytes: &[u8], now_ms: u64) {
        if !self.membership.join_state.suppresses_gossip()
            && let Err(error) = self.gossip.handle_packet(&from, bytes, now_ms)
        {
            self.reject_gossip(from, error);
        }
    }

    /// Handles a request that has arrived over a gossip connection: a peer's full gossip state, the
    /// request of a server with corrupt data for a new copy, or a query for discovering or creating
    /// a cluster. Returns the reply, or `None` to reject the request.
    pub fn push_pull_request(&mut self, from: String, bytes: &[u8], now_ms: u64) -> Option<Bytes> {
        match PushPullRequest::decode(bytes) {
            PushPullRequest::State(request) => {
                let reply = self.with_membership(now_ms, |membership, cx| {
                    membership.handle_request(&request, cx)
                });
                Some(reply.into_bytes())
            }
            PushPullRequest::Heal(request) => {
                let source = HealSource {
                    copy_bytes: self.copy_bytes(),
                    is_corrupt: self.is_corrupt(),
                    have_hashes_agreed: self.applier.has_agreed(now_ms),
                };
                let reply = self.with_membership(now_ms, |membership, cx| {
                    healing::reply(&request, source, &membership.leave_tracker, cx)
                });
                Some(reply?.to_bytes())
            }
            PushPullRequest::Gossip(_) if self.membership.join_state.suppresses_gossip() => None,
            PushPullRequest::Gossip(state) => {
                let reply = self.gossip.handle_push_pull_request(state, now_ms);
                reply.map_err(|error| self.reject_gossip(from, error)).ok()
            }
        }
    }

    /// Handles the reply to [`ReplicaAction::PushPull`], or `None` if it failed.
    pub(super) fn push_pull_reply(&mut self, from: String, reply: Option<Bytes>, now_ms: u64) {
        let Some(bytes) = reply else {
            self.gossip.push_pull_failed(now_ms);
            return self.membership.handle_failed_request(&from);
        };
        if let Some(reply) = DiscoveryReply::from_bytes(&bytes) {
            return self.with_membership(now_ms, |membership, cx| {
                membership.handle_response(&from, reply, cx)
            });
        }

        match self.gossip.handle_push_pull_reply(&bytes, now_ms) {
            Ok((node, cluster)) => self.membership.join_state.record_gossip(&from, node, cluster),
            Err(error) => {
                self.membership.handle_failed_request(&from);
                self.reject_gossip(from, error);
            }
        }
    }

    /// Logs an invalid gossip message, or ends the process if the message shows that another
    /// process has this server's identity.
    fn reject_gossip(&mut self, from: String, error: PacketError) {
        if let PacketError::Duplicate { at } = error {
            self.output.push(ReplicaAction::DuplicateIdentity { at });
        } else {
            self.event(ReplicaEvent::BadGossip { from, cause: error.to_string() });
        }
    }

    /// Estimates the disk space of a new member: the log, a spare segment and a snapshot.
    fn copy_bytes(&self) -> u64 {
        let log_bytes = self.storage().log_bytes();
        let segments = self.storage().log_segment_count() as u64;
        let has_snapshot = self.storage().snapshot_index() > Index(0);
        let snapshot_bytes = if has_snapshot { self.store().memory_bytes() as u64 } else { 0 };
        log_bytes + log_bytes / segments.max(1) + snapshot_bytes
    }
}
