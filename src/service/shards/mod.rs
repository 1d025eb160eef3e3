//! Contains the part of the service that runs on the workers, and the messages between executors.
//!
//! An *executor* is one of the server's threads. The first runs the *service*, which has the store
//! and executes the calls. The others are *workers*. Each worker has some of the connections, and a
//! *shard*: a copy of the current versions of some keys, in which it looks up gets (reads of one
//! key).
//!
//! Messages between two executors keep their order (`messages.rs`). The service sends a worker all
//! pending changes of its shard before any gets, so the gets see the state in which the service
//! checked them (`dispatch/owners.rs`).
//!
//! A worker sends gets to the service in batches, and small writes in groups. The service keeps no
//! call for each of these requests, unless something unusual happens (`dispatch/batches.rs`,
//! `dispatch/groups.rs`).
//!
//! Range reads stay on the first executor. To serve them, workers would need sorted copies of the
//! keys. Under a load with writes, keeping those copies current would cost the first executor much
//! of the time that they save.

pub(super) mod gets;
pub(super) mod layout;
pub(super) mod messages;
mod relay;
pub(super) mod shard;
mod small_writes;
pub(super) mod writes;
