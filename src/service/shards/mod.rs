//! Contains the part of the service that runs on the workers (all executors but the first), and the
//! messages between executors.
//!
//! Messages between two executors keep their order (`messages.rs`). The service sends a shard's
//! owner all pending changes before any gets, so the gets see the state in which they were admitted
//! (`dispatch/owners.rs`). Batched gets and grouped writes have no call in the service, and become
//! ordinary calls if anything unusual happens (`dispatch/batches.rs`, `dispatch/groups.rs`).
//!
//! Range reads stay on the first executor. Under a load with writes, maintaining copies of the
//! sorted key order would cost that executor much of the time that they save.

pub(super) mod gets;
pub(super) mod layout;
pub(super) mod messages;
mod relay;
pub(super) mod shard;
mod small_writes;
pub(super) mod writes;
