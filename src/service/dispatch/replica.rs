//! Passes inputs to the replica, and passes the replica's results to the waiting calls.
//!
//! The *replica* is the state machine for Raft, the store and the membership. The service, which
//! runs the calls of clients, owns it. So the *driver* (the server or the simulator, which does all
//! I/O) reaches the replica through these methods. After the replica has run, `collect_changes`
//! gathers the changed keys for the other executors, which keep copies of them.

use bytes::Bytes;

use super::ClientService;
use crate::replica::{self, RecoveryBlocker, RecoveryPlan, Replica, ReplicaResponse};
use crate::service::call_id::CallId;

impl ClientService {
    /// Passes an event of the network, the disk or the process to the replica.
    pub fn replica_input(&mut self, input: replica::ReplicaInput, now_ms: u64) {
        self.replica.input(input, now_ms);
        self.collect_changes(now_ms);
    }

    /// Returns the reply to a peer's gossip push-pull request, or `None` to reject it.
    pub fn push_pull(&mut self, from: String, request: &[u8], now_ms: u64) -> Option<Bytes> {
        self.replica.push_pull_request(from, request, now_ms)
    }

    /// Calls [`Replica::plan_recovery`] for the driver. Clients cannot trigger this.
    pub fn plan_recovery(&mut self, now_ms: u64) -> Option<Result<RecoveryPlan, RecoveryBlocker>> {
        self.replica.plan_recovery(now_ms)
    }

    /// Advances the replica, and passes each of its results first to `observe` and then to the
    /// waiting calls. Returns whether the driver must call this again after executing all actions.
    pub fn advance(
        &mut self,
        now_ms: u64,
        mut observe: impl FnMut(&ReplicaResponse<CallId>, &Replica<CallId>),
    ) -> bool {
        self.release_due_renewals(now_ms);
        let has_more = self.replica.advance(now_ms);
        self.collect_changes(now_ms);
        self.recorder.set_behind(self.replica.is_applying(), now_ms);

        while let Some(answer) = self.replica.poll_response() {
            observe(&answer, &self.replica);
            match answer {
                ReplicaResponse::Serve(reads) => self.serve_reads(reads, now_ms),
                ReplicaResponse::Written(writes) => self.on_written(writes, now_ms),
                ReplicaResponse::Failed(calls, failure) => self.on_failed(calls, failure, now_ms),
                ReplicaResponse::Rejected(calls, reason) => self.on_rejected(calls, reason, now_ms),
            }
        }

        self.record_expiries();
        self.admit_waiting(now_ms) || has_more
    }

    /// Returns the next action of the replica. The driver must execute these before the actions of
    /// [`poll`](ClientService::poll).
    pub fn poll_replica(&mut self) -> Option<replica::ReplicaAction> {
        self.replica.poll()
    }

    /// Returns the replica, to read its state.
    #[must_use]
    pub fn replica(&self) -> &Replica<CallId> {
        &self.replica
    }

    /// Returns the replica for modification. Only the simulator uses this, to inject corruption and
    /// to act as the operator.
    pub fn tamper(&mut self) -> &mut Replica<CallId> {
        &mut self.replica
    }
}
