//! Makes a leader step down if its heartbeats reach a majority but its entries do not.
//!
//! A network path that drops full-size packets (an MTU black hole) blocks a connection at the first
//! large message. Heartbeats use another connection, so check-quorum still passes. A missing
//! acknowledgement does not prove that the path is blocked, because acknowledgements also wait for
//! the follower's disk. So when entries are overdue, the leader sends a *delivery check*: a
//! heartbeat on the same connection, behind the entries.
//!
//! ```text
//!   leader ── Append, Append, Heartbeat(delivery check) ──> follower
//!          <───────────── HeartbeatReply(delivery check) ──
//! ```
//!
//! The follower replies without waiting for its disk. It also sends this reply whenever a part of a
//! long message arrives. Followers of every release reply in this way.

use super::message::RaftMessage;
use super::progress::Progress;
use super::{Raft, RaftRole};

/// The number of election timeouts after which a follower counts as unreachable, if data is in
/// flight to it and nothing shows that any has arrived. TCP needs about half of that time to
/// retransmit a segment three times.
const UNDELIVERED_TIMEOUTS: u64 = 8;
/// The number of election timeouts for which a server delays its next campaign after it stepped
/// down because its entries did not reach a majority. It has the longest log, and would otherwise
/// win again. The other voters can start two elections in that time, since starting one needs no
/// disk write. If they are not a majority without this server, the cluster has no leader for this
/// long.
const CAMPAIGN_DELAY_TIMEOUTS: u64 = 4;

impl Raft {
    /// Sends a delivery check (a heartbeat queued behind the entries) to each follower whose data
    /// has been in flight for more than an election timeout without a sign of arrival.
    ///
    /// The leader calls this once per heartbeat interval, and each call adds one interval to
    /// `undelivered_ms`. Counting intervals instead of clock time excludes pauses of this process.
    pub(super) fn check_deliveries(&mut self) {
        let term = self.term();
        let timing = &self.config.timing;
        let RaftRole::Leader(leader) = &mut self.role else { return };
        for (&peer, progress) in
            leader.progress.iter_mut().filter(|(_, follower)| follower.is_sending())
        {
            progress.undelivered_ms += timing.heartbeat_ms();
            if progress.undelivered_ms > timing.election_ms() {
                let commit = self.log.commit().min(progress.match_index());
                self.outbox.send(
                    peer,
                    RaftMessage::Heartbeat {
                        term,
                        commit,
                        round: RaftMessage::DELIVERY_CHECK_ROUND,
                    },
                );
            }
        }
    }

    /// Returns whether a majority of the voters has responded within the election timeout and also
    /// receives this leader's entries. Heartbeats alone do not show that: a path that drops large
    /// packets passes them but blocks entries. If this is false, the leader steps down.
    pub(super) fn delivers_to_majority(&self) -> bool {
        let RaftRole::Leader(leader) = &self.role else { return false };
        let receives = |progress: &Progress| {
            progress.undelivered_ms < self.undelivered_limit_ms()
                && self.now_ms - progress.contact_ms() < self.config.timing.election_ms()
        };
        let is_reached =
            |voter| voter == self.config.id || leader.progress.get(&voter).is_some_and(receives);
        self.is_majority(is_reached)
    }

    /// Steps down, and delays this server's next campaign. Otherwise it would win the election
    /// again, because it has the longest log.
    pub(super) fn step_down_and_delay_campaign(&mut self) {
        self.step_down();
        self.election_deadline_ms += CAMPAIGN_DELAY_TIMEOUTS * self.config.timing.election_ms();
    }

    fn undelivered_limit_ms(&self) -> u64 {
        UNDELIVERED_TIMEOUTS * self.config.timing.election_ms()
    }
}
