//! The process and its machine: memory, cores, file descriptors, signals and forbidden system calls.

pub mod filter;
pub(super) mod machine;
pub(super) mod memory;
pub(super) mod open_files;
pub(super) mod signals;
