//! A linearizability checker for histories of client operations, like Jepsen's Knossos.
//!
//! The simulator and the chaos tests of real servers record a [`history::ClientHistory`], and pass
//! it to [`checker::check`].

pub mod checker;
pub mod history;
