//! Limits what clients may use, and shares memory and CPU time fairly among them.

pub(super) mod budget;
pub(super) mod limits;
pub(super) mod renewals;
pub(super) mod run_queue;
pub(super) mod writes;
