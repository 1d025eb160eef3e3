//! Parses and checks user input: arguments, environment variables, and the values in them.

pub(super) mod arguments;
pub(super) mod environment;
pub(super) mod marks;
pub(super) mod moment;
pub(super) mod password;
mod question;
pub(super) mod values;
pub(super) mod words;

pub(super) use question::{confirm, confirm_blocking};
