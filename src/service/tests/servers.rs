//! Tests `GetServers` on a server that has no leader.

use super::*;

const GO: &str = "grpc-go/1.71.0";

/// Calls `GetServers`. Returns whether the response names a leader, and how long the call took.
fn ask(solo: &mut SoloCluster, agent: &str, timeout_ms: Option<u64>) -> (bool, u64) {
    let source = ClientIdentity { agent: UserAgent::new(agent), ..ClientIdentity::default() };
    let head = CallHead { identity: Some(source.into()), timeout_ms, ..HEAD };
    let began_ms = solo.now_ms;

    let bytes = solo.call_all(head, vec![Request::GetServers(())]).remove(0).unwrap();
    let servers = api::GetServersResponse::decode(bytes).unwrap().servers;
    (servers.iter().any(|server| server.is_leader), solo.now_ms - began_ms)
}

fn leaderless() -> SoloCluster {
    SoloCluster { is_disk_hung: true, ..SoloCluster::new(ClientLimits::default(), 1 << 30) }
}

#[test]
fn a_go_client_gets_the_servers_once_one_of_them_leads() {
    let mut solo = SoloCluster::new(ClientLimits::default(), 1 << 30);

    let (has_leader, took_ms) = ask(&mut solo, GO, Some(5_000));
    assert!(has_leader && took_ms > 1, "after {took_ms} ms");

    assert_eq!(ask(&mut solo, GO, Some(5_000)), (true, 1));
}

#[test]
fn without_a_leader_each_client_gets_the_servers_before_its_deadline() {
    for (agent, timeout_ms, expected_ms) in [
        (GO, None, 4_000),
        (GO, Some(5_000), 4_000),
        (GO, Some(1_000), 800),
        (GO, Some(8), 6),
        ("tonic/0.14.2", Some(5_000), 1),
        ("grpc-python/1.76.0", None, 1),
    ] {
        let answer = ask(&mut leaderless(), agent, timeout_ms);
        assert_eq!(answer, (false, expected_ms), "{agent}, {timeout_ms:?}");
    }
}

#[test]
fn the_wait_for_a_leader_ends_with_the_handover_of_a_stopping_server() {
    let mut solo = leaderless();
    solo.service.drain(solo.now_ms);

    assert_eq!(ask(&mut solo, GO, None), (false, 1_000));
}
