//! Passes the input to a gossip member as packets and push-pull messages. After each one, advances
//! the time and drains the member's outgoing messages.

#![no_main]

use arbitrary::Arbitrary;
use libfuzzer_sys::fuzz_target;
use mokv::gossip::{Config, Gossip, GossipIdentity};
use mokv::types::{ClusterId, NodeId};

#[derive(Arbitrary, Debug)]
enum Received {
    Packet(Vec<u8>),
    Request(Vec<u8>),
    Reply(Vec<u8>),
}

fuzz_target!(|input: Vec<(Received, u16)>| {
    let addr = ([127, 0, 0, 1], 8401).into();
    let identity = GossipIdentity {
        id: NodeId(1),
        name: "one".to_owned(),
        cluster: Some(ClusterId(1)),
        addr,
        peer_addr: "one:8401".to_owned(),
        rpc_addr: "one:8400".to_owned(),
        incarnation: 1,
    };
    let mut now_ms = 0;
    let mut gossip = Gossip::new(Config::lan(identity, 1), now_ms);
    for (received, pause_ms) in input {
        match received {
            Received::Packet(bytes) => drop(gossip.handle_packet("two:8401", &bytes, now_ms)),
            Received::Request(bytes) => drop(gossip.handle_push_pull_request(&bytes, now_ms)),
            Received::Reply(bytes) => drop(gossip.handle_push_pull_reply(&bytes, now_ms)),
        }
        now_ms += u64::from(pause_ms);
        gossip.tick(now_ms);
        while gossip.poll().is_some() {}
    }
});
