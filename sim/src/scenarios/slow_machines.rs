//! Scenarios with slow disks, links and processors, which check that elections and timeouts adapt
//! to them.

use std::assert_matches;

use super::cluster::TestCluster;
use crate::history::{CallResult, ClientCall, WorkloadKey};
use crate::plan::BootstrapMode;
use crate::speeds::MachineSpeeds;
use crate::world::SessionPhase;

const SLOW_DISKS: MachineSpeeds =
    MachineSpeeds { round_trip_us: 0, mbits: 0, core_parts: 0, ..MachineSpeeds::SLOWEST };
const THIN_LINKS: MachineSpeeds =
    MachineSpeeds { flush_us: 0, round_trip_us: 0, core_parts: 0, ..MachineSpeeds::SLOWEST };

fn settled(size: usize, speeds: MachineSpeeds) -> TestCluster {
    let mut cluster = TestCluster::with_plan(size, |plan| {
        plan.speeds = speeds;
        plan.bootstrap_mode = BootstrapMode::Together;
        plan.append_bytes = 256 << 10;
        plan.appends = 256;
    });
    cluster.run_for(80_000);
    cluster.settle()
}

fn term(cluster: &TestCluster) -> u64 {
    cluster.replica(cluster.leader()).status().term.0
}

#[test]
fn the_slowest_machines_form_a_cluster_keep_their_leader_and_replace_it_in_one_election() {
    for (size, speeds) in [
        (1, MachineSpeeds::SLOWEST),
        (3, MachineSpeeds::SLOWEST),
        (5, MachineSpeeds::SLOWEST),
        (3, SLOW_DISKS),
    ] {
        let mut cluster = settled(size, speeds);
        let leader = cluster.leader();
        let before = term(&cluster);
        for round in 0..20 {
            let asked: Vec<_> = (0..size).map(|at| cluster.set(at, 0)).collect();
            cluster.run_for(300);
            cluster.write(round % size, 1);
            asked
                .into_iter()
                .for_each(|it| assert_matches!(cluster.await_result(it), CallResult::Written(_)));
        }
        assert_eq!(term(&cluster), before, "{size} members");
        assert!(cluster.replica(leader).slow_components().disk_ms >= Some(1_000));
        if size > 1 {
            cluster.stop(leader);
            cluster.write((leader + 1) % size, 0);
            assert_eq!(term(&cluster), before + 1, "{size} members");
        }
    }
}

#[test]
fn a_fast_candidate_waits_for_the_vote_of_a_slow_disk() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let before = term(&cluster);
    let [fast, slow] = [(leader + 1) % 3, (leader + 2) % 3];
    cluster.world.hosts[slow].hung_until_us = cluster.world.now_us + 4_000_000;
    cluster.world.network.block((leader, slow));
    cluster.write(fast, 0);
    cluster.stop(leader);
    cluster.write(fast, 0);
    assert_eq!(term(&cluster), before + 1);
}

#[test]
fn a_leader_with_a_stalled_disk_stays_if_all_disks_stall() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let before = term(&cluster);
    for at in 0..3 {
        let stall_us = if at == leader { 4_000_000 } else { 2_000_000 };
        cluster.world.hosts[at].hung_until_us = cluster.world.now_us + stall_us;
    }
    cluster.write(leader, 0);
    cluster.run_for(3_000);
    assert_eq!(term(&cluster), before);
}

#[test]
fn reads_and_heartbeats_overtake_a_large_value() {
    let mut cluster = settled(3, THIN_LINKS);
    let leader = cluster.leader();
    let before = term(&cluster);
    let put = mokv::proto::etcdserverpb::PutRequest {
        key: "large".into(),
        value: vec![0; 30_000].into(),
        ..Default::default()
    };
    let rpc = crate::rpc::SimCall::new(0, mokv::service::Request::Put(put));
    let writing = cluster.world.open(leader, rpc);
    cluster.run_for(100);
    let reading = cluster.invoke(leader, ClientCall::Get { key: WorkloadKey(0) });
    let began_us = cluster.world.now_us;
    assert_eq!(cluster.await_result(reading), CallResult::Read(None));
    assert!(cluster.world.now_us - began_us < 50_000);
    cluster.await_call(writing).expect("it is written");
    assert!(cluster.world.now_us - began_us > 2_000_000, "the value takes its time");
    assert_eq!(term(&cluster), before);
}

