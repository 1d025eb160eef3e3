//! Scenarios in which members change their addresses, or the peer URLs in their etcd flags are
//! missing or outdated.

use super::cluster::TestCluster;
use super::healing::{await_healed, corrupt_log};
use super::recovery::{ALL, BACKUP_REVISION};
use crate::host::PeerUrlSetting;
use crate::plan::BootstrapMode;
use mokv::replica::AdviceNote;
use mokv::replica::lifecycle::startup::StartRemedy;

/// Returns a cluster of three members. From their next start on, they use the given peer URL flags
/// and have no seeds.
fn with_flags(bootstrap: BootstrapMode, flags: PeerUrlSetting) -> TestCluster {
    let mut cluster = TestCluster::with_key(3, bootstrap, 0);
    cluster.world.is_replacing_cluster = true;
    cluster.world.invariants.is_unattended = true;
    cluster
        .world
        .hosts
        .iter_mut()
        .for_each(|host| (host.peer_url_setting, host.seed_hosts) = (flags, Some(Vec::new())));
    cluster
}

/// Checks that the members on `machines` serve and are listed at their actual addresses, even after
/// all of them restart.
fn assert_addresses_are_kept(cluster: &mut TestCluster, machines: &[usize]) {
    machines.iter().for_each(|at| assert_eq!(cluster.await_serving_revision(*at), BACKUP_REVISION));
    cluster.run_for(3_000);
    machines.iter().for_each(|at| cluster.stop(*at));
    machines.iter().for_each(|at| cluster.spawn(*at));
    machines.iter().for_each(|at| assert_eq!(cluster.await_serving_revision(*at), BACKUP_REVISION));
    cluster.run_for(1_000);
    for &at in machines {
        let host = &cluster.world.hosts[at];
        let replica = cluster.replica(at);
        let id = cluster.id(at);
        assert_eq!(replica.raft().configuration().members[&id].peer_addr, host.peer_addr());
        let entry =
            replica.member_entries().into_iter().find(|it| it.node == id.0).expect("it is listed");
        assert_eq!(entry.peer_urls[0], host.peer_url());
    }
}

/// Returns how many members the server at `at` lists, and how many of those it lists with a client
/// address.
fn count_addresses(cluster: &TestCluster, at: usize) -> [usize; 2] {
    let servers = cluster.replica(at).listed_servers();
    [servers.len(), servers.iter().filter(|server| !server.rpc_addr.is_empty()).count()]
}

#[test]
fn members_without_flags_keep_their_addresses() {
    assert_addresses_are_kept(
        &mut with_flags(BootstrapMode::Majority, PeerUrlSetting::Missing),
        &ALL,
    );
}

#[test]
fn members_behind_nat_find_each_other_without_seeds() {
    let mut cluster = with_flags(BootstrapMode::Majority, PeerUrlSetting::Translated);
    ALL.into_iter().for_each(|at| cluster.stop(at));
    cluster.start(0);
    cluster.run_for(10_000);
    assert!(cluster.world.peers_of(0).is_empty(), "alone, it may be a copy");

    cluster.spawn(1);
    assert_addresses_are_kept(&mut cluster, &[0, 1]);
}

#[test]
fn migration_and_forced_recovery_keep_the_etcd_urls_of_a_member_that_missed_the_freeze() {
    for flags in [PeerUrlSetting::Missing, PeerUrlSetting::Outdated] {
        let mut cluster = with_flags(BootstrapMode::One, flags);
        cluster.freeze(&[1, 2]);
        ALL.into_iter().for_each(|at| cluster.spawn(at));
        assert_addresses_are_kept(&mut cluster, &ALL);
        assert_eq!(cluster.replica(0).member_entries().len(), 3, "{flags:?}");
        ALL.into_iter().for_each(|at| cluster.stop(at));
        cluster.force(1);
        assert_addresses_are_kept(&mut cluster, &[1]);
    }
}

#[test]
fn a_directory_without_flags_dials_no_member_from_another_machine() {
    let mut cluster = with_flags(BootstrapMode::Majority, PeerUrlSetting::Missing);
    ALL.into_iter().for_each(|at| cluster.stop(at));
    // Move twice, because only every second move changes the host name.
    (0..2).for_each(|_| cluster.world.hosts[0].change_address());
    cluster.start(0);
    cluster.run_until("it says why", |it| {
        it.replica(0).advice_note() == Some(AdviceNote::UnconfirmedAddress)
    });
    assert!(cluster.world.peers_of(0).is_empty());
}

