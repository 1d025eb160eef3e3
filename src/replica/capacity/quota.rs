//! Bounds the size of the present keys and values, if the operator has set a quota.
//!
//! ```text
//!   Unknown ── the store is above it ──> Waived
//!      |                                   |  the store is within it,
//!      +───────────> Enforced <────────────+  or the leader enforces its own
//! ```
//!
//! A store may be far above a new quota, or above that of the server that restores it. The quota therefore
//! applies once the store has been within it. The driver keeps that fact across restarts.
//!
//! The quota only refuses writes before they are proposed, as the memory limit does, and raises the
//! same alarm. Members with different quotas apply the same log.

use super::Capacity;
use crate::replica::context::Leadership;
use crate::store::Store;
use crate::types::QuotaState;

/// The quota, and whether it applies.
#[derive(Debug)]
pub(super) struct Quota {
    bytes: Option<usize>,
    state: QuotaState,
}

impl Quota {
    pub(super) fn new(bytes: Option<usize>, was_enforced: bool) -> Quota {
        Quota {
            bytes,
            state: if was_enforced { QuotaState::Enforced } else { QuotaState::Unknown },
        }
    }
}

impl Capacity {
    pub(crate) fn quota_state(&self) -> QuotaState {
        self.quota.state
    }

    /// Returns whether the store is above an enforced quota, once it has grown by `added_bytes`.
    pub(crate) fn exceeds_quota(&self, store: &Store, added_bytes: usize) -> bool {
        self.quota.bytes.is_some_and(|quota_bytes| {
            self.quota.state == QuotaState::Enforced
                && store.payload_bytes() + added_bytes > quota_bytes
        })
    }

    /// Begins to enforce the quota, or waives it. The store must be current, and between two entries.
    pub(crate) fn check_quota(&mut self, store: &Store, leadership: &Leadership) {
        let Quota { bytes: Some(quota_bytes), state } = self.quota else { return };
        // A member that joins a stopped cluster never sees the store within the quota.
        let is_enforced = state == QuotaState::Enforced
            || store.payload_bytes() <= quota_bytes
            || self.leader_alarms(leadership).quota;
        self.quota.state = if is_enforced { QuotaState::Enforced } else { QuotaState::Waived };
    }
}
