//! The part of the service that runs on the other executors, and its messages.

pub(super) mod gets;
pub(super) mod layout;
pub(super) mod mesh;
mod relay;
pub(super) mod shard;
mod small_writes;
pub(super) mod writes;
