//! Access to the operating system for the process as a whole: memory, cores, file descriptors,
//! signals and seccomp filters.

pub(super) mod machine;
pub(super) mod memory;
pub(super) mod open_files;
pub mod seccomp;
pub(super) mod signals;
