//! Checks that each `List` returned the whole map as it was at one moment.
//!
//! ```text
//!   moment    1    2    3    4    5    6
//!   k1        [----a----)[----------b------      listed as a: moments 1 to 2
//!   k2             [-----------c------)[---      listed as c: moments 2 to 5
//!   k3        -----------------[----d------      not listed:  moments up to 3
//!                  ^^
//!                  all three hold at moment 2 only
//! ```
//!
//! Each key can only raise the least possible moment. The earliest moment that fits all keys is
//! thus a fixed point, found by iterating over the keys until none raises it.

use std::collections::BTreeMap;

use crate::history::{Key, Value};
use mokv::types::Revision;

use super::log::Log;

/// Returns the first moment, at or after `floor`, at which the map may have equalled `listed`.
/// Otherwise returns a key that fits no moment at which the others fit.
pub(super) fn first_moment_of(
    log: &Log,
    listed: &BTreeMap<Key, (Value, Revision)>,
    floor: Revision,
    answered_us: u64,
) -> Result<Revision, Key> {
    let mut moment = floor;
    loop {
        let start = moment;
        for key in log.keys() {
            let found = listed.get(&key).map(|(_, revision)| *revision);
            moment = log.first_moment_of(key, found, moment, answered_us).ok_or(key)?;
        }
        if moment == start {
            return Ok(moment);
        }
    }
}