#[test]
fn writes_resume_at_once_after_the_death_of_the_leader() {
    for size in [3, 5] {
        let mut cluster = TestCluster::settled(size);
        cluster.write(0, 0);
        cluster.run_for(1_000);
        let leader = cluster.leader();
        let follower = cluster.followers()[0];
        // Close the sessions first. While they are active, the simulator may leave the connections
        // of a killed process open, and the followers would notice its death only by a timeout.
        cluster.world.sessions.phase = SessionPhase::Closed;
        cluster.world.kill(leader);
        let write = cluster.set(follower, 0);
        cluster.run_for(100);
        let answer = cluster.world.workload.response_of(write);
        assert_matches!(answer, Some(CallResult::Written(_)), "{size} members: {answer:?}");
    }
}

#[test]
fn followers_that_notice_a_death_together_do_not_split_their_votes() {
    for seed in 0..16 {
        let mut cluster = TestCluster::with_plan(3, |plan| plan.seed = seed).settle();
        cluster.run_for(1_000);
        let before = term(&cluster);
        let leader = cluster.leader();
        cluster.world.sessions.phase = SessionPhase::Closed;
        cluster.stop(leader);
        cluster.run_until("another leads", |cluster| cluster.world.leader().is_some());
        assert_eq!(term(&cluster), before + 1, "seed {seed}");
    }
}

#[test]
fn a_vote_that_waits_for_a_slow_disk_is_replaced_by_a_later_one() {
    let mut cluster = TestCluster::settled(3);
    let first = cluster.leader();
    let [second, slow] = [0, 1].map(|n| cluster.followers()[n]);
    cluster.world.hosts[slow].hung_until_us = cluster.world.now_us + 900_000;
    cluster.write(first, 0);
    for (from, to) in [(first, second), (second, first), (first, second)] {
        cluster.transfer(from, to);
        cluster.write(to, 0);
    }
    cluster.write(slow, 0);
    cluster.restart(slow);
    cluster.write(slow, 0);
}

#[test]
fn a_pause_of_all_members_causes_no_election() {
    let mut cluster = TestCluster::settled(3);
    let before = term(&cluster);
    for round in 0..20 {
        cluster.run_for(1_000 + 17 * round);
        for host in &mut cluster.world.hosts {
            host.paused_until_us = cluster.world.now_us + 2_000_000;
            host.handles_timers_first = true;
        }
        cluster.run_for(2_000);
    }
    cluster.write(0, 0);
    assert_eq!(term(&cluster), before);
}

#[test]
fn a_leader_that_often_falls_silent_is_given_more_time() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let before = term(&cluster);
    for silence_ms in [200, 330, 600, 1_100, 2_000] {
        cluster.world.hosts[leader].paused_until_us = cluster.world.now_us + silence_ms * 1_000;
        cluster.run_for(silence_ms + 200);
    }
    assert_eq!(term(&cluster), before);
    cluster.run_for(120_000);
    assert!((0..3).all(|at| cluster.replica(at).timing().election_ms() == 300));
}

#[test]
fn a_large_value_deposes_no_leader_without_a_second_link() {
    let mut cluster = settled(3, THIN_LINKS);
    cluster.world.lacks_second_links = true;
    let leader = cluster.leader();
    let before = term(&cluster);
    let set = mokv::proto::api::SetRequest { key: "large".into(), value: vec![0; 30_000].into() };
    cluster.call(leader, mokv::service::Request::Set(set));
    assert_eq!(term(&cluster), before);
}

#[test]
fn calls_outlast_an_election_on_disks_that_were_fast() {
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    for host in &mut cluster.world.hosts {
        host.hung_until_us = cluster.world.now_us + 5_900_000;
    }
    cluster.stop(leader);
    cluster.write((leader + 1) % 3, 0);
}

#[test]
fn a_proposal_of_an_earlier_term_is_not_applied() {
    use mokv::replica::{ForwardedProposal, PeerMessage};
    use mokv::types::{Command, EntryBuilder, EntryKind};
    let mut cluster = TestCluster::settled(3);
    let leader = cluster.leader();
    let term = term(&cluster);
    for (number, term, is_applied) in [(1, term - 1, false), (2, term, true)] {
        let mut batch = EntryBuilder::new(EntryKind::Commands, 0);
        let mut body = Default::default();
        batch.push(&Command::Set { key: "late".into(), value: "".into() });
        let commands = batch.body().to_vec().into();
        PeerMessage::Propose(ForwardedProposal { term, origin: 1, number, commands })
            .encode(&mut body);
        let from = cluster.id((leader + 1) % 3);
        cluster.with_replica(leader, |replica, now_ms| {
            replica.input(mokv::replica::ReplicaInput::Message(from, body.freeze()), now_ms)
        });
        cluster.run_for(100);
        assert_eq!(cluster.replica(leader).get(b"late").is_some(), is_applied);
    }
}
