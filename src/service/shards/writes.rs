//! Groups the small writes of a worker, so that the service has little more to do for each write
//! than to apply it.
//!
//! The *service* runs on the first executor (thread), and owns the replica. A *worker* is any other
//! executor. A *group* has writes that a worker received in one iteration of its event loop. In the
//! service, a write waits in a *lane*, which is the queue for its kind of write, such as deletes or
//! small puts. A write outside a group is an *ordinary call*, which runs its own handler in the
//! service.
//!
//! ```text
//!   connection's worker                  service (`dispatch/groups.rs`)
//!   encodes the writes of one iteration
//!   Writes ────────────────────────────> checks the caller once, and the permission of each write
//!                                        copies the commands into the log's next entry
//!   builds the responses <────────────── Written
//! ```
//!
//! The writes of a group have the same client address, credential and lane. So one check of the
//! member's state and of the login covers all of them, and they count against one client in the
//! fair queue. Since a lane holds one kind of write, a put cannot skip the wait for memory by being
//! grouped with a delete. A lone write is sent as an ordinary call.
//!
//! Concurrent calls have no guaranteed order. But a program that sends a put and then a delete
//! without waiting gets that order on a server with one executor, and should not lose it on
//! several. So if a write cannot join the group that is being collected for its address, that group
//! is sent first.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;

use super::small_writes;
use crate::proto::etcdserverpb::{ResponseHeader, TxnRequest};
use crate::service::admission::writes::WriteLane;
use crate::service::auth::token::CallerCredential;
use crate::service::call::{CallEnvelope, CallOutput};
use crate::service::call_id::CallId;
use crate::service::context::CallWrite;
use crate::service::handlers::txn_admission::{MAX_ENCODED_BYTES, names_single_keys};
use crate::store::{CommandEffect, TxnLimits};
use crate::types::{EntryBuilder, EntryKind, Revision, UserId};

/// A group is sent as soon as it reaches this size, without waiting for the end of the event-loop
/// iteration.
const MAX_GROUP_BYTES: usize = 128 << 10;

/// A validated small write whose log command can be built from the request alone. So the
/// connection's thread encodes it, and the store's thread need not run a handler.
#[derive(Debug)]
pub(in crate::service) struct SmallWrite {
    pub(in crate::service) id: CallId,
    pub(in crate::service) envelope: Arc<CallEnvelope>,
    /// The size of the write's command, not counting the user that the service adds.
    pub(in crate::service) len_bytes: usize,
    /// True if the request is a transaction. This flag saves the store's thread from dereferencing
    /// the other requests, which would be a cache miss because another core has written them.
    is_txn: bool,
}

/// A small write that can be sent to the store's thread together with others of its client, and the
/// log command that executes it.
pub(super) struct GroupableWrite {
    write: SmallWrite,
    command: CallWrite,
    lane: WriteLane,
}

/// The small writes of one client that this thread is collecting, to send them to the store's
/// thread in one message. There is at least one.
pub(super) struct OpenGroup {
    candidates: Vec<GroupableWrite>,
    len_bytes: usize,
}

/// Two or more small writes of one kind, client and credential that a worker thread received in one
/// iteration of its event loop. The store's thread authenticates their caller once, and proposes
/// them together.
#[derive(Debug)]
pub struct WriteGroup {
    pub(in crate::service) lane: WriteLane,
    /// The writes that the service has not yet passed to the replica.
    pub(in crate::service) writes: VecDeque<SmallWrite>,
    /// The log commands of all writes, encoded back to back. They lack the id of the user, because
    /// only the store's thread authenticates the caller. It adds the id when it proposes them.
    commands: EntryBuilder,
    /// The size of the leading commands that the service has already passed to the replica.
    taken_bytes: usize,
    /// The shortest timeout among the writes.
    pub(in crate::service) timeout_ms: Option<u64>,
    /// The longest time that one of the writes took from the arrival of its headers until its
    /// request was read. It counts as waiting time when predicting whether the writes will miss
    /// their deadline.
    pub(in crate::service) request_ms: u32,
}

/// The results of applied writes, for the worker that has their connections.
#[derive(Debug)]
pub struct WriteResults {
    /// The header of all responses, apart from the revision.
    pub(in crate::service) header: ResponseHeader,
    pub(in crate::service) results: Vec<WriteResult>,
}

/// A write that has succeeded, and has a small response.
#[derive(Debug)]
pub(in crate::service) struct WriteResult {
    pub(in crate::service) id: CallId,
    pub(in crate::service) envelope: Arc<CallEnvelope>,
    pub(in crate::service) revision: Revision,
    pub(in crate::service) effect: CommandEffect,
}

impl SmallWrite {
    /// Returns the request if it is a transaction, whose cost the service must estimate.
    pub(in crate::service) fn txn(&self) -> Option<&TxnRequest> {
        if self.is_txn { self.envelope.request.txn() } else { None }
    }
}

