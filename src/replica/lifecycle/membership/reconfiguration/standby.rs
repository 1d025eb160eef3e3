//! Decides which dead non-voters are standbys, which `dead-server-timeout-ms` must not remove.
//!
//! A *standby* is a non-voter that is one of the leader's *seeds*, the peer addresses in its
//! settings. If the voters are lost, an operator can force a new cluster from the standby. The
//! standby then tells returning members of the old cluster to stop, but that works only if the old
//! cluster still lists it. So a standby stays a member however long it is unreachable.
//!
//! A seed whose host name does not resolve may be obsolete, or may be a standby during a DNS
//! outage. So the dead non-voters that such a seed could refer to stay too, but only until a full
//! cluster needs their place.

use super::view::MembershipView;
use crate::types::{Configuration, NodeId};

/// Whether a member is a standby: a non-voter among the leader's seeds. Later variants are stronger
/// reasons to keep a dead member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::replica::lifecycle::membership) enum StandbyStatus {
    No,
    /// The member may be a seed, but the DNS lookup that would show it has failed.
    LookupFailed,
    /// The member may be a seed, and the DNS lookup that will show it is still running.
    LookupPending,
    Yes,
}

impl MembershipView<'_> {
    /// Returns whether the member `id` is a standby, by comparing its address with this leader's
    /// seeds.
    pub(super) fn standby_status(&self, id: NodeId) -> StandbyStatus {
        let Configuration { members, member_list, .. } = self.configuration;
        let addr = &members[&id].peer_addr;
        let address_book = self.addresses;

        // A member is no standby if another member has taken over its address and keeps up. Exclude
        // the member itself: with slow disks, it can be due for removal while it still counts as
        // keeping up.
        let mut others = members.iter().filter(|(other, _)| **other != id);
        let is_replaced =
            others.any(|(other, member)| member.peer_addr == *addr && self.keeps_up(*other));
        if !member_list.awaits_promotion(id) || is_replaced {
            return StandbyStatus::No;
        }

        let compare = |seed: &String| {
            let names_member = members.values().any(|member| member.peer_addr == *seed);
            if address_book.are_same_socket(seed, addr) {
                StandbyStatus::Yes
            } else if names_member || !address_book.may_lead_to(seed, addr) {
                StandbyStatus::No
            } else if address_book.is_pending(seed) || address_book.is_pending(addr) {
                StandbyStatus::LookupPending
            } else {
                StandbyStatus::LookupFailed
            }
        };
        self.seeds.iter().map(compare).max().unwrap_or(StandbyStatus::No)
    }

    /// Returns a dead non-voter that a full cluster may remove to admit a new server. Of those that
    /// are kept only because a DNS lookup failed, picks the one that has been dead longest.
    pub(super) fn dispensable_non_voter(&self) -> Option<NodeId> {
        let learners = self.configuration.learners.iter().copied();
        learners
            .filter(|id| {
                self.is_long_dead(*id) && self.standby_status(*id) == StandbyStatus::LookupFailed
            })
            .max_by_key(|id| self.silent_ms(*id))
    }
}
