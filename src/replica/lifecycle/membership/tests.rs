//! Tests individual decisions of a server that searches for a cluster. `random.rs` tests whole
//! bootstraps under faults.

use super::join::bootstrap_participants::BootstrapSettings;
use super::join::bootstrap_paxos::{ABSENT_SERVERS_WAIT_MS, BootstrapPaxos};
use super::join::bootstrap_quorum::BootstrapQuorum;
use super::join::discovery::SeedDiscovery;
use super::join::join_decision::{JoinEvidence, SearchStep, next_step};
use super::join::lost_cluster::is_lost;
use super::testing::{addr, empty, gossip, member, restored};
use crate::gossip::GossipEffect;
use crate::replica::action::BootstrappedCluster;
use crate::replica::config::{BootstrapPolicy, MAX_MEMBERS};
use crate::replica::seeds::ResolvedSeeds;
use crate::replica::wait_reason::ClusterWaitReason;
use crate::types::{
    AcceptorState, ClusterId, DiscoveryReply, DiscoveryRequest, MemberEntry, NodeId,
};

/// The search of server 1, whose disk writes complete at once.
struct SearchFixture {
    paxos: BootstrapPaxos,
    discovery: SeedDiscovery,
    evidence: JoinEvidence,
    now_ms: u64,
}

fn bootstrap_settings(bootstrap: BootstrapPolicy) -> BootstrapSettings {
    let own = empty(1).from;
    let cluster = ClusterId(100);
    let reservations = Vec::new();
    BootstrapSettings {
        own,
        copy: None,
        bootstrap,
        bootstrap_ban: None,
        is_non_voter: false,
        admits_only_seeds: false,
        restore_quorum: None,
        reservations,
        cluster,
        wait_ms: ABSENT_SERVERS_WAIT_MS,
        seed: 1,
    }
}

fn copy(quorum: BootstrapQuorum) -> BootstrapSettings {
    BootstrapSettings {
        copy: restored(1, 7).from.copy().cloned(),
        restore_quorum: Some(quorum),
        ..bootstrap_settings(BootstrapPolicy::Never)
    }
}

/// Returns the settings of a server that was restored with servers 1 to 3 as its initial member
/// list.
fn listed_copy() -> BootstrapSettings {
    let reservations = Vec::from([2, 3].map(|id| MemberEntry {
        id,
        name: format!("n{id}"),
        ..MemberEntry::default()
    }));
    BootstrapSettings {
        copy: with_list(1, &[1, 2, 3]).from.copy().cloned(),
        reservations,
        ..copy(BootstrapQuorum::Listed(3))
    }
}

fn with_list(node: u64, list: &[u64]) -> DiscoveryReply {
    let list = list.iter().map(|id| format!("n{id}")).collect();
    restored(node, 7).with_search(|search| search.copy.as_mut().unwrap().member_names = list)
}

fn discovery(seeds: &[u64]) -> SeedDiscovery {
    let mut discovery = SeedDiscovery::new(NodeId(1), addr(1));
    discovery.set_seeds(ResolvedSeeds {
        resolved: seeds.iter().map(|id| vec![addr(*id)]).collect(),
        ..ResolvedSeeds::default()
    });
    discovery
}

impl SearchFixture {
    fn new(settings: BootstrapSettings, seeds: &[u64]) -> SearchFixture {
        let paxos = BootstrapPaxos::new(settings, AcceptorState::default());
        let evidence = JoinEvidence::default();
        SearchFixture { paxos, discovery: discovery(seeds), evidence, now_ms: 0 }
    }

