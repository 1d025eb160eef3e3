//! A simulated member of another cluster that contacts all servers, as it would after an error in
//! its configuration.
//!
//! It runs the real gossip protocol, and sends valid packets and push-pulls. Every message contains
//! the id of its own cluster, so no server may add it to its members or be affected in any other
//! way.

use std::net::SocketAddr;

use bytes::Bytes;

use super::plan::RunPlan;
use mokv::gossip::{Config, Gossip, GossipEffect, GossipIdentity};
use mokv::prng::Prng;
use mokv::types::{ClusterId, NodeId};

/// The node id of the foreign peer. No server of the cluster under test has this id.
pub(super) const FOREIGN_PEER_ID: NodeId = NodeId(u64::MAX);
/// The interval at which the foreign peer tries to join all servers with a push-pull, in ms.
const JOIN_INTERVAL_MS: u64 = 20_000;

/// A member of another cluster, which gossips with the servers under test.
#[derive(Debug)]
pub(super) struct ForeignPeer {
    gossip: Gossip,
    next_join_ms: u64,
}

/// A gossip message that the foreign peer sends.
#[derive(Debug)]
pub(super) enum ForeignPeerMessage {
    Packet { to: String, bytes: Bytes },
    PushPull { to: String, bytes: Bytes },
}

impl ForeignPeer {
    pub(super) fn new(plan: &RunPlan, now_us: u64) -> ForeignPeer {
        let mut prng = Prng::new(plan.seed ^ 0x7374_7261);
        let identity = GossipIdentity {
            id: FOREIGN_PEER_ID,
            name: "stranger".to_owned(),
            cluster: Some(ClusterId(prng.next_u64().max(1))),
            addr: ForeignPeer::addr(),
            peer_addr: ForeignPeer::addr().to_string(),
            rpc_addr: "stranger:8400".to_owned(),
            incarnation: 1,
        };
        let gossip = Gossip::new(Config::lan(identity, prng.next_u64()), now_us / 1_000);
        ForeignPeer { gossip, next_join_ms: now_us / 1_000 }
    }

    /// Returns the socket address of the foreign peer.
    pub(super) fn addr() -> SocketAddr {
        ([10, 9, 9, 250], 8401).into()
    }

    /// Advances the foreign peer's gossip. Returns the messages to send now, and the time at which
    /// to call this again, in µs.
    pub(super) fn act(&mut self, hosts: &[String], now_us: u64) -> (Vec<ForeignPeerMessage>, u64) {
        let now_ms = now_us / 1_000;
        self.gossip.tick(now_ms);
        if now_ms >= self.next_join_ms {
            self.next_join_ms = now_ms + JOIN_INTERVAL_MS;
            self.gossip.join(hosts, now_ms);
        }

        let mut messages = Vec::new();
        while let Some(effect) = self.gossip.poll() {
            match effect {
                GossipEffect::SendPacket { to, bytes } => {
                    messages.push(ForeignPeerMessage::Packet { to, bytes })
                }
                GossipEffect::PushPull { to, bytes } => {
                    messages.push(ForeignPeerMessage::PushPull { to, bytes })
                }
                GossipEffect::Changed(_) => {}
            }
        }

        (messages, now_us + JOIN_INTERVAL_MS * 1_000)
    }
}
