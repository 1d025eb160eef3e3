//! Decides which change of the members the leader proposes, as a function of what it knows.
//!
//! ```text
//!               gossip: alive, same cluster            caught up, in contact
//!   non-member ───────────────────────────> learner ───────────────────────> voter
//!                                              |                               |
//!                                              +── leaves, dead or replaced ───+──> removed
//! ```
//!
//! Only the leader proposes changes, one at a time. Gossip alone changes nothing.
//! - A new server is a learner first, so adding it cannot cost a quorum. It becomes a voter once
//!   the quorum does not depend on it, or in place of a voter that has been dead for long.
//! - A server joins only if it knows the format that the members use, or are about to use.
//! - No server joins with the name of a living member, and no member takes the name of another.
//! - A server that restarts or crashes stays a voter.
//! - A member that has been dead for [`MembershipPolicy::dead_after_ms`] is removed, one at a time.
//!   If it is a voter, enough voters must remain, with a healthy majority before and after.
//! - A server with a member's name and a new id has lost its disk. It replaces the old member in
//!   one joint change, once it has caught up and the old member is not alive.
//! - A server with damaged data becomes a learner at its request, while no other member heals.
//! - A server is removed at its own request if enough voters remain or it forces that, and if a
//!   majority is healthy before and after. An operator may request it for a dead member.
//! - A server with a reservation takes it when it joins. `seats` has the changes that tools ask for.
//! - A removed id is not admitted again. The leader notifies its server, which sets its data
//!   aside and stops. Started again, it joins as a new one.

pub(crate) mod seats;

use std::collections::BTreeMap;

use crate::gossip;
use crate::raft::PeerStatus;
use crate::replica::node::departure::LeaveRequest;
use crate::types::{
    ClusterId, Configuration, Format, Index, Member, NodeId, Profile, Seat, Timing,
};

/// The most entries that a learner may lack when it is promoted.
const MAX_PROMOTION_LAG: u64 = 64;
/// A member is in contact if it has answered within this many election timeouts.
const CONTACT_TIMEOUTS: u64 = 3;
/// A removal relies only on voters that answered within this many heartbeats. Until the removal is
/// committed, the cluster needs their votes.
const RECENT_HEARTBEATS: u64 = 5;
/// A learner that is to replace a member counts as healing until it is silent for this long.
const HEALING_SILENCE_MS: u64 = 30_000;
/// The most members that the policy admits, learners included.
pub const MAX_MEMBERS: usize = 32;

/// The rules for removing dead members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MembershipPolicy {
    /// A member that is dead, and silent towards the leader, for this long is removed; 0: never.
    pub dead_after_ms: u64,
    /// Without force, a voter is removed only if at least this many remain.
    pub min_voters: usize,
}

/// The inputs of the policy.
#[derive(Debug)]
pub(crate) struct View<'a> {
    pub(crate) now_ms: u64,
    pub(crate) timing: Timing,
    /// The leader.
    pub(crate) local: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) policy: MembershipPolicy,
    /// The latest configuration. No change is in flight.
    pub(crate) configuration: &'a Configuration,
    pub(crate) last_index: Index,
    /// The followers' progress, without the leader itself.
    pub(crate) followers: &'a BTreeMap<NodeId, PeerStatus>,
    pub(crate) gossip: BTreeMap<NodeId, &'a gossip::Member>,
    /// Members with a request to be removed.
    pub(crate) leaving: &'a BTreeMap<NodeId, LeaveRequest>,
    /// The format of the leader's store.
    pub(crate) format: Format,
    /// The latest format to which the log may have an upgrade.
    pub(crate) reachable_format: Format,
    /// The latest format of each server that has made a link to the leader.
    pub(crate) formats: &'a BTreeMap<NodeId, Format>,
    /// The profile of the leader, and of those servers that have sent one.
    pub(crate) profiles: &'a BTreeMap<NodeId, Profile>,
}

/// A change that the leader should propose.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Change {
    pub(crate) target: Configuration,
    pub(crate) reason: String,
}

