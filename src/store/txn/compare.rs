//! Evaluates the compares of a transaction.

use std::cmp::Ordering;

use crate::proto::etcdserverpb::Compare;
use crate::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::store::work_meter::COMPARED_BYTES_PER_UNIT;
use crate::store::{Store, StoreError, Version, VersionFields};

/// Returns the operand of a compare if it is a byte string, and an empty slice otherwise. The
/// compare's target is ignored.
pub(super) fn expected_value(compare: &Compare) -> &[u8] {
    match &compare.target_union {
        Some(TargetUnion::Value(expected)) => expected,
        _ => &[],
    }
}

/// Returns the number of bytes that a compare parses in `version`: the whole value for a numeric
/// comparison, and otherwise none.
pub(super) fn parsed_bytes(compare: &Compare, version: Option<&Version>) -> usize {
    let is_numeric = matches!(compare.target_union, Some(TargetUnion::Number(_)));
    version.filter(|_| is_numeric).map_or(0, Version::value_bytes)
}

/// Evaluates a compare against the stored `version` of one key, which is `None` if the key is
/// missing. For a missing key, etcd's version number (the count of writes), the revisions and the
/// lease count as 0. Only a numeric comparison can fail.
pub(super) fn evaluate_compare(
    compare: &Compare,
    version: Option<&Version>,
    store: &Store,
) -> Result<bool, StoreError> {
    if let Some(TargetUnion::Number(expected)) = &compare.target_union {
        return Ok(satisfies(store.number_in(version)?.cmp(expected), compare.result()));
    }

    let number =
        |field: fn(VersionFields<'_>) -> i64| version.map(Version::fields).map_or(0, field);

    // If the operand's type does not match the target, the operand counts as 0 or as empty.
    let expected = match (compare.target(), &compare.target_union) {
        (CompareTarget::Version, Some(TargetUnion::Version(expected)))
        | (CompareTarget::Create, Some(TargetUnion::CreateRevision(expected)))
        | (CompareTarget::Mod, Some(TargetUnion::ModRevision(expected)))
        | (CompareTarget::Lease, Some(TargetUnion::Lease(expected))) => *expected,
        _ => 0,
    };

    let ordering = match (compare.target(), version) {
        (CompareTarget::Version, _) => number(|item| item.writes.cast_signed()).cmp(&expected),
        (CompareTarget::Create, _) => number(|item| item.created.0.cast_signed()).cmp(&expected),
        (CompareTarget::Mod, _) => number(|item| item.revision.0.cast_signed()).cmp(&expected),
        (CompareTarget::Lease, _) => number(|item| item.lease).cmp(&expected),
        (CompareTarget::Value, Some(version)) => {
            let expected = expected_value(compare);
            // Check the stored value for memory corruption, but only if it is not much longer than
            // the operand. The check reads the whole value, so a small request could otherwise
            // force the store to read gigabytes.
            if version.value_bytes() <= expected.len() + COMPARED_BYTES_PER_UNIT {
                store.verify_version(version);
            }
            store.work.compare(version.value_prefix(expected.len() + 1), expected)
        }
        // A missing key differs from an empty value: as in etcd, every value compare on it fails.
        (CompareTarget::Value, None) => return Ok(false),
    };
    Ok(satisfies(ordering, compare.result()))
}

fn satisfies(ordering: Ordering, result: CompareResult) -> bool {
    match result {
        CompareResult::Equal => ordering == Ordering::Equal,
        CompareResult::NotEqual => ordering != Ordering::Equal,
        CompareResult::Greater => ordering == Ordering::Greater,
        CompareResult::Less => ordering == Ordering::Less,
    }
}
