//! Warns if UDP is blocked: a peer keeps responding over its TCP link, but responds to no gossip
//! ping.
//!
//! An open link does not prove that the peer is running, because the link to a frozen or
//! partitioned peer stays open until its timeout. The proof is the [report](super::reports) that
//! each member sends every few seconds.

use super::reports::POLL_MS;
use super::{PeerRecord, PeerTable};
use crate::gossip::{Gossip, UnackedPings};
use crate::replica::action::ReplicaEvent;
use crate::replica::output::ReplicaOutput;

/// The time for which a status report, which arrives over TCP, proves that its sender is running.
const PROOF_MS: u64 = 2 * POLL_MS;
/// The least time for which a peer must leave all gossip pings unanswered before the operator is
/// warned that UDP is blocked. A shorter packet loss is not reported.
const MIN_SILENCE_MS: u64 = 2 * PROOF_MS;
/// The least number of unanswered pings for a warning. It is low because a node whose probes fail
/// pings a member only every few seconds.
const MIN_PINGS: u64 = 5;
/// The extra time for which the ack of the last gossip ping is awaited, before the operator is
/// warned that UDP is blocked.
const ACK_WAIT_MS: u64 = 3_000;
/// The least interval between two warnings about one peer.
const REPEAT_MS: u64 = 300_000;

/// Decides when to warn that one peer responds over TCP, but to no gossip ping over UDP.
#[derive(Debug, Default)]
pub(super) struct UdpWarning {
    /// The time at which the warning about blocked UDP is logged, unless the peer acks a gossip
    /// ping first. `None` until enough pings have gone unanswered for long enough.
    due_ms: Option<u64>,
    /// The earliest time at which the warning about blocked UDP is repeated for this peer.
    muted_until_ms: u64,
}

impl UdpWarning {
    /// Returns true if the operator must be warned now that UDP to this peer is blocked. `silence`
    /// describes the gossip pings that the peer has not acked. The warning is repeated at most
    /// every `REPEAT_MS`.
    fn poll_due(&mut self, silence: Option<UnackedPings>, now_ms: u64) -> bool {
        let is_long = silence.is_some_and(|silence| {
            silence.pings >= MIN_PINGS && silence.last_ms >= silence.first_ms + MIN_SILENCE_MS
        });
        if !is_long {
            self.due_ms = None;
            return false;
        }

        let due_ms = *self.due_ms.get_or_insert(now_ms + ACK_WAIT_MS);
        if now_ms < due_ms.max(self.muted_until_ms) {
            return false;
        }

        self.muted_until_ms = now_ms + REPEAT_MS;
        true
    }
}

impl PeerRecord {
    /// Returns whether the peer is connected, and has recently sent a status report over TCP.
    fn answers_over_link(&self, now_ms: u64) -> bool {
        let has_proof = self.report.as_ref().is_some_and(|(_, at_ms)| now_ms < at_ms + PROOF_MS);
        self.is_connected() && has_proof
    }
}

