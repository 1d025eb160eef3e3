//! Scenarios for bootstrapping a cluster: the Paxos ballots among the initial members, the first
//! requests, and the servers that must not bootstrap.

use super::cluster::TestCluster;
use crate::history::CallResult;
use crate::plan::BootstrapMode;
use crate::violation::{CheckedProperty, PropertyViolation};
use crate::world::SimBackup;
use mokv::replica::{ClusterWaitReason, NotReadyReason, RemovalMode, ServerRole};
use mokv::types::{
    AcceptorState, ClusterId, ClusterMember, DiscoveryReply, DiscoveryRequest, Index,
    LifecycleState, NodeId, PaxosBallot, Revision, SearchingState, ServerDescription, StoreFormat,
};

#[test]
fn the_first_write_has_revision_2() {
    for (size, at, absent) in
        [(1, 0, None), (3, 0, None), (3, 1, None), (3, 2, None), (3, 0, Some(2))]
    {
        let mut cluster = TestCluster::with_plan(size, |plan| {
            plan.bootstrap_mode =
                if size == 1 { BootstrapMode::One } else { BootstrapMode::Together };
        });
        cluster.run_until("it has entered a cluster", |cluster| {
            cluster.is_running(at) && cluster.replica(at).status().cluster.is_some()
        });
        absent.inspect(|absent| cluster.stop(*absent));
        let write = cluster.set(at, 0);
        assert_eq!(
            cluster.await_result(write),
            CallResult::Written(Revision(2)),
            "{size} {at} {absent:?}"
        );
        assert_eq!(cluster.replica(at).store().format(), StoreFormat::LATEST);
    }
}

/// The time within which a server that is allowed to bootstrap a cluster does so, in µs.
const BOOTSTRAP_US: u64 = 5_000_000;

/// Makes a server leave and quarantine its data. Its machine stays down.
fn leave(cluster: &mut TestCluster, at: usize) {
    cluster.world.invariants.allow_removal(cluster.id(at));
    while !cluster.world.hosts[at].is_retired {
        cluster
            .with_replica(at, |replica, now_ms| replica.leave(RemovalMode::Forced, now_ms))
            .expect("it may leave");
        cluster.run_for(100);
    }
    cluster.world.kept_down.insert(at);
    cluster.world.return_after_removal(at);
}

/// Partitions machine 0 from the cluster, together with a new empty server that is its only seed.
/// The seed must respond, because an unreachable seed would prevent a bootstrap by itself.
fn isolate_with_empty_seed(cluster: &mut TestCluster) {
    let seed = cluster.world.add_host().expect("there is room for a machine");
    for (at, other) in [(0, seed), (seed, 0)] {
        cluster.world.hosts[at].seed_hosts = Some(vec![other]);
        for member in 1..seed {
            cluster.world.network.block((at, member));
            cluster.world.network.block((member, at));
        }
    }
}

/// Restarts the first `count` servers several times, and checks that they never have a cluster. One
/// start is not enough, because a contact from the simulator's foreign member can prevent a
/// bootstrap once.
fn restart_first(cluster: &mut TestCluster, count: usize) -> Result<(), PropertyViolation> {
    for _ in 0..3 {
        (0..count).for_each(|at| cluster.stop(at));
        for at in 0..count {
            cluster.world.kept_down.remove(&at);
            cluster.world.start(at);
            cluster.world.hosts[at].unresolved_until_us = 0;
        }
        cluster.world.run_for(BOOTSTRAP_US)?;
        assert!((0..count).all(|at| cluster.replica(at).status().cluster.is_none()));
    }
    Ok(())
}

/// Deletes the files which record that the first `count` data directories once belonged to a
/// cluster, and checks that the servers then do bootstrap. This proves that those files are what
/// prevents it.
fn assert_bootstraps_without_markers(mut cluster: TestCluster, count: usize) {
    for at in 0..count {
        cluster.stop(at);
        let disk = &mut cluster.world.hosts[at].disk;
        let is_mark = |path: &String| path == "former-member" || path.starts_with("left-");
        disk.paths().into_iter().filter(is_mark).for_each(|path| disk.delete(&path));
    }
    let violation = restart_first(&mut cluster, count).expect_err("a cluster is founded");
    assert_eq!(violation.property, CheckedProperty::OneCluster);
    assert!(violation.detail.ends_with("in a directory that has had one"), "{violation:?}");
}

