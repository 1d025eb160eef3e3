//! Defines the id by which the transports (gRPC and HTTP) and the service, which executes the
//! calls, refer to a call. An *executor* is one of the server's threads.

use std::ops::RangeInclusive;

/// The executor (thread) that runs the service. It has the whole store, whereas each other executor
/// keeps a copy of a part of the keys.
pub const SERVICE_EXECUTOR: usize = 0;

/// Identifies a call. The executor of the call's connection chooses the slot. After the call has
/// ended, the slot may be reused with the next generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId {
    /// The executor of the call's connection.
    pub executor: u16,
    /// A small number that no other open call of that executor has.
    pub slot: u32,
    /// Distinguishes the call from earlier calls in the same slot.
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
