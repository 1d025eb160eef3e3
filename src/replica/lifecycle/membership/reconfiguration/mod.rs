//! NEW FOLDER

pub(super) mod expected_servers;
pub(super) mod standby;
pub(super) mod view;
pub(super) mod policy;
pub(in crate::replica) mod admission;
