//! Checks that each `List` operation returned a consistent snapshot: the whole map as it was at a
//! single linearization point.
//!
//! ```text
//!   point     1    2    3    4    5    6
//!   k1        [----a----)[----------b------      listed as a: points 1 to 2
//!   k2             [-----------c------)[---      listed as c: points 2 to 5
//!   k3        -----------------[----d------      not listed:  points up to 3
//!                  ^^
//!                  only point 2 fits all three keys
//! ```
//!
//! Each key can only raise the lower bound for the point. So the check iterates over the keys until
//! none raises the bound, which yields the earliest point that fits all keys.

use std::collections::BTreeMap;

use crate::history::{WorkloadKey, WorkloadValue};
use mokv::types::Revision;

use super::log::WriteLog;

/// Returns the earliest linearization point, at or after `floor`, at which the map may have
/// equalled `listed`. If there is no such point, the error is a key whose listed state conflicts
/// with that of the other keys.
pub(super) fn earliest_point(
    log: &WriteLog,
    listed: &BTreeMap<WorkloadKey, (WorkloadValue, Revision)>,
    floor: Revision,
    completed_us: u64,
) -> Result<Revision, WorkloadKey> {
    let mut point = floor;
    loop {
        let start = point;
        for key in log.keys() {
            let found = listed.get(&key).map(|(_, revision)| *revision);
            point = log.earliest_point(key, found, point, completed_us).ok_or(key)?;
        }
        if point == start {
            return Ok(point);
        }
    }
}