impl GroupableWrite {
    /// Wraps a new call if it is a small, valid write of single keys, which can be proposed
    /// together with others without running a handler. Otherwise gives the request back as `Err`.
    pub(super) fn new(
        id: CallId,
        envelope: Arc<CallEnvelope>,
        limits: TxnLimits,
    ) -> Result<GroupableWrite, Arc<CallEnvelope>> {
        let command = match envelope.request.txn() {
            Some(txn) if envelope.is_txn_encoded() && names_single_keys(txn) => {
                Some(CallWrite::EncodedTxn(UserId::NOBODY))
            }
            _ => small_writes::command(&envelope.request, limits).map(CallWrite::Command),
        };
        let Some(command) = command else { return Err(envelope) };

        let (kind, len_bytes) = envelope.classify_write(&command);
        if len_bytes > MAX_ENCODED_BYTES {
            return Err(envelope);
        }

        let is_txn = matches!(command, CallWrite::EncodedTxn(_));
        let write = SmallWrite { id, envelope, len_bytes, is_txn };
        Ok(GroupableWrite { write, command, lane: WriteLane::of(kind, len_bytes) })
    }

    pub(super) fn client(&self) -> IpAddr {
        self.write.envelope.head.client
    }

    /// Returns the write's kind, client address, options and credential. Writes can share a group
    /// only if these are equal, because a group is authenticated once and waits as one entry in the
    /// queue for its kind of write.
    fn group_key(&self) -> (WriteLane, IpAddr, impl PartialEq, &CallerCredential) {
        let head = &self.write.envelope.head;
        (self.lane, head.client, (head.access, head.requires_leader), &head.credential)
    }
}

impl OpenGroup {
    pub(super) fn new(first: GroupableWrite) -> OpenGroup {
        OpenGroup { len_bytes: first.write.len_bytes, candidates: vec![first] }
    }

    pub(super) fn client(&self) -> IpAddr {
        self.candidates[0].client()
    }

    /// Returns whether `candidate` may join this group. A group is authenticated and queued as a
    /// whole, so its writes must have the same kind, client address, options and credential.
    pub(super) fn accepts(&self, candidate: &GroupableWrite) -> bool {
        self.candidates[0].group_key() == candidate.group_key()
    }

    pub(super) fn push(&mut self, candidate: GroupableWrite) {
        self.len_bytes += candidate.write.len_bytes;
        self.candidates.push(candidate);
    }

    pub(super) fn is_full(&self) -> bool {
        self.len_bytes >= MAX_GROUP_BYTES
    }

    /// Encodes the writes into a group for the service. If there is only one write, returns it as
    /// `Err`, to be sent as an ordinary call.
    pub(super) fn close(mut self) -> Result<WriteGroup, SmallWrite> {
        if self.candidates.len() == 1 {
            return Err(self.candidates.remove(0).write);
        }

        let mut group = WriteGroup {
            lane: self.candidates[0].lane,
            writes: VecDeque::with_capacity(self.candidates.len()),
            commands: EntryBuilder::new(EntryKind::Commands, self.len_bytes),
            taken_bytes: 0,
            timeout_ms: None,
            request_ms: 0,
        };

        for GroupableWrite { write, command, .. } in self.candidates {
            match command {
                CallWrite::Command(command) => group.commands.push(&command),
                CallWrite::EncodedTxn(user) => {
                    group.commands.push_txn(write.envelope.txn_for_user(user))
                }
            }

            let head = &write.envelope.head;
            group.timeout_ms = group.timeout_ms.into_iter().chain(head.timeout_ms).min();
            group.request_ms = group.request_ms.max(head.request_ms);
            group.writes.push_back(write);
        }
        assert!(group.len_bytes() == self.len_bytes, "each command has its measured size");
        Ok(group)
    }
}

impl WriteGroup {
    /// Returns the size of all commands. They stay in memory as long as the group.
    pub(in crate::service) fn len_bytes(&self) -> usize {
        self.commands.body().len()
    }

    /// Returns the next `len_bytes` of the group's encoded log commands, to be proposed, and
    /// advances past them. A group may be proposed in several parts.
    pub(in crate::service) fn take_commands(&mut self, len_bytes: usize) -> &[u8] {
        let start = self.taken_bytes;
        self.taken_bytes += len_bytes;
        &self.commands.body()[start..self.taken_bytes]
    }
}

impl WriteResults {
    /// Returns the number of writes.
    #[must_use]
    pub fn count(&self) -> usize {
        self.results.len()
    }

    /// Builds the responses, and returns the output that ends each call.
    pub(super) fn into_outputs(self) -> impl Iterator<Item = (CallId, CallOutput)> {
        self.results.into_iter().map(move |WriteResult { id, envelope, revision, effect }| {
            let header = ResponseHeader { revision: revision.0.cast_signed(), ..self.header };
            let response = small_writes::response(&envelope.request, header, effect);
            (id, CallOutput::End(response.map(Some)))
        })
    }
}
