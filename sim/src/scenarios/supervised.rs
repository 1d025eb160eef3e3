//! Recovery scenarios without an operator: a supervisor such as systemd restarts the servers,
//! always with the same flags.

use std::assert_matches;

use super::cluster::TestCluster;
use super::recovery::{ALL, BACKUP_REVISION};
use crate::invariants::CoveragePoint;
use crate::plan::BootstrapMode;
use crate::server::ProcessInput;
use mokv::replica::lifecycle::startup::StartRemedy;
use mokv::replica::{AdviceNote, ClusterWaitReason, ForeignMember};
use mokv::types::{MemberChange, MemberChangeKind};

/// Returns a cluster of three members that are configured with etcd's flags, and all have key 0.
fn supervised() -> TestCluster {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Majority, 0);
    cluster.world.is_replacing_cluster = true;
    cluster.world.invariants.is_unattended = true;
    cluster
}

/// Returns a cluster of three whose last two members were wiped and restarted. They have discovered
/// the first member, which has no leader.
fn with_one_survivor() -> TestCluster {
    let mut cluster = supervised();
    wipe_and_start(&mut cluster, &[1, 2]);
    cluster.run_for(4_000);
    assert_eq!(
        cluster.replica(1).wait_reason(),
        Some(&ClusterWaitReason::Leaderless("n1".to_owned()))
    );
    cluster
}

fn wipe_and_start(cluster: &mut TestCluster, machines: &[usize]) {
    machines.iter().for_each(|at| cluster.stop(*at));
    machines.iter().for_each(|at| cluster.world.wipe(*at));
    machines.iter().for_each(|at| cluster.spawn(*at));
}

fn until_note(cluster: &mut TestCluster, at: usize, note: AdviceNote) {
    cluster.run_until("it says why", |it| {
        it.is_running(at) && it.replica(at).advice_note() == Some(note)
    });
}

fn until_reports(cluster: &mut TestCluster, at: usize) {
    cluster.run_until("it reports a second cluster", |it| {
        let now_ms = it.world.hosts[at].clock.monotonic_ms(it.world.now_us);
        it.is_running(at) && it.replica(at).foreign_members(now_ms).any(ForeignMember::is_lasting)
    });
}

#[test]
fn a_rejected_forced_recovery_is_not_retried_and_is_reported() {
    let mut cluster = supervised();
    cluster.force(0);
    assert_eq!(cluster.await_start_error(0), StartRemedy::RestartWithoutForce);
    cluster.stop(0);
    cluster.run_until("another leads", |it| it.world.leader().is_some());
    let later = cluster.write(1, 0);
    (1..3).for_each(|at| cluster.stop(at));
    cluster.spawn(0);
    until_note(&mut cluster, 0, AdviceNote::ForceAlreadyUsed);
    cluster.spawn(1);
    assert_eq!(cluster.await_serving_revision(0), Some(later));
}

/// Returns four stopped members with equal logs, sorted by id. If a forced recovery is started on
/// all of them, a later one takes precedence over an earlier one.
fn stopped_by_rank() -> (TestCluster, [usize; 4]) {
    let mut cluster = TestCluster::with_key(4, BootstrapMode::Together, 0);
    cluster.world.is_replacing_cluster = true;
    cluster.world.invariants.is_unattended = true;
    let mut machines = [0, 1, 2, 3];
    machines.into_iter().for_each(|at| cluster.stop(at));
    machines.sort_by_key(|at| cluster.id(*at));
    (cluster, machines)
}

#[test]
fn members_that_defer_to_a_forced_recovery_stay_members_if_it_is_rejected() {
    let (mut cluster, [unforced, second, third, best]) = stopped_by_rank();

    // Partition the servers so that `best` reaches only `second` and `third`, and the three others
    // cannot elect a leader.
    for (one, other) in [(second, third), (unforced, second), (unforced, third), (unforced, best)] {
        cluster.world.network.block((one, other));
        cluster.world.network.block((other, one));
    }
    [unforced, second, third].into_iter().for_each(|at| cluster.start(at));
    cluster.force(best);
    cluster.run_for(700);

    // Start a forced recovery on these two as well. `best` has then received responses from a
    // majority that does not include itself.
    cluster.force(second);
    cluster.force(third);
    cluster.run_for(1_000);
    cluster.world.network.heal();
    assert_eq!(cluster.await_start_error(best), StartRemedy::RestartWithoutForce);

    assert_eq!([0, 1, 2, 3].map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 4]);
    assert_eq!(cluster.world.invariants.counts[CoveragePoint::Force], 0);
}

