//! Charges the memory of one connection's calls to its client's buffer budget. That covers open
//! calls, and error responses that pile up because the client does not read.
//!
//! The buffer budget is a memory limit that all clients share, and a permit is the part of it that
//! one holder has.

use std::net::IpAddr;

use crate::service::{BudgetPermit, FairBudget};

/// The estimated memory of an open call with a small request.
const CALL_BYTES: usize = 2 << 10;
/// The estimated memory of an unsent error response: a status message of up to 1 KiB, and its
/// details.
const FAILURE_BYTES: usize = 4 << 10;

/// The permits for the open calls and the unsent error responses of one connection.
pub(super) struct CallMemory {
    /// The permit for the peak number of open calls since the last [`CallMemory::shrink`]. That
    /// runs only every few seconds, so most calls need not update the budget.
    open_permit: BudgetPermit,
    unsent_permit: BudgetPermit,
    /// True if an unsent error response did not fit in the budget.
    is_exhausted: bool,
}

impl CallMemory {
    pub(super) fn new(buffer_bytes: &FairBudget, client: IpAddr) -> CallMemory {
        CallMemory {
            open_permit: buffer_bytes.permit(client),
            unsent_permit: buffer_bytes.permit(client),
            is_exhausted: false,
        }
    }

    /// Reserves memory for one more call than `open_calls`. Returns false if the client's share of
    /// the memory limit is used up. A lease renewal (`is_renewal`) may use a larger share, so that
    /// leases do not expire because of the client's other calls.
    pub(super) fn try_reserve_call(&mut self, open_calls: usize, is_renewal: bool) -> bool {
        let bytes = (open_calls + 1) * CALL_BYTES;
        bytes <= self.open_permit.amount() || self.open_permit.resize_for(is_renewal, bytes)
    }

    /// Shrinks the memory reserved for this connection to what `open_calls` calls need, so that
    /// other connections can use the rest.
    pub(super) fn shrink(&mut self, open_calls: usize) {
        let _fits = self.open_permit.resize(open_calls * CALL_BYTES);
    }

    /// Charges for an error response that must stay in memory because the socket's send buffer is
    /// full.
    pub(super) fn charge_unsent_failure(&mut self) {
        self.is_exhausted |=
            !self.unsent_permit.resize(self.unsent_permit.amount() + FAILURE_BYTES);
    }

    /// Releases the charge for unsent error responses, once the socket's send buffer has space
    /// again.
    pub(super) fn release_unsent_failures(&mut self) {
        self.unsent_permit.charge(0);
        self.is_exhausted = false;
    }

    /// Returns true if the client has left more error responses unread than its budget allows.
    pub(super) fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_and_unread_failures_end_at_half_of_the_budget() {
        let mut memory =
            CallMemory::new(&FairBudget::new(8 * FAILURE_BYTES), [127, 0, 0, 1].into());
        assert_eq!(
            (0..).take_while(|open_permit| memory.try_reserve_call(*open_permit, false)).count(),
            8
        );
        assert_eq!(
            (0..).take_while(|open_permit| memory.try_reserve_call(*open_permit, true)).count(),
            14
        );
        memory.shrink(0);
        for _ in 0..2 {
            (0..4).for_each(|_| memory.charge_unsent_failure());
            assert!(!memory.is_exhausted());
            memory.release_unsent_failures();
        }
        (0..5).for_each(|_| memory.charge_unsent_failure());
        assert!(memory.is_exhausted());
    }
}
