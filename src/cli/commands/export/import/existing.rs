//! Finds out which keys of an import batch already exist, and which of those already have the
//! imported value.
//!
//! The old values are never downloaded, because they may be thousands of times larger than the new
//! ones. The import sends the new values in compares instead. Its memory and traffic therefore
//! depend only on the size of its own input.

use std::cell::Cell;

use bytes::Bytes;
use mokv_client::etcdserverpb::TxnResponse;
use mokv_client::{Client, Compare, Error, RangeRequest, TxnRequest, prefix_end};

use super::ImportBatch;

/// For a value of at least this size, a short prefix is compared first. If the prefix differs, the
/// full value is uploaded only once, in its put.
const LARGE_VALUE_BYTES: usize = 1 << 10;
/// The length of the prefix of a large value that is compared first.
const PREFIX_BYTES: usize = 64;
/// The maximum number of value prefixes that one transaction checks. Each check is an inner
/// transaction with two compares. etcd requires that the number of inner transactions, plus the
/// number of compares in any one of them, is at most 128.
const MAX_PREFIX_CHECKS: usize = 126;

/// A key of an import batch that already exists in the cluster. Both flags are false until
/// [`ValueComparer::compare`] sets them.
pub(super) struct ExistingKey {
    pub(super) key: Bytes,
    pub(super) has_lease: bool,
    pub(super) is_equal: bool,
}

/// Returns the keys of `batch` that exist in the cluster, or `None` if the user may not read all of
/// them.
pub(super) async fn find(
    client: &Client,
    batch: &ImportBatch<'_>,
) -> Result<Option<Vec<ExistingKey>>, Error> {
    let reads = batch.keys().map(|key| RangeRequest::new(key).keys_only());
    let response =
        match read_only_txn(client, reads.fold(TxnRequest::new(), TxnRequest::then)).await {
            Err(error) if error.is_permission_denied() => return Ok(None),
            response => response?,
        };

    let existing = response.pairs().map(|pair| ExistingKey {
        key: pair.key.clone(),
        has_lease: false,
        is_equal: false,
    });
    Ok(Some(existing.collect()))
}

/// Finds the keys that already have the value to import, so that the import need not write them. It
/// sends the new values in transaction compares instead of downloading the old ones.
///
/// A separate result for each key requires one nested transaction per key, and etcd writes nested
/// transactions to its Raft log even if they only read. So a transaction without nesting first
/// tests the usual case, in which all values are equal.
#[derive(Default)]
pub(super) struct ValueComparer {
    /// True if the last batch had a changed value. The next batch then skips the single transaction
    /// that tests whether all values are equal, because that test would probably fail and upload
    /// the values for nothing.
    expects_changes: Cell<bool>,
}

impl ValueComparer {
    /// Sets `is_equal` and `has_lease` for each key in `existing`.
    pub(super) async fn compare(
        &self,
        client: &Client,
        batch: &ImportBatch<'_>,
        existing: &mut [ExistingKey],
    ) -> Result<(), Error> {
        if existing.is_empty() {
            return Ok(());
        }

        let pairs = Vec::from_iter(
            existing
                .iter()
                .map(|existing_key| (&existing_key.key, &batch[&existing_key.key].value)),
        );
        let (is_equal, lacks_lease) =
            tokio::join!(self.find_equal(client, &pairs), find_unleased(client, &pairs));
        for (existing_key, (is_equal, lacks_lease)) in
            existing.iter_mut().zip(is_equal?.into_iter().zip(lacks_lease?))
        {
            existing_key.is_equal = is_equal;
            existing_key.has_lease = !lacks_lease;
        }
        Ok(())
    }

