//! Decides whether a write fits the quotas of the prefixes that cover its keys.
//!
//! Each member judges the writes of its own clients by its own store, before they join a batch. So a refusal touches no
//! other write, and members with different quotas apply the same log. A member counts its own writes in flight. It
//! does not know those of the others, so each member can fill what is left of a quota once.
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
    /// It depends on the writes in flight, which may add less than they could.
    Undecided,
    /// The write would enlarge this prefix beyond its quota. Of nested ones, it is the longest.
    Exceeds(&'a PrefixQuota),
}

/// Compares a write with `quotas`, for whose prefixes `store` has the sums. The writes in flight may add
/// `pending_bytes` to the prefix at each position.
pub(crate) fn fit<'a>(
    quotas: &'a [PrefixQuota],
    puts: Puts<'_>,
    store: &Store,
    pending_bytes: &[usize],
    has_caught_up: bool,
) -> Fit<'a> {
    let (mut is_covered, mut is_undecided, mut exceeded) = (false, false, None);
    store.visit_growth(puts, &mut |position, added_bytes| {
        let quota = &quotas[position];
        let free_bytes = quota.bytes.saturating_sub(store.prefix_bytes(position));
        is_covered = true;
        is_undecided |= added_bytes > free_bytes.saturating_sub(pending_bytes[position]);
        if added_bytes > free_bytes {
            exceeded.get_or_insert(quota);
        }
    });

    match exceeded {
        _ if is_covered && !has_caught_up => Fit::Unknown,
        Some(quota) => Fit::Exceeds(quota),
        None if is_undecided => Fit::Undecided,
        None => Fit::Fits,
    }
}
