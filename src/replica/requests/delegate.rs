//! Lets the leader answer the deletes of a follower whose log is full.
//!
//! ```text
//!   follower ── Delegate ──> leader: commits and applies ── Outcome ──> follower ──> client
//! ```
//!
//! A member answers a write when it applies it, and it applies only what is in its own log.

use bytes::Bytes;

use super::writes::Waiter;
use crate::replica::capacity::room::{needed_room, needed_room_of_batch};
use crate::replica::node::departure::Departure;
use crate::replica::{Answer, Failure, PeerMessage, Replica};
use crate::store::{Applied, Effect};
use crate::types::{
    Command, CommandError, Commands, Format, LeaseCommand, LogRoom, MAX_TXN_BYTES, NodeId,
    response_bytes,
};

/// The most delegated commands in flight.
const MAX_DELEGATED: usize = 1 << 10;
/// The largest response that the leader passes on. The outcome of a larger one stays unknown.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

impl<R> Replica<R> {
    /// Returns the leader if it must answer this command.
    pub(crate) fn delegate_for(&self, command: &Command) -> Option<NodeId> {
        if self.storage.log_room() >= LogRoom::Deletes || self.store.format() < Format::METERED {
            return None;
        }
        let inner = if let Command::By(_, command) = command { &**command } else { command };
        if let Command::Lease(LeaseCommand::Renew(_)) | Command::Auth(_) = inner {
            // Its response comes from the store of this member.
            return None;
        }
        let leader = self.leadership.leader.filter(|leader| self.connected.contains(leader))?;
        let has_room =
            needed_room(&self.store, command) <= self.room_of(leader).min(LogRoom::Deletes);
        let is_open =
            self.departure == Departure::Staying && self.writes.forwarded.len() < MAX_DELEGATED;
        (has_room && is_open).then_some(leader)
    }

    /// Handles a command that a follower delegates.
    pub(crate) fn delegate_received(&mut self, from: NodeId, id: u64, command: Bytes, now_ms: u64) {
        let failure = match self.is_leader() {
            true => {
                self.refuses_write(false, || needed_room_of_batch(&self.store, &command), now_ms)
            }
            false => Some(Failure::NoLeader),
        };
        let waiter = Waiter::Delegated { from, id };
        match (Commands::decode(command).next().unwrap_or(Err(CommandError::Short)), failure) {
            (Err(error), _) => self.refuse_message(from, &error, now_ms),
            (Ok(Command::Upgrade(_)), _) => {
                self.refuse_message(from, &CommandError::Upgrade, now_ms)
            }
            (Ok(_), Some(failure)) => self.fail(vec![waiter], failure),
            (Ok(command), None) if command.len_bytes() > MAX_TXN_BYTES => {
                self.fail(vec![waiter], Failure::DiskFull)
            }
            (Ok(command), None) => self.writes.push(waiter, &command, now_ms),
        }
    }

    /// Sends the result of a delegated command to its follower.
    pub(crate) fn send_outcome(&mut self, from: NodeId, id: u64, applied: Applied) {
        match &applied.result {
            Ok(Effect::Txn(response)) if response_bytes(response) > MAX_RESPONSE_BYTES => {
                self.fail(vec![Waiter::Delegated { from, id }], Failure::OutcomeUnknown);
            }
            _ => self.send(from, PeerMessage::Outcome { id, applied }),
        }
    }

    /// Answers the client of a delegated command.
    pub(crate) fn outcome_received(&mut self, from: NodeId, id: u64, applied: Applied) {
        let Some(batch) = self.writes.answered(from, id) else { return };
        match <[Waiter<R>; 1]>::try_from(batch.waiters) {
            Ok([Waiter::Local(reply)]) => {
                self.answers.push_back(Answer::Written(vec![(reply, applied)]))
            }
            // Only a faulty leader answers another batch in this way.
            Ok(other) => self.fail(other.into(), Failure::OutcomeUnknown),
            Err(others) => self.fail(others, Failure::OutcomeUnknown),
        }
    }
}
