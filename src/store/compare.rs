//! Evaluates the compares of a transaction.

use std::cmp::Ordering;

use super::meter::COMPARED_BYTES;
use super::{Item, Store, Version};
use crate::proto::etcdserverpb::Compare;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};

/// Returns the value that a compare names, whatever its target.
pub(super) fn expected_value(compare: &Compare) -> &[u8] {
    match &compare.target_union {
        Some(TargetUnion::Value(expected)) => expected,
        _ => &[],
    }
}

/// Compares a key with the expected value. A key without a value has 0 as its numbers.
pub(super) fn matches(compare: &Compare, version: Option<&Version>, store: &Store) -> bool {
    let number = |of: fn(Item<'_>) -> i64| version.map(Version::item).map_or(0, of);
    // An expected value of another kind than the target counts as 0 or empty.
    let expected = match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(expected)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(expected)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(expected)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(expected))) => *expected,
        _ => 0,
    };
    let order = match (compare.target(), version) {
        (CompareTarget::Version, _) => number(|item| item.writes.cast_signed()).cmp(&expected),
        (CompareTarget::Create, _) => number(|item| item.created.0.cast_signed()).cmp(&expected),
        (CompareTarget::Mod, _) => number(|item| item.revision.0.cast_signed()).cmp(&expected),
        (CompareTarget::Lease, _) => number(|item| item.lease).cmp(&expected),
        (CompareTarget::Value, Some(version)) => {
            let expected = expected_value(compare);
            // The checksum covers the whole value, so a small request could have it read gigabytes.
            if version.value_bytes() <= expected.len() + COMPARED_BYTES {
                store.rely_on(version);
            }
            store.work.compare(version.value_prefix(expected.len() + 1), expected)
        }
        // A missing value is not the empty one.
        (CompareTarget::Value, None) => return false,
    };
    match compare.result() {
        CompareResult::Equal => order == Ordering::Equal,
        CompareResult::NotEqual => order != Ordering::Equal,
        CompareResult::Greater => order == Ordering::Greater,
        CompareResult::Less => order == Ordering::Less,
    }
}
