//! Signals, and the lives of parent and child processes.

pub(super) mod job;
pub(super) mod parent;
pub(super) mod signals;
mod tree;
