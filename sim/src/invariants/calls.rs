//! The hooks that a simulated server calls for each client request and response. They feed the
//! checks of responses, access control, locks and leases.

use bytes::Bytes;

use super::{ClusterRecords, InvariantChecker};
use crate::history::{CallResult, ClientCall};
use crate::requests::is_of_session;
use crate::rpc::SimCall;
use crate::violation::CheckedProperty;
use crate::workload::SimRequestId;
use mokv::replica::Replica;
use mokv::service::{Error, Request};
use mokv::store::Version;
use mokv::types::{NodeId, Revision};

impl InvariantChecker {
    /// Records that server `id` begins an event-loop iteration, and selects its cluster for the
    /// checks that follow. Also checks that the server has applied no change of users or roles that
    /// the model rejected.
    pub(crate) fn begin_iteration<R>(&mut self, id: NodeId, replica: &Replica<R>) {
        self.select(self.cluster_index_of(id));
        let version = replica.store().auth().version();
        let version_count = self.current.responses.model.auth_versions().len();
        self.current.access.iteration_version = (version as usize).min(version_count - 1);
        if version as usize >= version_count {
            let detail = format!("change {version} of users and roles is made without the right");
            self.report(CheckedProperty::Access, detail);
        }
    }

    /// Returns the oldest version of the users and roles on which the next response may be based.
    pub(crate) fn auth_version(&self) -> usize {
        self.current.access.iteration_version
    }

    /// Overrides [`Self::auth_version`], for a response that was authorized in an earlier
    /// event-loop iteration.
    pub(crate) fn set_auth_version(&mut self, version: usize) {
        self.current.access.iteration_version = version;
    }

    /// Records that a server received a request.
    pub(crate) fn on_request<R>(
        &mut self,
        id: SimRequestId,
        rpc: &SimCall,
        replica: &Replica<R>,
        now_us: u64,
    ) {
        self.current.responses.on_request(id, self.current.state_machine.last());
        let has_leader = replica.raft().leadership().1.is_some();
        self.current.access.on_request(id, rpc, has_leader, &self.current.responses.model);
        self.current.locks.on_request(id, &rpc.request);
        self.current.leases.on_request(&rpc.request, now_us);
    }

    /// Records that a server received another client message on an open stream.
    pub(crate) fn on_stream_message(&mut self, id: SimRequestId, message: &Request) {
        self.current.access.on_stream_message(id, message);
    }

    /// Checks that the caller is permitted to receive a response. See `Access::check_response`.
    pub(crate) fn on_response(
        &mut self,
        id: SimRequestId,
        rpc: &SimCall,
        messages: &[Bytes],
        ends_at_message_boundary: bool,
    ) {
        let InvariantChecker {
            current: ClusterRecords { access, responses: answers, .. },
            counts,
            ..
        } = self;
        let checked = access.check_response(
            (id, &rpc.request),
            messages,
            ends_at_message_boundary,
            &answers.model,
            counts,
        );
        self.report_if_err(CheckedProperty::Access, checked);
    }

    /// Records that a client was granted a lock, and checks that no withdrawal has deleted the
    /// lock's key.
    pub(crate) fn on_lock_granted(&mut self, id: SimRequestId, message: &Bytes) {
        let checked = self.current.locks.on_granted(id, message, &self.current.responses.model);
        self.report_if_err(CheckedProperty::Locks, checked);
    }

    /// Records that server `id` has logged the withdrawals of all its cancelled lock calls, and
    /// checks that those calls left no key behind.
    pub(crate) fn on_withdrawals_logged(&mut self, id: NodeId) {
        let checked = self.current.locks.on_withdrawals_logged(
            id,
            &self.current.responses.model,
            &mut self.counts,
        );
        self.report_if_err(CheckedProperty::Locks, checked);
    }

    /// Checks the result with which server `member` ends a call.
    pub(crate) fn on_call_end(
        &mut self,
        member: NodeId,
        id: SimRequestId,
        result: &Result<(), Error>,
    ) {
        self.current.locks.on_call_end(member, id);
        let checked = self.current.access.check_call_end(
            id,
            result,
            &self.current.responses.model,
            &mut self.counts,
        );
        self.report_if_err(CheckedProperty::Access, checked);
    }

    /// Checks that a snapshot of server `id` has exactly the model's keys at revision `first`,
    /// followed by all changes up to revision `last`.
    pub(crate) fn check_snapshot_view(
        &mut self,
        id: NodeId,
        versions: &[Version],
        (first, last): (Revision, Revision),
    ) {
        if !self.current.responses.model.matches_snapshot(
            versions,
            first.0.cast_signed(),
            last.0.cast_signed(),
        ) {
            let detail = format!("the snapshot of {id} differs from revisions {first} to {last}");
            self.report(CheckedProperty::Views, detail);
        }
    }

    /// Checks that `replica` has applied every entry that was committed before the linearizable
    /// read `request` arrived.
    pub(crate) fn check_linearizable_read<R>(
        &mut self,
        request: SimRequestId,
        replica: &Replica<R>,
    ) {
        let is_current =
            self.current.responses.check_linearizable_read(request, replica.status().applied);
        self.report_if_err(CheckedProperty::Responses, is_current);
    }

    /// Checks the response or the error of a call that is not in the history, if it is a session's
    /// marked transaction.
    pub(crate) fn check_session_result(
        &mut self,
        id: SimRequestId,
        request: &Request,
        result: Result<&Bytes, &Error>,
    ) {
        if matches!(request, Request::ExtendedTxn(txn) if is_of_session(txn)) {
            let result = result.map(|message| vec![message.clone()]).map_err(Error::clone);
            if let Err(detail) =
                self.current.responses.check_result(id, ClientCall::Txn, request, result)
            {
                self.report(CheckedProperty::Responses, format!("call {}: {detail}", id.0));
            }
        }
    }

    /// Checks the result of a workload call, and converts it for the history.
    pub(crate) fn check_result<R>(
        &mut self,
        id: SimRequestId,
        call: ClientCall,
        request: &Request,
        result: Result<Vec<Bytes>, Error>,
        replica: &Replica<R>,
    ) -> CallResult {
        if result.is_ok()
            && matches!(call, ClientCall::Get { .. } | ClientCall::List | ClientCall::Range)
        {
            self.check_linearizable_read(id, replica);
        }
        let call_result =
            self.current.responses.check_result(id, call, request, result).unwrap_or_else(
                |detail| {
                    self.report(CheckedProperty::Responses, format!("call {}: {detail}", id.0));
                    CallResult::Unknown
                },
            );
        if let CallResult::Written(_) = call_result {
            self.on_write_acknowledged();
        }
        call_result
    }
}