#[test]
fn a_new_server_waits_for_seeds_that_answer_late() {
    let mut cluster = TestCluster::settled(3);
    let added = cluster.world.add_host().expect("there is room for a machine");
    cluster.world.hosts[added].may_bootstrap = true;
    cluster.cut_off(added, true);
    cluster.run_for(1_000);
    cluster.cut_off(added, false);
    cluster.run_until("it is a voter", |cluster| cluster.voters().contains(&added));
}

#[test]
fn a_first_member_with_a_new_disk_waits_for_seeds_that_are_down() {
    let mut cluster = TestCluster::settled(3);
    cluster.write(0, 0);
    (0..3).for_each(|at| cluster.stop(at));
    cluster.world.wipe(0);
    cluster.world.hosts[0].may_bootstrap = true;
    cluster.start(0);
    cluster.run_for(30_000);
    assert_eq!(cluster.replica(0).status().cluster, None);

    (1..3).for_each(|at| cluster.start(at));
    assert!(cluster.settle().read(0, 0).is_some());
}

#[test]
fn with_access_control_a_new_server_is_rejected_until_the_operator_adds_it() {
    let mut cluster = TestCluster::with_plan(3, |plan| plan.users = 1).settle();
    cluster.run_until("access control is on", |it| {
        it.replica(it.leader()).store().auth().is_enabled()
    });

    let added = cluster.add();
    cluster.run_until("it learns of its refusal", |it| {
        matches!(it.replica(added).wait_reason(), Some(ClusterWaitReason::Unexpected(_)))
    });
    assert_eq!(cluster.replica(added).status().last_index, Index(0));
    cluster.run_until("it is a voter", |cluster| cluster.voters().contains(&added));
}

#[test]
fn a_first_member_that_left_does_not_bootstrap_and_joins_again() {
    let mut cluster = TestCluster::settled(3);
    cluster.write(0, 0);
    leave(&mut cluster, 0);
    isolate_with_empty_seed(&mut cluster);
    assert_eq!(restart_first(&mut cluster, 1), Ok(()));

    cluster.world.hosts.iter_mut().for_each(|host| host.seed_hosts = None);
    cluster.world.network.heal();
    assert!(cluster.settle().read(0, 0).is_some());
}

#[test]
fn a_first_member_that_was_removed_while_down_does_not_bootstrap() {
    let mut cluster = TestCluster::settled(3);
    let id = cluster.id(0);
    cluster.world.invariants.allow_removal(id);
    cluster.stop(0);
    cluster.run_for(10_000);
    while !cluster
        .with_replica(1, |replica, now_ms| replica.remove(id, RemovalMode::Forced, now_ms))
        .expect("it is dead")
    {
        cluster.run_for(100);
    }
    cluster.start(0);
    cluster.run_until("it learns of its removal", |it| it.has_file(0, "former-member"));
    isolate_with_empty_seed(&mut cluster);
    assert_eq!(restart_first(&mut cluster, 1), Ok(()));
    assert_bootstraps_without_markers(cluster, 1);
}

#[test]
fn servers_that_left_do_not_bootstrap_with_each_other_or_with_a_new_one() {
    let mut cluster =
        TestCluster::with_plan(3, |plan| plan.bootstrap_mode = BootstrapMode::Together).settle();
    let others = [cluster.add(), cluster.add(), cluster.add()];
    let mut cluster = cluster.settle();
    (0..3).for_each(|at| leave(&mut cluster, at));
    // Retire the other servers, so that the three that left have only each other as seeds.
    for at in others {
        cluster.stop(at);
        cluster.world.hosts[at].is_retired = true;
    }
    assert_eq!(restart_first(&mut cluster, 3), Ok(()));

    // The server with the lowest id is the one that would bootstrap, so make that one a new, empty
    // server.
    let least = (0..3).min_by_key(|at| cluster.id(*at)).expect("there are three");
    let id = (0..3).filter(|at| *at != least).map(|at| cluster.id(at)).min();
    while cluster.has_file(least, "former-member") || Some(cluster.id(least)) > id {
        cluster.stop(least);
        cluster.world.wipe(least);
        cluster.start(least);
    }
    assert_eq!(restart_first(&mut cluster, 3), Ok(()));
    assert_bootstraps_without_markers(cluster, 3);
}

fn initial_members(size: usize, bootstrap: BootstrapMode) -> TestCluster {
    TestCluster::with_plan(size, |plan| plan.bootstrap_mode = bootstrap)
}

fn cluster_of(cluster: &TestCluster, at: usize) -> Option<ClusterId> {
    cluster.is_running(at).then(|| cluster.replica(at).status().cluster)?
}

