//! Implements etcd's member API: builds the member list, and forwards add, update, promote and remove requests to the leader.
//!
//! ```text
//!   any member ── MemberChange ──> leader: proposes it (`admission`), or sends it back with an error
//!   the member finds the change in its own log, or asks again
//! ```
//!
//! Each server sends its [`Profile`] over every new link, so every member has the URLs of the live servers. The leader records in the configuration those URLs that cannot be derived from a member's addresses.

use std::collections::VecDeque;

use super::admission::{Refusal, Request, admit};
use super::departure::Departures;
use super::scope::Scope;
use super::view::derived;
use crate::prng::Prng;
use crate::replica::message::PeerMessage;
use crate::replica::peers::Peers;
use crate::types::{ChangeRefusal, Configuration, MemberChange, NodeId, Profile, Seat};

/// The maximum number of rejections that are kept for the calls that wait for them.
const MAX_REFUSALS: usize = 64;

/// Forwards requests of etcd's member API to the leader, and keeps the leader's rejections.
#[derive(Debug)]
pub(crate) struct Seating {
    /// The attempt number and the error of each recently rejected request, newest first.
    refusals: VecDeque<(u64, ChangeRefusal)>,
    prng: Prng,
}

impl Seating {
    pub(super) fn new(seed: u64) -> Seating {
        Seating { refusals: VecDeque::new(), prng: Prng::new(!seed) }
    }

    /// Returns an id for a new member.
    pub(crate) fn new_member_id(&mut self) -> u64 {
        self.prng.next_u64().max(1)
    }

    /// Sends `change` to the leader under a new attempt number. Sends nothing if no leader is known.
    pub(crate) fn ask<R>(
        &mut self,
        change: &mut MemberChange,
        departures: &Departures,
        cx: &mut Scope<'_, R>,
    ) {
        change.number = self.prng.next_u64();
        if let Some(leader) = cx.leadership.leader {
            self.send(leader, change.clone(), departures, cx);
        }
    }

    /// Returns the error with which the leader rejected the latest attempt at `change`, if it did.
    pub(super) fn refusal_of(&self, change: &MemberChange) -> Option<ChangeRefusal> {
        let (_, refusal) = self.refusals.iter().find(|(number, _)| *number == change.number)?;
        Some(*refusal)
    }

    /// Handles a `MemberChange` message: a request if this server is the leader, or a rejected request that the leader has sent back.
    pub(super) fn received<R>(
        &mut self,
        from: NodeId,
        change: MemberChange,
        departures: &Departures,
        cx: &mut Scope<'_, R>,
    ) {
        if change.refusal.is_some() {
            self.refusals.truncate(MAX_REFUSALS - 1);
            return self.refusals.push_front((change.number, change.refusal()));
        }

        let status = cx.raft.status();
        let is_free = cx.is_leader() && cx.is_current && !status.has_pending_change;
        let is_known = status.configuration.contains(from);
        if !is_free || !is_known || status.configuration.has_done(&change) {
            return;
        }

        let Some(view) = cx.view(&status, departures.leaving()) else { return };
        match admit(&view, &Request::Tool(&change)) {
            Ok(change) => cx.propose(change),
            Err(Refusal::Leads) => departures.hand_over(cx),
            Err(refusal) => {
                let refusal = Some(refusal.to_change_refusal().into());
                self.send(from, MemberChange { refusal, ..change }, departures, cx);
            }
        }
    }

    fn send<R>(
        &mut self,
        to: NodeId,
        change: MemberChange,
        departures: &Departures,
        cx: &mut Scope<'_, R>,
    ) {
        if to == cx.id() {
            self.received(to, change, departures, cx);
        } else {
            cx.output.send(to, PeerMessage::Change(change));
        }
    }
}

/// Returns the members and the reservations of a configuration, by member id.
pub(crate) fn seats(configuration: &Configuration, peers: &Peers) -> Vec<Seat> {
    let Configuration { voters, learners, members, roster, .. } = configuration;
    let taken = voters.iter().chain(learners).map(|&node| {
        let seat = roster.seat_of(node);
        let profile = peers.profile_or_own(node);
        let Profile { peer_urls, client_urls, .. } = match (profile, seat) {
            (Some(profile), _) => profile.clone(),
            (None, Some(seat)) => {
                Profile { client_urls: seat.client_urls.clone(), ..Profile::default() }
            }
            (None, None) => derived(&members[&node], &peers.own_profile),
        };

        // A member that was added as a voter through `MemberAdd` is listed as a voter even while it catches up as a learner.
        let id = roster.member_id(node);
        let is_catching_up = id == node.0 && !voters.contains(&node);
        Seat {
            id,
            node: node.0,
            name: members[&node].name.clone(),
            peer_urls: seat.map_or(peer_urls, |seat| seat.peer_urls.clone()),
            advertised: Vec::new(),
            client_urls,
            is_learner: is_catching_up || roster.holds(node),
        }
    });

    let mut seats = Vec::from_iter(taken.chain(roster.reservations().cloned()));
    seats.sort_by_key(|seat| seat.id);
    seats
}
