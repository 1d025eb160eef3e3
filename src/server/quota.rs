//! Logs that the quota is waived, and keeps across restarts that it is enforced.

use std::cell::Cell;
use std::path::Path;

use super::marks::{self, QUOTA_ENFORCED};
use crate::replica::Replica;
use crate::runtime;
use crate::service::CallId;
use crate::types::QuotaState;

/// The last state of the quota that was recorded.
pub(super) struct QuotaRecord {
    state: Cell<QuotaState>,
}

/// Returns whether an earlier server with this data directory has enforced a quota.
pub(super) fn was_enforced(dir: &Path) -> bool {
    dir.join(QUOTA_ENFORCED).exists()
}

impl QuotaRecord {
    pub(super) fn new(state: QuotaState) -> QuotaRecord {
        QuotaRecord { state: Cell::new(state) }
    }

    /// Records a change since the last call.
    pub(super) fn update(&self, replica: &Replica<CallId>, dir: &Path) {
        let (payload_bytes, quota_bytes) = (replica.store().payload_bytes(), replica.quota_bytes());
        let state = replica.quota_state();
        if self.state.replace(state) == state {
            return;
        }
        match state {
            QuotaState::Unknown => {}
            QuotaState::Waived => tracing::warn!(
                payload_bytes,
                quota_bytes,
                "the keys and values exceed the quota, which applies once they have fallen below it; \
                 delete keys or raise the quota"
            ),
            QuotaState::Enforced => {
                let dir = dir.to_owned();
                runtime::spawn(runtime::unblock(move || mark(&dir))).detach();
            }
        }
    }
}

fn mark(dir: &Path) {
    if let Err(error) = marks::set(dir, QUOTA_ENFORCED) {
        tracing::warn!(%error, "cannot record that the quota applies; a restart may waive it");
    }
}
