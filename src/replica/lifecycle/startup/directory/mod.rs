//! NEW FOLDER

pub(super) mod switch;
pub(super) mod foreign_data;
pub(super) mod state;
pub(super) mod layout;
pub(super) mod files;
