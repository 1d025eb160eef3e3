//! The id of a call.

use std::ops::RangeInclusive;

/// The executor that runs the service. It has the whole store, and needs no copy.
pub const SERVICE_EXECUTOR: usize = 0;

/// Names a call. The executor of its connection chooses the slot, and may use it for the next
/// generation once the call has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId {
    /// The executor of the call's connection.
    pub executor: u16,
    /// A small number that no other open call of that executor has.
    pub slot: u32,
    /// Tells the call from earlier ones in its slot.
    pub generation: u32,
}

impl CallId {
    /// Returns the ids of all calls of the same executor.
    pub(super) fn all_of_executor(self) -> RangeInclusive<CallId> {
        CallId { slot: 0, generation: 0, ..self }..=CallId {
            slot: u32::MAX,
            generation: u32::MAX,
            ..self
        }
    }
}