    /// Runs the search for `duration_ms`. The servers in `others` respond, and follow each ballot
    /// if they consent. All other seeds are down.
    fn run(
        &mut self,
        duration_ms: u64,
        others: &[DiscoveryReply],
    ) -> Result<BootstrappedCluster, ClusterWaitReason> {
        let mut waiting = None;
        for _ in 0..duration_ms / 100 {
            let SearchFixture { paxos, discovery, evidence, now_ms } = self;
            for (to, bytes) in paxos.due_requests(discovery, &evidence.searching, *now_ms) {
                let asked = DiscoveryRequest::from_bytes(&bytes).expect("it is a question").from;
                let mut answer = others.iter().find(|it| it.from.peer_addr == to).cloned();
                if let Some(answer) = answer.as_mut().filter(|it| it.joins_ballots) {
                    *answer = answer
                        .clone()
                        .with_search(|search| search.acceptor = asked.acceptor().cloned());
                }
                paxos.handle_response(&to, answer.as_ref(), discovery);
                discovery.record_response(&to, answer, *now_ms);
            }
            match next_step(paxos, discovery, evidence, *now_ms) {
                SearchStep::Enter(found) => return Ok(found),
                SearchStep::Store(_) => paxos.stored(discovery, *now_ms),
                SearchStep::Wait(reason) => waiting = Some(reason),
            }
            *now_ms += 100;
        }
        Err(waiting.expect("it waits"))
    }

    fn voters(
        &mut self,
        duration_ms: u64,
        others: &[DiscoveryReply],
    ) -> Result<Vec<u64>, ClusterWaitReason> {
        let first = self.run(duration_ms, others)?.initial_configuration.expect("it is a founder");
        Ok(first.voters.iter().map(|id| id.0).collect())
    }

    fn enters(&mut self, others: &[DiscoveryReply]) -> Result<u64, ClusterWaitReason> {
        self.run(10_000, others)
            .inspect(|found| assert_eq!(found.initial_configuration, None))
            .map(|found| found.cluster.0)
    }
}

#[test]
fn a_lone_bootstrapper_asks_its_seeds_first() {
    let mut search = SearchFixture::new(bootstrap_settings(BootstrapPolicy::Alone), &[2, 3]);
    search.discovery.seeds.unresolved = vec!["gone:1".to_owned()];
    let silent = vec![addr(3), "gone:1".to_owned()];
    assert_eq!(search.voters(60_000, &[empty(2)]), Err(ClusterWaitReason::AbsentSeeds(silent)));

    search.discovery.seeds.unresolved.clear();
    assert_eq!(search.voters(1_000, &[empty(2), empty(3)]), Ok(vec![1]));
    assert_eq!(
        SearchFixture::new(bootstrap_settings(BootstrapPolicy::Alone), &[2, 3])
            .enters(&[member(2, 7)]),
        Ok(7)
    );
}

#[test]
fn a_lone_bootstrapper_waits_for_no_answer_from_itself() {
    assert_eq!(
        SearchFixture::new(bootstrap_settings(BootstrapPolicy::Alone), &[]).voters(100, &[]),
        Ok(vec![1])
    );
    assert_eq!(
        SearchFixture::new(bootstrap_settings(BootstrapPolicy::Alone), &[1]).voters(100, &[]),
        Ok(vec![1])
    );

    let alias = empty(1).with_sender(|server| server.peer_addr = addr(9));
    assert_eq!(
        SearchFixture::new(bootstrap_settings(BootstrapPolicy::Alone), &[9]).voters(100, &[alias]),
        Ok(vec![1])
    );
}

#[test]
fn of_several_lone_bootstrappers_only_one_creates_a_cluster() {
    let bootstraps_beside = |id: u64, asks_seed: bool| {
        let other = empty(id).with_search(|search| search.bootstraps_alone = true);
        let own =
            BootstrapSettings { own: empty(5).from, ..bootstrap_settings(BootstrapPolicy::Alone) };
        let mut search = SearchFixture::new(own, &[id]);
        let request = DiscoveryRequest { is_to_seed: asks_seed, ..other.from.clone().into() };
        search.paxos.handle_request(&request, &mut search.discovery, 0);
        search.voters(10_000, &[other])
    };
    assert_eq!(bootstraps_beside(6, true), Ok(vec![5]));
    assert_eq!(
        bootstraps_beside(4, true),
        Err(ClusterWaitReason::OtherBootstrapper("n4".to_owned()))
    );
    assert_eq!(
        bootstraps_beside(6, false),
        Err(ClusterWaitReason::OtherBootstrapper("n6".to_owned()))
    );
}

