//! Tests that real clusters serve, fail over, restart and restore.
//!
//! `make test` runs these tests on the unoptimised server, so each must be quick, and need neither
//! root nor other programs. `make process` repeats them on the optimised server. Other tests of
//! real servers belong in `tests/process`.
#![allow(clippy::print_stdout, reason = "tests print what they measured")]

mod backup;
mod commands;
mod coordination;
mod crash;
mod dev;
mod harness;
mod membership;
mod recovery;
