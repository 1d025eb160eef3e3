//! Lets a follower whose log is full delegate deletes to the leader, which executes them and returns the result.
//!
//! ```text
//!   follower ── Delegate ──> leader: commits and applies ── DelegateResult ──> follower ──> client
//! ```
//!
//! Ordinary forwarding does not work here. A member responds to a forwarded write when it applies it, and it can apply only entries that fit into its own log.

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
/// The largest response that the leader sends back. For a larger one, the client is told that the outcome is unknown.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

impl<R> Requests<R> {
    /// Returns the leader if a command can be delegated to it. The caller has found that this server's log has no space for the command.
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
            // The response to these commands is built from this member's store, which would not have applied them.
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

    /// Queues a command that a follower has delegated. If admission has produced a `failure`, sends that to the follower instead.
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

    /// Passes the leader's result of a delegated command to its client.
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
            // A delegated command has exactly one local waiter. Only a faulty leader sends a result for another batch.
            Ok(other) => self.fail(other.into(), Failure::OutcomeUnknown, output),
            Err(others) => self.fail(others, Failure::OutcomeUnknown, output),
        }
    }
}
