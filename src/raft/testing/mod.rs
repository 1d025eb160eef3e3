//! Tests whole Raft clusters in one thread: golden scripts, random histories and model checking.
#![allow(missing_docs, reason = "the name of a search says what it checks")]
#![cfg_attr(
    not(all(test, feature = "searches")),
    allow(dead_code, reason = "the tests and the searches each use a part")
)]

mod cluster;
mod disk;
mod invariants;
#[cfg(test)]
mod limits;
#[cfg(feature = "searches")]
pub mod model;
#[cfg(feature = "searches")]
pub mod random;
#[cfg(test)]
mod script;