#[test]
fn expected_servers_need_their_number_all_seeds_and_their_own_names() {
    let mut search =
        SearchFixture::new(bootstrap_settings(BootstrapPolicy::Together(3)), &[2, 3, 4]);
    assert_eq!(
        search.voters(10_000, &[empty(2)]),
        Err(ClusterWaitReason::TooFew { found: 2, needed: 3 })
    );
    assert_eq!(search.voters(10_000, &[empty(2), empty(3)]), Err(ClusterWaitReason::SilentSeeds));
    let twin = empty(4).with_sender(|server| server.name = "n2".to_owned());
    assert_eq!(
        search.voters(10_000, &[empty(2), empty(3), twin]),
        Err(ClusterWaitReason::DuplicateName("n2".to_owned()))
    );
    assert_eq!(search.voters(1_000, &[2, 3, 4].map(empty)), Ok(vec![1, 2, 3, 4]));
}

#[test]
fn a_new_cluster_has_at_most_the_allowed_number_of_members() {
    let seeds = Vec::from_iter(2..50);
    let others = Vec::from_iter(seeds.iter().copied().map(empty));
    let voters = SearchFixture::new(bootstrap_settings(BootstrapPolicy::Together(3)), &seeds)
        .voters(1_000, &others);
    assert_eq!(voters, Ok(Vec::from_iter(1..=MAX_MEMBERS as u64)));
}

#[test]
fn a_majority_of_a_list_waits_for_the_others_and_reserves_their_entries() {
    let reservations = Vec::from([2, 3].map(|id| MemberEntry {
        id,
        name: format!("n{id}"),
        ..MemberEntry::default()
    }));
    let mut search = SearchFixture::new(
        BootstrapSettings {
            reservations: reservations.clone(),
            ..bootstrap_settings(BootstrapPolicy::Majority(3))
        },
        &[2, 3],
    );
    assert_eq!(search.run(10_000, &[]), Err(ClusterWaitReason::TooFew { found: 1, needed: 2 }));
    assert_eq!(
        search.run(ABSENT_SERVERS_WAIT_MS, &[empty(2)]),
        Err(ClusterWaitReason::BallotPending)
    );
    let first = search
        .run(2_000, &[empty(2)])
        .expect("two are enough")
        .initial_configuration
        .expect("it is a founder");
    assert_eq!((first.voters.len(), &first.member_list.entries[..]), (2, &reservations[1..]));
}

#[test]
fn only_a_cluster_that_the_seeds_agree_on_is_entered() {
    let mut search = SearchFixture::new(bootstrap_settings(BootstrapPolicy::Alone), &[2, 3]);
    search.evidence.clusters.insert(ClusterId(7));
    assert_eq!(search.enters(&[]), Err(ClusterWaitReason::ContactedByUnknownCluster));
    assert_eq!(
        search.enters(&[member(2, 7).with_member(|member| member.is_blank = true)]),
        Err(ClusterWaitReason::SilentSeeds)
    );
    let mut search = SearchFixture::new(bootstrap_settings(BootstrapPolicy::Alone), &[2, 3]);
    assert_eq!(
        search.enters(&[member(2, 7), member(3, 8)]),
        Err(ClusterWaitReason::SeveralClusters)
    );
    assert_eq!(search.enters(&[member(3, 8)]), Ok(8));
}

#[test]
fn a_server_enters_the_cluster_that_dials_it_or_without_seeds_any_that_contacts_it() {
    let mut search = SearchFixture::new(bootstrap_settings(BootstrapPolicy::Never), &[2]);
    assert_eq!(search.enters(&[empty(2)]), Err(ClusterWaitReason::NoBootstrap));
    search.evidence.dialed_by = Some(ClusterId(7));
    assert_eq!(search.enters(&[empty(2)]), Ok(7));
    // The only seed responds with this server's own id, so the server has no real seeds.
    let mut search = SearchFixture::new(bootstrap_settings(BootstrapPolicy::Never), &[9]);
    search.evidence.clusters.insert(ClusterId(7));
    assert_eq!(search.enters(&[empty(1).with_sender(|server| server.peer_addr = addr(9))]), Ok(7));
}

