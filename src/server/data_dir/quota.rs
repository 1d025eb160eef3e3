//! Tracks whether the store's size quota is enforced.
//!
//! A new quota that the store already exceeds is waived, with a warning, until the store has been
//! within it once. From then on it is enforced, and a marker file records that, so that a restart
//! does not waive it again.

use std::cell::Cell;

use super::files::StdFiles;
use crate::replica::Replica;
use crate::replica::lifecycle::startup::{MemberDir, enforce_quota};
use crate::runtime;
use crate::service::CallId;
use crate::types::QuotaState;

/// Remembers whether the store's size quota was last seen as enforced, or as waived because the
/// store already exceeded it when it was set. Each change is thus logged or written to disk only
/// once.
pub(in crate::server) struct QuotaStateTracker {
    state: Cell<QuotaState>,
}

impl QuotaStateTracker {
    pub(in crate::server) fn new(state: QuotaState) -> QuotaStateTracker {
        QuotaStateTracker { state: Cell::new(state) }
    }

    /// Reacts if the state of the store's size quota has changed since the last call. Warns if a
    /// new quota is waived because the store already exceeds it. Once the quota is enforced, writes
    /// a marker file, so that a restart does not waive it again.
    pub(in crate::server) fn update(
        &self,
        replica: &Replica<CallId>,
        files: &StdFiles,
        member_dir: MemberDir,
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
                runtime::spawn(runtime::unblock(move || persist_enforcement(files, member_dir)))
                    .detach();
            }
        }
    }
}

fn persist_enforcement(mut files: StdFiles, member_dir: MemberDir) {
    if let Err(error) = enforce_quota(&mut files, member_dir) {
        tracing::warn!(%error, "cannot record that the quota applies; a restart may waive it");
    }
}
