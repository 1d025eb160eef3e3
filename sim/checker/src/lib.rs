//! Decides whether the calls of clients and their answers are linearizable.
//!
//! The simulator and the chaos tests of real servers record a [`history::History`], and pass it to
//! [`checker::check`].

pub mod checker;
pub mod history;
