//! Chooses the membership change that the leader proposes next. `admission` decides which changes
//! are allowed.
//!
//! ```text
//!               gossip: alive, same cluster            caught up
//!   non-member ───────────────────────────> learner ───────────────────────> voter
//!                                              |    <───────────────────────   |
//!                                              |     dead for 10 s: replaced,  |
//!                                              |     or one of an even number  |
//!                                              +─── leaves, or dead for long ──+──> removed
//! ```
//!
//! Only the leader proposes changes, one at a time. Gossip alone changes nothing, and a server that
//! restarts or crashes stays a member. The leader notifies a removed server, which sets its data
//! aside, and can return only under a new id.
//!
//! A new server takes the vote of a dead voter in one joint change. The dead member stays a
//! learner, so it keeps its data if it only reboots.
//!
//! A voter is dead once gossip reports it as dead and it has not responded to the leader for 10 s.
//! While a voter is failing but not yet dead, a new server stays a learner: a fourth voter would
//! enlarge the quorum just when a voter fails. A dead voter also loses its vote without a
//! replacement if the number of voters is even and `min-voters` remain; it gets the vote back if it
//! returns. With `dead-server-timeout-ms: 0`, as under etcd's flags, a dead voter keeps its vote
//! until it is removed.
//!
//! The leader also records the new addresses and URLs of members. A member that has moved may be a
//! *copy*: a second server that runs on a copy of the original member's data directory. A member
//! *keeps up* if it has stored entries from this leader and has responded recently.

use std::collections::BTreeSet;

use super::admission::{MembershipProposal, MembershipRequest, RemovalCause, admit};
use super::rejection::MembershipRejection;
use super::standby::StandbyStatus;
use super::view::{HEALING_SILENCE_MS, MembershipView, to_member};
use crate::gossip;
use crate::replica::action::ReplicaEvent;
use crate::replica::config::MAX_MEMBERS;
use crate::types::{Configuration, NodeId, PeerInfo};

