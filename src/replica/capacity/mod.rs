//! Decides whether the disks and the memory have room for new values.

pub(super) mod alarms;
pub(super) mod memory;
pub(super) mod quota;
pub(super) mod room;