#[test]
fn a_member_that_defers_to_a_forced_recovery_starts_no_cluster_if_the_other_falls_silent() {
    let (mut cluster, [_, _, second, best]) = stopped_by_rank();
    cluster.force(best);
    cluster.force(second);
    cluster.run_for(1_000);
    cluster.cut_off(best, true);

    assert_eq!(cluster.await_start_error(second), StartRemedy::RejoinOrResume);
    assert_eq!(cluster.await_serving_revision(best), BACKUP_REVISION);
    assert_eq!(cluster.world.invariants.counts[CoveragePoint::Force], 1);
}

#[test]
fn emptied_members_join_a_survivor_that_is_being_forced_unless_they_serve_already() {
    for delay_ms in [0, 3_000, 8_000] {
        let mut cluster = supervised();
        cluster.stop(0);
        wipe_and_start(&mut cluster, &[1, 2]);
        cluster.run_for(delay_ms);
        cluster.force(0);
        match delay_ms {
            8_000 => assert_eq!(cluster.await_start_error(0), StartRemedy::RestartWithoutForce),
            _ => assert_eq!(
                ALL.map(|at| cluster.await_serving_revision(at)),
                [BACKUP_REVISION; 3],
                "{delay_ms}"
            ),
        }
    }
}

#[test]
fn a_cluster_that_began_empty_and_the_forced_one_both_go_on_and_report_each_other() {
    let mut cluster = supervised();
    ALL.into_iter().for_each(|at| cluster.stop(at));
    cluster.force(0);
    assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
    cluster.stop(0);
    wipe_and_start(&mut cluster, &[1, 2]);
    assert_eq!(cluster.await_serving_revision(1), None);
    cluster.spawn(0);
    ALL.into_iter().for_each(|at| until_reports(&mut cluster, at));
    assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION, None, None]);

    wipe_and_start(&mut cluster, &[1, 2]);
    assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 3]);
}

#[test]
fn emptied_members_wait_for_a_silent_survivor_and_bootstrap_once_it_is_empty() {
    let mut cluster = with_one_survivor();
    cluster.stop(0);
    (1..3).for_each(|at| cluster.restart(at));
    cluster.run_for(30_000);
    assert_eq!(cluster.world.invariants.counts[CoveragePoint::AbandonedCluster], 0);
    assert_eq!(cluster.replica(1).wait_reason(), Some(&ClusterWaitReason::DataUnreachable));
    wipe_and_start(&mut cluster, &[0]);
    assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [None; 3]);
}

#[test]
fn emptied_members_follow_a_survivor_that_is_forced_at_another_address() {
    let mut cluster = with_one_survivor();
    cluster.stop(0);
    cluster.world.hosts[0].change_address();
    cluster.force(0);
    assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 3]);
}

#[test]
fn a_copy_at_another_address_dials_no_member() {
    let mut cluster = supervised();
    cluster.stop(0);
    let copy = cluster.world.clone_hosts(&[0])[0];
    cluster.world.start_in(copy, 0);
    until_note(&mut cluster, copy, AdviceNote::UnconfirmedAddress);
    cluster.run_for(10_000);
    assert!(cluster.world.peers_of(copy).is_empty() && cluster.replica(copy).gossip().is_alone());
}

/// Rehearses a recovery: starts copies of the `originals` twice, while the original cluster keeps
/// serving. The simulator checks that no copy connects to an original.
fn rehearse(cluster: &mut TestCluster, originals: &[usize]) {
    cluster.world.invariants.is_unattended = true;
    let copies = cluster.world.clone_hosts(originals);
    let mut listings = Vec::new();
    for _ in 0..2 {
        copies.iter().for_each(|at| cluster.world.start_in(*at, 0));
        cluster.run_for(12_000);
        assert!(copies.iter().all(|at| cluster.replica(*at).is_serving()));
        for (asked, copy) in copies.iter().flat_map(|at| copies.iter().map(|it| (*at, *it))) {
            let own = cluster.replica(copy).gossip().member(cluster.id(copy)).expect("it gossips");
            let listed = cluster.replica(asked).servers().into_iter().find(|it| it.id == own.id);
            let addrs = (cluster.world.hosts[copy].peer_addr(), own.rpc_addr.clone());
            assert_eq!(listed.map(|it| (it.peer_addr, it.rpc_addr)), Some(addrs));

            let replica = cluster.replica(asked);
            let servers = replica.listed_servers();
            let entries = replica.listed_member_entries();
            assert_eq!([servers.len(), entries.len()], [replica.servers().len(); 2]);
            let counts = [
                servers.iter().filter(|server| !server.rpc_addr.is_empty()).count(),
                entries.iter().filter(|entry| !entry.client_urls.is_empty()).count(),
            ];
            listings.push((counts, replica.advice_note()));
        }
        copies.iter().for_each(|at| cluster.world.kill(*at));
    }

    // Assert this only now. An earlier failure would hide whether the simulator detects forbidden
    // connections during the second start.
    for (counts, note) in listings {
        assert_eq!(counts, [copies.len(); 2], "a copy names a real member");
        assert_eq!(note, Some(AdviceNote::IncompleteAddressList));
    }
    assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 3]);
}