impl MembershipView<'_> {
    /// Returns the next change to propose, if one is due.
    pub(crate) fn next_change(&self) -> Option<MembershipProposal> {
        let admitted = |request| admit(self, &request).ok();
        let is_confirmed = |_: &MembershipProposal| self.members_blocking_move().next().is_none();
        self.member_requests()
            .find_map(admitted)
            .or_else(|| self.address_change().filter(is_confirmed))
            .or_else(|| self.non_members().map(join).find_map(admitted))
            .or_else(|| self.url_change().filter(is_confirmed))
    }

    /// Returns the removals, promotions and demotions that are wanted for current members, most
    /// urgent first.
    fn member_requests(&self) -> impl Iterator<Item = MembershipRequest<'static>> {
        let Configuration { members, voters, learners, .. } = self.configuration;
        let leaving = self.leaving.iter().filter(|(id, _)| members.contains_key(id));
        let leaves = leaving.map(|(id, request)| {
            MembershipRequest::Remove(*id, RemovalCause::Requested { is_forced: request.is_forced })
        });
        let dead = members
            .keys()
            .filter(|id| self.is_long_dead(**id) && self.standby_status(**id) == StandbyStatus::No);
        let abandoned = learners.iter().filter(|id| self.is_abandoned(**id));

        // With an even number of voters, demote a dead one. That lowers the quorum by one, so the
        // cluster survives one more failure.
        let excess_voter = if voters.len() % 2 == 0 { self.dead_voter() } else { None };

        leaves
            .chain(self.promotable_learners().map(MembershipRequest::Promote))
            .chain(dead.map(|id| MembershipRequest::Remove(*id, RemovalCause::Dead)))
            .chain(
                abandoned.map(|id| MembershipRequest::Remove(*id, RemovalCause::OldMemberReturned)),
            )
            .chain(
                excess_voter
                    .into_iter()
                    .chain(self.unmarked_non_voters())
                    .map(MembershipRequest::Demote),
            )
    }

    /// Returns the members that run with the setting `non-voter`, but that the member list does not
    /// mark as learners yet. The leader must record that mark, or a later leader that has not heard
    /// from such a member could promote it.
    fn unmarked_non_voters(&self) -> impl Iterator<Item = NodeId> {
        let Configuration { members, member_list, .. } = self.configuration;
        let is_due = |id: &NodeId| self.is_non_voter(*id) && !member_list.awaits_promotion(*id);
        members.keys().copied().filter(is_due)
    }

    /// Returns whether this leader must transfer leadership because it has the setting `non-voter`.
    /// A leader cannot demote itself, so another voter that has caught up must take over first.
    pub(in crate::replica::lifecycle::membership) fn must_transfer_leadership(&self) -> bool {
        let is_successor = |id: &NodeId| !self.is_non_voter(*id) && self.caught_up(*id);
        self.unmarked_non_voters().any(|id| {
            admit(self, &MembershipRequest::Demote(id)) == Err(MembershipRejection::MemberIsLeader)
        }) && self.configuration.voters.iter().any(is_successor)
    }

    /// Returns the addresses that need a DNS lookup before the leader's next membership decisions.
    ///
    /// The leader compares a joining server's address with those that `MemberAdd` has reserved, and
    /// with those that may join under access control. It also compares a dead non-voter's address
    /// with its own seeds, because a non-voter among the seeds is never removed as dead.
    pub(crate) fn addrs_to_resolve(&self) -> BTreeSet<String> {
        let Configuration { members, member_list, .. } = self.configuration;
        let dead = members
            .iter()
            .filter(|(id, _)| member_list.awaits_promotion(**id) && self.is_long_dead(**id));
        let unmatched =
            dead.map(|(_, member)| &member.peer_addr).filter(|addr| !self.seeds.contains(addr));

        let of_server = |server: &gossip::GossipMember| {
            let reserved = self.unmatched_addrs(server.id, &server.peer_addr);
            [reserved, self.addrs_to_expect(server.id, &to_member(server))].concat()
        };

        self.non_members()
            .flat_map(of_server)
            .chain(unmatched.flat_map(|addr| self.seeds.iter().chain([addr]).cloned()))
            .collect()
    }

    /// Returns a log event for each server that cannot join, be promoted or change its name, and
    /// for each unreachable member that delays an address change.
    pub(crate) fn blockers(&self) -> Vec<ReplicaEvent> {
        let joins = self.non_members().map(|server| (join(server), server.id, &*server.name));
        let promotions = self
            .promotable_learners()
            .map(|id| (MembershipRequest::Promote(id), id, self.name(id)));
        let rejected = joins.chain(promotions).filter_map(|(request, id, name)| {
            admit(self, &request).err()?.to_event(id, name.to_owned())
        });

        let renamed = self.gossip.values().filter(|server| self.kept_name(server).is_some());
        let awaited = self.members_blocking_move().filter(|id| !self.may_be_alive(*id));
        rejected
            .chain(awaited.map(|id| ReplicaEvent::AddressChangeBlocked(self.name(id).to_owned())))
            .chain(
                renamed.map(|server| ReplicaEvent::NameTaken {
                    name: server.name.clone(),
                    id: server.id,
                }),
            )
            .collect()
    }

    /// Returns the servers that may not join, because access control is on and the leader knows
    /// neither their names nor their addresses. The leader announces them, so that they can tell
    /// the operator why they wait.
    pub(in crate::replica::lifecycle::membership) fn unexpected_servers(
        &self,
    ) -> impl Iterator<Item = NodeId> {
        let is_unexpected = |server: &&gossip::GossipMember| {
            matches!(admit(self, &join(server)), Err(MembershipRejection::UnexpectedServer(_)))
        };
        self.non_members().filter(is_unexpected).map(|server| server.id).take(MAX_MEMBERS)
    }

    /// Returns whether the learner `id` should be removed because it is no longer needed. It joined
    /// to replace a member with the same name, but has stopped responding, and that member is
    /// replicating the log again.
    fn is_abandoned(&self, id: NodeId) -> bool {
        self.silent_ms(id) >= HEALING_SILENCE_MS
            && self.members_with_name(self.name(id), id).any(|old| self.keeps_up(old))
    }

    /// Returns the members that must still respond before this leader, which has itself moved to a
    /// new address, may record the members' new addresses.
    ///
    /// The leader and its followers may all run on copies of another cluster's data directories.
    /// Such a server does not dial the addresses in its configuration until its own new address is
    /// recorded there. If that happened while a member still had its old address, the copies would
    /// dial the original cluster after a restart.
    fn members_blocking_move(&self) -> impl Iterator<Item = NodeId> {
        let Configuration { voters, learners, .. } = self.configuration;
        let is_moving = |id: &NodeId| {
            self.gossip
                .get(id)
                .is_some_and(|server| self.policy.is_moving(server, self.configuration))
        };
        let may_be_copy = is_moving(&self.local);
        // Wait for the learners only if every voter has moved. A voter that is still at its
        // recorded address does not run on a copied data directory. It proves that this is the
        // original cluster, so a dead learner need not delay recording the new addresses.
        let awaits_learners = voters.iter().all(is_moving);
        let members = voters.iter().chain(learners.iter().filter(move |_| awaits_learners));
        members.copied().filter(move |id| may_be_copy && self.confirmed_gossip_entry(*id).is_none())
    }

    /// Returns what gossip reports about a member, if the leader may record the address in that
    /// report in the Raft configuration. The member must be alive and, with `confirm-moves`, must
    /// be replicating this leader's log.
    fn confirmed_gossip_entry(&self, id: NodeId) -> Option<&gossip::GossipMember> {
        // With `confirm-moves`, the server must also have stored entries from this leader and have
        // responded recently. A server on an outdated copy of the member's data directory cannot do
        // that, so its address is not recorded.
        let is_confirmed = !self.policy.confirm_moves || self.keeps_up(id);
        self.gossip
            .get(&id)
            .copied()
            .filter(|server| server.state == gossip::GossipState::Alive && is_confirmed)
    }

    /// Returns the change that records the new addresses of all members that have moved.
    ///
    /// All addresses must change in one log entry, because these servers may run on copies of
    /// another cluster's data directories. A server dials all members once its own new address is
    /// recorded. If the other addresses were still the old ones, it would reach the original
    /// cluster after a restart.
    fn address_change(&self) -> Option<MembershipProposal> {
        let mut moved = Vec::new();
        let mut names = Vec::new();

        for (id, member) in &self.configuration.members {
            let Some(known) = self.confirmed_gossip_entry(*id) else { continue };
            let mut current = to_member(known);
            if self.kept_name(known).is_some() || names.contains(&current.name) {
                current.name.clone_from(&member.name);
            }
            if current != *member {
                names.push(current.name.clone());
                moved.push((*id, current));
            }
        }
        let reason = match &names[..] {
            [] => return None,
            [name] => format!("{name} has a new address"),
            _ => format!("{} have new addresses", names.join(", ")),
        };
        let mut target = self.configuration.clone();
        target.members.extend(moved);
        Some(MembershipProposal { target, reason })
    }

    /// Returns the old name of a member that has restarted with the name of another member. It
    /// keeps the old name in the configuration, so that names stay unique.
    fn kept_name(&self, server: &gossip::GossipMember) -> Option<&String> {
        let name = &self.configuration.members.get(&server.id)?.name;
        let is_taken = || self.members_with_name(&server.name, server.id).next().is_some();
        (*name != server.name && is_taken()).then_some(name)
    }

    /// Returns the live servers that gossip with this cluster's id, but are not members and have
    /// not asked to leave.
    fn non_members(&self) -> impl Iterator<Item = &gossip::GossipMember> {
        self.gossip.values().copied().filter(|member| {
            member.state == gossip::GossipState::Alive
                && member.cluster == Some(self.cluster)
                && !self.configuration.contains(member.id)
                && !self.leaving.contains_key(&member.id)
        })
    }

    /// Returns the change that records the peer and client URLs of the members, if any differ from
    /// those in the configuration.
    fn url_change(&self) -> Option<MembershipProposal> {
        let Configuration { members, member_list, .. } = self.configuration;
        let is_new = |node: &NodeId, peer_info: &PeerInfo| {
            let urls = (&peer_info.peer_urls, &peer_info.client_urls);
            let Some(member_entry) = member_list.entry_of(*node) else {
                let derived = self.derived_peer_info(*node);
                return urls != (&derived.peer_urls, &derived.client_urls);
            };
            urls != (&member_entry.advertised, &member_entry.client_urls)
        };

        let mut target = None;
        for (node, peer_info) in &self.peer_infos {
            if members.contains_key(node) && self.keeps_up(*node) && is_new(node, peer_info) {
                let target = target.get_or_insert_with(|| self.configuration.clone());
                let member_entry = target.member_list.entry_mut(member_list.member_id(*node));
                if member_entry.advertised != peer_info.peer_urls {
                    member_entry.advertised.clone_from(&peer_info.peer_urls);
                    member_entry.peer_urls.clone_from(&peer_info.peer_urls);
                }
                member_entry.client_urls.clone_from(&peer_info.client_urls);
            }
        }
        Some(MembershipProposal { target: target?, reason: "members have new URLs".to_owned() })
    }
}

