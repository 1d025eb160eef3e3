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
//!
//! Unlike full memory, it lets a put pass that makes its key no larger, so that a flag can still be switched. Such a put
//! adds only history, which has limits of its own.

use bytes::Bytes;

use super::{Capacity, adds_values};
use crate::replica::context::Leadership;
use crate::store::Store;
use crate::types::{Command, Commands, QuotaState};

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

    /// Returns whether writes that enlarge the store are refused, by this member's quota or by the leader's.
    pub(crate) fn lacks_quota(&self, store: &Store, now_ms: u64) -> bool {
        self.exceeds_quota(store, 0) || now_ms < self.refusal.until_ms && self.is_refused_by_quota()
    }

    /// Returns whether it depends on the writes in flight if the store stays within the quota. Values then wait for them.
    pub(crate) fn nears_quota(&self, store: &Store, pending_bytes: usize) -> bool {
        self.exceeds_quota(store, pending_bytes) && !self.exceeds_quota(store, 0)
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

/// Returns whether a command adds a key or a lease, or makes a key larger.
pub(crate) fn grows(store: &Store, command: &Command) -> bool {
    match command {
        Command::Set { key, value } | Command::SetBy { key, value, .. } => {
            store.put_grows(key, value.len())
        }
        Command::Claim(claim) => {
            store.put_grows(&claim.key, claim.value.as_ref().map_or(0, Bytes::len))
        }
        Command::Txn(txn) => store.txn_grows(txn),
        Command::By(_, command) => grows(store, command),
        _ => adds_values(command),
    }
}

/// Returns the same for any command of an encoded batch.
pub(crate) fn batch_grows(store: &Store, commands: &Bytes) -> bool {
    Commands::decode(commands.clone())
        .any(|command| command.ok().is_none_or(|it| grows(store, &it)))
}
