//! Counters: keys whose value is a number, to which the server adds in one request.
//!
//! The server has only an add and a numeric comparison. The client builds the bounds (`bounds.rs`)
//! and the idempotency keys (`receipt.rs`) from those, as conditions of one transaction.

mod bounds;
mod receipt;

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use crate::builders::whole_seconds;
use crate::client::Client;
use crate::failure::{CallKind, Error};
use crate::proto::etcdserverpb::{TxnRequest, TxnResponse};
use crate::proto::mvccpb::KeyValue;
use crate::proto::v1::AddRequest;
use crate::ttl::check_ttl;
use bounds::bounded_add;
use receipt::AddReceipt;

/// The options of [`Client::add_with`]. The default has no bounds, no TTL and no idempotency key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[must_use]
pub struct AddOptions {
    min: Option<i64>,
    max: Option<i64>,
    ttl: Option<Duration>,
    idempotency_key: Option<Bytes>,
    receipt_ttl: Option<Duration>,
}

impl AddOptions {
    /// Adds only if the sum is at least `min`.
    pub fn min(self, min: i64) -> AddOptions {
        AddOptions { min: Some(min), ..self }
    }

    /// Adds only if the sum is at most `max`.
    pub fn max(self, max: i64) -> AddOptions {
        AddOptions { max: Some(max), ..self }
    }

    /// Removes the key after `ttl`, if the add creates it. An existing key keeps its lease and its
    /// remaining time. `ttl` is rounded up to whole seconds, and must not be zero.
    pub fn ttl(self, ttl: Duration) -> AddOptions {
        AddOptions { ttl: Some(ttl), ..self }
    }

    /// Applies the add at most once, however often it is made with this `id`. The client then
    /// repeats it after an unknown outcome, until [`Options::timeout`](crate::Options::timeout).
    ///
    /// The add writes a *receipt* in the same transaction: the key `mokv/receipts/` followed by
    /// `id`. The user needs permission to read and write that key. All clients of the cluster share
    /// these keys, so begin each id with the name of your program.
    ///
    /// The first outcome is final. If a bound has stopped the add, each repeat is stopped too.
    pub fn idempotency_key(self, id: impl AsRef<[u8]>) -> AddOptions {
        AddOptions { idempotency_key: Some(Bytes::copy_from_slice(id.as_ref())), ..self }
    }

    /// Keeps the receipt of an [idempotency key](AddOptions::idempotency_key) for `ttl` after the
    /// last repeat, instead of a day. A later repeat adds again.
    ///
    /// `ttl` must be at least twice [`Options::timeout`](crate::Options::timeout), or a day.
    pub fn receipt_ttl(self, ttl: Duration) -> AddOptions {
        AddOptions { receipt_ttl: Some(ttl), ..self }
    }
}

/// The result of [`Client::add_with`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddOutcome {
    /// The amount was added.
    Added {
        /// The new value of the key.
        sum: i64,
        /// The revision of the add.
        revision: u64,
    },
    /// The amount had been added before with this idempotency key. An earlier call did that, or an
    /// attempt of this call whose response was lost.
    AlreadyApplied {
        /// The value that the add gave the key. `None` if the key has changed since, and that
        /// revision is compacted or could not be read in time.
        sum: Option<i64>,
        /// The revision of the add.
        revision: u64,
    },
    /// The sum would have been outside the bounds, so the key is unchanged.
    OutOfBounds {
        /// The value that stopped the add. For a repeat whose revision cannot be read, it is the
        /// present value.
        value: i64,
    },
}

impl Client {
    /// Atomically adds `amount` to the [number](parse_number) in a key, and returns the sum. A
    /// missing key counts as 0. The key keeps its lease.
    ///
    /// # Errors
    /// [`Error::is_not_a_number`] and [`Error::is_overflow`] for those causes;
    /// [`Error::is_unsupported`] when the cluster has no add; [`Error::OutcomeUnknown`] when the
    /// amount may have been added. Any other error means it was not.
    pub async fn add(&self, key: impl AsRef<[u8]>, amount: i64) -> Result<i64, Error> {
        let response = self.txn(TxnRequest::new().then(AddRequest::new(key, amount))).await?;
        response.sums().next().ok_or_else(incomplete_response)
    }