impl View<'_> {
    /// Returns the next change to propose, if one is due.
    pub(crate) fn next_change(&self) -> Option<Change> {
        self.removal()
            .or_else(|| self.promotion())
            .or_else(|| self.dead_removal())
            .or_else(|| self.abandoned_healing())
            .or_else(|| self.address_change())
            .or_else(|| self.admission())
            .or_else(|| self.publication())
    }

    /// Returns the servers that cannot join until a tool adds them again.
    pub(crate) fn barred(&self) -> impl Iterator<Item = &gossip::Member> {
        self.non_members().filter(|server| self.is_barred(server.id))
    }

    /// Returns the servers that cannot join, or change their name, because a member has that name.
    pub(crate) fn name_conflicts(&self) -> impl Iterator<Item = &gossip::Member> {
        let renamed =
            self.gossip.values().copied().filter(|server| self.kept_name(server).is_some());
        self.non_members().filter(|server| self.living_namesake(server)).chain(renamed)
    }

    /// Returns the non-members that are too old to join, with the latest format that each knows.
    pub(crate) fn too_old(&self) -> impl Iterator<Item = (&gossip::Member, Format)> {
        self.non_members()
            .filter_map(|server| Some((server, *self.formats.get(&server.id)?)))
            .filter(|(_, known)| *known < self.required_format())
    }

    /// Returns the format that a new member must know. The log may already have an upgrade to any
    /// reachable format that no member is known to lack.
    pub(crate) fn required_format(&self) -> Format {
        let known = self.configuration.members.keys().filter_map(|id| self.formats.get(id));
        let of_roster =
            if self.configuration.roster.is_empty() { Format::FIRST } else { Format::SEATED };
        known.copied().fold(self.reachable_format, Format::min).max(self.format).max(of_roster)
    }

    fn removal(&self) -> Option<Change> {
        let (&id, _) = self.leaving.iter().find(|(id, request)| {
            **id != self.local
                && self.configuration.contains(**id)
                && (request.is_forced || self.is_spare(**id))
                && self.survives_without(**id)
        })?;
        let mut target = self.configuration.clone();
        target.remove(id);
        Some(Change { target, reason: format!("{} leaves", self.name(id)) })
    }

    /// Returns whether at least `min_voters` voters remain without `id`.
    fn is_spare(&self, id: NodeId) -> bool {
        let voters = &self.configuration.voters;
        !voters.contains(&id) || voters.len() > self.policy.min_voters
    }

    /// Returns whether a majority of the voters keeps up with the leader, with `id` and without it.
    fn survives_without(&self, id: NodeId) -> bool {
        let voters = self.configuration.voters.iter();
        self.is_healthy(voters.clone()) && self.is_healthy(voters.filter(|voter| **voter != id))
    }

    /// Returns whether a majority of `voters` answered just now and has almost the whole log.
    fn is_healthy<'b>(&self, voters: impl Iterator<Item = &'b NodeId> + Clone) -> bool {
        let recent_ms = RECENT_HEARTBEATS * self.timing.heartbeat_ms();
        let is_healthy =
            |id: NodeId| id == self.local || self.caught_up(id) && self.silent_ms(id) < recent_ms;
        voters.clone().filter(|voter| is_healthy(**voter)).count() > voters.count() / 2
    }

    fn dead_removal(&self) -> Option<Change> {
        let voters = &self.configuration.voters;
        let may_spare =
            |id: NodeId| !voters.contains(&id) || self.is_spare(id) && self.survives_without(id);
        let members = self.configuration.members.keys().copied();
        let id = members.into_iter().find(|id| self.is_long_dead(*id) && may_spare(*id))?;
        let mut target = self.configuration.clone();
        target.remove(id);
        let reason = format!("{} has been dead for {} ms", self.name(id), self.silent_ms(id));
        Some(Change { target, reason })
    }

    /// Returns whether gossip has `id` as dead or left, or does not know it, and it was silent for
    /// `dead_after_ms`.
    fn is_long_dead(&self, id: NodeId) -> bool {
        let state = self.gossip.get(&id).map(|member| member.state);
        let is_gone = matches!(state, None | Some(gossip::State::Dead | gossip::State::Left));
        let dead_after_ms = self.policy.dead_after_ms;
        // A server that asks to heal does not gossip until it has learned of its admission.
        let may_heal = state.is_none() && self.configuration.learners.contains(&id);
        let limit_ms = dead_after_ms.max(if may_heal { HEALING_SILENCE_MS } else { 0 });
        is_gone && dead_after_ms > 0 && self.silent_ms(id) >= limit_ms
    }

    fn silent_ms(&self, id: NodeId) -> u64 {
        let last = self.followers.get(&id).map_or(self.now_ms, |follower| follower.last_contact_ms);
        self.now_ms.saturating_sub(last)
    }

    fn promotion(&self) -> Option<Change> {
        let ready = |id: &NodeId| self.caught_up(*id) && !self.leaving.contains_key(id);
        let learners = self.configuration.learners.iter().copied();
        let unheld = learners.filter(|id| !self.configuration.roster.holds(*id));
        unheld.filter(ready).find_map(|id| self.promotion_of(id))
    }

    /// Returns the promotion of a learner that has caught up, unless it must wait.
    fn promotion_of(&self, id: NodeId) -> Option<Change> {
        let name = &self.configuration.members[&id].name;
        let old_selves: Vec<NodeId> = self.namesakes(name, id).collect();
        if old_selves.iter().any(|old| self.may_be_alive(*old)) {
            return None;
        }
        let mut target = self.configuration.clone();
        target.learners.remove(&id);
        target.voters.insert(id);
        for old in &old_selves {
            target.remove(*old);
        }
        let reason = if let Some(old) = old_selves.first() {
            format!("{name} has caught up and replaces its old member {old}")
        } else if self.has_quorum_beside_another() {
            format!("{name} has caught up")
        } else {
            let mut voters = self.configuration.voters.iter();
            let dead = *voters.find(|voter| self.is_long_dead(**voter))?;
            target.remove(dead);
            format!("{name} has caught up and replaces {}, which is dead", self.name(dead))
        };
        Some(Change { target, reason })
    }

    /// Returns whether one more voter can join: all voters keep up with the leader, or enough for a
    /// quorum without the new one.
    fn has_quorum_beside_another(&self) -> bool {
        let voters = &self.configuration.voters;
        let keep_up = voters.iter().filter(|voter| self.keeps_up(**voter)).count();
        keep_up == voters.len() || keep_up > voters.len().div_ceil(2)
    }

    fn admission(&self) -> Option<Change> {
        if self.configuration.members.len() >= MAX_MEMBERS {
            return None;
        }
        let server = self.non_members().find(|server| {
            let known = self.formats.get(&server.id);
            known.is_some_and(|known| *known >= self.required_format())
                && !self.living_namesake(server)
                && !self.keeps_out(server.id)
        })?;
        let target = self.with_learner(server.id, to_member(server));
        Some(Change { target, reason: format!("{} joins as a learner", server.name) })
    }

    /// Returns the configuration with a new learner in place of the learners with its name.
    fn with_learner(&self, id: NodeId, member: Member) -> Configuration {
        let mut target = self.configuration.clone();
        let old_learners: Vec<NodeId> =
            self.namesakes(&member.name, id).filter(|id| target.learners.contains(id)).collect();
        let held = old_learners
            .iter()
            .filter_map(|old| target.roster.seat_of(*old))
            .find(|it| it.is_learner);
        let inherited = held.map(|seat| Seat { id: id.0, node: id.0, ..seat.clone() });
        for old in old_learners {
            target.remove(old);
        }
        self.profiles.get(&id).into_iter().for_each(|profile| target.roster.take(id, profile));
        if target.roster.seat_of(id).is_none() {
            target.roster.seats.extend(inherited);
        }
        target.learners.insert(id);
        target.members.insert(id, member);
        target
    }

    /// Returns the admission of a server with damaged data under the new `id`, or the reason why it
    /// must wait.
    pub(crate) fn healing(&self, id: NodeId, member: Member) -> Result<Change, String> {
        let name = member.name.clone();
        if self.namesakes(&name, id).any(|old| self.may_be_alive(old)) {
            return Err(format!("the member {name} is alive"));
        } else if self.namesakes(&name, id).next().is_none() && self.bars_address(&member.peer_addr)
        {
            return Err("a tool has removed the member at this address; add it again".to_owned());
        }
        let is_healing = |other: &NodeId| {
            self.name(*other) != name
                && self.silent_ms(*other) < HEALING_SILENCE_MS
                && self.namesakes(self.name(*other), *other).next().is_some()
        };
        if let Some(other) = self.configuration.learners.iter().copied().find(is_healing) {
            return Err(format!("{} heals first", self.name(other)));
        }
        let target = self.with_learner(id, member);
        if target.members.len() > MAX_MEMBERS || self.configuration.has_removed(id) {
            return Err("the cluster cannot admit this server".to_owned());
        }
        Ok(Change { target, reason: format!("{name} has damaged data and returns as a learner") })
    }

    /// Returns the removal of a learner that never started, because the member that it was to
    /// replace has returned.
    fn abandoned_healing(&self) -> Option<Change> {
        let id = self.configuration.learners.iter().copied().find(|id| {
            self.silent_ms(*id) >= HEALING_SILENCE_MS
                && self.namesakes(self.name(*id), *id).any(|old| self.keeps_up(old))
        })?;
        let mut target = self.configuration.clone();
        target.remove(id);
        Some(Change { target, reason: format!("{} has returned with its data", self.name(id)) })
    }

    fn address_change(&self) -> Option<Change> {
        let (id, moved) = self.configuration.members.iter().find_map(|(id, member)| {
            let known = self.gossip.get(id).filter(|known| known.state == gossip::State::Alive)?;
            let mut moved = to_member(known);
            if let Some(name) = self.kept_name(known) {
                moved.name.clone_from(name);
            }
            (moved != *member).then_some((*id, moved))
        })?;
        let reason = format!("{} has a new address", moved.name);
        let mut target = self.configuration.clone();
        target.members.insert(id, moved);
        Some(Change { target, reason })
    }

    /// Returns the name that a member keeps, if it was restarted with the name of another member.
    fn kept_name(&self, server: &gossip::Member) -> Option<&String> {
        let name = &self.configuration.members.get(&server.id)?.name;
        let is_taken = || self.namesakes(&server.name, server.id).next().is_some();
        (*name != server.name && is_taken()).then_some(name)
    }

    /// Returns the living servers of this cluster that are non-members and may join.
    fn non_members(&self) -> impl Iterator<Item = &gossip::Member> {
        self.gossip.values().copied().filter(|member| {
            member.state == gossip::State::Alive
                && member.cluster == Some(self.cluster)
                && !self.configuration.contains(member.id)
                && !self.configuration.has_removed(member.id)
                && !self.leaving.contains_key(&member.id)
        })
    }

    fn living_namesake(&self, server: &gossip::Member) -> bool {
        self.namesakes(&server.name, server.id).any(|id| self.may_be_alive(id))
    }

    /// Returns the members with this name and another id.
    fn namesakes<'b>(&'b self, name: &'b str, id: NodeId) -> impl Iterator<Item = NodeId> + 'b {
        let members = self.configuration.members.iter();
        members.filter(move |(other, m)| **other != id && m.name == name).map(|(other, _)| *other)
    }

    fn may_be_alive(&self, id: NodeId) -> bool {
        id == self.local
            || self.gossip.get(&id).is_some_and(|m| m.state == gossip::State::Alive)
            || self.followers.contains_key(&id) && self.silent_ms(id) < contact_ms(&self.timing)
    }

    fn keeps_up(&self, id: NodeId) -> bool {
        id == self.local
            || self.followers.get(&id).is_some_and(|peer| follows(peer, &self.timing, self.now_ms))
    }

    fn caught_up(&self, id: NodeId) -> bool {
        let is_near = |follower: &PeerStatus| {
            self.last_index.0.saturating_sub(follower.match_index.0) <= MAX_PROMOTION_LAG
        };
        self.followers.get(&id).is_some_and(is_near) && self.keeps_up(id)
    }

    fn name(&self, id: NodeId) -> &str {
        self.configuration.members.get(&id).map_or("a server", |member| member.name.as_str())
    }
}

