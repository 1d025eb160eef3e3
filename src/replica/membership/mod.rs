//! Finds or creates a cluster, and decides on its members.

mod blank;
mod copy;
mod discovery;
mod electorate;
mod founding;
mod joining;
pub(super) mod lifecycle;
pub(super) mod policy;
mod poll;
#[cfg(test)]
mod random;