    /// Adds to a key as [`Client::add`] does, with bounds, a TTL or an idempotency key.
    ///
    /// ```no_run
    /// # async fn example(client: mokv_client::Client) -> Result<(), mokv_client::Error> {
    /// use std::time::Duration;
    ///
    /// use mokv_client::{AddOptions, AddOutcome};
    ///
    /// let limit = AddOptions::default().max(100).ttl(Duration::from_mins(1));
    /// if let AddOutcome::OutOfBounds { .. } = client.add_with("limits/ann", 1, limit).await? {
    ///     println!("too many requests in this minute");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Those of [`Client::add`]. [`Error::Invalid`] when the options are invalid, or the
    /// idempotency key was used with another key or amount.
    ///
    /// An error describes only its own call. So after [`Error::OutcomeUnknown`], repeat the call
    /// with the same idempotency key until it returns an [`AddOutcome`].
    pub async fn add_with(
        &self,
        key: impl AsRef<[u8]>,
        amount: i64,
        options: AddOptions,
    ) -> Result<AddOutcome, Error> {
        let AddOptions { min, max, ttl, idempotency_key, receipt_ttl } = options;
        ttl.map_or(Ok(()), check_ttl)?;
        let add = AddRequest { ttl: ttl.map(whole_seconds), ..AddRequest::new(key, amount) };
        let request = bounded_add(add.clone(), min, max)?;

        let Some(id) = idempotency_key else { return outcome_of(&self.txn(request).await?) };
        let receipt = AddReceipt::new(&id, add, receipt_ttl, self.pool.options().timeout)?;
        // Boxes this longer path, so that it does not enlarge the future of every add.
        Box::pin(self.add_once(request, &receipt)).await
    }

    /// Executes the transaction of an add, unless its receipt exists.
    async fn add_once(&self, add: TxnRequest, receipt: &AddReceipt) -> Result<AddOutcome, Error> {
        let attempts = self.txn_with_kind(CallKind::DeduplicatedWrite, receipt.guard(add));
        let result = timeout(receipt.max_retry_time(), attempts).await.map_err(|_elapsed| {
            Error::OutcomeUnknown { message: "no member answered in time".to_owned() }
        })?;
        let response = match result {
            // A full store rejects a transaction with a put, even if that branch would not run.
            Err(error) if error.is_resource_exhausted() => Some(self.txn(receipt.lookup()).await?)
                .filter(|found| !found.succeeded)
                .ok_or(error)?,
            result => result?,
        };
        if response.succeeded {
            return outcome_of(response.inner().next().ok_or_else(incomplete_response)?);
        }

        let stored = response.pairs().next().ok_or_else(incomplete_response)?;
        let present = response.pairs().nth(1);
        let was_added = receipt.was_added(stored)?;
        let revision = stored.revision();

        // The outcome is certain by now, so a failure of this read must not fail the call.
        let original = match present {
            Some(unchanged) if unchanged.revision() <= revision => Some(unchanged.clone()),
            _ => match self.range(receipt.read_counter().at_revision(revision)).await {
                Ok(mut past) => past.kvs.pop(),
                Err(_) => present.cloned(),
            },
        };

        if was_added {
            let written = original.filter(|pair| pair.revision() == revision);
            let sum = written.and_then(|pair| parse_number(&pair.value));
            return Ok(AddOutcome::AlreadyApplied { sum, revision });
        }
        out_of_bounds(original.as_ref())
    }
}

/// Parses a value as the server does for an add: as a signed 64-bit decimal integer, with optional
/// white space around it. Returns `None` for any other value.
///
/// ```
/// assert_eq!(mokv_client::parse_number(b"-7\n"), Some(-7));
/// assert_eq!(mokv_client::parse_number(b"7.0"), None);
/// ```
#[must_use]
pub fn parse_number(value: &[u8]) -> Option<i64> {
    str::from_utf8(value.trim_ascii()).ok()?.parse().ok()
}

/// Returns the outcome of a transaction that [`bounded_add`] has built.
fn outcome_of(response: &TxnResponse) -> Result<AddOutcome, Error> {
    if !response.succeeded {
        return out_of_bounds(response.pairs().next());
    }
    let sum = response.sums().next().ok_or_else(incomplete_response)?;
    Ok(AddOutcome::Added { sum, revision: response.revision() })
}

/// Returns the outcome of an add that a bound has stopped. `counter` is `None` for a missing key.
fn out_of_bounds(counter: Option<&KeyValue>) -> Result<AddOutcome, Error> {
    let Some(value) = counter.map_or(Some(0), |pair| parse_number(&pair.value)) else {
        let message = "the add was out of bounds, and its key has since got a value that is not a \
                       number; nothing was added";
        return Err(Error::Invalid { message: message.to_owned() });
    };
    Ok(AddOutcome::OutOfBounds { value })
}

fn incomplete_response() -> Error {
    Error::incomplete_response(CallKind::Write)
}

#[cfg(test)]
mod tests;