/// Returns the entry of a server in the configuration.
pub(crate) fn to_member(member: &gossip::Member) -> Member {
    Member {
        name: member.name.clone(),
        peer_addr: member.peer_addr.clone(),
        rpc_addr: member.rpc_addr.clone(),
    }
}

/// Returns whether a follower is in contact and has stored entries from this leader. A new leader
/// counts all followers as in contact at first, even dead ones.
pub(crate) fn follows(follower: &PeerStatus, timing: &Timing, now_ms: u64) -> bool {
    follower.match_index > Index(0) && now_ms < follower.last_contact_ms + contact_ms(timing)
}

fn contact_ms(timing: &Timing) -> u64 {
    CONTACT_TIMEOUTS * timing.election_ms()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::raft::ProgressState;

    const CLUSTER: ClusterId = ClusterId(9);
    const NOW_MS: u64 = 100_000;
    const CONTACT_MS: u64 = CONTACT_TIMEOUTS * crate::types::ELECTION_TIMEOUT_MS;

    /// A cluster as seen by its leader, server 1.
    struct Scene {
        configuration: Configuration,
        gossip: Vec<gossip::Member>,
        followers: BTreeMap<NodeId, PeerStatus>,
        leaving: BTreeMap<NodeId, LeaveRequest>,
        policy: MembershipPolicy,
        format: Format,
        formats: BTreeMap<NodeId, Format>,
        profiles: BTreeMap<NodeId, Profile>,
    }

    impl Scene {
        fn of_voters(ids: &[u64]) -> Scene {
            let mut scene = Scene {
                configuration: Configuration::default(),
                gossip: Vec::new(),
                followers: BTreeMap::new(),
                leaving: BTreeMap::new(),
                policy: MembershipPolicy { dead_after_ms: 5_000, min_voters: 3 },
                format: Format::LATEST,
                formats: BTreeMap::new(),
                profiles: BTreeMap::new(),
            };
            for id in ids {
                let member = scene.hear_of(*id, &format!("n{id}"), gossip::State::Alive);
                scene.configuration.voters.insert(NodeId(*id));
                scene.configuration.members.insert(NodeId(*id), member);
                scene.follower(*id, 100, NOW_MS);
            }
            scene
        }

        fn hear_of(&mut self, id: u64, name: &str, state: gossip::State) -> Member {
            let member = gossip::Member {
                id: NodeId(id),
                name: name.to_owned(),
                cluster: Some(CLUSTER),
                addr: ([127, 0, 0, 1], id as u16).into(),
                peer_addr: format!("{name}:8401"),
                rpc_addr: format!("{name}:8400"),
                incarnation: 1,
                state,
                since_ms: 0,
            };
            let labels = to_member(&member);
            self.gossip.retain(|known| known.id != member.id);
            self.formats.insert(member.id, Format::LATEST);
            self.gossip.push(member);
            labels
        }

        fn learner(&mut self, id: u64, name: &str) {
            let member = self.hear_of(id, name, gossip::State::Alive);
            self.configuration.learners.insert(NodeId(id));
            self.configuration.members.insert(NodeId(id), member);
        }

        fn follower(&mut self, id: u64, match_index: u64, last_contact_ms: u64) {
            let (match_index, state) = (Index(match_index), ProgressState::Replicate);
            let follower = PeerStatus { match_index, last_contact_ms, state };
            self.followers.insert(NodeId(id), follower);
        }

        fn asks_to_leave(&mut self, id: u64, is_forced: bool) {
            let request = LeaveRequest { is_forced, expires_ms: NOW_MS + 1 };
            self.leaving.insert(NodeId(id), request);
        }

        fn view(&self) -> View<'_> {
            View {
                now_ms: NOW_MS,
                local: NodeId(1),
                cluster: CLUSTER,
                policy: self.policy,
                configuration: &self.configuration,
                timing: Timing::default(),
                last_index: Index(100),
                followers: &self.followers,
                gossip: self.gossip.iter().map(|member| (member.id, member)).collect(),
                leaving: &self.leaving,
                format: self.format,
                reachable_format: Format::LATEST,
                formats: &self.formats,
                profiles: &self.profiles,
            }
        }

        fn change(&self) -> Option<Configuration> {
            self.view().next_change().map(|change| change.target)
        }
    }

    fn ids(set: &BTreeSet<NodeId>) -> Vec<u64> {
        set.iter().map(|id| id.0).collect()
    }

    #[test]
    fn a_healthy_cluster_is_not_changed() {
        assert_eq!(Scene::of_voters(&[1, 2, 3]).change(), None);
    }

    #[test]
    fn a_non_member_becomes_a_learner() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.hear_of(4, "n4", gossip::State::Alive);
        let target = scene.change().expect("a change is due");
        assert_eq!((ids(&target.voters), ids(&target.learners)), (vec![1, 2, 3], vec![4]));
    }

    #[test]
    fn a_non_member_that_is_dead_or_of_another_cluster_is_ignored() {
        let mut scene = Scene::of_voters(&[1]);
        scene.hear_of(4, "n4", gossip::State::Alive);
        scene.gossip.last_mut().expect("just added").cluster = Some(ClusterId(8));
        scene.hear_of(5, "n5", gossip::State::Dead);
        assert_eq!(scene.change(), None);
    }

    #[test]
    fn a_learner_is_promoted_once_it_has_caught_up_and_answers() {
        let mut scene = Scene::of_voters(&[1]);
        scene.learner(4, "n4");
        scene.follower(4, 10, NOW_MS);
        assert_eq!(scene.change(), None, "it lacks 90 entries");
        scene.follower(4, 100, NOW_MS - CONTACT_MS);
        assert_eq!(scene.change(), None, "it has been silent");
        scene.follower(4, 99, NOW_MS - 1);
        assert_eq!(ids(&scene.change().expect("a change is due").voters), [1, 4]);
    }

    #[test]
    fn a_dead_voter_of_three_stays_a_voter() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.hear_of(3, "n3", gossip::State::Dead);
        scene.follower(3, 1, 0);
        assert_eq!(scene.change(), None);
    }

    #[test]
    fn a_voter_that_is_dead_for_long_is_removed_if_enough_remain() {
        let mut scene = Scene::of_voters(&[1, 2, 3, 4]);
        scene.hear_of(4, "n4", gossip::State::Dead);
        scene.follower(4, 1, NOW_MS - 4_999);
        assert_eq!(scene.change(), None, "it may come back");
        scene.follower(4, 1, NOW_MS - 5_000);
        let target = scene.change().expect("a change is due");
        assert_eq!(ids(&target.voters), [1, 2, 3]);
        assert!(target.has_removed(NodeId(4)));
    }

    #[test]
    fn a_silent_member_that_gossip_knows_as_alive_is_not_removed() {
        let mut scene = Scene::of_voters(&[1, 2, 3, 4]);
        scene.follower(4, 1, 0);
        for state in [gossip::State::Alive, gossip::State::Suspect] {
            scene.hear_of(4, "n4", state);
            assert_eq!(scene.change(), None);
        }
    }

    #[test]
    fn a_member_that_answers_is_not_removed_if_gossip_has_it_as_left() {
        let mut scene = Scene::of_voters(&[1, 2, 3, 4]);
        scene.hear_of(4, "n4", gossip::State::Left);
        assert_eq!(scene.change(), None);
    }

    #[test]
    fn dead_members_are_removed_only_with_a_healthy_majority_before_and_after() {
        let mut scene = Scene::of_voters(&[1, 2, 3, 4, 5, 6]);
        for id in [4, 5, 6] {
            scene.hear_of(id, &format!("n{id}"), gossip::State::Dead);
            scene.follower(id, 1, 0);
        }
        assert_eq!(scene.change(), None, "3 of 6 are no majority");
        scene.hear_of(6, "n6", gossip::State::Alive);
        scene.follower(6, 100, NOW_MS);
        assert_eq!(ids(&scene.change().expect("a change is due").voters), [1, 2, 3, 5, 6]);
    }

    #[test]
    fn no_dead_member_is_removed_if_the_policy_disables_that() {
        let mut scene = Scene::of_voters(&[1, 2, 3, 4]);
        scene.policy.dead_after_ms = 0;
        scene.hear_of(4, "n4", gossip::State::Dead);
        scene.follower(4, 1, 0);
        assert_eq!(scene.change(), None);
    }

    #[test]
    fn a_dead_learner_is_removed_whatever_the_number_of_voters() {
        let mut scene = Scene::of_voters(&[1]);
        scene.learner(4, "n4");
        scene.hear_of(4, "n4", gossip::State::Dead);
        scene.follower(4, 1, 0);
        assert!(!scene.change().expect("a change is due").contains(NodeId(4)));
    }

    #[test]
    fn a_learner_that_has_yet_to_gossip_gets_time_to_start() {
        let mut scene = Scene::of_voters(&[1]);
        scene.policy.dead_after_ms = 1_000;
        scene.learner(4, "n4");
        scene.gossip.pop();
        scene.follower(4, 0, NOW_MS - HEALING_SILENCE_MS + 1);
        assert_eq!(scene.change(), None);
        scene.follower(4, 0, NOW_MS - HEALING_SILENCE_MS);
        assert!(!scene.change().expect("a change is due").contains(NodeId(4)));
    }

    #[test]
    fn a_server_that_lost_its_disk_replaces_its_old_member_in_one_change() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.hear_of(3, "n3", gossip::State::Dead);
        scene.follower(3, 1, 0);
        scene.learner(33, "n3");
        scene.follower(33, 100, NOW_MS);
        let target = scene.change().expect("a change is due");
        assert_eq!(ids(&target.voters), [1, 2, 33]);
        assert!(target.has_removed(NodeId(3)));
    }

    #[test]
    fn a_learner_waits_if_the_quorum_would_depend_on_it_unless_it_replaces_its_old_member() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.hear_of(3, "n3", gossip::State::Dead);
        scene.follower(3, 1, NOW_MS - CONTACT_MS);
        scene.learner(4, "n4");
        scene.follower(4, 100, NOW_MS);
        assert_eq!(scene.change(), None, "of four, three must live");
        scene.follower(3, 0, NOW_MS);
        assert_eq!(scene.change(), None, "a new leader has not heard from it");
        scene.follower(3, 1, NOW_MS - CONTACT_MS);
        scene.learner(33, "n3");
        scene.follower(33, 100, NOW_MS);
        assert_eq!(ids(&scene.change().expect("a change is due").voters), [1, 2, 33]);
    }

    #[test]
    fn a_learner_replaces_a_voter_that_is_dead_for_long() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.hear_of(3, "n3", gossip::State::Dead);
        scene.follower(3, 1, 0);
        scene.learner(4, "n4");
        scene.follower(4, 100, NOW_MS);
        assert_eq!(ids(&scene.change().expect("a change is due").voters), [1, 2, 4]);
    }

    #[test]
    fn a_fifth_voter_can_join_while_one_of_four_is_dead() {
        let mut scene = Scene::of_voters(&[1, 2, 3, 4]);
        scene.follower(4, 1, NOW_MS - CONTACT_MS);
        scene.learner(5, "n5");
        scene.follower(5, 100, NOW_MS);
        assert_eq!(ids(&scene.change().expect("a change is due").voters), [1, 2, 3, 4, 5]);
    }

    #[test]
    fn a_non_member_with_a_living_members_name_is_refused_and_reported() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.hear_of(33, "n3", gossip::State::Alive);
        assert_eq!(scene.change(), None);
        let conflicts = scene.view().name_conflicts().map(|member| member.id).collect::<Vec<_>>();
        assert_eq!(conflicts, [NodeId(33)]);
    }

    #[test]
    fn a_member_that_asks_to_leave_is_removed_if_the_rest_has_a_healthy_majority() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.asks_to_leave(2, true);
        assert_eq!(ids(&scene.change().expect("a change is due").voters), [1, 3]);
        scene.follower(3, 100, 0);
        scene.hear_of(3, "n3", gossip::State::Dead);
        assert_eq!(scene.change(), None, "1 alone is no majority of 1 and 3");
    }

    #[test]
    fn a_member_leaves_without_force_only_if_enough_voters_remain() {
        let mut scene = Scene::of_voters(&[1, 2, 3, 4]);
        scene.asks_to_leave(4, false);
        let target = scene.change().expect("a change is due");
        assert_eq!(ids(&target.voters), [1, 2, 3]);
        scene.configuration = target;
        scene.asks_to_leave(3, false);
        assert_eq!(scene.change(), None, "two voters are fewer than the policy wants");
        scene.asks_to_leave(3, true);
        assert_eq!(ids(&scene.change().expect("a change is due").voters), [1, 2]);
    }

    #[test]
    fn a_removed_server_is_never_admitted_again() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.configuration.remove(NodeId(2));
        assert_eq!(scene.change(), None, "it is alive, and a member no more");
    }

    #[test]
    fn a_new_leader_removes_no_member_before_a_majority_of_the_rest_has_answered() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.asks_to_leave(2, true);
        scene.follower(3, 0, NOW_MS);
        assert_eq!(scene.change(), None, "3 was counted as in contact when 1 was elected");
        scene.follower(3, 100, NOW_MS);
        assert_eq!(ids(&scene.change().expect("a change is due").voters), [1, 3]);
    }

    #[test]
    fn a_server_joins_only_once_it_is_known_to_have_the_format() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.hear_of(4, "n4", gossip::State::Alive);
        scene.formats.remove(&NodeId(4));
        assert_eq!((scene.change(), scene.view().too_old().count()), (None, 0));
        for older in 0..Format::LATEST.0 {
            scene.formats.insert(NodeId(4), Format(older));
            assert_eq!((scene.change(), scene.view().too_old().count()), (None, 1));
        }
        scene.hear_of(5, "n5", gossip::State::Alive);
        assert_eq!(ids(&scene.change().expect("others still join").learners), [5]);
    }

    #[test]
    fn an_old_server_joins_only_while_an_old_member_prevents_the_upgrade() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.format = Format::FIRST;
        scene.hear_of(4, "n4", gossip::State::Alive);
        scene.formats.insert(NodeId(4), Format::FIRST);
        assert_eq!(scene.change(), None, "the upgrade may be in the log");
        scene.formats.remove(&NodeId(3));
        assert_eq!(scene.change(), None, "an earlier leader may have logged it");
        scene.formats.insert(NodeId(3), Format::FIRST);
        assert_eq!(ids(&scene.change().expect("a change is due").learners), [4]);
        scene.format = Format::LATEST;
        assert_eq!(scene.change(), None, "a member was downgraded after the upgrade");
    }

    #[test]
    fn a_member_that_restarts_with_the_name_of_another_keeps_its_own() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        scene.gossip[2].name = "n2".to_owned();
        assert_eq!((scene.change(), scene.view().name_conflicts().count()), (None, 1));
        scene.gossip[2].rpc_addr = "elsewhere:8400".to_owned();
        let member = &scene.change().expect("a change is due").members[&NodeId(3)];
        assert_eq!((&*member.name, &*member.rpc_addr), ("n3", "elsewhere:8400"));
    }

    #[test]
    fn members_that_already_share_a_name_stay_and_can_be_renamed() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        for id in 1..=3 {
            let member = scene.hear_of(id, "clone", gossip::State::Alive);
            scene.configuration.members.insert(NodeId(id), member);
        }
        assert_eq!(scene.change(), None);
        scene.hear_of(3, "n3", gossip::State::Alive);
        assert_eq!(scene.change().expect("a change is due").members[&NodeId(3)].name, "n3");
    }

    #[test]
    fn a_leader_never_removes_itself() {
        let mut scene = Scene::of_voters(&[1, 2]);
        scene.asks_to_leave(1, true);
        assert_eq!(scene.change(), None);
    }

    #[test]
    fn a_member_that_moved_gets_its_new_address() {
        let mut scene = Scene::of_voters(&[1, 2]);
        scene.gossip[1].rpc_addr = "elsewhere:8400".to_owned();
        let target = scene.change().expect("a change is due");
        assert_eq!(target.members[&NodeId(2)].rpc_addr, "elsewhere:8400");
    }

    #[test]
    fn a_damaged_server_at_a_barred_address_returns_only_as_a_member_or_with_a_reservation() {
        let mut scene = Scene::of_voters(&[1, 2, 3]);
        let urls = ["n3", "n4"].map(|name| format!("http://{name}:8401"));
        scene.configuration.roster.expel(NodeId(7), &urls);
        scene.follower(3, 100, 0);
        let [member, stranger] =
            [3, 4].map(|id| scene.hear_of(id, &format!("n{id}"), gossip::State::Dead));
        scene.view().healing(NodeId(8), member).expect("it is a member");
        scene.view().healing(NodeId(8), stranger.clone()).expect_err("it is barred");
        let seat = crate::types::Seat { id: 5, peer_urls: urls[1..].into(), ..<_>::default() };
        scene.configuration.roster.seats.push(seat);
        scene.view().healing(NodeId(8), stranger).expect("a tool has added it again");
    }
}
