//! Tells standbys from other dead non-voters.
//!
//! A standby is a non-voter among the leader's seeds. It stays a member however long it is silent: if it is forced, it
//! can fence only a cluster that still lists it.
//!
//! A seed whose name does not resolve may be outdated, or may be a standby during an outage of DNS. So the dead
//! non-voters that it could name stay too, but only until a full cluster needs their place.

use super::view::View;
use crate::types::{Configuration, NodeId};

/// The leader's knowledge of whether a member is a standby, from the least to the most reason to keep it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Standby {
    No,
    /// A lookup that would tell has failed.
    Doubtful,
    /// A lookup that will tell has not ended.
    Pending,
    Yes,
}

impl View<'_> {
    /// Compares a member with this leader's seeds.
    pub(super) fn standby(&self, id: NodeId) -> Standby {
        let Configuration { members, roster, .. } = self.configuration;
        let addr = &members[&id].peer_addr;
        let book = self.addresses;

        // With slow disks, a member can be due for removal before it stops counting as one that keeps up.
        let mut others = members.iter().filter(|(other, _)| **other != id);
        let is_replaced =
            others.any(|(other, member)| member.peer_addr == *addr && self.keeps_up(*other));
        if !roster.holds(id) || is_replaced {
            return Standby::No;
        }

        let compare = |seed: &String| {
            let names_member = members.values().any(|member| member.peer_addr == *seed);
            if book.are_same(seed, addr) {
                Standby::Yes
            } else if names_member || !book.may_lead_to(seed, addr) {
                Standby::No
            } else if book.is_pending(seed) || book.is_pending(addr) {
                Standby::Pending
            } else {
                Standby::Doubtful
            }
        };
        self.seeds.iter().map(compare).max().unwrap_or(Standby::No)
    }

    /// Returns the member that gives its place to a new one in a full cluster: the longest dead of the doubtful ones.
    pub(super) fn dispensable_non_voter(&self) -> Option<NodeId> {
        let learners = self.configuration.learners.iter().copied();
        learners
            .filter(|id| self.is_long_dead(*id) && self.standby(*id) == Standby::Doubtful)
            .max_by_key(|id| self.silent_ms(*id))
    }
}