#[test]
fn a_member_without_a_majority_names_its_outdated_flag() {
    let mut cluster = with_flags(BootstrapMode::One, PeerUrlSetting::Outdated);
    ALL.into_iter().for_each(|at| cluster.stop(at));
    cluster.start(0);
    cluster.run_until("it says why", |it| {
        it.replica(0).advice_note() == Some(AdviceNote::ForeignAddress)
    });
}

#[test]
fn members_that_keep_their_host_names_move_without_seeds() {
    let mut cluster = with_flags(BootstrapMode::Together, PeerUrlSetting::Current);
    ALL.into_iter().for_each(|at| cluster.stop(at));
    ALL.into_iter().for_each(|at| cluster.world.hosts[at].change_address());
    ALL.into_iter().for_each(|at| cluster.spawn(at));
    assert_addresses_are_kept(&mut cluster, &ALL);
}

#[test]
fn a_moved_member_names_a_dead_one_once_it_reaches_those_that_have_stayed() {
    let mut cluster = TestCluster::with_key(5, BootstrapMode::Together, 0);
    (0..5).for_each(|at| cluster.stop(at));
    (0..2).for_each(|_| cluster.world.hosts[0].change_address());
    [1, 2, 3, 0].into_iter().for_each(|at| cluster.start(at));

    cluster.run_until("it serves", |it| it.replica(0).is_serving());
    assert_eq!(count_addresses(&cluster, 0), [5, 5]);
}

#[test]
fn moved_members_list_a_lost_voter_without_its_address_until_it_answers() {
    let mut cluster = TestCluster::with_key(3, BootstrapMode::Together, 0);
    ALL.into_iter().for_each(|at| cluster.stop(at));
    ALL.into_iter().for_each(|at| (0..2).for_each(|_| cluster.world.hosts[at].change_address()));
    [0, 1].into_iter().for_each(|at| cluster.spawn(at));
    assert_eq!([0, 1].map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 2]);
    cluster.run_for(1_000);
    assert_eq!([0, 1].map(|at| count_addresses(&cluster, at)), [[3, 2]; 2]);

    cluster.spawn(2);
    cluster.run_until("all have addresses", |it| count_addresses(it, 0) == [3, 3]);
}

/// Stops the first two members, and starts a copy of the second one's directory on a new machine,
/// number 3. `change_address` would not do, because the host name in the member's log would still
/// resolve to it.
fn moved_beside_dead_member(seeds: &[usize]) -> TestCluster {
    let mut cluster = with_flags(BootstrapMode::Together, PeerUrlSetting::Current);
    [0, 1].into_iter().for_each(|at| cluster.stop(at));
    let moved = cluster.world.clone_hosts(&[1])[0];
    let host = &mut cluster.world.hosts[moved];
    host.copy_of = None;
    host.named_after = Some(1);
    host.seed_hosts = Some(seeds.to_vec());
    cluster.spawn(moved);
    cluster
}

#[test]
fn a_moved_member_finds_a_running_peer_while_its_seed_is_down() {
    let mut cluster = moved_beside_dead_member(&[0]);
    assert_eq!([2, 3].map(|at| cluster.await_serving_revision(at)), [BACKUP_REVISION; 2]);
}

#[test]
fn a_moved_directory_stays_apart_unless_a_seed_is_another_member() {
    for seeds in [&[][..], &[1]] {
        let mut cluster = moved_beside_dead_member(seeds);
        cluster.run_for(20_000);
        assert!(cluster.world.peers_of(3).is_empty(), "{seeds:?}");
        assert!(cluster.replica(3).gossip().is_alone(), "{seeds:?}");
    }
}

#[test]
fn a_member_behind_nat_is_not_forced_beside_its_working_cluster() {
    let mut cluster = with_flags(BootstrapMode::Majority, PeerUrlSetting::Translated);
    cluster.force(0);
    assert_eq!(cluster.await_start_error(0), StartRemedy::RestartWithoutForce);
}

#[test]
fn a_corrupt_member_behind_nat_heals_without_seeds() {
    let mut cluster = with_flags(BootstrapMode::Majority, PeerUrlSetting::Translated);
    let at = cluster.followers()[0];
    cluster.write(cluster.leader(), 0);
    cluster.run_for(500);
    let old = corrupt_log(&mut cluster, at);
    await_healed(&mut cluster, at, old);
}
