//! Finds or creates a cluster, and decides on its members.

pub(super) mod founding;
pub(super) mod joining;
pub(super) mod policy;