fn acceptor(cluster: &TestCluster, at: usize) -> AcceptorState {
    match cluster.is_running(at) {
        true => cluster.replica(at).storage().acceptor().clone(),
        false => AcceptorState::default(),
    }
}

/// Runs in short steps until `test` is true for one of the first `count` servers, and returns that
/// server.
fn first_that(
    cluster: &mut TestCluster,
    count: usize,
    test: impl Fn(&TestCluster, usize) -> bool,
) -> usize {
    for _ in 0..200_000 {
        if let Some(at) = (0..count).find(|at| test(cluster, *at)) {
            return at;
        }
        cluster.world.run_for(100).expect("all invariants hold");
    }
    panic!("no server gets that far");
}

fn until_serving(cluster: &mut TestCluster, servers: &[usize]) {
    cluster.run_until("they serve", |it| {
        servers.iter().all(|at| it.is_running(*at) && it.replica(*at).is_serving())
    });
}

#[test]
fn the_death_of_a_candidate_at_any_step_blocks_no_other_initial_member() {
    let steps: [fn(&TestCluster, usize) -> bool; 4] = [
        |cluster, at| acceptor(cluster, at).promised.round > 0,
        |cluster, at| acceptor(cluster, at).entry.is_some(),
        |cluster, at| {
            (0..3).any(|it| {
                it != at
                    && cluster.is_running(at)
                    && acceptor(cluster, it).accepted.node == cluster.id(at).0
            })
        },
        |cluster, at| cluster_of(cluster, at).is_some(),
    ];
    for (step, has_reached) in steps.into_iter().enumerate() {
        for bootstrap in [BootstrapMode::Majority, BootstrapMode::Together] {
            let mut cluster = initial_members(3, bootstrap);
            let candidate = first_that(&mut cluster, 3, has_reached);
            cluster.stop(candidate);
            let mut others = Vec::from_iter((0..3).filter(|at| *at != candidate));
            if bootstrap == BootstrapMode::Together && step < 2 {
                // No other server has accepted the candidate's first entry. A new proposal needs
                // three servers and a response from every seed, so replace the candidate.
                cluster.world.hosts[candidate].is_retired = true;
                others.push(cluster.add());
            }
            until_serving(&mut cluster, &others);
            cluster.write(others[0], 0);
            cluster.world.hosts[candidate].is_retired = false;
            cluster.start(candidate);
            assert!(cluster.settle().read(candidate, 0).is_some(), "{bootstrap:?} {step}");
        }
    }
}

#[test]
fn a_chosen_entry_survives_the_restart_of_the_initial_members() {
    let mut cluster = initial_members(3, BootstrapMode::Majority);
    cluster.stop(2);
    let is_entering = |it: &TestCluster, at| {
        it.is_running(at) && it.replica(at).storage().identity().cluster.is_some()
    };
    let first = first_that(&mut cluster, 2, is_entering);
    cluster.cut_off(first, true);
    cluster.restart(1 - first);
    cluster.start(2);
    cluster.run_for(2 * BOOTSTRAP_US / 1_000);
    let name = cluster.world.hosts[first].name();
    assert_eq!(
        cluster.replica(2).wait_reason(),
        Some(&ClusterWaitReason::AbsentInitialMembers(vec![name]))
    );
    cluster.cut_off(first, false);
    cluster.settle();
}

#[test]
fn a_minority_of_the_initial_members_does_not_bootstrap() {
    let mut cluster = initial_members(3, BootstrapMode::Majority);
    cluster.cut_off(0, true);
    until_serving(&mut cluster, &[1, 2]);
    assert_eq!(
        cluster.replica(0).wait_reason(),
        Some(&ClusterWaitReason::TooFew { found: 1, needed: 2 })
    );
    cluster.cut_off(0, false);
    cluster.settle();
}

#[test]
fn an_absent_initial_member_claims_its_reservation_at_another_address() {
    let reservations =
        |it: &TestCluster| it.replica(1).raft().configuration().member_list.reservations().count();
    let mut cluster = initial_members(3, BootstrapMode::Majority);
    cluster.stop(0);
    until_serving(&mut cluster, &[1, 2]);
    assert_eq!(reservations(&cluster), 1);

    // Move twice, because only every second move changes the host name.
    (0..2).for_each(|_| cluster.world.hosts[0].change_address());
    cluster.start(0);
    assert_eq!(reservations(&cluster.settle()), 0);
}

