//! The commands of the program. `cli/mod.rs` says which file has which.

pub(super) mod archive;
pub(super) mod bench;
pub(super) mod check;
pub(super) mod dev;
pub(super) mod doctor;
pub(super) mod du;
pub(super) mod etcd;
pub(super) mod export;
mod kubernetes;
pub(super) mod kv;
pub(super) mod lease;
pub(super) mod list;
pub(super) mod lock;
pub(super) mod members;
pub(super) mod migrate;
pub(super) mod pre_stop;
pub(super) mod resume;
pub(super) mod seccomp;
pub(super) mod serve;
pub(super) mod snapshot;
pub(super) mod status;
pub(super) mod top;
pub(super) mod txn;
pub(super) mod undo;
pub(super) mod upgrade;
pub(super) mod watch;
