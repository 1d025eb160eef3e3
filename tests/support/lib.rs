//! Starts and calls real servers, for the process tests and the benchmark.
//!
//! | type                    | starts                                                   |
//! |-------------------------|----------------------------------------------------------|
//! | [`cluster::Cluster`]    | members with config files, which join by gossip          |
//! | [`site::EtcdFlagsSite`] | members with etcd's flags, managed as etcd's tools do it |
//! | [`machine::Machine`]    | single servers with any flags                            |
//! | [`process::Process`]    | any program                                              |
//!
//! A function that two modules of `tests/smoke`, `tests/process` or `tests/long` need belongs here.
//! Most functions panic on a failure.
#![allow(missing_docs, reason = "the crate is not published")]
#![allow(clippy::new_without_default, reason = "the constructors create directories")]
#![allow(clippy::print_stdout, reason = "a failed test prints the logs of its servers")]

pub mod auth;
pub mod backup;
pub mod binary;
pub mod child;
pub mod cli;
pub mod cluster;
pub mod coordination;
pub mod environment;
pub mod files;
pub mod fixtures;
pub mod full_cluster;
pub mod grpc;
pub mod keys;
pub mod machine;
pub mod memory;
pub mod memory_limit;
pub mod poll;
pub mod ports;
pub mod process;
pub mod restarts;
pub mod scrape;
pub mod seccomp;
pub mod site;
pub mod skip;
pub mod tls;
pub mod version_1;
pub mod wire;
pub mod workload;
