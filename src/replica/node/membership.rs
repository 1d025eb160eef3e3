//! Connects gossip to Raft: keeps peer links, and proposes members.

use std::collections::BTreeMap;

use super::Replica;
use crate::gossip::{self, State};
use crate::raft;
use crate::replica::action::{Action, Event};
use crate::replica::membership::admission::Change;
use crate::replica::membership::view::View;
use crate::types::{ClusterId, NodeId};

impl<R> Replica<R> {
    /// Executes the effects of gossip, and refreshes the peer links if a member changed.
    pub(crate) fn drain_gossip(&mut self) {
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
                    let (name, id, state) = (member.name, member.id, member.state);
                    self.event(Event::Member { name, id, state });
                }
            }
        }
        if changed {
            self.refresh_links();
        }
    }

    /// Reports a living server with this server's name. One at the same address is its predecessor.
    fn report_namesake(&mut self, other: &gossip::Member) {
        let local = &self.config.gossip.identity;
        let is_other = other.id != self.id && other.peer_addr != local.peer_addr;
        if is_other && other.state == State::Alive && other.name == local.name {
            self.event(Event::Namesake { name: other.name.clone(), at: other.peer_addr.clone() });
        }
    }

    /// Refreshes the peer links and drops expired requests to leave. The leader also proposes the
    /// next change of the members, if one is due.
    pub(crate) fn update_membership(&mut self, now_ms: u64) {
        self.peers.end_introductions(now_ms);
        self.refresh_links();
        self.departures.expire(now_ms);
        let status = self.raft.status();
        if !self.is_leader() || status.has_pending_change || status.configuration.is_joint() {
            return;
        }
        let Some(cluster) = self.membership.cluster() else { return };
        let view = self.policy_view(&status, cluster, now_ms);
        let (obstacles, change) = (view.obstacles(), view.next_change());
        self.seating.report(obstacles, &mut self.output);
        if let Some(change) = change {
            self.propose_change(change);
        }
    }

    /// Returns the inputs of the policy on this leader.
    pub(crate) fn policy_view<'a>(
        &'a self,
        status: &'a raft::Status<'_>,
        cluster: ClusterId,
        now_ms: u64,
    ) -> View<'a> {
        View {
            now_ms,
            timing: *self.raft.timing(),
            local: self.id,
            cluster,
            policy: self.config.membership,
            configuration: status.configuration,
            last_index: status.last_index,
            earlier_commit: status.earlier_commit,
            followers: &status.progress,
            gossip: self.gossip.members().map(|member| (member.id, member)).collect(),
            leaving: &self.departures.leaving,
            format: self.store().format(),
            reachable_format: self.reachable_format(),
            formats: self.peers.formats().collect(),
            profiles: self.peers.profiles().chain([(self.id, &self.config.profile)]).collect(),
        }
    }

    /// Proposes a change of the members. Raft refuses it during another one, and until the term's first
    /// entry is committed, so the caller must try again.
    pub(crate) fn propose_change(&mut self, Change { target, reason }: Change) {
        if !self.applier.is_replaying() && self.raft.propose_configuration(target.clone()).is_ok() {
            self.event(Event::Proposed { target, reason });
        }
    }

    /// Notifies living servers that they were removed, if this server leads. No other server
    /// contacts one that crashed before it learned of its removal.
    pub(crate) fn notify_removed(&mut self, now_ms: u64) {
        if !self.is_leader() || !self.departures.take_notice_turn(now_ms) {
            return;
        }
        let is_removed = |member: &&gossip::Member| {
            member.state == State::Alive
                && self.applier.applied().configuration.has_removed(member.id)
        };
        let removed: Vec<NodeId> =
            self.gossip.members().filter(is_removed).map(|member| member.id).collect();
        for id in removed {
            self.output.send(id, self.removal_notice(id));
        }
    }

    /// Returns whether this server contacts a member at its address in the log. A displaced server may be a
    /// copy, which must not reach the members of its original. It only answers those that dial it, unless
    /// they are copies too.
    pub(crate) fn trusts_log(&self, id: NodeId) -> bool {
        let is_caller = || {
            self.peers.has_dialed_from_home(id, self.raft.configuration())
                && self.gossip.member(id).is_none()
        };
        id != self.id && (!self.is_displaced || is_caller())
    }

    /// Keeps links to all members of the configuration, and to all living servers of the cluster in
    /// gossip: a new server must answer a leader that is not in its log yet.
    pub(crate) fn refresh_links(&mut self) {
        let Some(cluster) = self.membership.cluster() else { return };
        let configuration = self.raft.configuration();
        let moved =
            configuration.roster.seats.iter().filter(|seat| seat.peer_urls != seat.advertised);
        let moved =
            Vec::from_iter(moved.filter_map(|seat| Some((NodeId(seat.node), seat.moved_to()?))));
        let mut wanted: BTreeMap<&NodeId, &String> =
            configuration.members.iter().map(|(id, member)| (id, &member.peer_addr)).collect();
        wanted.retain(|id, _| self.trusts_log(**id));
        for member in self.gossip.members() {
            let is_wanted = member.state.is_live() || configuration.contains(member.id);
            if member.cluster == Some(cluster) && is_wanted {
                wanted.insert(&member.id, &member.peer_addr);
            }
        }
        // `MemberUpdate` must not cut off a member that still answers at its old address.
        for (id, addr) in moved.iter().filter(|(id, _)| configuration.contains(*id)) {
            if !self.gossip.member(*id).is_some_and(|member| member.state.is_live()) {
                wanted.entry(id).and_modify(|known| *known = addr);
            }
        }
        wanted.remove(&self.id);
        self.peers.set_links(&wanted, &mut self.output);
    }
}
