//! Defines the settings of a gossip member: its identity and its timeouts.
//!
//! Gossip follows the SWIM paper and its extension Lifeguard. A *probe* is a ping that tests
//! whether another member is alive. A member that fails a probe is a *suspect*, and is declared
//! dead after the suspicion timeout. An *update* reports the state of one member. It carries that
//! member's *incarnation*, a number that only the member raises; an update with a greater
//! incarnation overrides earlier ones.

use std::net::SocketAddr;

use crate::types::{AdaptiveTiming, ClusterId, NodeId};

use super::limits::{MAX_LABEL_BYTES, MAX_PACKET_BYTES, MIN_PACKET_BYTES};

/// The timeout of a direct probe on a fast network. It grows with the round-trip time, but never
/// falls below this.
const MIN_PROBE_TIMEOUT_MS: u64 = 200;

/// The identity and addresses that this member announces when it starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GossipIdentity {
    /// This member's node id. It is stored in the data directory, so it survives restarts.
    pub id: NodeId,
    /// The human-readable name, at most 255 bytes. An earlier member may have had the same name.
    pub name: String,
    /// The cluster of this member; `None` before it has joined one.
    pub cluster: Option<ClusterId>,
    /// The IP address and port as this member sees them, never `0.0.0.0`. Every update about this
    /// member includes them.
    pub addr: SocketAddr,
    /// `host:port` for Raft peers, at most 255 bytes. The host may be a DNS name.
    pub peer_addr: String,
    /// `host:port` for clients, at most 255 bytes.
    pub rpc_addr: String,
    /// The first incarnation of this process: the wall clock at its start, in Unix milliseconds. It
    /// is greater than the incarnations of earlier processes, so it overrides updates about them.
    pub incarnation: u64,
}

/// The settings of [`Gossip::new`](super::Gossip::new).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The identity of this member.
    pub identity: GossipIdentity,
    /// If true, this node rejects gossip from nodes without a cluster until it has a cluster
    /// itself. Otherwise those nodes could discover it and bootstrap a new cluster with it as an
    /// initial member.
    pub is_hidden: bool,
    /// True if the driver (the code that does this node's I/O) sends its packets over TCP instead
    /// of UDP. A missing ack is then no evidence that UDP is blocked.
    pub is_tunnelled: bool,
    /// The protocol period of SWIM §3.1. This member probes one other member in each period.
    pub probe_interval_ms: u64,
    /// The timeout of a direct probe, after which other members are asked to probe. It must be
    /// shorter than `probe_interval_ms` by at least a round trip through another member.
    pub probe_timeout_ms: u64,
    /// The number of members that are asked to probe indirectly (k in SWIM §3.1).
    pub indirect_probes: usize,
    /// Alpha of Lifeguard §IV-B. The shortest suspicion timeout is this multiplier x the probe
    /// interval x the number of decimal digits in the member count.
    pub suspicion_multiplier: u64,
    /// Beta of Lifeguard §IV-B: the ratio of the longest suspicion timeout to the shortest.
    pub suspicion_max_factor: u64,
    /// The interval of gossip packets, which carry updates in addition to the probe packets.
    pub gossip_interval_ms: u64,
    /// The number of members that receive each round of gossip packets.
    pub gossip_fanout: usize,
    /// Lambda of SWIM §4.1. The number of times that an update is sent is this multiplier x the
    /// number of decimal digits in the member count.
    pub transmit_multiplier: u32,
    /// The interval at which this node exchanges its whole member table with one random member.
    pub push_pull_interval_ms: u64,
    /// The time after which a dead or left member is removed from the table; at most `u32::MAX`.
    pub forget_after_ms: u64,
    /// The maximum size of a datagram that this member sends, in bytes.
    pub packet_bytes: usize,
    /// The seed of every random choice.
    pub seed: u64,
}

impl Config {
    /// Returns the default settings. A small cluster detects a crashed member after about three
    /// seconds.
    #[must_use]
    pub fn lan(identity: GossipIdentity, seed: u64) -> Config {
        Config {
            identity,
            is_hidden: false,
            is_tunnelled: false,
            probe_interval_ms: MIN_PROBE_TIMEOUT_MS * 5 / 2,
            probe_timeout_ms: MIN_PROBE_TIMEOUT_MS,
            indirect_probes: 3,
            suspicion_multiplier: 4,
            suspicion_max_factor: 6,
            gossip_interval_ms: 200,
            gossip_fanout: 3,
            transmit_multiplier: 4,
            push_pull_interval_ms: 30_000,
            forget_after_ms: 24 * 60 * 60 * 1000,
            packet_bytes: 1400,
            seed,
        }
    }

    /// Derives the probe timeout and interval from the measured round-trip time. A direct probe
    /// gets at least two round trips, and the rest of the period leaves three more for the indirect
    /// probes.
    pub(super) fn set_timing(&mut self, timing: &AdaptiveTiming) {
        self.probe_timeout_ms = MIN_PROBE_TIMEOUT_MS.max(timing.for_any_peer().reply_ms() * 2 / 3);
        self.probe_interval_ms = self.probe_timeout_ms * 5 / 2;
    }

    /// Checks that every setting is within its documented limits.
    ///
    /// # Panics
    /// When a setting is outside its limits. The command line has already validated the values that
    /// users can set.
    pub(super) fn validate(&self) {
        let GossipIdentity { id, name, addr, peer_addr, rpc_addr, .. } = &self.identity;
        assert!(id.0 != 0, "a node id is never zero");
        assert!(!addr.ip().is_unspecified(), "{addr} is not a concrete address");
        for label in [name, peer_addr, rpc_addr] {
            assert!(label.len() <= MAX_LABEL_BYTES, "the label {label:?} is too long");
        }

        assert!(self.probe_timeout_ms > 0, "the probe timeout is zero");
        assert!(self.probe_timeout_ms < self.probe_interval_ms, "the probe timeout is too long");
        assert!(self.suspicion_multiplier > 0, "the suspicion multiplier is zero");
        assert!(
            self.suspicion_max_factor > 0,
            "the longest suspicion timeout is less than the shortest"
        );

        assert!(self.gossip_interval_ms > 0, "the gossip interval is zero");
        assert!(self.transmit_multiplier > 0, "the transmit multiplier is zero");
        assert!(self.push_pull_interval_ms > 0, "the push-pull interval is zero");
        assert!(self.forget_after_ms <= u64::from(u32::MAX), "forget_after_ms is too long");
        assert!(
            (MIN_PACKET_BYTES..=MAX_PACKET_BYTES).contains(&self.packet_bytes),
            "a packet has {MIN_PACKET_BYTES} to {MAX_PACKET_BYTES} bytes"
        );
    }
}

/// Returns the number of decimal digits of `members`. SWIM §4.1 and Lifeguard §IV-B scale
/// transmissions and timeouts with this logarithm.
pub(super) fn log_scale(members: usize) -> u32 {
    members.max(1).ilog10() + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scale_grows_with_the_logarithm_of_the_cluster() {
        let sizes = [0, 1, 9, 10, 99, 100, 256];
        assert_eq!(sizes.map(log_scale), [1, 1, 1, 2, 2, 3, 3]);
    }
}
