//! Proposes the lease renewals that were [deferred](crate::service::admission::renewals): held back
//! briefly, so that many renewals share one commit.
//!
//! A deferred renewal waits in its `LeaseKeepAlive` stream. To *release* the renewals is to run
//! those streams again, which then propose them.

use super::ClientService;
use crate::service::call::CallWait;
use crate::service::call_id::CallId;

impl ClientService {
    /// Proposes the deferred renewals if they are due, or can share the commit of another write.
    /// They are also released if this member is stopping or has lost its leader, because their
    /// clients may have to fail over.
    pub(super) fn release_due_renewals(&mut self, now_ms: u64) {
        let Some(due_ms) = self.shared.renewals.get_mut().deadline_ms() else { return };
        if now_ms >= due_ms
            || self.replica.has_queued_writes()
            || self.shared.not_ready_reason(&self.replica).is_some()
        {
            self.release_renewals(now_ms);
        }
    }

    /// Proposes the deferred renewals before their stream `id` is closed. A client may send a
    /// renewal and close the stream without awaiting the response.
    pub(super) fn release_renewals_for(&mut self, id: CallId, now_ms: u64) {
        if self.shared.renewals.get_mut().contains(id) {
            self.release_renewals(now_ms);
        }
    }

    fn release_renewals(&mut self, now_ms: u64) {
        for id in self.shared.renewals.get_mut().begin_batch() {
            if self.calls.get_mut(id).is_some() {
                self.continue_stream(id, CallWait::Idle, now_ms);
            }
        }
        self.shared.renewals.get_mut().end_batch(now_ms);
    }
}