#[test]
fn a_promise_keeps_earlier_ballots_out_after_a_restart() {
    let mut cluster = initial_members(3, BootstrapMode::Majority);
    cluster.cut_off(0, true);
    cluster.run_until("it runs", |it| it.is_running(0));
    let ask = |cluster: &mut TestCluster, round| {
        let promised = PaxosBallot { round, node: 9 };
        let name = "n9".to_owned();
        let acceptor = Some(AcceptorState { promised, ..AcceptorState::default() });
        let peer_addr = name.clone();
        let rpc_addr = name.clone();
        let state =
            LifecycleState::Searching(SearchingState { acceptor, ..SearchingState::default() });
        let requester =
            ServerDescription::new(NodeId(9), ClusterMember { name, peer_addr, rpc_addr })
                .in_state(state);
        let request = DiscoveryRequest::from(requester).into_bytes();
        let answer = cluster
            .with_replica(0, |it, now_ms| it.push_pull_request(String::new(), &request, now_ms));
        cluster.run_for(100);
        Some(DiscoveryReply::from_bytes(&answer?)?.from.acceptor()?.promised.round)
    };
    assert_eq!(ask(&mut cluster, 5), Some(0), "a promise is answered once it is durable");
    cluster.world.lose_power(0);
    cluster.start(0);
    assert_eq!([4, 4, 6, 6].map(|round| ask(&mut cluster, round)), [5, 5, 5, 6].map(Some));
}

/// Starts a cluster of three, overwrites a key, stops the cluster, takes a backup, and wipes all of
/// its machines.
fn lost_cluster() -> (TestCluster, SimBackup) {
    let mut cluster = initial_members(3, BootstrapMode::Together).settle();
    let leader = cluster.leader();
    (0..3).for_each(|_| _ = cluster.write(leader, 0));
    (0..3).for_each(|at| cluster.stop(at));
    let backup = cluster.world.save_backup(leader).expect("it has data");
    (0..3).for_each(|at| cluster.world.wipe(at));
    (cluster, backup)
}

#[test]
fn a_lone_restored_server_is_ready_and_takes_no_write_until_an_empty_one_votes() {
    let (mut cluster, backup) = lost_cluster();
    let restore = cluster.world.prepare_restore(backup, &[]);
    assert!(cluster.world.restore(0, &restore) && cluster.world.restore(2, &restore));
    cluster.start(0);
    cluster.run_until("it is ready", |it| it.replica(0).is_ready());
    assert_eq!(cluster.replica(0).status().role, ServerRole::Restored);
    assert_eq!(cluster.replica(0).not_ready_reason(), Some(NotReadyReason::Restored));
    cluster.start(1);
    until_serving(&mut cluster, &[0, 1]);
    assert_eq!(cluster.voters(), [0, 1]);
    assert_eq!(cluster.replica(1).status().snapshot_index, Index(1));
    // This server starts only after the cluster has formed, and must join it.
    cluster.start(2);
    until_serving(&mut cluster, &[2]);
    assert_eq!(cluster_of(&cluster, 2), cluster_of(&cluster, 0));
}

#[test]
fn restored_initial_members_with_different_histories_agree_on_one() {
    let (mut cluster, backup) = lost_cluster();
    let restore = cluster.world.prepare_restore_with_history(backup);
    assert!(
        cluster.world.restore(0, &restore) && cluster.world.restore(1, &restore.without_history())
    );
    (0..3).for_each(|at| cluster.start(at));
    cluster.run_until("one leads", |it| it.world.leader().is_some());
    assert_eq!(cluster.voter_count(), 3);
    until_serving(&mut cluster, &[0, 1, 2]);
    let compacted = [0, 1, 2].map(|at| cluster.replica(at).store().compacted());
    assert_eq!(compacted, [compacted[0]; 3]);
}

#[test]
fn empty_replacements_abandon_a_lost_cluster_and_join_its_restore() {
    let mut cluster = initial_members(3, BootstrapMode::Together).settle();
    cluster.write(0, 0);
    let lost = cluster_of(&cluster, 0);
    for at in [1, 2] {
        cluster.stop(at);
        cluster.world.wipe(at);
    }
    [1, 2].into_iter().for_each(|at| cluster.start(at));
    cluster.run_until("they have its id", |it| [1, 2].iter().all(|at| cluster_of(it, *at) == lost));
    cluster.stop(0);
    let backup = cluster.world.save_backup(0).expect("it has data");
    cluster.world.wipe(0);
    let restore = cluster.world.prepare_restore(backup, &[]);
    assert!(cluster.world.restore(0, &restore));
    cluster.start(0);
    until_serving(&mut cluster, &[0, 1, 2]);
    assert_ne!(cluster_of(&cluster, 1), lost);
}