impl PeerTable {
    /// Logs a warning for each member that responds over its peer link, but not over UDP.
    pub(crate) fn report_blocked_udp<R>(
        &mut self,
        gossip: &mut Gossip,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        for (&id, peer) in &mut self.records {
            // Unanswered gossip pings indicate blocked UDP only if the peer is running. So reset
            // their count while the peer does not respond over TCP either.
            if !peer.answers_over_link(now_ms) {
                gossip.reset_unacked_pings(id);
            }

            if peer.udp_warning.poll_due(gossip.unacked_udp_pings(id), now_ms)
                && let Some(member) = gossip.member(id)
            {
                let name = member.name.clone();
                output.event(ReplicaEvent::UdpBlocked { name, addr: member.peer_addr.clone() });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::{Config, GossipEffect, GossipIdentity};
    use crate::replica::action::ReplicaAction;
    use crate::replica::report::{MemberStatusReport, TrafficStats};
    use crate::replica::{CapacityAlarms, ServerRole};
    use crate::types::{Index, NodeId};

    const PEER: NodeId = NodeId(2);
    const STEP_MS: u64 = 50;

    /// The state of the peer, and of the path to it.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    enum Phase {
        Healthy,
        WithoutUdp,
        /// Nothing answers, but the link has not timed out: the peer is frozen, or partitioned.
        Frozen,
        Down,
    }

    fn node(id: u64, is_tunnelled: bool) -> Gossip {
        let addr = format!("10.0.0.{id}:8401");
        let identity = GossipIdentity {
            id: NodeId(id),
            name: format!("n{id}"),
            cluster: None,
            addr: addr.parse().expect("it is an address"),
            peer_addr: addr,
            rpc_addr: String::new(),
            incarnation: 1,
        };
        Gossip::new(Config { is_tunnelled, ..Config::lan(identity, id) }, 0)
    }

    fn report() -> MemberStatusReport {
        MemberStatusReport {
            role: ServerRole::Follower,
            alarms: CapacityAlarms::default(),
            applied: Index(0),
            memory_bytes: 0,
            max_memory_bytes: 0,
            traffic: TrafficStats::default(),
            version: String::new(),
        }
    }

    /// Delivers those messages of `from` that the network lets through in this phase.
    fn deliver(from: &mut Gossip, to: &mut Gossip, phase: Phase, now_ms: u64) {
        while let Some(effect) = from.poll() {
            match (effect, phase) {
                (GossipEffect::SendPacket { bytes, .. }, Phase::Healthy) => {
                    to.handle_packet("sender", &bytes, now_ms).expect("it is sound");
                }
                (GossipEffect::PushPull { bytes, .. }, Phase::Healthy | Phase::WithoutUdp) => {
                    let reply = to.handle_push_pull_request(&bytes, now_ms).expect("it is sound");
                    from.handle_push_pull_reply(&reply, now_ms).expect("it is sound");
                }
                _ => {}
            }
        }
    }

    /// Runs two nodes through phases, each for some seconds. Returns the seconds of the first
    /// node's warnings.
    fn warnings(phases: &[(Phase, u64)], is_tunnelled: bool) -> Vec<u64> {
        let mut local = node(1, is_tunnelled);
        let mut remote = node(PEER.0, is_tunnelled);
        local.join(&["10.0.0.2:8401".to_owned()], 0);

        let mut peers = PeerTable::new(NodeId(1), Default::default());
        let mut output = ReplicaOutput::<()>::new(false);
        let mut seconds = Vec::new();
        let steps = phases
            .iter()
            .flat_map(|(phase, seconds)| (0..seconds * 1_000 / STEP_MS).map(move |_| *phase));

        for (now_ms, phase) in (0..).step_by(STEP_MS as usize).zip(steps) {
            peers.set_link_up(PEER, phase != Phase::Down);
            if matches!(phase, Phase::Healthy | Phase::WithoutUdp) && now_ms % POLL_MS == 0 {
                peers.report_received(PEER, report(), now_ms);
            }

            // As in a replica, the check runs between a ping and its ack.
            local.tick(now_ms);
            remote.tick(now_ms);
            peers.report_blocked_udp(&mut local, &mut output, now_ms);
            deliver(&mut local, &mut remote, phase, now_ms);
            deliver(&mut remote, &mut local, phase, now_ms);

            while let Some(ReplicaAction::Event(event)) = output.next_action() {
                let name = "n2".to_owned();
                let addr = "10.0.0.2:8401".to_owned();
                assert_eq!(event, ReplicaEvent::UdpBlocked { name, addr });
                seconds.push(now_ms / 1_000);
            }
        }
        seconds
    }

    #[test]
    fn blocked_udp_is_reported_within_a_minute_and_every_five_minutes_until_it_passes() {
        let seconds = warnings(&[(Phase::WithoutUdp, 500), (Phase::Healthy, 500)], false);

        assert!(seconds.first().is_some_and(|first| (20..60).contains(first)), "{seconds:?}");
        assert_eq!(seconds, [seconds[0], seconds[0] + 300]);
    }

    #[test]
    fn a_firewall_that_comes_and_goes_does_not_repeat_the_warning() {
        let phases = [(Phase::Healthy, 10), (Phase::WithoutUdp, 60)].repeat(4);

        assert_eq!(warnings(&phases, false).len(), 1);
    }

    #[test]
    fn an_outage_of_a_peer_or_a_brief_loss_is_not_blamed_on_udp() {
        let outages =
            [1, 9, 25, 120].map(|seconds| [(Phase::Down, seconds), (Phase::Frozen, seconds)]);
        let losses = [1, 5, 15].map(|seconds| (Phase::WithoutUdp, seconds));

        for fault in outages.into_iter().flatten().chain(losses) {
            let phases = [(Phase::Healthy, 12), fault].repeat(5);
            assert_eq!(warnings(&phases, false), [0; 0], "{fault:?}");
        }
    }

    #[test]
    fn a_server_that_tunnels_its_gossip_never_blames_udp() {
        assert_eq!(warnings(&[(Phase::WithoutUdp, 120)], true), [0; 0]);
    }
}
