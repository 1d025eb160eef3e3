//! Bounds the size of the present keys and values, if the operator has set a quota.
//!
//! ```text
//!   Unknown ── the store is above it ──> Waived
//!      |                                   |  the store is within it,
//!      +───────────> Enforced <────────────+  or the leader enforces its own
//! ```
//!
//! Earlier releases had no quota, so a store may be far above it at its upgrade. The quota therefore
//! applies once the store has been within it. The driver keeps that fact across restarts.
//!
//! The quota only refuses writes before they are proposed, as the memory limit does, and raises the
//! same alarm. Members with different quotas apply the same log.

use crate::replica::Replica;
use crate::types::QuotaState;

impl<R> Replica<R> {
    /// Returns the quota, or the memory limit if that is lower.
    #[must_use]
    pub fn quota_bytes(&self) -> usize {
        self.config.quota_bytes.unwrap_or(usize::MAX).min(self.config.max_memory_bytes)
    }

    /// Returns whether the quota applies.
    #[must_use]
    pub fn quota_state(&self) -> QuotaState {
        if self.config.was_quota_enforced { QuotaState::Enforced } else { self.memory.quota }
    }

    /// Returns whether the store is above an enforced quota, once it has grown by `added_bytes`.
    #[must_use]
    pub fn exceeds_quota(&self, added_bytes: usize) -> bool {
        self.config.quota_bytes.is_some_and(|quota_bytes| {
            self.quota_state() == QuotaState::Enforced
                && self.store.payload_bytes() + added_bytes > quota_bytes
        })
    }

    /// Begins to enforce the quota, or waives it.
    pub(in crate::replica) fn check_quota(&mut self) {
        let Some(quota_bytes) = self.config.quota_bytes else { return };
        // A store that replays its log passes through sizes that it has long outgrown.
        let is_current =
            self.has_caught_up() || self.is_leader() && self.applied.term == self.leadership.term;
        if self.quota_state() == QuotaState::Enforced || !is_current || self.is_within_entry() {
            return;
        }
        // A member that joins a stopped cluster never sees the store within the quota.
        let is_enforced = self.store.payload_bytes() <= quota_bytes || self.leader_alarms().quota;
        self.memory.quota = if is_enforced { QuotaState::Enforced } else { QuotaState::Waived };
    }
}
