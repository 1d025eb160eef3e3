//! Parses and checks user input: arguments, environment variables, and the values in them.

pub(super) mod arguments;
mod confirmation;
pub(super) mod environment;
pub(super) mod password;
pub(super) mod point_in_time;
mod stdin;
pub(super) mod typography;
pub(super) mod values;
pub(super) mod words;

pub(super) use confirmation::{confirm, confirm_blocking};
pub(super) use stdin::read_stdin;
