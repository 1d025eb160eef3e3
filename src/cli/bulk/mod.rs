//! NEW FOLDER

pub(super) mod request_window;
pub(super) mod txn_limits;
