//! Signals, and the lives of parent and child processes.

pub(super) mod child;
pub(super) mod job;
pub(super) mod parent;
pub(super) mod signals;
