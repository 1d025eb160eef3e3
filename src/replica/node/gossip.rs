//! Connects gossip to the replica: dispatches incoming datagrams and push-pull exchanges to gossip or to membership, and executes the effects of gossip.

use bytes::Bytes;

use super::Replica;
use crate::gossip::{self, PacketError, State};
use crate::replica::action::{Action, Event};
use crate::replica::membership::healing::{self, Original};
use crate::types::{Index, PushPull, StateReply};

impl<R> Replica<R> {
    /// Executes the effects of gossip, and refreshes the peer links if a member changed.
    pub(super) fn drain_gossip(&mut self, now_ms: u64) {
        let mut changed = false;
        while let Some(effect) = self.gossip.poll() {
            match effect {
                gossip::Effect::SendPacket { to, bytes } => {
                    self.output.push(Action::SendPacket { to, bytes });
                }
                gossip::Effect::PushPull { to, bytes } => {
                    self.output.push(Action::PushPull { to, bytes });
                }
                gossip::Effect::Changed(member) => {
                    changed = true;
                    self.report_namesake(&member);
                    let name = member.name;
                    let id = member.id;
                    let state = member.state;
                    self.event(Event::Member { name, id, state });
                }
            }
        }
        if changed {
            self.with_membership(now_ms, |membership, cx| membership.links.refresh(cx));
        }
    }

    /// Logs a warning if `other` is a live server with this server's name. A server at the same address is ignored, because it is an earlier incarnation of this one.
    fn report_namesake(&mut self, other: &gossip::Member) {
        let local = &self.config.gossip.identity;
        let is_other = other.id != self.id && other.peer_addr != local.peer_addr;
        if is_other && other.state == State::Alive && other.name == local.name {
            self.event(Event::Namesake { name: other.name.clone(), at: other.peer_addr.clone() });
        }
    }

    /// Handles a gossip datagram.
    pub(super) fn packet(&mut self, from: String, bytes: &[u8], now_ms: u64) {
        if !self.membership.lifecycle.is_quiet()
            && let Err(error) = self.gossip.packet(&from, bytes, now_ms)
        {
            self.refuse_gossip(from, error);
        }
    }

    /// Handles a push-pull request: a peer's full gossip state, a request to heal, or a query for bootstrapping. Returns the reply, or `None` to reject the request.
    pub fn push_pull_request(&mut self, from: String, bytes: &[u8], now_ms: u64) -> Option<Bytes> {
        match PushPull::decode(bytes) {
            PushPull::State(request) => {
                let reply =
                    self.with_membership(now_ms, |membership, cx| membership.asked(&request, cx));
                Some(reply.into_bytes())
            }
            PushPull::Heal(request) => {
                let original = Original {
                    copy_bytes: self.copy_bytes(),
                    is_corrupt: self.is_corrupt(),
                    is_agreed: self.applier.has_agreed(now_ms),
                };
                let reply = self.with_membership(now_ms, |membership, cx| {
                    healing::reply(&request, original, &membership.departures, cx)
                });
                Some(reply?.to_bytes())
            }
            PushPull::Gossip(_) if self.membership.lifecycle.is_quiet() => None,
            PushPull::Gossip(state) => {
                let reply = self.gossip.push_pull_request(state, now_ms);
                reply.map_err(|error| self.refuse_gossip(from, error)).ok()
            }
        }
    }

    /// Handles the reply to [`Action::PushPull`], or `None` if it failed.
    pub(super) fn push_pull_reply(&mut self, from: String, reply: Option<Bytes>, now_ms: u64) {
        let Some(bytes) = reply else {
            self.gossip.push_pull_failed(now_ms);
            return self.membership.unanswered(&from);
        };
        if let Some(reply) = StateReply::from_bytes(&bytes) {
            return self
                .with_membership(now_ms, |membership, cx| membership.answered(&from, reply, cx));
        }

        match self.gossip.push_pull_reply(&bytes, now_ms) {
            Ok((node, cluster)) => self.membership.lifecycle.gossiped(&from, node, cluster),
            Err(error) => {
                self.membership.unanswered(&from);
                self.refuse_gossip(from, error);
            }
        }
    }

    fn refuse_gossip(&mut self, from: String, error: PacketError) {
        if let PacketError::Duplicate { at } = error {
            self.output.push(Action::Duplicate { at });
        } else {
            self.event(Event::BadGossip { from, cause: error.to_string() });
        }
    }

    /// Estimates the disk space of a new member: the log, a spare segment and a snapshot.
    fn copy_bytes(&self) -> u64 {
        let log_bytes = self.storage().log_bytes();
        let segments = self.storage().log_segments() as u64;
        let has_snapshot = self.storage().snapshot_index() > Index(0);
        let snapshot_bytes = if has_snapshot { self.store().memory_bytes() as u64 } else { 0 };
        log_bytes + log_bytes / segments.max(1) + snapshot_bytes
    }
}
