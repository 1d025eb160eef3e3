//! NEW FOLDER

pub mod startup;
pub(super) mod membership;
