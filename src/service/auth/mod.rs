//! Authenticates callers by passwords and tokens. `guard.rs` checks their permissions.

pub(super) mod failed_logins;
pub(super) mod jwt;
pub(super) mod login;
pub(super) mod password;
pub(super) mod token;
