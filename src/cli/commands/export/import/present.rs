//! Finds out which keys of an import exist, and which of those have their value already.
//!
//! The old values are never read, because they may be thousands of times larger than the new ones. The servers compare
//! them instead. The memory and the traffic of an import thus depend only on its own values.

use bytes::Bytes;
use mokv_client::etcdserverpb::TxnResponse;
use mokv_client::{Client, Compare, Error, RangeRequest, TxnRequest, prefix_end};

use super::Batch;

/// The size from which the start of a value is compared first. If that differs, the value is sent only in its put.
const LARGE_VALUE_BYTES: usize = 1 << 10;
const START_BYTES: usize = 64;
/// The most inner transactions with two compares. etcd allows 128 for their number and the compares of one together.
const MAX_STARTS: usize = 126;

/// A key of a batch that has a value.
pub(super) struct Present {
    pub(super) key: Bytes,
    pub(super) has_lease: bool,
    /// [`compare`] has found the value of the batch.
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
        has_lease: pair.lease != 0,
        is_equal: false,
    });
    Ok(Some(present.collect()))
}

/// Marks the keys that have the values of their batch.
pub(super) async fn compare(
    client: &Client,
    batch: &Batch<'_>,
    present: &mut [Present],
) -> Result<(), Error> {
    let value_of = |present: &Present| &batch[&present.key].value;
    let mut candidates = Vec::new();
    let mut large = Vec::new();
    for present in present {
        // A start of only 0xff has no end.
        let is_large = value_of(present).len() >= LARGE_VALUE_BYTES && value_of(present)[0] < 0xff;
        if is_large && large.len() < MAX_STARTS { &mut large } else { &mut candidates }
            .push(present);
    }

    let has_start = large.iter().map(|present| {
        let start = value_of(present).slice(..START_BYTES);
        let is_below_end = Compare::value(&present.key).less_than(prefix_end(&start));
        TxnRequest::new().when(Compare::value(&present.key).greater_than(start)).when(is_below_end)
    });
    let has_start = evaluate(client, has_start.collect()).await?;
    candidates.extend(
        large.into_iter().zip(has_start).filter_map(|(present, has)| has.then_some(present)),
    );

    let is_equal = candidates.iter().map(|present| {
        TxnRequest::new().when(Compare::value(&present.key).equals(value_of(present).clone()))
    });
    let is_equal = evaluate(client, is_equal.collect()).await?;
    for (present, is_equal) in candidates.into_iter().zip(is_equal) {
        present.is_equal = is_equal;
    }
    Ok(())
}

/// Returns for each transaction whether its compares hold.
async fn evaluate(client: &Client, mut conditions: Vec<TxnRequest>) -> Result<Vec<bool>, Error> {
    Ok(match conditions.len() {
        0 => Vec::new(),
        // A value that just fits into its put would not fit into an inner transaction.
        1 => vec![read(client, conditions.remove(0)).await?.succeeded],
        _ => {
            let request = conditions.into_iter().fold(TxnRequest::new(), TxnRequest::then);
            read(client, request).await?.inner().map(|inner| inner.succeeded).collect()
        }
    })
}

/// Executes a transaction that writes nothing. The client cannot know that, so it does not repeat it after a failover.
async fn read(client: &Client, request: TxnRequest) -> Result<TxnResponse, Error> {
    match client.txn(request.clone()).await {
        Err(Error::OutcomeUnknown { .. }) => client.txn(request).await,
        response => response,
    }
}
