//! Pings members on behalf of other members: the helper's side of an indirect probe (SWIM §3.1,
//! with the nacks of Lifeguard §IV-A). The requester sends a ping-req to a helper when its own ping
//! of the target has timed out.
//!
//! ```text
//!  requester          helper            target
//!     | ping-req seq=5   |                 |
//!     |----------------->| ping seq=90     |
//!     |                  |---------------->|
//!     |                  |       ack seq=90|
//!     |        ack seq=5 |<----------------|      if no ack arrives within 80 % of the probe
//!     |<-----------------|                 |      timeout: a nack; a later ack is still forwarded
//! ```

use std::collections::BTreeMap;

use crate::types::NodeId;

/// The maximum number of concurrent relayed probes. A ping-req beyond the limit gets a nack at
/// once, which correctly reports that this node is reachable and has no ack from the target.
const MAX_RELAYS: usize = 256;

/// The member that sent a ping-req, and the sequence number that the ack or nack to it must carry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ProbeRequester {
    pub(super) addr: String,
    pub(super) id: NodeId,
    pub(super) seq: u32,
}

/// The probes that this node runs for other members, keyed by the sequence number of this node's
/// own ping.
#[derive(Clone, Debug, Default)]
pub(super) struct RelayedProbes {
    relays: BTreeMap<u32, RelayedProbe>,
}

#[derive(Clone, Debug)]
struct RelayedProbe {
    requester: ProbeRequester,
    target: NodeId,
    /// The time at which to send a nack if the target has not acked. `None` after the nack was
    /// sent.
    nack_at_ms: Option<u64>,
    expires_ms: u64,
}

impl RelayedProbes {
    /// Records a probe of `target` with the number `seq`. Returns false if the limit is reached.
    pub(super) fn begin(
        &mut self,
        seq: u32,
        target: NodeId,
        requester: ProbeRequester,
        now_ms: u64,
        timeout_ms: u64,
    ) -> bool {
        if self.relays.len() >= MAX_RELAYS {
            return false;
        }
        let nack_at_ms = Some(now_ms + timeout_ms * 4 / 5);
        // The member that requested this ping waits for the ack only until its SWIM protocol period
        // ends, normally after 2.5 probe timeouts. Forget the request after four, when forwarding
        // an ack would no longer help.
        let expires_ms = now_ms + 4 * timeout_ms;
        self.relays.insert(seq, RelayedProbe { requester, target, nack_at_ms, expires_ms });
        true
    }

    /// Handles an ack. If it completes a relayed probe, returns the requester to which the ack must
    /// be forwarded.
    pub(super) fn on_ack(&mut self, seq: u32, sender: NodeId) -> Option<ProbeRequester> {
        if self.relays.get(&seq)?.target != sender {
            return None;
        }
        self.relays.remove(&seq).map(|relay| relay.requester)
    }

    /// Returns the requesters to which a nack is now due, each only once, and drops the expired
    /// probes.
    pub(super) fn take_due_nacks(&mut self, now_ms: u64) -> Vec<ProbeRequester> {
        let mut nacks = Vec::new();
        for relay in self.relays.values_mut() {
            if relay.nack_at_ms.take_if(|at_ms| *at_ms <= now_ms).is_some() {
                nacks.push(relay.requester.clone());
            }
        }
        self.relays.retain(|_, relay| relay.expires_ms > now_ms);
        nacks
    }

    /// Returns the time of the next nack or expiry.
    pub(super) fn deadline_ms(&self) -> Option<u64> {
        self.relays.values().map(|relay| relay.nack_at_ms.unwrap_or(relay.expires_ms)).min()
    }

    /// Postpones the nack and the expiry of every relayed probe by `by_ms`. Called after a pause of
    /// this process, during which the targets' acks could not be read.
    pub(super) fn postpone(&mut self, by_ms: u64) {
        for relay in self.relays.values_mut() {
            relay.expires_ms += by_ms;
            if let Some(nack_at_ms) = &mut relay.nack_at_ms {
                *nack_at_ms += by_ms;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::testing::addr;
    use super::*;

    const TARGET: NodeId = NodeId(9);

    fn requester(seq: u32) -> ProbeRequester {
        ProbeRequester { addr: addr(1).to_string(), id: NodeId(1), seq }
    }

    #[test]
    fn an_ack_is_forwarded_once_and_only_from_the_target() {
        let mut relays = RelayedProbes::default();
        assert!(relays.begin(90, TARGET, requester(5), 0, 200));
        assert_eq!(relays.on_ack(90, NodeId(8)), None);
        assert_eq!(relays.on_ack(90, TARGET), Some(requester(5)));
        assert_eq!(relays.on_ack(90, TARGET), None);
    }

    #[test]
    fn a_nack_is_sent_at_four_fifths_and_a_later_ack_is_forwarded() {
        let mut relays = RelayedProbes::default();
        assert!(relays.begin(90, TARGET, requester(5), 0, 200));
        assert_eq!(relays.take_due_nacks(159), []);
        assert_eq!(relays.deadline_ms(), Some(160));
        assert_eq!(relays.take_due_nacks(160), [requester(5)]);
        assert_eq!(relays.take_due_nacks(161), []);
        assert_eq!(relays.clone().on_ack(90, TARGET), Some(requester(5)));
        assert_eq!(relays.deadline_ms(), Some(800));
        assert_eq!(relays.take_due_nacks(800), []);
        assert_eq!(relays.on_ack(90, TARGET), None);
    }

    #[test]
    fn relayed_probes_are_limited() {
        let mut relays = RelayedProbes::default();
        for seq in 0..MAX_RELAYS as u32 {
            assert!(relays.begin(seq, TARGET, requester(seq), 0, 200));
        }
        assert!(!relays.begin(1000, TARGET, requester(1000), 0, 200));
    }
}
