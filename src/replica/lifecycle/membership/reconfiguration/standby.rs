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

/// States whether a member is a standby: a non-voter whose address is among the leader's configured
/// seeds. The leader does not remove a standby as dead, however long it is unreachable. Later
/// variants are stronger reasons to keep a dead member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::replica::lifecycle::membership) enum StandbyStatus {
    No,
    /// A DNS lookup has failed, so it is unknown whether this non-voter is one of the leader's
    /// seeds. If it is dead, it stays a member until a full cluster needs its place.
    LookupFailed,
    /// A DNS lookup that will show whether this non-voter is one of the leader's seeds is still
    /// running. The leader does not remove it meanwhile.
    LookupPending,
    Yes,
}

impl MembershipView<'_> {
    /// Returns whether the member `id` is a standby: a non-voter whose address is among this
    /// leader's configured seeds. A standby is kept for disaster recovery, so it is not removed
    /// when it is dead.
    pub(super) fn standby_status(&self, id: NodeId) -> StandbyStatus {
        let Configuration { members, member_list, .. } = self.configuration;
        let addr = &members[&id].peer_addr;
        let address_book = self.addresses;

        // Do not keep a dead non-voter if another member now replicates the log at its address.
        // Exclude the non-voter itself from that check. `keeps_up` allows a silence of three
        // election timeouts, which can exceed `dead-server-timeout-ms`, so a member can pass it
        // while its removal is due.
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

    /// Returns a dead non-voter that a cluster at its member limit may remove to admit a new
    /// server.
    ///
    /// The leader keeps dead non-voters that are among its seeds, and also those for which a failed
    /// DNS lookup leaves that unknown. This picks the one of the second kind that has been dead
    /// longest.
    pub(super) fn dispensable_non_voter(&self) -> Option<NodeId> {
        let learners = self.configuration.learners.iter().copied();
        learners
            .filter(|id| {
                self.is_long_dead(*id) && self.standby_status(*id) == StandbyStatus::LookupFailed
            })
            .max_by_key(|id| self.silent_ms(*id))
    }
}
