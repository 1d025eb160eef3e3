//! Lets the leader answer the deletes of a follower whose log is full.
//!
//! ```text
//!   follower ── Delegate ──> leader: commits and applies ── Outcome ──> follower ──> client
//! ```
//!
//! A member answers a write when it applies it, and it applies only what is in its own log.

use bytes::Bytes;

use super::Requests;
use super::writes::Waiter;
use crate::replica::capacity::needed_room;
use crate::replica::context::Leadership;
use crate::replica::failure::Failure;
use crate::replica::message::PeerMessage;
use crate::replica::output::Output;
use crate::replica::peers::Peers;
use crate::store::{Applied, Effect, Store};
use crate::types::{
    Command, CommandError, Commands, LeaseCommand, LogRoom, MAX_TXN_BYTES, NodeId, response_bytes,
};

/// The most delegated commands in flight.
const MAX_DELEGATED: usize = 1 << 10;
/// The largest response that the leader passes on. The outcome of a larger one stays unknown.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

impl<R> Requests<R> {
    /// Returns the leader if it can answer this command, for which this server's log has no room.
    pub(crate) fn delegate_for(
        &self,
        command: &Command,
        store: &Store,
        leadership: &Leadership,
        peers: &Peers,
    ) -> Option<NodeId> {
        let inner = if let Command::By(_, command) = command { &**command } else { command };
        if let Command::Lease(LeaseCommand::Renew(_)) | Command::Auth(_) | Command::Quota(_) = inner
        {
            // Its response comes from the store of this member.
            return None;
        }
        let leader = leadership.connected_leader(peers)?;
        let has_room = needed_room(store, command) <= peers.room_of(leader).min(LogRoom::Deletes);
        let is_open = !self.awaits_upgrade && self.writes.forwarded.len() < MAX_DELEGATED;
        (has_room && is_open).then_some(leader)
    }

    /// Sends the command of a client to the leader.
    pub(crate) fn delegate(
        &mut self,
        leader: NodeId,
        reply: R,
        command: &Command,
        output: &mut Output<R>,
        now_ms: u64,
    ) {
        let (id, command) = self.writes.delegate(leader, reply, command, now_ms);
        output.send(leader, PeerMessage::Delegate { id, command });
    }

    /// Queues a command that a follower delegates, unless its admission has ended in a `failure`.
    pub(crate) fn write_delegated(
        &mut self,
        (from, id): (NodeId, u64),
        command: Bytes,
        failure: Option<Failure>,
        output: &mut Output<R>,
        now_ms: u64,
    ) {
        let waiter = Waiter::Delegated { from, id };
        match (Commands::decode(command).next().unwrap_or(Err(CommandError::Short)), failure) {
            (Err(error), _) => output.refuse_message(from, &error, now_ms),
            (Ok(Command::Upgrade(_)), _) => {
                output.refuse_message(from, &CommandError::Upgrade, now_ms)
            }
            (Ok(_), Some(failure)) => self.fail(vec![waiter], failure, output),
            (Ok(command), None) if command.len_bytes() > MAX_TXN_BYTES => {
                self.fail(vec![waiter], Failure::DiskFull, output)
            }
            (Ok(command), None) => self.writes.push(waiter, &command, now_ms),
        }
    }

    /// Sends the result of a delegated command to its follower.
    pub(super) fn send_outcome(
        &mut self,
        from: NodeId,
        id: u64,
        applied: Applied,
        output: &mut Output<R>,
    ) {
        match &applied.result {
            Ok(Effect::Txn(response)) if response_bytes(response) > MAX_RESPONSE_BYTES => {
                self.fail(vec![Waiter::Delegated { from, id }], Failure::OutcomeUnknown, output);
            }
            _ => output.send(from, PeerMessage::Outcome { id, applied }),
        }
    }

    /// Answers the client of a delegated command.
    pub(crate) fn outcome_received(
        &mut self,
        from: NodeId,
        id: u64,
        applied: Applied,
        output: &mut Output<R>,
    ) {
        let Some(batch) = self.writes.answered(from, id) else { return };
        match <[Waiter<R>; 1]>::try_from(batch.waiters) {
            Ok([Waiter::Local(reply)]) => output.written(vec![(reply, applied)]),
            // Only a faulty leader answers another batch in this way.
            Ok(other) => self.fail(other.into(), Failure::OutcomeUnknown, output),
            Err(others) => self.fail(others, Failure::OutcomeUnknown, output),
        }
    }
}