#[test]
fn a_server_beside_etcd_bootstraps_no_empty_cluster_but_helps_a_restore_and_joins() {
    let ban = ClusterWaitReason::BesideEtcd("/volume/data".to_owned());
    for bootstrap in
        [BootstrapPolicy::Alone, BootstrapPolicy::Together(2), BootstrapPolicy::Majority(2)]
    {
        let beside =
            BootstrapSettings { bootstrap_ban: Some(ban.clone()), ..bootstrap_settings(bootstrap) };
        let mut search = SearchFixture::new(beside, &[2]);
        assert_eq!(search.enters(&[empty(2)]), Err(ban.clone()));

        let mut consents = |requester: DiscoveryReply, hears_all: bool| {
            let request = requester.with_search(|search| search.reaches_all_seeds = hears_all).from;
            search.paxos.handle_request(&request.into(), &mut search.discovery, 0).0.joins_ballots
        };
        assert!(!consents(empty(2), true));
        assert!(consents(restored(2, 7), false));
        assert_eq!(search.enters(&[member(2, 7)]), Ok(7));
    }
}

#[test]
fn a_former_member_bootstraps_no_empty_cluster() {
    for bootstrap in
        [BootstrapPolicy::Alone, BootstrapPolicy::Together(1), BootstrapPolicy::Majority(2)]
    {
        let former = BootstrapSettings {
            bootstrap_ban: Some(ClusterWaitReason::FormerMember),
            ..bootstrap_settings(bootstrap)
        };
        let mut search = SearchFixture::new(former, &[2]);
        assert_eq!(search.enters(&[empty(2)]), Err(ClusterWaitReason::FormerMember));
        let mut consents = |requester: DiscoveryReply| {
            let request =
                requester.with_search(|search| search.reaches_all_seeds = true).from.into();
            search.paxos.handle_request(&request, &mut search.discovery, 0).0.joins_ballots
        };
        assert_eq!([consents(empty(2)), consents(restored(2, 7))], [false, true]);
        assert_eq!(search.enters(&[member(2, 7)]), Ok(7));
    }
}

#[test]
fn an_empty_server_waits_for_a_restored_one_unless_a_cluster_has_a_leader() {
    let beside = Err(ClusterWaitReason::BesideRestored("n2".to_owned()));
    let mut search = SearchFixture::new(bootstrap_settings(BootstrapPolicy::Alone), &[2, 3]);
    assert_eq!(search.enters(&[restored(2, 7)]), beside);
    assert_eq!(search.enters(&[]), beside, "the restored server may be restarting");
    let mut search = SearchFixture::new(bootstrap_settings(BootstrapPolicy::Alone), &[2, 3]);
    assert_eq!(
        search.enters(&[
            restored(2, 7),
            member(3, 8).with_member(|member| member.has_leader = false)
        ]),
        beside
    );
    assert_eq!(search.enters(&[restored(2, 7), member(3, 8)]), Ok(8));
}

#[test]
fn a_restore_needs_a_majority_of_the_expected_servers_and_of_the_seeds() {
    let mut search = SearchFixture::new(copy(BootstrapQuorum::Expected(3)), &[1, 2, 3, 4, 5]);
    assert_eq!(
        search.voters(10_000, &[empty(2)]),
        Err(ClusterWaitReason::RestoredMinority { found: 2, needed: 3 })
    );
    // The old cluster still runs.
    assert_eq!(search.voters(7_000, &[empty(2), empty(3), member(4, 8)]), Ok(vec![1, 2, 3]));
}

#[test]
fn a_copy_with_access_control_counts_only_its_seeds_and_other_copies() {
    let voters = |guards_copy, seeds: &[u64], others: &[DiscoveryReply]| {
        let mut search = SearchFixture::new(
            BootstrapSettings {
                admits_only_seeds: guards_copy,
                ..copy(BootstrapQuorum::Expected(3))
            },
            seeds,
        );
        for other in others {
            search.paxos.handle_request(&other.from.clone().into(), &mut search.discovery, 0);
        }
        search.voters(10_000, others)
    };
    assert_eq!(voters(false, &[2], &[empty(2), empty(3)]), Ok(vec![1, 2, 3]));
    assert_eq!(voters(true, &[2], &[empty(2), empty(3)]), Ok(vec![1, 2]));
    assert_eq!(voters(true, &[2], &[empty(2), restored(3, 7)]), Ok(vec![1, 2, 3]));
    assert_eq!(
        voters(true, &[], &[empty(2)]),
        Err(ClusterWaitReason::RestoredMinority { found: 1, needed: 2 })
    );
}

