//! The hooks that a simulated server calls for each client request and response. They feed the checks of responses, access control and locks.

use bytes::Bytes;

use super::{Records, Watch};
use crate::history::{Call, Return};
use crate::rpc::Rpc;
use crate::violation::Property;
use crate::workload::RequestId;
use mokv::replica::Replica;
use mokv::service::{Error, Request};
use mokv::store::Version;
use mokv::types::{NodeId, Revision};

impl Watch {
    /// Records that server `id` begins an event-loop iteration, and selects its cluster for the checks that follow. Also checks that the server has applied no change of users or roles that the model rejected.
    pub(crate) fn begins_turn<R>(&mut self, id: NodeId, replica: &Replica<R>) {
        self.select(self.home_of(id));
        let version = replica.store().auth().version();
        let known = self.own.answers.model.versions().len();
        self.own.access.turn_version = (version as usize).min(known - 1);
        if version as usize >= known {
            let detail = format!("change {version} of users and roles is made without the right");
            self.report(Property::Access, detail);
        }
    }

    /// Returns the oldest version of the users and roles on which the next response may be based.
    pub(crate) fn auth_version(&self) -> usize {
        self.own.access.turn_version
    }

    /// Overrides [`Self::auth_version`], for a response that was authorized in an earlier event-loop iteration.
    pub(crate) fn set_auth_version(&mut self, version: usize) {
        self.own.access.turn_version = version;
    }

    /// Records that a server received a request.
    pub(crate) fn asks<R>(&mut self, id: RequestId, rpc: &Rpc, replica: &Replica<R>) {
        self.own.answers.asks(id, self.own.state_machine.last());
        let has_leader = replica.raft().leadership().1.is_some();
        self.own.access.opens(id, rpc, has_leader, &self.own.answers.model);
        self.own.locks.opens(id, &rpc.request);
    }

    /// Records that a server received another client message on an open stream.
    pub(crate) fn continues(&mut self, id: RequestId, message: &Request) {
        self.own.access.continues(id, message);
    }

    /// Checks that the caller is permitted to receive a response. See `Access::responds`.
    pub(crate) fn responds(
        &mut self,
        id: RequestId,
        rpc: &Rpc,
        messages: &[Bytes],
        is_whole: bool,
    ) {
        let Watch { own: Records { access, answers, .. }, counts, .. } = self;
        let checked =
            access.responds((id, &rpc.request), messages, is_whole, &answers.model, counts);
        self.hold(Property::Access, checked);
    }

    /// Records that a client was granted a lock, and checks that no withdrawal has deleted the lock's key.
    pub(crate) fn grants(&mut self, id: RequestId, message: &Bytes) {
        let kept = self.own.locks.grants(id, message, &self.own.answers.model);
        self.hold(Property::Locks, kept);
    }

    /// Records that server `id` has logged the withdrawals of all its cancelled lock calls, and checks that those calls left no key behind.
    pub(crate) fn has_withdrawn(&mut self, id: NodeId) {
        let released = self.own.locks.has_withdrawn(id, &self.own.answers.model, &mut self.counts);
        self.hold(Property::Locks, released);
    }

    /// Checks the result with which server `member` ends a call.
    pub(crate) fn ends(&mut self, member: NodeId, id: RequestId, result: &Result<(), Error>) {
        self.own.locks.ends(member, id);
        let checked = self.own.access.ends(id, result, &self.own.answers.model, &mut self.counts);
        self.hold(Property::Access, checked);
    }

    /// Checks that a snapshot of server `id` has exactly the model's keys at revision `first`, followed by all changes up to revision `last`.
    pub(crate) fn views(
        &mut self,
        id: NodeId,
        versions: &[Version],
        (first, last): (Revision, Revision),
    ) {
        if !self.own.answers.model.is_shown_by(
            versions,
            first.0.cast_signed(),
            last.0.cast_signed(),
        ) {
            let detail = format!("the snapshot of {id} differs from revisions {first} to {last}");
            self.report(Property::Views, detail);
        }
    }

    /// Checks that `replica` has applied every entry that was committed before the linearizable read `request` arrived.
    pub(crate) fn serves<R>(&mut self, request: RequestId, replica: &Replica<R>) {
        let is_current = self.own.answers.serves(request, replica.status().applied);
        self.hold(Property::Answers, is_current);
    }

    /// Checks the result of a workload call, and converts it for the history.
    pub(crate) fn answers<R>(
        &mut self,
        id: RequestId,
        call: Call,
        request: &Request,
        result: Result<Vec<Bytes>, Error>,
        replica: &Replica<R>,
    ) -> Return {
        if result.is_ok() && matches!(call, Call::Get { .. } | Call::List | Call::Range) {
            self.serves(id, replica);
        }
        let answer = self.own.answers.answers(id, call, request, result).unwrap_or_else(|detail| {
            self.report(Property::Answers, format!("call {}: {detail}", id.0));
            Return::Unknown
        });
        if let Return::Written(_) = answer {
            self.acknowledges();
        }
        answer
    }
}
