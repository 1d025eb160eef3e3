//! Tests whole clusters in seeded runs, with packet loss, crashes, stalls and partitions.

use crate::prng::Prng;
use crate::types::{ClusterId, NodeId};

use super::config::{Config, GossipIdentity};
use super::member::{MemberMetadata, MemberUpdate, ReportedStatus};
use super::message::{PacketBody, SenderIdentity};
use super::testing::{TestNetwork, addr, addr_text, identity, label, state_at};
use super::wire::GossipEncoder;
use super::{Gossip, GossipState};

fn cluster(seed: u64, size: u64) -> TestNetwork {
    let mut net = TestNetwork::new(seed);
    for id in 1..=size {
        net.start(Config::lan(identity(id), seed * 100 + id));
        if id > 1 {
            join(&mut net, id);
        }
    }
    net
}

fn join(net: &mut TestNetwork, id: u64) {
    net.call(NodeId(id), |gossip: &mut Gossip, now_ms| gossip.join(&[addr_text(1)], now_ms));
}

fn all_see(net: &TestNetwork, id: NodeId, state: GossipState) -> bool {
    net.ids().iter().filter(|at| **at != id).all(|at| state_at(net, *at, id) == Some(state))
}

#[test]
fn all_members_learn_of_each_other_with_a_fifth_of_the_packets_lost() {
    for seed in 0..30 {
        let size = 5 + seed % 3;
        let mut net = cluster(seed, size);
        net.loss_percent = 20;
        net.run(5_000);
        for id in net.ids() {
            assert_eq!(net.gossip(id).members().count(), size as usize, "seed {seed}");
        }
    }
}

#[test]
fn no_live_member_is_declared_dead_with_a_tenth_of_the_packets_lost() {
    for seed in 0..30 {
        let mut net = cluster(seed, 5 + seed % 3);
        net.loss_percent = 10;
        let log = net.run(120_000);
        assert!(!log.contains("is Dead"), "seed {seed}:\n{log}");
    }
}

#[test]
fn a_crash_is_known_within_fifteen_seconds_with_a_tenth_of_the_packets_lost() {
    for seed in 0..30 {
        let size = 5 + seed % 3;
        let mut net = cluster(seed, size);
        net.loss_percent = 10;
        net.run(10_000 + seed * 37);
        let victim = NodeId(1 + seed % size);
        net.crash(victim);
        net.run(15_000);
        assert!(all_see(&net, victim, GossipState::Dead), "seed {seed}");
    }
}

#[test]
fn in_a_cluster_of_three_a_crash_is_known_within_five_seconds() {
    for seed in 0..50 {
        let mut net = cluster(seed, 3);
        net.run(5_000 + seed * 13);
        net.crash(NodeId(2));
        net.run(5_000);
        assert!(all_see(&net, NodeId(2), GossipState::Dead), "seed {seed}");
    }
}

#[test]
fn a_node_that_stalls_suspects_no_other() {
    for seed in 0..30 {
        let mut net = cluster(seed, 5);
        net.run(5_000 + seed * 41);
        let victim = NodeId(1 + seed % 5);
        let until_ms = net.now_ms + 300 + seed * 200;
        net.stall(victim, until_ms);
        let log = net.run(20_000);
        for other in net.ids().into_iter().filter(|id| *id != victim) {
            let accusation = format!(": {} is Suspect", label(other));
            assert!(!log.contains(&accusation), "seed {seed}:\n{log}");
        }
        assert!(all_see(&net, victim, GossipState::Alive), "seed {seed}");
    }
}

#[test]
fn a_restarted_node_is_alive_in_all_tables() {
    for seed in 0..30 {
        let mut net = cluster(seed, 5);
        net.loss_percent = 10;
        net.run(5_000);
        let victim = NodeId(2 + seed % 4);
        net.crash(victim);
        net.run(seed * 500);
        restart(&mut net, victim);
        net.run(10_000);
        net.loss_percent = 0;
        net.run(5_000);
        assert!(all_see(&net, victim, GossipState::Alive), "seed {seed}");
    }
}

