//! Logs that the quota is waived, and keeps across restarts that it is enforced.

use std::cell::Cell;

use super::files::StdFiles;
use crate::replica::Replica;
use crate::replica::startup::{Home, enforce_quota};
use crate::runtime;
use crate::service::CallId;
use crate::types::QuotaState;

/// The last state of the quota that was recorded.
pub(in crate::server) struct QuotaRecord {
    state: Cell<QuotaState>,
}

impl QuotaRecord {
    pub(in crate::server) fn new(state: QuotaState) -> QuotaRecord {
        QuotaRecord { state: Cell::new(state) }
    }

    /// Records a change since the last call.
    pub(in crate::server) fn update(
        &self,
        replica: &Replica<CallId>,
        files: &StdFiles,
        home: Home,
    ) {
        let payload_bytes = replica.store().payload_bytes();
        let quota_bytes = replica.quota_bytes();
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
                let files = files.clone();
                runtime::spawn(runtime::unblock(move || mark(files, home))).detach();
            }
        }
    }
}

fn mark(mut files: StdFiles, home: Home) {
    if let Err(error) = enforce_quota(&mut files, home) {
        tracing::warn!(%error, "cannot record that the quota applies; a restart may waive it");
    }
}
