//! Decides whether a write fits the quotas of the prefixes that cover its keys.
//!
//! Each member judges the writes of its own clients by its own store, before they join a batch. So a refusal touches no
//! other write, and members with different quotas apply the same log. Writes in flight are not counted yet, so the
//! last accepted ones can exceed a quota.
//!
//! Unlike the quota of the whole store, these raise no alarm and are never waived: a full prefix is the concern of one
//! team, and no outage of the cluster.

use crate::replica::config::PrefixQuota;
use crate::store::{Puts, Store};

/// The result of comparing a write with the quotas of prefixes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit<'a> {
    /// No quota forbids the write.
    Fits,
    /// A quota covers a put, and the store has not caught up with a leader.
    Unknown,
    /// The write would enlarge this prefix beyond its quota. Of nested ones, it is the longest.
    Exceeds(&'a PrefixQuota),
}

/// Compares a write with `quotas`, for whose prefixes `store` has the sums.
pub(crate) fn fit<'a>(
    quotas: &'a [PrefixQuota],
    puts: Puts<'_>,
    store: &Store,
    has_caught_up: bool,
) -> Fit<'a> {
    let (mut is_covered, mut exceeded) = (false, None);
    store.visit_growth(puts, &mut |position, added_bytes| {
        let quota = &quotas[position];
        is_covered = true;
        if added_bytes > 0 && store.prefix_bytes(position) + added_bytes > quota.bytes {
            exceeded.get_or_insert(quota);
        }
    });

    if is_covered && !has_caught_up {
        Fit::Unknown
    } else {
        exceeded.map_or(Fit::Fits, Fit::Exceeds)
    }
}
