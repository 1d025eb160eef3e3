//! Limits what clients may use, and divides memory and turns among them.

pub(super) mod budget;
pub(super) mod limits;
pub(super) mod renewals;
pub(super) mod turns;
pub(super) mod writes;
