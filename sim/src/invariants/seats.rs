//! Checks the members that are managed through etcd's member API. A member entry that `MemberAdd` reserved is claimed by only one server. A learner votes only after `MemberPromote`. The server of a removed member cannot rejoin until it is added again.

use std::collections::{BTreeMap, BTreeSet};

use super::{Counts, Seen};
use mokv::types::{Configuration, NodeId, overlap};

/// The last committed configuration, and the changes that were requested through etcd's member API.
#[derive(Clone, Debug, Default)]
pub(super) struct Seats {
    last: Configuration,
    /// Maps each member id to the server that claimed it.
    taken: BTreeMap<u64, u64>,
    /// The ids of the members that were added as learners and have not become voters yet.
    held: BTreeSet<u64>,
    /// The ids of the members whose promotion was requested.
    promoted: BTreeSet<u64>,
}

impl Seats {
    pub(super) fn may_promote(&mut self, id: u64) {
        self.promoted.insert(id);
    }

    pub(super) fn is_expelled(&self, node: NodeId) -> bool {
        self.last.roster.expelled.contains(&node.0)
    }

    /// Checks the member list of the next committed configuration against the previous one.
    pub(super) fn commits(
        &mut self,
        next: &Configuration,
        counts: &mut Counts,
    ) -> Result<(), String> {
        let last = std::mem::replace(&mut self.last, next.clone());
        for seat in &next.roster.seats {
            self.held.extend(seat.is_learner.then_some(seat.id));
            let id = seat.id;
            let node = NodeId(seat.node);
            if self.taken.get(&id).is_some_and(|first| *first != seat.node) {
                return Err(format!("the reservation {id:x} is taken twice"));
            } else if next.voters.contains(&node)
                && self.held.contains(&id)
                && !self.promoted.contains(&id)
            {
                return Err(format!("the learner {node} votes without its promotion"));
            } else if seat.node != 0
                && self.taken.insert(id, seat.node).is_none()
                && id != seat.node
            {
                counts.add(Seen::TakenSeat);
            }
            if next.voters.contains(&node) && self.held.remove(&id) {
                counts.add(Seen::PromotedSeat);
            }
        }

        if !next.learners.is_disjoint(&last.voters) {
            counts.add(Seen::Demotion);
        }
        if next.roster.expelled != last.roster.expelled
            && last.members.keys().any(|id| next.roster.expelled.contains(&id.0))
        {
            counts.add(Seen::ExpelledMember);
        } else if last.members.is_empty() && next.roster.reservations().next().is_some() {
            counts.add(Seen::AbsentFounder);
        }

        // A new member must not use the URL of a removed one, unless it was added again.
        for (node, member) in
            next.members.iter().filter(|(node, _)| !last.members.contains_key(node))
        {
            let url = [format!("http://{}", member.peer_addr)];
            let spellings = [url[0].clone(), url[0].replace(":8401", ".lan:8401")];
            let is_listed =
                last.roster.seats.iter().any(|seat| overlap(&seat.peer_urls, &spellings))
                    || last.members.values().any(|other| other.name == member.name);
            if last.roster.bars(&url) && !is_listed {
                return Err(format!("{node} joins at the URL of a removed member"));
            }
        }
        Ok(())
    }
}
