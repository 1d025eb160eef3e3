//! Signal handling, and the supervision of child processes.

pub(super) mod job;
pub(super) mod parent;
pub(super) mod signals;
mod tree;