    /// Returns, for each of `pairs`, whether the key already has that value.
    async fn find_equal(
        &self,
        client: &Client,
        pairs: &[KeyAndNewValue<'_>],
    ) -> Result<Vec<bool>, Error> {
        let equals = |(key, value): KeyAndNewValue<'_>| Compare::value(key).equals(value.clone());
        if !self.expects_changes.get()
            && all_hold(client, pairs.iter().copied().map(equals)).await?
        {
            return Ok(vec![true; pairs.len()]);
        }

        // Rule out large values by their prefix first. A prefix of only 0xff bytes has no upper
        // bound to compare with, so values that begin with 0xff are left to the full compare.
        let is_large = |value: &Bytes| value.len() >= LARGE_VALUE_BYTES && value[0] < 0xff;
        let large =
            (0..pairs.len()).filter(|&index| is_large(pairs[index].1)).take(MAX_PREFIX_CHECKS);
        let mut is_equal = vec![true; pairs.len()];
        test_each(client, large.collect(), &mut is_equal, |index| {
            value_prefix_compares(pairs[index])
        })
        .await?;

        let candidates = (0..pairs.len()).filter(|&index| is_equal[index]).collect();
        test_each(client, candidates, &mut is_equal, |index| vec![equals(pairs[index])]).await?;
        self.expects_changes.set(is_equal.contains(&false));
        Ok(is_equal)
    }
}

/// An existing key, and the value that the import has for it.
type KeyAndNewValue<'a> = (&'a Bytes, &'a Bytes);

/// Returns compares that hold if the stored value starts with the same [`PREFIX_BYTES`] bytes as
/// the new value, and is longer than that prefix.
fn value_prefix_compares((key, value): KeyAndNewValue<'_>) -> Vec<Compare> {
    let prefix = value.slice(..PREFIX_BYTES);
    vec![
        Compare::value(key).less_than(prefix_end(&prefix)),
        Compare::value(key).greater_than(prefix),
    ]
}

/// Returns, for each of `pairs`, whether the key has no lease. This uses compares, because etcd 3.7
/// omits the lease from the response to a `keys_only` read.
async fn find_unleased(client: &Client, pairs: &[KeyAndNewValue<'_>]) -> Result<Vec<bool>, Error> {
    let lacks_lease = |index: usize| Compare::lease(pairs[index].0).equals(0);
    let mut results = vec![true; pairs.len()];
    if !all_hold(client, (0..pairs.len()).map(lacks_lease)).await? {
        let all = (0..pairs.len()).collect();
        test_each(client, all, &mut results, |index| vec![lacks_lease(index)]).await?;
    }
    Ok(results)
}

async fn all_hold(
    client: &Client,
    compares: impl IntoIterator<Item = Compare>,
) -> Result<bool, Error> {
    let request = compares.into_iter().fold(TxnRequest::new(), TxnRequest::when);
    Ok(read_only_txn(client, request).await?.succeeded)
}

/// Evaluates `compares(index)` for each of `indexes` in one request, and stores whether they hold
/// in `results[index]`.
async fn test_each(
    client: &Client,
    indexes: Vec<usize>,
    results: &mut [bool],
    compares: impl Fn(usize) -> Vec<Compare>,
) -> Result<(), Error> {
    match indexes[..] {
        [] => {}
        // Send a single compare without an inner transaction. Its value may only just fit into a
        // request, and the nesting would add bytes.
        [index] => results[index] = all_hold(client, compares(index)).await?,
        _ => {
            let inner = indexes
                .iter()
                .map(|&index| TxnRequest { compare: compares(index), ..TxnRequest::new() });
            let response =
                read_only_txn(client, inner.fold(TxnRequest::new(), TxnRequest::then)).await?;
            for (index, inner) in indexes.into_iter().zip(response.inner()) {
                results[index] = inner.succeeded;
            }
        }
    }
    Ok(())
}

/// Executes a transaction that writes nothing, and retries once if the outcome is unknown. The
/// client library cannot see that the transaction is read-only, so it does not retry it after a
/// failover.
async fn read_only_txn(client: &Client, request: TxnRequest) -> Result<TxnResponse, Error> {
    match client.txn(request.clone()).await {
        Err(Error::OutcomeUnknown { .. }) => client.txn(request).await,
        response => response,
    }
}
