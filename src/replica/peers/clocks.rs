//! Detects skew between the wall clocks of the members, because authentication tokens expire by
//! those clocks.
//!
//! Each [`MemberCondition`], a status message between members, carries the time at which it was
//! sent. If that time is in the receiver's future, the sender's clock is ahead by at least the
//! difference. The receiver sends this result back in its own messages, from which the sender
//! learns that the receiver's clock is behind. A delay can only lower the result, so a slow link or
//! a pause never looks like skew.

use super::{PeerRecord, PeerTable};
use crate::replica::action::ReplicaEvent;
use crate::replica::message::MemberCondition;
use crate::replica::output::ReplicaOutput;
use crate::types::{Configuration, NodeId};

/// A difference between two clocks is reported from this size on, as in etcd.
pub const MAX_SKEW_MS: u64 = 1_000;

impl PeerRecord {
    /// Returns a lower bound on how far the peer's clock is ahead of this server's; negative if it
    /// is behind.
    fn skew_ms(&self) -> Option<i64> {
        if !self.is_connected() {
            return None;
        }

        let (ahead_ms, behind_ms) = self.clock?;
        let signed = |ms| i64::try_from(ms).unwrap_or(i64::MAX);
        Some(if ahead_ms > 0 { signed(ahead_ms) } else { -signed(behind_ms) })
    }
}

impl PeerTable {
    /// Records this server's Unix time at `now_ms`.
    pub(crate) fn set_wall_clock(&mut self, unix_ms: u64, now_ms: u64) {
        self.epoch_ms = Some(unix_ms.saturating_sub(now_ms));
    }

    /// Adds this server's current time, and the skew that it has measured for the peer `to`, to an
    /// outgoing `condition`.
    pub(crate) fn add_clock_times(
        &self,
        condition: MemberCondition,
        to: NodeId,
        now_ms: u64,
    ) -> MemberCondition {
        let (receiver_ahead_ms, _) =
            self.records.get(&to).and_then(|peer| peer.clock).unwrap_or_default();
        MemberCondition {
            unix_ms: self.epoch_ms.map(|epoch_ms| epoch_ms + now_ms),
            receiver_ahead_ms,
            ..condition
        }
    }

    /// Records the lower bounds on the clock skew of the peer `from` that its `condition` implies.
    pub(super) fn compare_clocks(
        &mut self,
        from: NodeId,
        condition: &MemberCondition,
        now_ms: u64,
    ) {
        self.record(from).clock =
            condition.unix_ms.zip(self.epoch_ms).map(|(unix_ms, epoch_ms)| {
                let ahead_ms = unix_ms.saturating_sub(epoch_ms + now_ms);
                let behind_ms = condition.receiver_ahead_ms;
                (ahead_ms, behind_ms)
            });
    }

    /// Returns the clock skew of a peer, if it is connected and reports its time.
    pub(crate) fn skew_ms(&self, id: NodeId) -> Option<i64> {
        self.records.get(&id)?.skew_ms()
    }

    /// Logs the members whose clocks have started or stopped differing from this server's.
    pub(crate) fn report_skews<R>(
        &mut self,
        configuration: &Configuration,
        output: &mut ReplicaOutput<R>,
    ) {
        for (id, member) in &configuration.members {
            let Some(peer) = self.records.get_mut(id) else { continue };
            let Some(skew_ms) = peer.skew_ms() else { continue };
            // The limit is halved once a skew is logged, so that a skew near the limit is not
            // logged again and again.
            let limit_ms = if peer.is_skewed { MAX_SKEW_MS / 2 } else { MAX_SKEW_MS };
            let is_skewed = skew_ms.unsigned_abs() >= limit_ms;
            if std::mem::replace(&mut peer.is_skewed, is_skewed) != is_skewed {
                output.event(ReplicaEvent::ClockSkew(
                    member.name.clone(),
                    is_skewed.then_some(skew_ms),
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::action::ReplicaAction;
    use crate::types::ClusterMember;

    const OTHER: NodeId = NodeId(2);

    fn peers(unix_ms: u64) -> PeerTable {
        let mut peers = PeerTable::new(NodeId(1), Default::default());
        peers.set_link_up(OTHER, true);
        peers.set_wall_clock(unix_ms, 0);
        peers
    }

    #[test]
    fn both_members_learn_of_a_skew_and_a_delay_is_none() {
        for (ahead_ms, delay_ms, measured_ms) in [(600_000, 10, 599_990), (0, 30_000, 0)] {
            let mut early = peers(ahead_ms);
            let mut late = peers(0);
            late.condition_received(
                OTHER,
                early.add_clock_times(MemberCondition::default(), OTHER, 0),
                delay_ms,
            );
            let answer = late.add_clock_times(MemberCondition::default(), OTHER, delay_ms);
            early.condition_received(OTHER, answer, 2 * delay_ms);
            assert_eq!(
                [late, early].map(|it| it.skew_ms(OTHER)),
                [Some(measured_ms), Some(-measured_ms)]
            );
        }
    }

    #[test]
    fn a_skew_and_its_end_are_logged_once_and_an_older_release_has_none() {
        let mut peers = peers(0);
        let mut output = ReplicaOutput::<()>::new(false);
        let member =
            ClusterMember { name: "b".into(), peer_addr: "b:1".into(), rpc_addr: "b:2".into() };
        let configuration =
            Configuration { members: [(OTHER, member)].into(), ..Configuration::default() };
        for unix_ms in [Some(999), Some(1_000), Some(990), Some(u64::MAX), Some(0), None] {
            peers.condition_received(
                OTHER,
                MemberCondition { unix_ms, ..MemberCondition::default() },
                0,
            );
            peers.report_skews(&configuration, &mut output);
        }
        let logged = std::iter::from_fn(|| match output.next_action()? {
            ReplicaAction::Event(ReplicaEvent::ClockSkew(_, skew_ms)) => Some(skew_ms),
            _ => None,
        });
        assert_eq!((Vec::from_iter(logged), peers.skew_ms(OTHER)), (vec![Some(1_000), None], None));
    }
}
