//! Checks the members that are managed through etcd's member API. A member entry that `MemberAdd`
//! reserved is claimed by only one server. A learner votes only after `MemberPromote`. The server
//! of a removed member cannot rejoin until it is added again.

use std::collections::{BTreeMap, BTreeSet};

use super::{CoverageCounters, CoveragePoint};
use mokv::types::{Configuration, NodeId, urls_overlap};

/// The last committed configuration, and the changes that were requested through etcd's member API.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberListChecker {
    last: Configuration,
    /// Maps each member id to the server that claimed it.
    claimed_by: BTreeMap<u64, u64>,
    /// The ids of the members that were added as learners and have not become voters yet.
    learners: BTreeSet<u64>,
    /// The ids of the members whose promotion was requested.
    promotable: BTreeSet<u64>,
}

impl MemberListChecker {
    pub(super) fn allow_promotion(&mut self, id: u64) {
        self.promotable.insert(id);
    }

    pub(super) fn is_removed_by_api(&self, node: NodeId) -> bool {
        self.last.member_list.removed_by_api.contains(&node.0)
    }

    /// Checks the member list of the next committed configuration against the previous one.
    pub(super) fn check_commit(
        &mut self,
        next: &Configuration,
        counts: &mut CoverageCounters,
    ) -> Result<(), String> {
        let last = std::mem::replace(&mut self.last, next.clone());
        for entry in &next.member_list.entries {
            self.learners.extend(entry.is_learner.then_some(entry.id));
            let id = entry.id;
            let node = NodeId(entry.node);
            if self.claimed_by.get(&id).is_some_and(|first| *first != entry.node) {
                return Err(format!("the reservation {id:x} is taken twice"));
            } else if next.voters.contains(&node)
                && self.learners.contains(&id)
                && !self.promotable.contains(&id)
            {
                return Err(format!("the learner {node} votes without its promotion"));
            } else if entry.node != 0
                && self.claimed_by.insert(id, entry.node).is_none()
                && id != entry.node
            {
                counts.add(CoveragePoint::ClaimedReservation);
            }
            if next.voters.contains(&node) && self.learners.remove(&id) {
                counts.add(CoveragePoint::PromotedByApi);
            }
        }

        if !next.learners.is_disjoint(&last.voters) {
            counts.add(CoveragePoint::Demotion);
        }
        if next.member_list.removed_by_api != last.member_list.removed_by_api
            && last.members.keys().any(|id| next.member_list.removed_by_api.contains(&id.0))
        {
            counts.add(CoveragePoint::RemovedByApi);
        } else if last.members.is_empty() && next.member_list.reservations().next().is_some() {
            counts.add(CoveragePoint::AbsentInitialMember);
        }

        // A new member must not use the URL of a removed one, unless it was added again.
        for (node, member) in
            next.members.iter().filter(|(node, _)| !last.members.contains_key(node))
        {
            let url = [format!("http://{}", member.peer_addr)];
            let spellings = [url[0].clone(), url[0].replace(":8401", ".lan:8401")];
            let is_listed = last
                .member_list
                .entries
                .iter()
                .any(|entry| urls_overlap(&entry.peer_urls, &spellings))
                || last.members.values().any(|other| other.name == member.name);
            if last.member_list.bans_any(&url) && !is_listed {
                return Err(format!("{node} joins at the URL of a removed member"));
            }
        }
        Ok(())
    }
}
