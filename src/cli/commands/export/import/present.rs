//! Finds out which keys of an import exist, and which of those have their value already.
//!
//! The old values are never read, because they may be thousands of times larger than the new ones. The servers compare
//! them instead. The memory and the traffic of an import thus depend only on its own values.

use std::cell::Cell;

use bytes::Bytes;
use mokv_client::etcdserverpb::TxnResponse;
use mokv_client::{Client, Compare, Error, RangeRequest, TxnRequest, prefix_end};

use super::Batch;

/// The size from which the start of a value is compared first. If that differs, the value is sent only in its put.
const LARGE_VALUE_BYTES: usize = 1 << 10;
const START_BYTES: usize = 64;
/// The most inner transactions with two compares. etcd allows 128 for their number and the compares of one together.
const MAX_STARTS: usize = 126;

/// A key of a batch that has a value. [`Comparer::compare`] sets its flags.
pub(super) struct Present {
    pub(super) key: Bytes,
    pub(super) has_lease: bool,
    pub(super) is_equal: bool,
}

/// Returns the keys of a batch that have a value, or `None` if the user may not read them all.
pub(super) async fn find(
    client: &Client,
    batch: &Batch<'_>,
) -> Result<Option<Vec<Present>>, Error> {
    let reads = batch.keys().map(|key| RangeRequest::new(key).keys_only());
    let response = match read(client, reads.fold(TxnRequest::new(), TxnRequest::then)).await {
        Err(error) if error.is_permission_denied() => return Ok(None),
        response => response?,
    };

    let present = response.pairs().map(|pair| Present {
        key: pair.key.clone(),
        has_lease: false,
        is_equal: false,
    });
    Ok(Some(present.collect()))
}

/// Compares the present keys of one batch after another.
///
/// Only inner transactions give a result for each key, but etcd writes those to its log. So the usual case, in which
/// all compares hold, is tried first in a flat transaction.
#[derive(Default)]
pub(super) struct Comparer {
    /// The last batch had a changed value, so a flat transaction would probably send the values in vain.
    expects_changes: Cell<bool>,
}

impl Comparer {
    pub(super) async fn compare(
        &self,
        client: &Client,
        batch: &Batch<'_>,
        present: &mut [Present],
    ) -> Result<(), Error> {
        if present.is_empty() {
            return Ok(());
        }

        let pairs =
            Vec::from_iter(present.iter().map(|found| (&found.key, &batch[&found.key].value)));
        let (is_equal, lacks_lease) =
            tokio::join!(self.find_equal(client, &pairs), find_unleased(client, &pairs));
        for (found, (is_equal, lacks_lease)) in
            present.iter_mut().zip(is_equal?.into_iter().zip(lacks_lease?))
        {
            found.is_equal = is_equal;
            found.has_lease = !lacks_lease;
        }
        Ok(())
    }

    async fn find_equal(&self, client: &Client, pairs: &[Pair<'_>]) -> Result<Vec<bool>, Error> {
        let equals = |(key, value): Pair<'_>| Compare::value(key).equals(value.clone());
        if !self.expects_changes.get()
            && all_hold(client, pairs.iter().copied().map(equals)).await?
        {
            return Ok(vec![true; pairs.len()]);
        }

        // A start of only 0xff has no end.
        let is_large = |value: &Bytes| value.len() >= LARGE_VALUE_BYTES && value[0] < 0xff;
        let large = (0..pairs.len()).filter(|&index| is_large(pairs[index].1)).take(MAX_STARTS);
        let mut is_equal = vec![true; pairs.len()];
        test_each(client, large.collect(), &mut is_equal, |index| has_start(pairs[index])).await?;

        let candidates = (0..pairs.len()).filter(|&index| is_equal[index]).collect();
        test_each(client, candidates, &mut is_equal, |index| vec![equals(pairs[index])]).await?;
        self.expects_changes.set(is_equal.contains(&false));
        Ok(is_equal)
    }
}

/// A present key, and its new value.
type Pair<'a> = (&'a Bytes, &'a Bytes);

/// Returns compares that hold if the old value begins like the new one, and goes on.
fn has_start((key, value): Pair<'_>) -> Vec<Compare> {
    let start = value.slice(..START_BYTES);
    vec![Compare::value(key).less_than(prefix_end(&start)), Compare::value(key).greater_than(start)]
}

/// Uses compares, because etcd 3.7 omits the lease of a key that is read without its value.
async fn find_unleased(client: &Client, pairs: &[Pair<'_>]) -> Result<Vec<bool>, Error> {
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
    Ok(read(client, request).await?.succeeded)
}

/// Sets the result at each of `indexes` to whether its compares hold.
async fn test_each(
    client: &Client,
    indexes: Vec<usize>,
    results: &mut [bool],
    compares: impl Fn(usize) -> Vec<Compare>,
) -> Result<(), Error> {
    match indexes[..] {
        [] => {}
        // A value that just fits into its put would not fit into an inner transaction.
        [index] => results[index] = all_hold(client, compares(index)).await?,
        _ => {
            let inner = indexes
                .iter()
                .map(|&index| TxnRequest { compare: compares(index), ..TxnRequest::new() });
            let response = read(client, inner.fold(TxnRequest::new(), TxnRequest::then)).await?;
            for (index, inner) in indexes.into_iter().zip(response.inner()) {
                results[index] = inner.succeeded;
            }
        }
    }
    Ok(())
}

/// Executes a transaction that writes nothing. The client cannot know that, so it does not repeat it after a failover.
async fn read(client: &Client, request: TxnRequest) -> Result<TxnResponse, Error> {
    match client.txn(request.clone()).await {
        Err(Error::OutcomeUnknown { .. }) => client.txn(request).await,
        response => response,
    }
}