fn join(server: &gossip::GossipMember) -> MembershipRequest<'static> {
    MembershipRequest::Join(server.id, to_member(server))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;
    use crate::raft::{PeerStatus, ProgressState};
    use crate::replica::config::MembershipPolicy;
    use crate::replica::lifecycle::membership::reconfiguration::view::LeaveRequest;
    use crate::replica::lifecycle::membership::reconfiguration::view::{
        DEMOTION_DELAY_MS, JoinGate, derive_peer_info,
    };
    use crate::replica::peers::AddressBook;
    use crate::types::{
        AdaptiveTiming, ClusterId, ClusterMember, HealRequest, Index, MemberChange,
        MemberChangeError, MemberChangeKind, MemberEntry, StoreFormat,
    };

    const CLUSTER: ClusterId = ClusterId(9);
    const NOW_MS: u64 = 100_000;
    const CONTACT_MS: u64 = 3 * crate::types::ELECTION_TIMEOUT_MS;

    /// A cluster as seen by its leader, server 1.
    struct ClusterFixture {
        configuration: Configuration,
        gossip: Vec<gossip::GossipMember>,
        followers: BTreeMap<NodeId, PeerStatus>,
        leaving: BTreeMap<NodeId, LeaveRequest>,
        policy: MembershipPolicy,
        format: StoreFormat,
        formats: BTreeMap<NodeId, StoreFormat>,
        peer_infos: BTreeMap<NodeId, PeerInfo>,
        addresses: AddressBook,
    }

    impl ClusterFixture {
        fn of_voters(ids: &[u64]) -> ClusterFixture {
            let mut fixture = ClusterFixture {
                configuration: Configuration::default(),
                gossip: Vec::new(),
                followers: BTreeMap::new(),
                leaving: BTreeMap::new(),
                policy: MembershipPolicy {
                    dead_server_timeout_ms: 5_000,
                    confirm_moves: false,
                    ..Default::default()
                },
                format: StoreFormat::LATEST,
                formats: BTreeMap::new(),
                peer_infos: BTreeMap::new(),
                addresses: AddressBook::default(),
            };
            for id in ids {
                let member =
                    fixture.add_to_gossip(*id, &format!("n{id}"), gossip::GossipState::Alive);
                fixture.configuration.voters.insert(NodeId(*id));
                fixture.configuration.members.insert(NodeId(*id), member);
                fixture.follower(*id, 100, NOW_MS);
            }
            fixture
        }

        fn add_to_gossip(
            &mut self,
            id: u64,
            name: &str,
            state: gossip::GossipState,
        ) -> ClusterMember {
            let member = gossip::GossipMember {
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
            // These URLs are derived from the member's addresses, so the leader has no URL change
            // to propose.
            self.peer_infos.insert(member.id, derive_peer_info(&labels, &PeerInfo::default()));
            self.gossip.retain(|known| known.id != member.id);
            self.formats.insert(member.id, StoreFormat::LATEST);
            self.gossip.push(member);
            labels
        }

        fn learner(&mut self, id: u64, name: &str) {
            let member = self.add_to_gossip(id, name, gossip::GossipState::Alive);
            self.configuration.learners.insert(NodeId(id));
            self.configuration.members.insert(NodeId(id), member);
        }

        fn follower(&mut self, id: u64, match_index: u64, last_contact_ms: u64) {
            let match_index = Index(match_index);
            let state = ProgressState::Replicate;
            let follower = PeerStatus { match_index, last_contact_ms, state };
            self.followers.insert(NodeId(id), follower);
        }

        fn asks_to_leave(&mut self, id: u64, is_forced: bool) {
            let request = LeaveRequest { is_forced, expires_ms: NOW_MS + 1 };
            self.leaving.insert(NodeId(id), request);
        }

        fn view(&self) -> MembershipView<'_> {
            MembershipView {
                now_ms: NOW_MS,
                leader_since_ms: 0,
                addresses: &self.addresses,
                seeds: &[],
                local: NodeId(1),
                cluster: CLUSTER,
                policy: self.policy,
                gate: JoinGate::Open,
                configuration: &self.configuration,
                timing: AdaptiveTiming::default(),
                last_index: Index(100),
                earlier_commit: Some(Index(100)),
                followers: &self.followers,
                gossip: self.gossip.iter().map(|member| (member.id, member)).collect(),
                leaving: &self.leaving,
                format: self.format,
                reachable_format: StoreFormat::LATEST,
                outdated: Default::default(),
                formats: self.formats.clone(),
                peer_infos: self.peer_infos.iter().map(|(id, it)| (*id, it)).collect(),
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
        assert_eq!(ClusterFixture::of_voters(&[1, 2, 3]).change(), None);
    }

    #[test]
    fn a_non_member_becomes_a_learner() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.add_to_gossip(4, "n4", gossip::GossipState::Alive);
        let target = fixture.change().expect("a change is due");
        assert_eq!((ids(&target.voters), ids(&target.learners)), (vec![1, 2, 3], vec![4]));
    }

    /// Returns three voters, of which the third is dead, and a new server with this name and
    /// address.
    fn with_joiner(name: &str, addr: &str) -> ClusterFixture {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.add_to_gossip(3, "n3", gossip::GossipState::Dead);
        fixture.follower(3, 1, 0);
        fixture.policy.dead_server_timeout_ms = 0;

        let member = ClusterMember {
            peer_addr: addr.to_owned(),
            ..fixture.add_to_gossip(4, name, gossip::GossipState::Alive)
        };
        fixture.gossip.last_mut().expect("just added").peer_addr = addr.to_owned();
        fixture.peer_infos.insert(NodeId(4), derive_peer_info(&member, &PeerInfo::default()));
        fixture
    }

    /// Returns whether server 4 may join, and whether it is reported as unexpected. The hosts
    /// `seed` and `alias` resolve to 10.0.0.9.
    fn passes(fixture: &mut ClusterFixture, gate: JoinGate) -> (bool, bool) {
        let seeds = ["seed:8401".to_owned()];
        let wanted = MembershipView { gate, seeds: &seeds, ..fixture.view() }.addrs_to_resolve();
        let found = wanted.into_iter().map(|name| {
            let is_known = name.starts_with("seed") || name.starts_with("alias");
            (name, Vec::from_iter(is_known.then(|| ([10, 0, 0, 9], 8401).into())))
        });
        fixture.addresses.resolved(found.collect(), NOW_MS);

        let view = MembershipView { gate, seeds: &seeds, ..fixture.view() };
        let joins = view.next_change().is_some_and(|change| change.target.contains(NodeId(4)));
        (joins, view.unexpected_servers().eq([NodeId(4)]))
    }

    #[test]
    fn with_access_control_only_an_expected_server_joins() {
        for (case, name, addr, joins) in [
            ("a stranger", "new", "new:8401", false),
            ("one at another port of a seed", "new", "10.0.0.9:9401", false),
            ("a seed", "new", "seed:8401", true),
            ("a seed by its IP address", "new", "10.0.0.9:8401", true),
            ("a seed by another name", "new", "alias:8401", true),
            ("one at a member's address", "new", "n3:8401", true),
            ("one with a member's name", "n3", "new:8401", true),
            ("one that a tool has added", "new", "added:8401", true),
            ("a founder that has moved", "late", "new:8401", true),
        ] {
            let mut fixture = with_joiner(name, addr);
            for (id, name, url) in [(7, "", "http://added:8401"), (8, "late", "http://late:8401")] {
                let name = name.to_owned();
                let peer_urls = vec![url.to_owned()];
                fixture.configuration.member_list.entries.push(MemberEntry {
                    id,
                    name,
                    peer_urls,
                    ..MemberEntry::default()
                });
            }
            assert_eq!(passes(&mut fixture, JoinGate::Closed), (joins, !joins), "{case}");
        }
    }

    #[test]
    fn an_unexpected_server_joins_if_the_gate_is_open_or_it_was_removed_by_timeout() {
        let mut fixture = with_joiner("new", "new:8401");
        assert_eq!(passes(&mut fixture, JoinGate::Open), (true, false));
        assert_eq!(passes(&mut fixture, JoinGate::Undecided), (false, false));

        fixture.peer_infos.get_mut(&NodeId(4)).expect("it has one").is_rejoining = true;
        assert_eq!(passes(&mut fixture, JoinGate::Closed), (true, false));
    }

    #[test]
    fn an_unexpected_server_gets_no_copy_by_asking_to_heal() {
        let mut fixture = with_joiner("new", "new:8401");
        fixture.configuration.member_list.record_timeout_removal(NodeId(5));
        passes(&mut fixture, JoinGate::Closed);

        let view = MembershipView { gate: JoinGate::Closed, ..fixture.view() };
        let rejection = |old_node| {
            let name = "new".to_owned();
            let peer_addr = "new:8401".to_owned();
            let format = StoreFormat::LATEST.0.into();
            let request = HealRequest {
                node: 98,
                old_node,
                name,
                peer_addr,
                format,
                ..HealRequest::default()
            };
            admit(&view, &MembershipRequest::Heal(&request, 0)).err()
        };
        let unexpected = Some(MembershipRejection::UnexpectedServer("new:8401".to_owned()));
        assert_eq!([None, Some(4)].map(rejection), [unexpected.clone(), unexpected]);
        assert_eq!([Some(3), Some(5)].map(rejection), [None, None]);
    }

    #[test]
    fn a_non_member_that_is_dead_or_of_another_cluster_is_ignored() {
        let mut fixture = ClusterFixture::of_voters(&[1]);
        fixture.add_to_gossip(4, "n4", gossip::GossipState::Alive);
        fixture.gossip.last_mut().expect("just added").cluster = Some(ClusterId(8));
        fixture.add_to_gossip(5, "n5", gossip::GossipState::Dead);
        assert_eq!(fixture.change(), None);
    }

    #[test]
    fn a_learner_is_promoted_once_it_has_caught_up_and_answers() {
        let mut fixture = ClusterFixture::of_voters(&[1]);
        fixture.learner(4, "n4");
        fixture.follower(4, 10, NOW_MS);
        assert_eq!(fixture.change(), None, "it lacks 90 entries");
        fixture.follower(4, 100, NOW_MS - CONTACT_MS);
        assert_eq!(fixture.change(), None, "it has been silent");
        fixture.follower(4, 99, NOW_MS - 1);
        assert_eq!(ids(&fixture.change().expect("a change is due").voters), [1, 4]);
    }

    #[test]
    fn a_dead_voter_of_three_stays_a_voter() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.add_to_gossip(3, "n3", gossip::GossipState::Dead);
        fixture.follower(3, 1, 0);
        assert_eq!(fixture.change(), None);
    }

    #[test]
    fn a_voter_that_is_dead_for_long_is_removed_if_enough_remain() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3, 4]);
        fixture.add_to_gossip(4, "n4", gossip::GossipState::Dead);
        fixture.follower(4, 1, NOW_MS - 4_999);
        assert_eq!(fixture.change(), None, "it may come back");
        fixture.follower(4, 1, NOW_MS - 5_000);
        let target = fixture.change().expect("a change is due");
        assert_eq!(ids(&target.voters), [1, 2, 3]);
        assert!(target.has_removed(NodeId(4)));
    }

    #[test]
    fn a_silent_member_that_gossip_knows_as_alive_is_not_removed() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3, 4]);
        fixture.follower(4, 1, 0);
        for state in [gossip::GossipState::Alive, gossip::GossipState::Suspect] {
            fixture.add_to_gossip(4, "n4", state);
            assert_eq!(fixture.change(), None);
        }
    }

    #[test]
    fn a_member_that_answers_is_not_removed_if_gossip_has_it_as_left() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3, 4]);
        fixture.add_to_gossip(4, "n4", gossip::GossipState::Left);
        assert_eq!(fixture.change(), None);
    }

    #[test]
    fn dead_members_are_removed_only_with_a_healthy_majority_before_and_after() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3, 4, 5, 6]);
        for id in [4, 5, 6] {
            fixture.add_to_gossip(id, &format!("n{id}"), gossip::GossipState::Dead);
            fixture.follower(id, 1, 0);
        }
        assert_eq!(fixture.change(), None, "3 of 6 are no majority");
        fixture.add_to_gossip(6, "n6", gossip::GossipState::Alive);
        fixture.follower(6, 100, NOW_MS);
        assert_eq!(ids(&fixture.change().expect("a change is due").voters), [1, 2, 3, 5, 6]);
    }

    #[test]
    fn no_dead_member_is_removed_if_the_policy_disables_that() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3, 4]);
        fixture.policy.dead_server_timeout_ms = 0;
        fixture.add_to_gossip(4, "n4", gossip::GossipState::Dead);
        fixture.follower(4, 1, 0);
        assert_eq!(fixture.change(), None);
    }

    #[test]
    fn a_dead_learner_is_removed_whatever_the_number_of_voters() {
        let mut fixture = ClusterFixture::of_voters(&[1]);
        fixture.learner(4, "n4");
        fixture.add_to_gossip(4, "n4", gossip::GossipState::Dead);
        fixture.follower(4, 1, 0);
        assert!(!fixture.change().expect("a change is due").contains(NodeId(4)));
    }

    #[test]
    fn a_standby_stays_however_short_the_timeout_is() {
        let mut fixture = ClusterFixture::of_voters(&[1]);
        fixture.policy.dead_server_timeout_ms = 100;
        fixture.learner(4, "n4");
        fixture.configuration.member_list.entry_mut(4).is_learner = true;
        fixture.add_to_gossip(4, "n4", gossip::GossipState::Dead);

        let seeds = ["n4:8401".to_owned()];
        for silent_ms in (100..NOW_MS).step_by(100) {
            fixture.follower(4, 100, NOW_MS - silent_ms);
            assert_eq!(
                MembershipView { seeds: &seeds, ..fixture.view() }.next_change().filter(removes_4),
                None
            );
        }
        assert!(fixture.view().next_change().is_some_and(|it| removes_4(&it)), "it is no seed");
    }

    /// Returns a full cluster of one voter and dead non-voters, where lower ids died earlier.
    /// Server 99 is waiting to join.
    fn full_of_dead_replicas() -> ClusterFixture {
        let mut fixture = ClusterFixture::of_voters(&[1]);
        for id in 2..=MAX_MEMBERS as u64 {
            fixture.learner(id, &format!("n{id}"));
            fixture.configuration.member_list.entry_mut(id).is_learner = true;
            fixture.add_to_gossip(id, &format!("n{id}"), gossip::GossipState::Dead);
            fixture.follower(id, 1, id);
        }
        fixture.add_to_gossip(99, "n99", gossip::GossipState::Alive);
        fixture
    }

    #[test]
    fn a_join_at_the_limit_displaces_the_longest_dead_replica_that_is_not_known_as_a_seed() {
        let mut fixture = full_of_dead_replicas();
        let seeds = ["n2:8401", "alias-of-n3:8401", "gone:8401"].map(str::to_owned);
        let view = MembershipView { seeds: &seeds, ..fixture.view() };
        assert_eq!(view.next_change(), None, "the lookups may yet find a standby");
        let reason = MembershipRejection::TooManyMembers.to_string();
        assert_eq!(view.blockers(), [ReplicaEvent::JoinRejected { name: "n99".into(), reason }]);

        let found = view.addrs_to_resolve().into_iter().map(|name| {
            let socket = name.ends_with("n3:8401").then(|| ([10, 0, 0, 3], 8401).into());
            (name, Vec::from_iter(socket))
        });
        fixture.addresses.resolved(found.collect(), NOW_MS);
        let view = MembershipView { seeds: &seeds, ..fixture.view() };
        let target = view.next_change().expect("the join is due").target;
        assert!(
            target.contains(NodeId(99)) && target.member_list.was_removed_for_timeout(NodeId(4))
        );
        assert_eq!(target.members.len(), MAX_MEMBERS);

        let healing = HealRequest {
            node: 98,
            format: StoreFormat::LATEST.0.into(),
            ..HealRequest::default()
        };
        assert!(removes_4(
            &admit(&view, &MembershipRequest::Heal(&healing, 0)).expect("it may heal")
        ));

        fixture.gossip.pop();
        assert_eq!(
            MembershipView { seeds: &seeds, ..fixture.view() }.next_change(),
            None,
            "no place is needed"
        );
    }

    fn removes_4(change: &MembershipProposal) -> bool {
        !change.target.contains(NodeId(4))
    }

    #[test]
    fn a_learner_that_has_yet_to_gossip_gets_time_to_start() {
        let mut fixture = ClusterFixture::of_voters(&[1]);
        fixture.policy.dead_server_timeout_ms = 1_000;
        fixture.learner(4, "n4");
        fixture.gossip.pop();
        fixture.follower(4, 0, NOW_MS - HEALING_SILENCE_MS + 1);
        assert_eq!(fixture.change(), None);
        fixture.follower(4, 0, NOW_MS - HEALING_SILENCE_MS);
        assert!(!fixture.change().expect("a change is due").contains(NodeId(4)));
    }

    #[test]
    fn a_server_that_lost_its_disk_replaces_its_old_member_in_one_change() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.add_to_gossip(3, "n3", gossip::GossipState::Dead);
        fixture.follower(3, 1, 0);
        fixture.learner(33, "n3");
        fixture.follower(33, 100, NOW_MS);
        let target = fixture.change().expect("a change is due");
        assert_eq!(ids(&target.voters), [1, 2, 33]);
        assert!(target.has_removed(NodeId(3)));
    }

    #[test]
    fn a_learner_waits_if_the_quorum_would_depend_on_it_unless_it_replaces_its_old_member() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.add_to_gossip(3, "n3", gossip::GossipState::Dead);
        fixture.follower(3, 1, NOW_MS - CONTACT_MS);
        fixture.learner(4, "n4");
        fixture.follower(4, 100, NOW_MS);
        assert_eq!(fixture.change(), None, "of four, three must live");
        fixture.follower(3, 0, NOW_MS);
        assert_eq!(fixture.change(), None, "a new leader has not heard from it");
        fixture.follower(3, 1, NOW_MS - CONTACT_MS);
        fixture.learner(33, "n3");
        fixture.follower(33, 100, NOW_MS);
        assert_eq!(ids(&fixture.change().expect("a change is due").voters), [1, 2, 33]);
    }

    #[test]
    fn a_learner_replaces_a_voter_that_is_dead_for_long() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.add_to_gossip(3, "n3", gossip::GossipState::Dead);
        fixture.follower(3, 1, 0);
        fixture.learner(4, "n4");
        fixture.follower(4, 100, NOW_MS);
        assert_eq!(ids(&fixture.change().expect("a change is due").voters), [1, 2, 4]);
    }

    #[test]
    fn a_fifth_voter_is_added_beside_a_silent_one_only_if_it_will_not_replace_that() {
        for (dead_server_timeout_ms, silent_ms, is_added) in [
            (5_000, CONTACT_MS, false),
            (5_000, 2 * DEMOTION_DELAY_MS, true),
            (0, CONTACT_MS, true),
        ] {
            let mut fixture = ClusterFixture::of_voters(&[1, 2, 3, 4]);
            fixture.policy.dead_server_timeout_ms = dead_server_timeout_ms;
            fixture.follower(4, 1, NOW_MS - silent_ms);
            fixture.learner(5, "n5");
            fixture.follower(5, 100, NOW_MS);
            assert_eq!(fixture.change().map(|target| target.voters.len()), is_added.then_some(5));
        }
    }

    #[test]
    fn a_server_neither_joins_nor_votes_before_its_peer_info_and_a_non_voter_never_votes() {
        let mut fixture = with_dead(3, DEMOTION_DELAY_MS);
        fixture.add_to_gossip(4, "n4", gossip::GossipState::Alive);
        let peer_info = fixture.peer_infos.remove(&NodeId(4)).unwrap();
        assert_eq!(fixture.change(), None);

        fixture.peer_infos.insert(NodeId(4), PeerInfo { is_non_voter: true, ..peer_info.clone() });
        fixture.configuration = fixture.change().expect("it joins");
        fixture.follower(4, 100, NOW_MS);
        assert!(
            fixture.configuration.member_list.awaits_promotion(NodeId(4))
                && fixture.change().is_none()
        );

        let promote = |fixture: &ClusterFixture| {
            admit(
                &fixture.view(),
                &MembershipRequest::EtcdApi(&api_change(MemberChangeKind::Promote, 4, "")),
            )
            .err()
        };
        assert_eq!(
            promote(&fixture),
            Some(MembershipRejection::Invalid(MemberChangeError::NonVoter))
        );
        fixture.peer_infos.remove(&NodeId(4));
        assert_eq!(promote(&fixture), Some(MembershipRejection::LearnerBehind));
        fixture.peer_infos.insert(NodeId(4), peer_info);
        assert_eq!((fixture.change(), promote(&fixture)), (None, None));
    }

    /// Returns a cluster of `voters` voters with the default dead-member timeout. The last voter
    /// has been dead for `silent_ms`.
    fn with_dead(voters: u64, silent_ms: u64) -> ClusterFixture {
        let mut fixture = ClusterFixture::of_voters(&Vec::from_iter(1..=voters));
        fixture.policy.dead_server_timeout_ms = 600_000;
        fixture.add_to_gossip(voters, &format!("n{voters}"), gossip::GossipState::Dead);
        fixture.follower(voters, 100, NOW_MS - silent_ms);
        fixture
    }

    #[test]
    fn a_joiner_takes_the_vote_only_of_a_voter_that_is_dead_to_gossip_and_to_the_leader() {
        let after = |change: fn(&mut ClusterFixture)| {
            let mut fixture = with_dead(3, DEMOTION_DELAY_MS);
            fixture.learner(9, "n9");
            fixture.follower(9, 100, NOW_MS);
            change(&mut fixture);
            fixture.change().map(|target| (ids(&target.voters), ids(&target.learners)))
        };
        assert_eq!(after(|_| {}), Some((vec![1, 2, 9], vec![3])));
        assert_eq!(
            after(|fixture| fixture.follower(3, 100, NOW_MS)),
            Some((vec![1, 2, 3, 9], vec![]))
        );
        assert_eq!(after(|fixture| fixture.follower(3, 100, NOW_MS - DEMOTION_DELAY_MS + 1)), None);
        assert_eq!(
            after(|fixture| _ = fixture.add_to_gossip(3, "n3", gossip::GossipState::Suspect)),
            None
        );
        assert_eq!(after(|fixture| fixture.policy.dead_server_timeout_ms = 0), None);
        assert_eq!(
            after(|fixture| fixture.configuration.member_list.entry_mut(9).is_learner = true),
            Some((vec![1, 2, 3], vec![9])),
            "only its URL is published"
        );
        assert_eq!(after(|fixture| fixture.learner(33, "n3")), None, "its namesake is catching up");

        let replacement_is_non_voter = after(|fixture| {
            fixture.learner(33, "n3");
            fixture.configuration.member_list.entry_mut(33).is_learner = true;
        });
        assert_eq!(replacement_is_non_voter, Some((vec![1, 2, 9], vec![3, 33])));
        let replacement_never_catches_up = after(|fixture| {
            fixture.learner(33, "n3");
            fixture.policy.dead_server_timeout_ms = DEMOTION_DELAY_MS;
        });
        assert_eq!(replacement_never_catches_up.unwrap().0, [1, 2, 9]);
    }

    #[test]
    fn a_dead_voter_is_demoted_only_from_an_even_number_above_the_least() {
        for (voters, min_voters, is_demoted) in
            [(4, 3, true), (6, 3, true), (5, 3, false), (4, 4, false)]
        {
            let mut fixture = with_dead(voters, DEMOTION_DELAY_MS);
            fixture.policy.min_voters = min_voters;
            assert_eq!(
                fixture.change().map(|target| ids(&target.learners)),
                is_demoted.then(|| vec![voters])
            );
        }
    }

    #[test]
    fn a_removal_gives_the_vote_to_a_learner_that_waits() {
        let mut fixture = with_dead(3, CONTACT_MS);
        fixture.learner(9, "n9");
        fixture.follower(9, 100, NOW_MS);
        assert_eq!(
            fixture.view().blockers(),
            [ReplicaEvent::PromotionBlocked { name: "n9".into(), voter: "n3".into() }]
        );
        fixture.asks_to_leave(3, false);
        let target = fixture.change().expect("a change is due");
        assert!(ids(&target.voters) == [1, 2, 9] && target.has_removed(NodeId(3)));
    }

    #[test]
    fn a_server_takes_a_reservation_with_another_spelling_of_its_address() {
        let mut fixture = ClusterFixture::of_voters(&[1]);
        fixture.configuration.member_list.entries.push(MemberEntry {
            id: 5,
            peer_urls: urls("10.0.0.2"),
            ..MemberEntry::default()
        });
        fixture.configuration.member_list.record_api_removal(NodeId(7), &urls("n2"));
        join(&mut fixture, 2, "n2");
        assert!(
            fixture.change().is_none() && fixture.view().addrs_to_resolve().contains("n2:8401")
        );
        fixture
            .addresses
            .resolved([("n2:8401".to_owned(), vec![([10, 0, 0, 2], 8401).into()])].into(), 0);
        assert_eq!(fixture.view().reservation_for(NodeId(3), "10.0.0.3:8401"), None);
        fixture.configuration = fixture.change().expect("it joins");
        assert_eq!(fixture.configuration.member_list.member_id(NodeId(2)), 5);
        assert!(!fixture.configuration.member_list.bans_any(&urls("n2")));
        assert_eq!(
            fixture.view().reservation_for(NodeId(3), "10.0.0.2:8401"),
            None,
            "it is taken once"
        );
    }

    #[test]
    fn an_absent_initial_member_that_has_moved_takes_the_reservation_with_its_name() {
        let mut fixture = ClusterFixture::of_voters(&[1]);
        let reserved = |id, name: &str| MemberEntry {
            id,
            name: name.to_owned(),
            peer_urls: urls(&format!("10.0.0.{id}")),
            ..MemberEntry::default()
        };
        fixture.configuration.member_list.entries = vec![reserved(5, "n3"), reserved(6, "n2")];
        fixture.addresses.resolved([("n2:8401".to_owned(), Vec::new())].into(), 0);
        join(&mut fixture, 2, "n2");

        let member_list = fixture.change().expect("it joins").member_list;
        let member_entry = member_list.entry_of(NodeId(2)).expect("it has a seat");
        assert_eq!((member_entry.id, &member_entry.peer_urls), (6, &urls("n2")));
        assert!(member_list.reservations().eq([&reserved(5, "n3")]));
    }

    #[test]
    fn a_non_member_with_a_live_members_name_is_rejected_and_reported() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.add_to_gossip(33, "n3", gossip::GossipState::Alive);
        assert_eq!(fixture.change(), None);
        let name = "n3".to_owned();
        assert_eq!(fixture.view().blockers(), [ReplicaEvent::NameTaken { name, id: NodeId(33) }]);
    }

    #[test]
    fn a_member_that_asks_to_leave_is_removed_if_the_rest_has_a_healthy_majority() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.asks_to_leave(2, true);
        assert_eq!(ids(&fixture.change().expect("a change is due").voters), [1, 3]);
        fixture.follower(3, 100, 0);
        fixture.add_to_gossip(3, "n3", gossip::GossipState::Dead);
        assert_eq!(fixture.change(), None, "1 alone is no majority of 1 and 3");
    }

    #[test]
    fn a_member_leaves_without_force_only_if_enough_voters_remain() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3, 4]);
        fixture.asks_to_leave(4, false);
        let target = fixture.change().expect("a change is due");
        assert_eq!(ids(&target.voters), [1, 2, 3]);
        fixture.configuration = target;
        fixture.asks_to_leave(3, false);
        assert_eq!(fixture.change(), None, "two voters are fewer than the policy wants");
        fixture.asks_to_leave(3, true);
        assert_eq!(ids(&fixture.change().expect("a change is due").voters), [1, 2]);
    }

    #[test]
    fn a_removed_server_is_never_admitted_again() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.configuration.remove(NodeId(2));
        assert_eq!(fixture.change(), None, "it is alive, and a member no more");
    }

    #[test]
    fn a_new_leader_removes_no_member_before_a_majority_of_the_rest_has_answered() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.asks_to_leave(2, true);
        fixture.follower(3, 0, NOW_MS);
        assert_eq!(fixture.change(), None, "3 was counted as in contact when 1 was elected");
        fixture.follower(3, 100, NOW_MS);
        assert_eq!(ids(&fixture.change().expect("a change is due").voters), [1, 3]);
    }

    #[test]
    fn a_server_joins_only_once_it_is_known_to_have_the_format() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.add_to_gossip(4, "n4", gossip::GossipState::Alive);
        fixture.formats.remove(&NodeId(4));
        assert_eq!((fixture.change(), fixture.view().blockers().len()), (None, 1));
        for older in 0..StoreFormat::LATEST.0 {
            fixture.formats.insert(NodeId(4), StoreFormat(older));
            assert_eq!((fixture.change(), fixture.view().blockers().len()), (None, 1));
        }
        fixture.add_to_gossip(5, "n5", gossip::GossipState::Alive);
        assert_eq!(ids(&fixture.change().expect("others still join").learners), [5]);
    }

    #[test]
    fn a_server_of_the_previous_format_joins_only_while_a_member_prevents_the_upgrade() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.format = StoreFormat::OLDEST_SERVED;
        fixture.add_to_gossip(4, "n4", gossip::GossipState::Alive);
        fixture.formats.insert(NodeId(4), StoreFormat::OLDEST_SERVED);
        assert_eq!(fixture.change(), None, "the upgrade may be in the log");
        fixture.formats.remove(&NodeId(3));
        assert_eq!(fixture.change(), None, "an earlier leader may have logged it");
        fixture.formats.insert(NodeId(3), StoreFormat::OLDEST_SERVED);
        assert_eq!(ids(&fixture.change().expect("a change is due").learners), [4]);
        fixture.format = StoreFormat::LATEST;
        assert_eq!(fixture.change(), None, "a member was downgraded after the upgrade");
    }

    #[test]
    fn a_member_that_restarts_with_the_name_of_another_keeps_its_own() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.gossip[2].name = "n2".to_owned();
        assert_eq!((fixture.change(), fixture.view().blockers().len()), (None, 1));
        fixture.gossip[2].rpc_addr = "elsewhere:8400".to_owned();
        let member = &fixture.change().expect("a change is due").members[&NodeId(3)];
        assert_eq!((&*member.name, &*member.rpc_addr), ("n3", "elsewhere:8400"));
    }

    #[test]
    fn members_that_already_share_a_name_stay_and_can_be_renamed() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        for id in 1..=3 {
            let member = fixture.add_to_gossip(id, "clone", gossip::GossipState::Alive);
            fixture.configuration.members.insert(NodeId(id), member);
        }
        assert_eq!(fixture.change(), None);
        fixture.add_to_gossip(3, "n3", gossip::GossipState::Alive);
        assert_eq!(fixture.change().expect("a change is due").members[&NodeId(3)].name, "n3");
    }

    #[test]
    fn a_leader_never_removes_itself() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2]);
        fixture.asks_to_leave(1, true);
        assert_eq!(fixture.change(), None);
    }

    #[test]
    fn a_member_that_moved_gets_its_new_address() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2]);
        fixture.gossip[1].rpc_addr = "elsewhere:8400".to_owned();
        let target = fixture.change().expect("a change is due");
        assert_eq!(target.members[&NodeId(2)].rpc_addr, "elsewhere:8400");
    }

    /// Returns a cluster with three voters, of which 3 is dead, the learner 4, which is behind, and
    /// the reservation 5. `MemberRemove` has removed 7, and the URLs of 3, 5 and 7 are barred.
    fn mixed_fixture() -> ClusterFixture {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.add_to_gossip(3, "n3", gossip::GossipState::Dead);
        fixture.follower(3, 1, 0);
        fixture.learner(4, "n4");
        fixture.follower(4, 10, NOW_MS);
        let member_list = &mut fixture.configuration.member_list;
        member_list.entries.push(MemberEntry {
            id: 5,
            peer_urls: urls("n5"),
            ..MemberEntry::default()
        });
        member_list.record_api_removal(NodeId(7), &["n3", "n5", "n7"].map(urls).concat());
        fixture.configuration.retire_member_id(7);
        fixture
            .addresses
            .resolved((1..20).map(|id| (format!("n{id}:8401"), Vec::new())).collect(), 0);
        fixture
    }

    fn urls(name: &str) -> Vec<String> {
        vec![format!("http://{name}:8401")]
    }

    /// Returns the join request of a server that runs with etcd's flags, and has sent its URLs.
    fn join(fixture: &mut ClusterFixture, id: u64, name: &str) -> MembershipRequest<'static> {
        let peer_info = PeerInfo { peer_urls: urls(name), is_managed: true, ..PeerInfo::default() };
        let member = fixture.add_to_gossip(id, name, gossip::GossipState::Alive);
        fixture.peer_infos.insert(NodeId(id), peer_info);
        MembershipRequest::Join(NodeId(id), member)
    }

    fn heal(name: &str) -> HealRequest {
        let (name, peer_addr) = (name.to_owned(), format!("{name}:8401"));
        HealRequest {
            node: 8,
            name,
            peer_addr,
            format: StoreFormat::LATEST.0.into(),
            ..<_>::default()
        }
    }

    fn api_change(kind: MemberChangeKind, id: u64, name: &str) -> MemberChange {
        MemberChange { kind: kind.into(), id, peer_urls: urls(name), ..MemberChange::default() }
    }

    #[test]
    fn a_copy_at_another_address_neither_moves_its_member_nor_heals() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.policy.confirm_moves = true;
        fixture.gossip[2].peer_addr = "drill:8401".to_owned();
        assert!(fixture.change().is_some(), "a member that follows the leader has moved");
        fixture.follower(3, 100, NOW_MS - CONTACT_MS);
        assert_eq!(fixture.change(), None);
        fixture.add_to_gossip(3, "n3", gossip::GossipState::Dead);
        let copy = HealRequest { peer_addr: "drill:8401".to_owned(), ..heal("n3") };
        assert_eq!(
            admit(&fixture.view(), &MembershipRequest::Heal(&copy, 0)),
            Err(MembershipRejection::UnlistedAddress)
        );
        assert!(admit(&fixture.view(), &MembershipRequest::Heal(&heal("n3"), 0)).is_ok());
        let heals_in_place = |old| {
            let original =
                HealRequest { is_at_listed_addr: true, old_node: Some(old), ..copy.clone() };
            admit(&fixture.view(), &MembershipRequest::Heal(&original, 0)).is_ok()
        };
        assert!(
            heals_in_place(3) && !heals_in_place(9),
            "only a member returns to its own address"
        );
    }

    #[test]
    fn a_member_that_was_removed_by_timeout_heals_unless_it_is_at_another_address() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.policy.confirm_moves = true;
        for (is_in_place, is_elsewhere) in [(true, false), (false, false), (false, true)] {
            let request = HealRequest {
                old_node: Some(4),
                is_at_listed_addr: is_in_place,
                is_at_other_addr: is_elsewhere,
                ..heal("n4")
            };
            let rejection = admit(&fixture.view(), &MembershipRequest::Heal(&request, 0)).err();
            assert_eq!(
                rejection,
                is_elsewhere.then_some(MembershipRejection::UnlistedAddress),
                "{request:?}"
            );
        }
    }

    #[test]
    fn copies_of_all_members_log_their_addresses_together() {
        let mut fixture = ClusterFixture::of_voters(&[1, 2, 3]);
        fixture.policy.confirm_moves = true;
        fixture.gossip.iter_mut().for_each(|it| it.peer_addr.insert_str(0, "drill-"));
        let members = fixture.change().expect("all have moved").members;
        assert!(members.values().all(|member| member.peer_addr.starts_with("drill-")));
        fixture.gossip[2].state = gossip::GossipState::Suspect;
        assert_eq!((fixture.change(), fixture.view().blockers()), (None, vec![]));
        fixture.follower(3, 100, NOW_MS - CONTACT_MS);
        assert_eq!(
            fixture.view().blockers(),
            [ReplicaEvent::AddressChangeBlocked("n3".to_owned())]
        );
    }

    #[test]
    fn a_silent_learner_delays_new_addresses_only_if_all_voters_have_moved() {
        for (voters, moved) in [(1, 1), (3, 1), (3, 2), (3, 3)] {
            let mut fixture = ClusterFixture::of_voters(&[1, 2, 3][..voters]);
            fixture.policy.confirm_moves = true;
            fixture.gossip[..moved].iter_mut().for_each(|it| it.peer_addr.insert_str(0, "new-"));
            fixture.learner(4, "n4");
            fixture.follower(4, 0, NOW_MS);
            assert_eq!(fixture.change().is_none(), moved == voters, "{moved} of {voters}");
            fixture.follower(4, 10, NOW_MS);
            let members = fixture.change().expect("the learner has answered").members;
            assert_eq!(members[&NodeId(1)].peer_addr, "new-n1:8401");
        }
    }

    #[test]
    fn each_request_has_its_outcome() {
        use MemberChangeKind::{AddVoter, Promote, Remove, Update};
        use MembershipRejection::*;
        use MembershipRequest::{EtcdApi, Heal};
        let mut fixture = mixed_fixture();
        let remove = |id, cause| MembershipRequest::Remove(NodeId(id), cause);
        let unforced = RemovalCause::Requested { is_forced: false };
        let forced = RemovalCause::Requested { is_forced: true };
        let too_few = TooFewVoters { remaining: 2, min_voters: 3 };
        let healed = "n3 has damaged data and returns as a learner";
        for (request, outcome) in [
            (join(&mut fixture, 10, "n10"), Ok("n10 joins as a learner")),
            (join(&mut fixture, 11, "n2"), Err(NameTaken("n2".to_owned()))),
            (join(&mut fixture, 12, "n7"), Err(AddressBarred)),
            (join(&mut fixture, 13, "n5"), Ok("n5 joins as a learner")),
            (join(&mut fixture, 7, "n70"), Err(RemovedId)),
            (MembershipRequest::Join(NodeId(14), heal("n14").member()), Err(PeerInfoPending)),
            (Heal(&heal("n3"), 0), Ok(healed)),
            (Heal(&heal("n5"), 0), Ok("n5 has damaged data and returns as a learner")),
            (Heal(&heal("n7"), 0), Err(AddressBarred)),
            (Heal(&heal("n2"), 0), Err(NameTaken("n2".to_owned()))),
            (Heal(&heal("n3"), 1), Err(NoSpace { needed_mib: 1, free_mib: 0 })),
            (Heal(&HealRequest { old_node: Some(7), ..heal("n3") }, 0), Err(RemovedByApi)),
            (
                Heal(&HealRequest { format: 3, ..heal("n3") }, 0),
                Err(FormatTooOld { known: StoreFormat(3), required: StoreFormat::LATEST }),
            ),
            (MembershipRequest::Promote(NodeId(4)), Err(LearnerBehind)),
            (remove(3, RemovalCause::Dead), Err(too_few)),
            (remove(3, unforced), Err(LearnerBehind)),
            (remove(3, forced), Ok("n3 leaves")),
            (remove(2, forced), Err(Unhealthy)),
            (remove(4, unforced), Ok("n4 leaves")),
            (EtcdApi(&api_change(Remove, 3, "")), Ok("n3 is removed")),
            (EtcdApi(&api_change(Remove, 2, "")), Err(Unhealthy)),
            (EtcdApi(&api_change(Remove, 5, "")), Ok("the reservation 5 is removed")),
            (EtcdApi(&api_change(Remove, 6, "")), Err(Invalid(MemberChangeError::NoSuchMember))),
            (EtcdApi(&api_change(Promote, 5, "")), Err(LearnerBehind)),
            (EtcdApi(&api_change(AddVoter, 6, "n7")), Ok("6 is reserved for http://n7:8401")),
            (EtcdApi(&api_change(AddVoter, 6, "n5")), Err(Invalid(MemberChangeError::UrlExists))),
            (EtcdApi(&api_change(AddVoter, 6, "")), Err(Invalid(MemberChangeError::InvalidUrls))),
            (EtcdApi(&api_change(Update, 2, "n2")), Ok("2 has the URL http://n2:8401")),
            (EtcdApi(&api_change(Update, 2, "n3")), Err(Invalid(MemberChangeError::UrlExists))),
        ] {
            let reason = admit(&fixture.view(), &request).map(|change| change.reason);
            assert_eq!(reason, outcome.map(str::to_owned), "{request:?}");
        }
        for (voters, rejection) in [(&[1][..], LastVoter), (&[1, 2], MemberIsLeader)] {
            assert_eq!(
                admit(&ClusterFixture::of_voters(voters).view(), &remove(1, forced)),
                Err(rejection)
            );
        }
    }

    #[test]
    fn a_reservation_counts_towards_the_limit_for_every_request() {
        let mut fixture = mixed_fixture();
        (100..).take(MAX_MEMBERS - 5).for_each(|id| fixture.learner(id, &format!("n{id}")));
        for (request, is_admitted) in [
            (join(&mut fixture, 10, "n10"), false),
            (join(&mut fixture, 11, "n5"), true),
            (MembershipRequest::Heal(&heal("n3"), 0), false),
            (MembershipRequest::EtcdApi(&api_change(MemberChangeKind::AddLearner, 6, "n6")), false),
        ] {
            let rejection = admit(&fixture.view(), &request).err();
            assert_eq!(
                rejection,
                (!is_admitted).then_some(MembershipRejection::TooManyMembers),
                "{request:?}"
            );
        }
    }
}