#[test]
fn a_restore_counts_only_the_members_that_it_has_listed() {
    let mut search = SearchFixture::new(listed_copy(), &[2, 3, 4]);
    assert_eq!(
        search.voters(10_000, &[empty(4)]),
        Err(ClusterWaitReason::RestoredMinority { found: 1, needed: 2 })
    );
    assert_eq!(search.voters(7_000, &[empty(3), empty(4)]), Ok(vec![1, 3]));
}

#[test]
fn copies_with_different_lists_share_no_ballot() {
    let mut search = SearchFixture::new(listed_copy(), &[2, 3]);
    for list in [&[2][..], &[1, 2], &[1, 2, 4], &[1, 2, 3, 4]] {
        let others = [with_list(2, list), empty(3)];
        assert_eq!(
            search.voters(10_000, &others),
            Err(ClusterWaitReason::OtherList("n2".to_owned()))
        );
    }
    assert_eq!(search.voters(2_000, &[with_list(2, &[3, 2, 1]), empty(3)]), Ok(vec![1, 2, 3]));
}

#[test]
fn a_copy_without_a_count_needs_a_majority_of_itself_and_its_seeds_resolved_or_not() {
    let mut search = SearchFixture::new(copy(BootstrapQuorum::Expected(0)), &[2]);
    let minority = |found, needed| Err(ClusterWaitReason::RestoredMinority { found, needed });
    assert_eq!(search.voters(20_000, &[]), minority(1, 2));
    search.discovery.seeds.unresolved = vec!["a:1".to_owned(), "b:1".to_owned()];
    assert_eq!(search.voters(20_000, &[empty(2)]), minority(2, 3));
    search.discovery.seeds.unresolved.pop();
    assert_eq!(search.voters(7_000, &[empty(2)]), Ok(vec![1, 2]));
}

#[test]
fn a_forced_copy_waits_for_silent_seeds_and_for_other_backups() {
    let mut search = SearchFixture::new(copy(BootstrapQuorum::Responding), &[2, 3]);
    assert_eq!(
        search.voters(10_000, &[restored(2, 8)]),
        Err(ClusterWaitReason::OtherBackup("n2".to_owned()))
    );
    assert_eq!(search.voters(ABSENT_SERVERS_WAIT_MS, &[]), Err(ClusterWaitReason::BallotPending));
    assert_eq!(search.voters(2_000, &[]), Ok(vec![1]));
    let late = SearchFixture::new(copy(BootstrapQuorum::Responding), &[2])
        .enters(&[member(2, 8).with_member(|member| member.origin = 7)]);
    assert_eq!(late, Ok(8));
}

#[test]
fn a_name_answers_with_all_its_addresses_of_one_family() {
    let addrs = [addr(2), addr(3), "[fd00::2]:1".to_owned(), "[fd00::3]:1".to_owned()];
    let mut search = SearchFixture::new(copy(BootstrapQuorum::Expected(3)), &[]);
    search
        .discovery
        .set_seeds(ResolvedSeeds { resolved: vec![addrs.to_vec()], ..ResolvedSeeds::default() });
    assert_eq!(search.voters(1_000, &[empty(2), empty(3)]), Ok(vec![1, 2, 3]));
}

#[test]
fn a_blank_server_gives_its_cluster_up_only_if_no_seed_has_its_data() {
    let blank = member(3, 7).with_member(|member| {
        member.is_blank = true;
        member.has_leader = false;
    });
    let gives_up = |others: &[DiscoveryReply]| {
        let mut discovery = discovery(&[2, 3]);
        for to in discovery.poll.take_due(&[addr(2), addr(3)].iter().collect(), 0) {
            assert!(!is_lost(ClusterId(7), &discovery), "an exchange has not ended");
            discovery.record_response(
                &to,
                others.iter().find(|it| it.from.peer_addr == to).cloned(),
                0,
            );
        }
        is_lost(ClusterId(7), &discovery)
    };
    assert!(gives_up(&[member(2, 8)]) && gives_up(&[member(2, 8), blank.clone()]));
    let copy = restored(2, 9).with_search(|search| search.reaches_all_seeds = true);
    assert!(gives_up(std::slice::from_ref(&copy)));
    assert!(!gives_up(&[copy.with_search(|search| search.seed_clusters = [ClusterId(7)].into())]));
    assert!(
        gives_up(&[empty(2), blank.clone().with_member(|member| member.seeds_lack_data = true)]),
        "all seeds answer"
    );
    assert!(!gives_up(&[empty(2), blank.clone()]), "a seed of that seed may have the data");
    assert!(!gives_up(&[restored(2, 9)]) && !gives_up(&[empty(2)]) && !gives_up(&[blank]));
    assert!(!gives_up(&[member(2, 8), member(3, 7)]));
    assert!(!gives_up(&[member(2, 8).with_member(|member| member.has_leader = false)]));
    assert!(!is_lost(ClusterId(7), &discovery(&[])));
}

