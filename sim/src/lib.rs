//! A deterministic simulator of whole clusters in one thread. One seed determines a run.
//!
//! The state machines of mökv (from `raft` and `storage` up to `service`) are the production code.
//! Only the drivers around them, and the clock, the network and the disks, are replaced. So a
//! failing seed shows a bug in the product, and running it again reproduces the same events.
//!
//! ```text
//!   seed ──> plan: number of servers, faults, kinds of requests                  plan, shrink
//!              |
//!              v
//!            world: executes events in the order of time                         world, queue, clock
//!              |── machines: a process each, disks that fail and corrupt         host, server, disk
//!              |── network: links that break, datagrams that get lost            network, foreign_peer
//!              |── clients: their requests and the responses                     workload, requests, rpc, history
//!              |── sessions: watches, leases, locks, counters, an administrator  sessions, keyring
//!              |── faults: crashes, partitions, pauses, lost volumes, rollouts   nemesis
//!              |── invariants, after every event-loop iteration of a process     invariants, model
//!              v
//!            liveness phase: a quorum commits, all agree, all keys are read      liveness
//!              v
//!            checker: is the history linearizable?                               mokv_checker
//!              v
//!            operator: restores, forces and rolls back, under faults again       operator
//! ```
//!
//! A run begins with a safety phase, with any faults that a store can survive: the [fault
//! atlas](disk::FaultAtlas) preserves an intact copy of all data that a majority acknowledged. A
//! liveness phase follows, in which the faults stop and the cluster must recover. In half of the
//! runs, a simulated operator then replaces the cluster by another. The run ends with the first
//! violation.
//!
//! # Not simulated
//! The simulator executes actions in the simplest way. Tests with real processes cover glommio,
//! gRPC, the framing of peer links and their flow control. The executors of a server share its
//! thread, and only the channels between them have delays. Tokens do not expire.

mod clock;
pub mod disk;
mod foreign_peer;
mod host;
mod invariants;
mod keyring;
mod liveness;
mod model;
mod nemesis;
mod network;
mod operator;
pub mod plan;
mod queue;
mod requests;
mod rpc;
mod run;
mod server;
mod sessions;
pub mod shrink;
pub mod speeds;
pub mod trace;
mod values;
mod violation;
mod workload;
mod world;

pub use invariants::{CoverageCounters, CoveragePoint};
pub use mokv_checker::{checker, history};
pub use run::{RunOutcome, run, run_until_violated};
pub use violation::{CheckedProperty, PropertyViolation};
pub use world::RunCounters;

#[cfg(test)]
mod scenarios;
#[cfg(test)]
mod tests;
