//! Finds or creates a cluster, and decides on its members.

pub(super) mod admission;
mod copy;
pub(super) mod departure;
mod discovery;
mod electorate;
mod founding;
pub(super) mod joining;
pub(super) mod lifecycle;
pub(super) mod neighbours;
pub(crate) mod newcomer;
mod policy;
mod poll;
#[cfg(feature = "searches")]
pub mod random;
pub(super) mod seating;
pub(super) mod succession;
#[cfg(test)]
mod tests;
pub(super) mod view;