/// Runs half a minute of random faults, and then a period without any.
#[test]
fn all_running_members_agree_after_the_faults_end() {
    for seed in 0..40 {
        let mut net = cluster(seed, 6);
        net.run(2_000);
        let mut prng = Prng::new(seed);
        for _ in 0..15 {
            inject_fault(&mut net, &mut prng);
            net.run(prng.below(4_000));
        }
        net.heal();
        net.loss_percent = 0;
        net.run(40_000);
        for id in (1..=6).map(NodeId) {
            let state =
                if net.ids().contains(&id) { GossipState::Alive } else { GossipState::Dead };
            assert!(all_see(&net, id, state), "seed {seed}: {} is not {state:?}", label(id));
        }
    }
}

fn inject_fault(net: &mut TestNetwork, prng: &mut Prng) {
    let id = NodeId(1 + prng.below(6));
    let is_running = net.ids().contains(&id);
    match prng.below(5) {
        // Node 1 is the seed through which the other nodes rejoin.
        0 if is_running && id.0 > 1 => net.crash(id),
        0 | 1 if !is_running => restart(net, id),
        1 | 2 if is_running => net.stall(id, net.now_ms + prng.below(6_000)),
        3 => {
            let other = NodeId(1 + prng.below(6));
            if is_running && net.ids().contains(&other) {
                net.cut(id, other);
            }
        }
        _ => net.loss_percent = prng.below(40),
    }
}

fn restart(net: &mut TestNetwork, id: NodeId) {
    let mut identity = identity(id.0);
    identity.incarnation = net.now_ms;
    net.start(Config::lan(identity, id.0));
    join(net, id.0);
}

/// Sends well-formed packets with random content at random times, as a node with another version, a
/// lost disk or a broken clock might.
#[test]
fn a_node_survives_any_packet_and_stays_alive_in_its_own_table() {
    for seed in 0..50 {
        let mut prng = Prng::new(seed);
        let mut gossip = Gossip::new(Config::lan(identity(1), seed), 0);
        let mut now_ms = 0;
        for _ in 0..400 {
            now_ms += prng.below(300) * prng.below(2) * prng.below(10);
            let sender = SenderIdentity { id: NodeId(2 + prng.below(4)), cluster: None };
            let mut writer = GossipEncoder::packet(sender, any_body(&mut prng), 1400);
            for _ in 0..prng.below(4) {
                assert!(writer.push(&any_update(&mut prng)));
            }
            // The node may reject the packet. The test only looks for panics and broken invariants.
            let _ = gossip.handle_packet(&addr_text(prng.below(6)), &writer.finish(), now_ms);
            gossip.tick(now_ms);
            assert!(gossip.next_deadline_ms() > now_ms, "seed {seed}: the deadline is in the past");
            let own = gossip.member(NodeId(1)).expect("it knows itself");
            assert_eq!(own.state, GossipState::Alive);
            while gossip.poll().is_some() {}
        }
    }
}

fn any_body(prng: &mut Prng) -> PacketBody {
    let seq = prng.below(3) as u32;
    let target = NodeId(1 + prng.below(6));
    match prng.below(5) {
        0 => PacketBody::Ping { seq, target },
        1 => PacketBody::PingReq { seq, target, addr: addr(prng.below(6)) },
        2 => PacketBody::Ack { seq },
        3 => PacketBody::Nack { seq },
        _ => PacketBody::Gossip,
    }
}

fn any_update(prng: &mut Prng) -> MemberUpdate {
    let forget_in_ms = [0, 1, u32::MAX][prng.below(3) as usize];
    let status = match prng.below(4) {
        0 => ReportedStatus::Alive,
        1 => ReportedStatus::Suspect { confirmers: [NodeId(1 + prng.below(9))].into() },
        2 => ReportedStatus::Dead { forget_in_ms },
        _ => ReportedStatus::Left { forget_in_ms },
    };
    let GossipIdentity { name, peer_addr, rpc_addr, .. } = identity(1 + prng.below(6));
    let cluster = [None, Some(ClusterId(1)), Some(ClusterId(2))][prng.below(3) as usize];
    MemberUpdate {
        id: NodeId(1 + prng.below(6)),
        incarnation: [0, 1, 2, u64::MAX][prng.below(4) as usize],
        status,
        metadata: MemberMetadata { name, cluster, addr: addr(prng.below(6)), peer_addr, rpc_addr },
    }
}

#[test]
fn the_same_seed_gives_the_same_run() {
    let run = || {
        let mut net = cluster(7, 5);
        net.loss_percent = 10;
        net.is_tracing = true;
        net.run(20_000)
    };
    assert_eq!(run(), run());
}
