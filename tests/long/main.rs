//! Tests real server processes in ways that take too long for CI.
//!
//! `make process-long` runs these tests one at a time, as a part of `make test-all`. The
//! `#[ignore]` reason of a test names the make target that runs it.
//!
//! | module        | what it tests                                                        |
//! |---------------|----------------------------------------------------------------------|
//! | `executors`   | fifty restarts under load leave no call hanging                      |
//! | `flood`       | floods of frames and of large transactions cause no election         |
//! | `memory`      | no member's resident memory exceeds 4/3 of its limit                 |
//! | `memory_full` | full memory rejects only puts, and overwrites wait for free memory   |
//! | `top`         | `mokv top` among a million keys                                      |
//! | `snapshot`    | a million keys: snapshot, truncation, catching up, restart           |
//! | `large`       | a delete of a million keys; ten million keys only with `make large`  |
//! | `idle`        | no election in an hour with and without load; only with `make idle`  |
//! | `proxies`     | clients behind nginx and HAProxy; only with `make proxies`           |
#![allow(clippy::print_stdout, reason = "tests print what they measured")]

mod executors;
mod flood;
mod idle;
mod large;
mod memory;
mod memory_full;
mod proxies;
mod snapshot;
mod top;
