//! Charges the calls of one connection to the buffer budget of its client: open calls, and failures
//! that wait because the client reads nothing.

use std::net::IpAddr;

use crate::service::{Budget, Permit};

/// The memory of an open call with a small request.
const CALL_BYTES: usize = 2 << 10;
/// The memory of a failure that was not sent: a status has a message of up to 1 KiB, and details.
const FAILURE_BYTES: usize = 4 << 10;

pub(super) struct CallMemory {
    /// Covers the most calls that were open since the last tick, so most calls cost nothing here.
    open: Permit,
    unsent: Permit,
    is_exhausted: bool,
}

impl CallMemory {
    pub(super) fn new(buffer_bytes: &Budget, client: IpAddr) -> CallMemory {
        let [open, unsent] = [(); 2].map(|()| buffer_bytes.permit(client));
        CallMemory { open, unsent, is_exhausted: false }
    }

    /// Returns true if one call more than `open_calls` may be open.
    pub(super) fn admits(&mut self, open_calls: usize, is_renewal: bool) -> bool {
        let bytes = (open_calls + 1) * CALL_BYTES;
        bytes <= self.open.amount() || self.open.resize_for(is_renewal, bytes)
    }

    /// Returns the memory that `open_calls` do not need.
    pub(super) fn shrink(&mut self, open_calls: usize) {
        let _fits = self.open.resize(open_calls * CALL_BYTES);
    }

    /// Counts a failure that the socket has no room for.
    pub(super) fn keep_failure(&mut self) {
        self.is_exhausted |= !self.unsent.resize(self.unsent.amount() + FAILURE_BYTES);
    }

    /// Notes that the socket has room for everything that was written.
    pub(super) fn all_written(&mut self) {
        self.unsent.charge(0);
        self.is_exhausted = false;
    }

    /// Returns true if the client left more failures unread than its account holds.
    pub(super) fn is_exhausted(&self) -> bool {
        self.is_exhausted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_and_unread_failures_end_at_half_of_the_budget() {
        let mut memory = CallMemory::new(&Budget::new(8 * FAILURE_BYTES), [127, 0, 0, 1].into());
        assert_eq!((0..).take_while(|open| memory.admits(*open, false)).count(), 8);
        assert_eq!((0..).take_while(|open| memory.admits(*open, true)).count(), 14);
        memory.shrink(0);
        for _ in 0..2 {
            (0..4).for_each(|_| memory.keep_failure());
            assert!(!memory.is_exhausted());
            memory.all_written();
        }
        (0..5).for_each(|_| memory.keep_failure());
        assert!(memory.is_exhausted());
    }
}
