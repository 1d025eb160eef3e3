//! Finds out which keys of an import exist, and which of those have their value already.
//!
//! Reading the old values is usually cheapest: it uses the direction of the link that an import leaves idle, and
//! costs nothing for new keys. But the old values may be thousands of times larger than the new ones. So their
//! response has a size limit, and beyond it the servers compare the values. The memory and the traffic of an import
//! are thus bounded by its own values.

use std::cell::Cell;

use bytes::Bytes;
use mokv_client::{Client, Compare, Error, RangeRequest, TxnRequest};
use tokio::sync::Notify;

use super::Batch;
use crate::cli::commands::flight::Write;

/// The size of a key's revisions and lease in a response.
const METADATA_BYTES: usize = 96;
/// The size that a response may have beyond twice that of its batch.
const SLACK_BYTES: usize = 16 << 10;
/// The batches that the servers compare after a response was too large. Each such response wastes some traffic.
const COMPARED_BATCHES: usize = 32;

/// A key of a batch that has a value.
pub(super) struct Present {
    pub(super) key: Bytes,
    pub(super) is_equal: bool,
    pub(super) has_lease: bool,
}

/// Looks up the batches of an import.
#[derive(Default)]
pub(super) struct Lookup {
    /// The number of next batches whose old values are not read.
    batches_to_compare: Cell<usize>,
    /// The number of batches that are being looked up.
    running: Cell<usize>,
    has_ended: Notify,
}

impl Lookup {
    /// Returns the keys of a batch that have a value, or `None` if the user may not read them all.
    ///
    /// At most half of the batches `in_flight` are looked up at once. Otherwise they would all read at the same time
    /// and then all write, and each direction of the link would be idle in turn.
    pub(super) async fn find(
        &self,
        client: &Client,
        batch: &Batch<'_>,
        in_flight: &Cell<usize>,
    ) -> Result<Option<Vec<Present>>, Error> {
        while 2 * self.running.get() >= in_flight.get() {
            self.has_ended.notified().await;
        }

        self.running.update(|count| count + 1);
        let found = match self.read_or_compare(client, batch).await {
            // The client repeats no transaction, but these write nothing.
            Err(Error::OutcomeUnknown { .. }) => self.read_or_compare(client, batch).await,
            found => found,
        };
        self.running.update(|count| count - 1);
        self.has_ended.notify_waiters();

        match found {
            Err(error) if error.is_permission_denied() => Ok(None),
            found => found.map(Some),
        }
    }

    async fn read_or_compare(
        &self,
        client: &Client,
        batch: &Batch<'_>,
    ) -> Result<Vec<Present>, Error> {
        // A single value may be too large for a request that compares it.
        let is_single = batch.len() == 1;
        if is_single || self.batches_to_compare.get() == 0 {
            let bytes: usize = batch.values().map(|entry| 2 * entry.bytes() + METADATA_BYTES).sum();
            let max_bytes = if is_single { usize::MAX } else { bytes + SLACK_BYTES };
            match read(client, batch, max_bytes).await {
                Ok(Some(present)) => return Ok(present),
                // The servers have a limit on responses too.
                Ok(None) | Err(Error::Invalid { .. }) => {
                    self.batches_to_compare.set(COMPARED_BATCHES)
                }
                Err(error) => return Err(error),
            }
        }

        self.batches_to_compare.update(|count| count - 1);
        compare(client, batch).await
    }
}

/// Returns `None` if the old values exceed `max_bytes`.
///
/// The reads are a transaction even for one key. A plain read would leave its member after a second, while it
/// merely waits behind the other batches.
async fn read(
    client: &Client,
    batch: &Batch<'_>,
    max_bytes: usize,
) -> Result<Option<Vec<Present>>, Error> {
    let reads = batch.keys().map(RangeRequest::new).fold(TxnRequest::new(), TxnRequest::then);
    let Some(response) = client.txn_with_response_limit(reads, max_bytes).await? else {
        return Ok(None);
    };

    let present = response.pairs().filter_map(|pair| {
        // The key of the response would keep all of its values in memory.
        let entry = batch.get(&pair.key)?;
        let is_equal = entry.value == pair.value;
        Some(Present { key: entry.key.clone(), is_equal, has_lease: pair.lease != 0 })
    });
    Ok(Some(present.collect()))
}

async fn compare(client: &Client, batch: &Batch<'_>) -> Result<Vec<Present>, Error> {
    let comparisons = batch.values().map(|entry| {
        let metadata = RangeRequest::new(&entry.key).keys_only();
        let is_equal = Compare::value(&entry.key).equals(entry.value.clone());
        TxnRequest::new().when(is_equal).then(metadata.clone()).otherwise(metadata)
    });
    let response = client.txn(comparisons.fold(TxnRequest::new(), TxnRequest::then)).await?;

    let present = batch.values().zip(response.inner()).filter_map(|(entry, inner)| {
        let has_lease = inner.pairs().next()?.lease != 0;
        Some(Present { key: entry.key.clone(), is_equal: inner.succeeded, has_lease })
    });
    Ok(present.collect())
}
