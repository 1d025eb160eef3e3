//! Refuses the writes that do not fit the quota of a prefix (`replica/capacity/prefix_quotas.rs`).
//!
//! Every write is checked when its handler asks for the commit, and again if it has waited for admission. A write of a
//! group that does not fit becomes an ordinary call.

use super::context::{CallId, Halt, Handled};
use super::error::Error;
use crate::replica::{Fit, Replica};
use crate::store::Puts;

/// Passes puts that fit. Others wait for a read index first: this member may not have applied the delete with which
/// their client has made room.
pub(super) fn check(
    replica: &Replica<CallId>,
    puts: Puts<'_>,
    has_read_index: bool,
) -> Handled<()> {
    match replica.fit(puts) {
        Fit::Fits => Ok(()),
        Fit::Exceeds(quota) if has_read_index => {
            Err(Error::PrefixQuotaExceeded(Box::new(quota.clone())).into())
        }
        Fit::Exceeds(_) | Fit::Unknown => Err(Halt::ReadIndex),
    }
}
