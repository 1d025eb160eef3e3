//! Makes a leader give way if its entries reach no majority, although its heartbeats do.
//!
//! A path that drops full-size packets stops a connection at the first large message, while
//! heartbeats take another connection. An acknowledgement cannot show that, because it also waits for
//! the follower's disk. So the leader sends a heartbeat behind the entries that are overdue:
//!
//! ```text
//!   leader ── Append, Append, Heartbeat(TRAILER) ──> follower
//!          <───────────── HeartbeatReply(TRAILER) ──     at once, and for each part of a slow message
//! ```
//!
//! Followers of every release answer in this way.

use super::message::Message;
use super::progress::Progress;
use super::{Raft, Role};

/// The number of election timeouts for which bytes may stay undelivered. TCP needs about half of that to
/// repeat a segment three times.
const UNDELIVERED_TIMEOUTS: u64 = 8;
/// The number of election timeouts that a leader which gives way leaves to the others: enough to begin two
/// elections, which needs no disk. If they have no majority, the cluster waits this long.
const ASIDE_TIMEOUTS: u64 = 4;

impl Raft {
    /// Counts one heartbeat interval against each follower with bytes in flight, and sends trailers to those
    /// that are overdue. Intervals in which this process did not run are not counted.
    pub(super) fn watch_deliveries(&mut self) {
        let term = self.term();
        let timing = &self.config.timing;
        let Role::Leader(leader) = &mut self.role else { return };
        for (&peer, progress) in leader.progress.iter_mut().filter(|(_, it)| it.is_sending()) {
            progress.undelivered_ms += timing.heartbeat_ms();
            if progress.undelivered_ms > timing.election_ms() {
                let commit = self.log.commit().min(progress.match_index());
                self.outbox
                    .send(peer, Message::Heartbeat { term, commit, round: Message::TRAILER });
            }
        }
    }

    /// Returns whether a majority of the voters is in contact and receives what this leader sends.
    pub(super) fn reaches_majority(&self) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let receives = |progress: &Progress| {
            progress.undelivered_ms < self.undelivered_limit_ms()
                && self.now_ms - progress.contact_ms() < self.config.timing.election_ms()
        };
        let is_reached =
            |voter| voter == self.config.id || leader.progress.get(&voter).is_some_and(receives);
        self.is_majority(is_reached)
    }

    /// Steps down, and leaves the election to the others. This server has the longest log and would win it.
    pub(super) fn step_aside(&mut self) {
        self.step_down();
        self.election_deadline_ms += ASIDE_TIMEOUTS * self.config.timing.election_ms();
    }

    fn undelivered_limit_ms(&self) -> u64 {
        UNDELIVERED_TIMEOUTS * self.config.timing.election_ms()
    }
}
