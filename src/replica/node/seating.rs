//! Lists the members as etcd's API shows them, and passes the changes that tools ask for to the leader.
//!
//! ```text
//!   any member ── MemberChange ──> leader: proposes it (`admission`), or returns it with a refusal
//!   the member finds the change in its own log, or asks again
//! ```
//!
//! Each server sends its [`Profile`] over every new link, so all know the URLs of the living ones. The
//! leader logs those that do not follow from a member's addresses.

use super::Replica;
use crate::replica::membership::admission::{Refusal, Request, admit};
use crate::replica::membership::view::derived;
use crate::replica::message::PeerMessage;
use crate::types::{ChangeKind, ChangeRefusal, Format, MemberChange, NodeId, Profile, Seat};

impl<R> Replica<R> {
    /// Returns the members and the reservations of the latest configuration, by member id.
    #[must_use]
    pub fn seats(&self) -> Vec<Seat> {
        let configuration = self.raft.configuration();
        let taken = configuration.voters.iter().chain(&configuration.learners).map(|node| {
            let (member, seat) =
                (&configuration.members[node], configuration.roster.seat_of(*node));
            let own = (*node == self.id).then_some(&self.config.profile);
            let profile = own.or(self.peers.profile_of(*node)).cloned();
            let Profile { peer_urls, client_urls, .. } = match (profile, seat) {
                (Some(profile), _) => profile,
                (None, Some(seat)) => {
                    Profile { client_urls: seat.client_urls.clone(), ..Profile::default() }
                }
                (None, None) => derived(member, &self.config.profile),
            };
            let id = configuration.roster.member_id(*node);
            // A reserved voter is listed as one while it catches up.
            let is_catching_up = id == node.0 && !configuration.voters.contains(node);
            Seat {
                id,
                node: node.0,
                name: member.name.clone(),
                peer_urls: seat.map_or(peer_urls, |seat| seat.peer_urls.clone()),
                advertised: Vec::new(),
                client_urls,
                is_learner: is_catching_up || configuration.roster.holds(*node),
            }
        });
        let mut seats = Vec::from_iter(taken.chain(configuration.roster.reservations().cloned()));
        seats.sort_by_key(|seat| seat.id);
        seats
    }

    /// Returns the id of a member in etcd's API.
    #[must_use]
    pub fn member_id(&self, node: NodeId) -> u64 {
        self.raft.configuration().roster.member_id(node)
    }

    /// Returns an id for a new member.
    pub fn new_member_id(&mut self) -> u64 {
        self.seating.draw().max(1)
    }

    /// Asks the leader, if there is one, for a change. It gives no answer while it is busy with another,
    /// so the caller repeats this until there is an [outcome](Replica::outcome_of).
    pub fn ask_for_change(&mut self, change: &mut MemberChange, now_ms: u64) {
        change.number = self.seating.draw();
        match self.leadership.leader.filter(|_| self.store().format() >= Format::SEATED) {
            Some(leader) if leader == self.id => {
                self.change_received(leader, change.clone(), now_ms)
            }
            Some(leader) => self.output.send(leader, PeerMessage::Change(change.clone())),
            None => {}
        }
    }

    /// Returns whether a change is committed, or the last request for it was refused.
    #[must_use]
    pub fn outcome_of(&self, change: &MemberChange) -> Option<Result<(), ChangeRefusal>> {
        // The notice of its removal may overtake the commit.
        let applied = &self.applier.applied().configuration;
        let is_own = applied.roster.member_id(self.id) == change.id
            || applied.removed.contains(&NodeId(change.id));
        let has_left = self.has_left() && is_own;
        if applied.has_done(change) || has_left && change.kind() == ChangeKind::Remove {
            return Some(Ok(()));
        }
        self.seating.refusal_of(change).map(Err)
    }

    /// Handles a request for a change, or its refusal.
    pub(crate) fn change_received(&mut self, from: NodeId, change: MemberChange, now_ms: u64) {
        if change.refusal.is_some() {
            return self.seating.refused(&change);
        }
        let status = self.raft.status();
        let is_free = self.is_leader() && self.is_current() && !status.has_pending_change;
        let is_known =
            status.configuration.contains(from) && self.store().format() >= Format::SEATED;
        let is_due = is_free && is_known && !status.configuration.has_done(&change);
        let Some(cluster) = self.membership.cluster().filter(|_| is_due) else { return };
        match admit(&self.policy_view(&status, cluster, now_ms), &Request::Tool(&change)) {
            Ok(change) => self.propose_change(change),
            // Refused during another transfer.
            Err(Refusal::Leads) => drop(self.transfer_leadership(None, now_ms)),
            Err(refusal) => {
                let refused =
                    MemberChange { refusal: Some(refusal.to_change_refusal().into()), ..change };
                match from == self.id {
                    true => self.change_received(from, refused, now_ms),
                    false => self.output.send(from, PeerMessage::Change(refused)),
                }
            }
        }
    }

    /// Sends this server's changed profile to all connected peers.
    pub(crate) fn announce_profile(&mut self) {
        Vec::from_iter(self.peers.connected()).into_iter().for_each(|id| self.introduce(id));
    }

    /// Sends this server's profile to a peer, once both links are up and the peer can read it.
    pub(crate) fn introduce(&mut self, peer: NodeId) {
        // Another copy must not take this one for its original, and dial that.
        let is_urgent = self.is_displaced && self.peers.format_of(peer).is_none();
        if self.peers.is_connected(peer) && (is_urgent || self.peers.knows(peer, Format::SEATED)) {
            self.output.send(peer, PeerMessage::Profile(self.config.profile.clone()));
        }
    }
}
