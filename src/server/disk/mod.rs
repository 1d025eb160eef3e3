//! Executes the ops of the `storage` module, and reads a data directory at startup.
//!
//! # Durable writes
//! Files whose writes are acknowledged one by one (log segments, term and vote, identity) are
//! opened with `O_DSYNC`, so a write completes when its bytes are durable. Other files are written
//! normally and synced once. The alternative, `fdatasync` after each write, was measured in
//! alternating runs, in a cluster of three on one small, mostly idle VM (2 vCPU, ext4 on virtio,
//! Linux 6.18):
//!
//! ```text
//!                        1 put in flight               1000 in flight
//!                        mean, us   CPU, us/put        puts/s         CPU, us/put
//!  write + fdatasync     679-740    720-775            100-103k       9.3-9.7
//!  O_DSYNC               539-657    520-610            124k           7.4
//! ```
//!
//! `O_DSYNC` is faster because io_uring passes an `fdatasync` to a kernel worker thread, but not a
//! direct write. If other programs keep both cores busy, the result is reversed: a kernel worker
//! finishes an `O_DSYNC` write on the core that started it, and the median write of 4 KiB then took
//! 287-3970 us, against 127-171 us with `fdatasync`. mökv is not tuned for that case.
//!
//! Segments are filled with zeros before their use, so an append changes no metadata and needs no
//! new space. On a copy-on-write filesystem, neither holds.
//!
//! At startup, the log is read through the page cache, because it is read twice: to verify it, and
//! to apply it.
//!
//! # Failures
//! A write is continued after `EAGAIN`, `EINTR` or a short count. After any other error the server
//! stops, unless the disk is full and the op can wait for free space. The effect of the failed op
//! is unknown, so the next start recovers the state from the disk.
//!
//! A tool that ran as root, or a restore from a backup, may leave files that the server cannot
//! write. The start fails if that affects the identity, the vote or a log segment. Any other such
//! file is replaced, removed or only read.

mod data_dir;
mod std_disk;

pub(super) use data_dir::{
    AsyncDisk, FREE_INODES_ADVICE, closest_existing, failed, free_bytes, free_inodes, may_retry,
    remedy,
};
pub(super) use std_disk::{StdDisk, is_writable, read_range, write_behind};

#[cfg(test)]
mod tests;
