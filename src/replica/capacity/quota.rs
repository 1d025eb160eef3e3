//! Limits the total size of the current keys and values, if the operator has set `quota-bytes`.
//!
//! ```text
//!   Unknown ── the store is above it ──> Waived
//!      |                                   |  the store is within it,
//!      +───────────> Enforced <────────────+  or the leader enforces its own
//! ```
//!
//! A store may be far above a newly set quota, or above the quota of the server that restores it.
//! The quota is therefore *waived*, and rejects nothing, until the store has been within it once.
//! From then on it is enforced. The driver persists that state across restarts.
//!
//! Like the memory limit, the quota only rejects writes before they are proposed, and it raises the
//! same alarm. So members with different quotas still apply the same log in the same way.
//!
//! Unlike the memory limit, the quota allows a put that does not enlarge its key, so that an
//! application can still switch a flag. Such a put adds only history, which has its own limits.

use bytes::Bytes;

use super::{CapacityMonitor, adds_values};
use crate::replica::context::LeadershipView;
use crate::store::Store;
use crate::types::{Command, CommandIter, QuotaState};

/// The operator's limit on the total size of keys and values (`quota-bytes`), and whether it is
/// enforced. A store that starts above the limit is exempt until it has been within it once.
#[derive(Debug)]
pub(super) struct SizeQuota {
    bytes: Option<usize>,
    state: QuotaState,
}

impl SizeQuota {
    pub(super) fn new(bytes: Option<usize>, was_enforced: bool) -> SizeQuota {
        SizeQuota {
            bytes,
            state: if was_enforced { QuotaState::Enforced } else { QuotaState::Unknown },
        }
    }
}

impl CapacityMonitor {
    pub(crate) fn quota_state(&self) -> QuotaState {
        self.quota.state
    }

    /// Returns whether the store would be above an enforced quota if it grew by `added_bytes`. With
    /// 0, returns whether it is above the quota now.
    pub(crate) fn would_exceed_quota(&self, store: &Store, added_bytes: usize) -> bool {
        self.quota.bytes.is_some_and(|quota_bytes| {
            self.quota.state == QuotaState::Enforced
                && store.payload_bytes() + added_bytes > quota_bytes
        })
    }

    /// Returns whether writes that enlarge the store are rejected, by this member's quota or by the
    /// leader's.
    pub(crate) fn rejects_growing_writes(&self, store: &Store, now_ms: u64) -> bool {
        self.would_exceed_quota(store, 0)
            || now_ms < self.rejection.until_ms && self.is_rejected_by_quota()
    }

    /// Returns whether new puts must wait until the pending writes, of `pending_bytes`, are
    /// applied. That is the case if the store is within the quota, but those writes might take it
    /// above.
    pub(crate) fn must_await_pending_writes(&self, store: &Store, pending_bytes: usize) -> bool {
        self.would_exceed_quota(store, pending_bytes) && !self.would_exceed_quota(store, 0)
    }

    /// Starts to enforce `quota-bytes` once the store is within it. Until then the quota rejects
    /// nothing, because a store may be far above a newly set quota. The store must have caught up
    /// with the leader, and no entry may be partly applied.
    pub(crate) fn check_quota(&mut self, store: &Store, leadership: &LeadershipView) {
        let SizeQuota { bytes: Some(quota_bytes), state } = self.quota else { return };
        // A quota normally takes effect once the store has been within it. A member that joins a
        // cluster which is already over its quota never sees that, so it also enforces the quota
        // when the leader reports its quota alarm.
        let is_enforced = state == QuotaState::Enforced
            || store.payload_bytes() <= quota_bytes
            || self.leader_alarms(leadership).quota;
        self.quota.state = if is_enforced { QuotaState::Enforced } else { QuotaState::Waived };
    }
}

/// Returns whether a command adds a key or a lease, or makes a key larger.
pub(crate) fn grows_store(store: &Store, command: &Command) -> bool {
    match command {
        Command::Set { key, value } | Command::SetAsUser { key, value, .. } => {
            store.put_grows(key, value.len())
        }
        Command::Claim(claim) => {
            store.put_grows(&claim.key, claim.value.as_ref().map_or(0, Bytes::len))
        }
        Command::Txn(txn) => store.txn_grows(txn),
        Command::AsUser(_, command) => grows_store(store, command),
        _ => adds_values(command),
    }
}

/// Returns whether any command of an encoded batch [enlarges the store](grows_store). A command
/// that does not decode counts as one that does.
pub(crate) fn batch_grows_store(store: &Store, commands: &Bytes) -> bool {
    CommandIter::decode(commands.clone())
        .any(|command| command.ok().is_none_or(|decoded| grows_store(store, &decoded)))
}
