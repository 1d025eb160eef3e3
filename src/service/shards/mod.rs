//! The part of the service that runs on the other executors, and its messages.
//!
//! Messages between two executors keep their order (`mesh`). The service sends an owner its pending changes before any
//! gets, so these see the state in which they were admitted (`dispatch/owners.rs`). Batched gets and grouped writes have
//! no call in the service, and become ordinary calls if anything is unusual (`dispatch/batches.rs`, `dispatch/groups.rs`).
//!
//! The first executor still walks each range. Beside writes, copies of the sorted order would cost it much of what they save.

pub(super) mod gets;
pub(super) mod layout;
pub(super) mod mesh;
mod relay;
pub(super) mod shard;
mod small_writes;
pub(super) mod writes;