#[test]
fn copies_that_serve_dial_no_member_after_a_restart() {
    for bootstrap in [BootstrapMode::Majority, BootstrapMode::Together] {
        rehearse(&mut TestCluster::with_key(3, bootstrap, 0), &[0, 1]);
    }
}

#[test]
fn copies_of_all_voters_dial_no_learner_after_a_restart() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
    let learner = cluster.add();
    let has_learner =
        |it: &TestCluster, at| !it.replica(at).raft().configuration().learners.is_empty();
    cluster.step_until(|it| has_learner(it, it.leader()));
    cluster.stop(learner);
    cluster.run_for(500);
    assert!(ALL.into_iter().all(|at| has_learner(&cluster, at)));
    rehearse(&mut cluster, &ALL);
}

#[test]
fn a_copy_that_restarts_takes_no_other_copy_for_its_original() {
    let mut cluster = TestCluster::with_key(5, BootstrapMode::Together, 0);
    cluster.world.invariants.is_unattended = true;
    let copies = cluster.world.clone_hosts(&[0, 1, 2, 3]);
    for at in copies.iter().cycle().take(12) {
        cluster.world.kill(*at);
        cluster.world.start_in(*at, 0);
        cluster.run_for(2_000);
    }
    assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 3]);
}

#[test]
fn empty_servers_do_not_fence_the_member_that_they_were_to_join() {
    let mut cluster = TestCluster::with_key(1, BootstrapMode::Majority, 0);
    cluster.world.is_replacing_cluster = true;
    cluster.world.invariants.is_unattended = true;
    cluster.stop(0);
    (1..3).for_each(|_| _ = cluster.world.add_host());
    cluster
        .world
        .hosts
        .iter_mut()
        .for_each(|it| (it.initial_cluster_size, it.may_bootstrap) = (3, true));
    assert_eq!(cluster.await_serving_revision(1), None);
    cluster.spawn(0);
    ALL.into_iter().for_each(|at| until_reports(&mut cluster, at));
    assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
}

#[test]
fn a_removed_member_that_is_forced_stops_no_other() {
    let mut cluster = supervised();
    let id = cluster.id(0);
    cluster.cut_off(0, true);
    cluster.world.invariants.allow_removal(id);
    while (1..3).any(|at| cluster.replica(at).raft().configuration().contains(id)) {
        cluster.world.remove_by_api(id);
        cluster.run_for(500);
    }
    let later = Some(cluster.write(1, 0));
    cluster.force(0);
    assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION);
    cluster.cut_off(0, false);
    until_reports(&mut cluster, 1);
    assert_eq!(ALL.map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION, later, later]);
}

#[test]
fn an_empty_server_at_the_url_of_a_removed_member_stays_out_until_a_tool_adds_it() {
    let mut cluster = supervised();
    let at = cluster.followers()[0];
    let leader = cluster.leader();
    let old = cluster.id(at);
    cluster.stop(at);
    cluster.world.invariants.allow_removal(old);
    while cluster.replica(leader).raft().configuration().contains(old) {
        cluster.world.remove_by_api(old);
        cluster.run_for(500);
    }

    // The server's name is unused and its initial member list has every voter, so only the leader's
    // check can reject it.
    wipe_and_start(&mut cluster, &[at]);
    cluster.run_for(8_000);
    assert_matches!(cluster.replica(at).wait_reason(), Some(ClusterWaitReason::Unadmitted(_)));

    let addition = MemberChange {
        kind: MemberChangeKind::AddVoter.into(),
        id: 1,
        peer_urls: vec![cluster.world.hosts[at].peer_url()],
        ..MemberChange::default()
    };
    cluster.world.send_input(leader, ProcessInput::Change(Box::new(addition)));
    assert_eq!(cluster.await_serving_revision(at), BACKUP_REVISION);
}