#[test]
fn a_response_is_as_old_as_its_request() {
    let mut poll = discovery(&[2]).poll;
    let to = addr(2);
    for (asked_ms, is_newer) in [(0, false), (3_000, false), (6_000, true)] {
        assert_eq!(poll.take_due(&[&to].into(), asked_ms).len(), 1);
        poll.record_response(&to, empty(2), asked_ms + 2_900);
        assert_eq!(poll.is_newer_than(1_000), is_newer, "{asked_ms}");
    }
}

#[test]
fn a_seed_is_missing_once_gossip_suspects_it_whatever_its_last_response() {
    let mut discovery = discovery(&[2]);
    let mut own = gossip(1);
    let seed = addr(2);
    assert!(discovery.has_missing_seed(&own));

    discovery.poll.take_due(&[&seed].into(), 0);
    discovery.record_response(&seed, Some(member(2, 7)), 0);
    assert!(!discovery.has_missing_seed(&own), "it may be a member of another cluster");

    own.join(std::slice::from_ref(&seed), 0);
    let Some(GossipEffect::PushPull { bytes, .. }) = own.poll() else { panic!("it asks the seed") };
    own.handle_push_pull_reply(&gossip(2).handle_push_pull_request(&bytes, 0).unwrap(), 0).unwrap();
    assert!(discovery.is_alive(&seed, &own) && !discovery.has_missing_seed(&own));

    while discovery.is_alive(&seed, &own) {
        own.tick(own.next_deadline_ms());
    }
    assert!(discovery.has_missing_seed(&own), "an answer from before its silence has counted");
}

#[test]
fn a_copy_that_accepts_an_entry_before_it_is_hashed_keeps_its_data() {
    let others = [2, 3].map(|node| with_list(node, &[1, 2, 3]));
    let mut search = SearchFixture::new(listed_copy(), &[2, 3]);
    assert_eq!(search.voters(1_000, &others), Ok(vec![1, 2, 3]));
    let state = search.paxos.settings.copy.as_mut().unwrap().state.take();
    assert_eq!(search.voters(1_000, &others), Err(ClusterWaitReason::BallotPending));
    search.paxos.settings.copy.as_mut().unwrap().state = state;
    assert_eq!(search.voters(100, &others), Ok(vec![1, 2, 3]));
}

#[test]
fn a_cluster_is_entered_before_all_seeds_are_heard_only_if_most_report_it() {
    let SearchFixture { mut paxos, mut discovery, evidence, .. } =
        SearchFixture::new(bootstrap_settings(BootstrapPolicy::Never), &[2, 3, 4]);
    paxos.due_requests(&mut discovery, &evidence.searching, 0);
    for (seed, enters) in [(2, false), (3, true)] {
        discovery.record_response(&addr(seed), Some(member(seed, 7)), 0);
        let step = next_step(&mut paxos, &discovery, &evidence, 4_000);
        assert_eq!(matches!(step, SearchStep::Enter(_)), enters, "{step:?}");
    }
}

#[test]
fn a_copy_asks_the_seeds_of_its_seeds_and_does_not_need_them() {
    let relay = empty(2).with_search(|search| search.seeds = vec![addr(3), addr(4)]);
    let search = || SearchFixture::new(copy(BootstrapQuorum::Expected(0)), &[2]);
    assert_eq!(search().voters(1_000, &[relay.clone(), empty(3)]), Ok(vec![1, 2, 3]));
    assert_eq!(search().voters(1_000, &[relay]), Ok(vec![1, 2]));
}
