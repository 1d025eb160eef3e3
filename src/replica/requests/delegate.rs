//! Lets a follower whose log is full delegate deletes to the leader, which executes them and
//! returns the result.
//!
//! ```text
//!   follower ── Delegate ──> leader: commits and applies ── DelegateResult ──> follower ──> client
//! ```
//!
//! Ordinary forwarding does not work here. A member responds to a forwarded write when it applies
//! it, and it can apply only entries that fit into its own log.

use bytes::Bytes;

use super::PendingRequests;
use super::writes::WriteWaiter;
use crate::replica::capacity::needed_space;
use crate::replica::context::LeadershipView;
use crate::replica::failure::RequestFailure;
use crate::replica::message::PeerMessage;
use crate::replica::output::ReplicaOutput;
use crate::replica::peers::PeerTable;
use crate::store::{ApplyOutcome, CommandEffect, Store};
use crate::types::{
    Command, CommandError, CommandIter, LeaseCommand, LogSpace, MAX_TXN_BYTES, NodeId,
    response_bytes,
};

/// The most commands that a follower with a full log may have in flight at the leader.
const MAX_DELEGATED: usize = 1 << 10;
/// The largest response that the leader sends back. For a larger one, the client is told that the
/// outcome is unknown.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

impl<R> PendingRequests<R> {
    /// Returns the leader if it can execute `command` for this follower and send back the result.
    /// The caller has found that this follower's log is too full to store and apply the command
    /// itself. Puts, adds, renewals by lease id, and auth and quota commands never qualify.
    pub(crate) fn delegate_for(
        &self,
        command: &Command,
        store: &Store,
        leadership: &LeadershipView,
        peers: &PeerTable,
    ) -> Option<NodeId> {
        let inner = if let Command::AsUser(_, command) = command { &**command } else { command };
        if let Command::Lease(LeaseCommand::Renew(_)) | Command::Auth(_) | Command::Quota(_) = inner
        {
            // The responses to lease renewals and to auth and quota commands are read from this
            // follower's own store. With a full log it cannot apply them, so the responses would be
            // stale.
            return None;
        }
        let leader = leadership.connected_leader(peers)?;
        let has_space =
            needed_space(store, command) <= peers.log_space_of(leader).min(LogSpace::DeletesOnly);
        let is_open = !self.awaits_upgrade && self.writes.forwarded.len() < MAX_DELEGATED;
        (has_space && is_open).then_some(leader)
    }

    /// Sends the command of a client to the leader, which executes it and returns the result.
    pub(crate) fn delegate(
        &mut self,
        leader: NodeId,
        reply: R,
        command: &Command,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        let (id, command) = self.writes.delegate(leader, reply, command, now_ms);
        output.send(leader, PeerMessage::Delegate { id, command });
    }

    /// Queues a command that a follower with a full log has asked this leader to execute for it. If
    /// the caller has decided to reject the command with `failure`, sends that to the follower
    /// instead.
    pub(crate) fn write_delegated(
        &mut self,
        (from, id): (NodeId, u64),
        command: Bytes,
        failure: Option<RequestFailure>,
        output: &mut ReplicaOutput<R>,
        now_ms: u64,
    ) {
        let waiter = WriteWaiter::Delegated { from, id };
        match (CommandIter::decode(command).next().unwrap_or(Err(CommandError::Short)), failure) {
            (Err(error), _) => output.report_bad_message(from, &error, now_ms),
            (Ok(Command::Upgrade(_)), _) => {
                output.report_bad_message(from, &CommandError::Upgrade, now_ms)
            }
            (Ok(_), Some(failure)) => self.fail(vec![waiter], failure, output),
            (Ok(command), None) if command.len_bytes() > MAX_TXN_BYTES => {
                self.fail(vec![waiter], RequestFailure::DiskFull, output)
            }
            (Ok(command), None) => self.writes.push(waiter, &command, now_ms),
        }
    }

    /// Sends the result of a delegated command to its follower.
    pub(super) fn send_delegate_result(
        &mut self,
        from: NodeId,
        id: u64,
        applied: ApplyOutcome,
        output: &mut ReplicaOutput<R>,
    ) {
        match &applied.result {
            Ok(CommandEffect::Txn(response)) if response_bytes(response) > MAX_RESPONSE_BYTES => {
                self.fail(
                    vec![WriteWaiter::Delegated { from, id }],
                    RequestFailure::OutcomeUnknown,
                    output,
                );
            }
            _ => output.send(from, PeerMessage::DelegateResult { id, applied }),
        }
    }

    /// Passes the leader's result of a delegated command to its client.
    pub(crate) fn delegate_result_received(
        &mut self,
        from: NodeId,
        id: u64,
        applied: ApplyOutcome,
        output: &mut ReplicaOutput<R>,
    ) {
        let Some(batch) = self.writes.take_forwarded(from, id) else { return };
        match <[WriteWaiter<R>; 1]>::try_from(batch.waiters) {
            Ok([WriteWaiter::Local(reply)]) => output.written(vec![(reply, applied)]),
            // A command that the leader executes for this follower has exactly one requester, a
            // client of this server. So only a faulty leader can cause these cases, by sending a
            // result for an ordinary forwarded batch.
            Ok(other) => self.fail(other.into(), RequestFailure::OutcomeUnknown, output),
            Err(others) => self.fail(others, RequestFailure::OutcomeUnknown, output),
        }
    }
}