#[test]
fn a_joiner_stays_unknown_until_its_list_has_every_voter() {
    let mut cluster = supervised();
    let added = cluster.add();
    cluster.stop(added);
    cluster.world.wipe(added);
    for listed in [1, 2] {
        cluster.world.hosts[added].initial_cluster_size = listed;
        cluster.restart(added);
        cluster.run_for(12_000);
        assert_matches!(cluster.replica(added).wait_reason(), Some(ClusterWaitReason::Unlisted(_)));
        assert!(cluster.replica(0).gossip().member(cluster.id(added)).is_none());
    }
    cluster.world.hosts[added].initial_cluster_size = 3;
    cluster.restart(added);
    assert_eq!(cluster.await_serving_revision(added), BACKUP_REVISION);
}

/// Returns the cluster and an empty server that read its list of members before the first `count`
/// voters changed their addresses.
fn with_moved_voters(count: usize) -> (TestCluster, usize) {
    let mut cluster = supervised();
    let added = cluster.add();
    cluster.stop(added);
    cluster.world.wipe(added);
    cluster.cut_off(added, true);
    cluster.world.hosts[added].initial_cluster_size = 3;
    cluster.world.hosts[added].seed_hosts = Some(Vec::from_iter(count..3));
    cluster.restart(added);

    for moved in 0..count {
        let id = cluster.id(moved);
        cluster.stop(moved);
        // Move twice, because only every second move changes the host name.
        (0..2).for_each(|_| cluster.world.hosts[moved].change_address());
        cluster.spawn(moved);
        let addr = cluster.world.hosts[moved].peer_addr();
        cluster.run_until("all know the new address", |it| {
            let members = |at| &it.replica(at).raft().configuration().members;
            ALL.into_iter().all(|at| it.is_running(at) && members(at)[&id].peer_addr == addr)
        });
    }
    cluster.cut_off(added, false);
    (cluster, added)
}

#[test]
fn an_empty_server_finds_a_voter_that_has_moved_since_it_read_its_list() {
    let (mut cluster, added) = with_moved_voters(1);
    assert_eq!(cluster.await_serving_revision(added), BACKUP_REVISION);
    cluster.run_until("it has a link to that voter", |it| {
        it.replica(added).links().any(|link| link == (it.id(0), true))
    });
}

#[test]
fn an_empty_server_needs_a_new_list_once_most_voters_have_moved() {
    let (mut cluster, added) = with_moved_voters(2);
    cluster.run_for(12_000);
    assert_matches!(cluster.replica(added).wait_reason(), Some(ClusterWaitReason::Unlisted(_)));

    cluster.restart(added);
    assert_eq!(cluster.await_serving_revision(added), BACKUP_REVISION);
}

#[test]
fn an_emptied_first_member_without_seeds_waits_for_its_cluster_until_it_is_restarted() {
    for returns in [true, false] {
        let mut cluster = TestCluster::with_key(3, BootstrapMode::One, 2);
        cluster.world.is_replacing_cluster = true;
        cluster.world.invariants.is_unattended = true;
        cluster.world.hosts[0].seed_hosts = Some(vec![]);
        cluster.stop(2);
        cluster.stop(0);
        cluster.run_for(3_000);
        wipe_and_start(&mut cluster, &[0]);
        cluster.run_for(20_000);
        assert_eq!(
            cluster.replica(0).wait_reason(),
            Some(&ClusterWaitReason::ListedByCluster("n2".to_owned()))
        );
        if returns {
            cluster.spawn(2)
        } else {
            cluster.stop(1);
            cluster.run_for(60_000);
            assert_eq!(
                cluster.replica(0).wait_reason(),
                Some(&ClusterWaitReason::ListedByCluster("n2".to_owned()))
            );
            cluster.restart(0);
        }
        assert_eq!(cluster.await_serving_revision(0), BACKUP_REVISION.filter(|_| returns));
    }
}

#[test]
fn a_lone_initial_member_serves_the_calls_that_arrive_before_it_bootstraps() {
    let mut cluster = TestCluster::new(1);
    cluster.run_until("it listens", |it| {
        it.is_running(0) && it.replica(0).wait_reason() == Some(&ClusterWaitReason::Listening)
    });
    assert_eq!(Some(cluster.write(0, 0)), BACKUP_REVISION);
}
