//! Makes an add safe to repeat, with a *receipt*: a key with a TTL that records its outcome.
//!
//! ```text
//!   if the receipt is absent
//!       if the sum is within the bounds   add;              put the receipt "added 7 KEY"
//!       else                              read the counter; put the receipt "rejected 7 KEY"
//!   else
//!       read and renew the receipt; read the counter
//! ```
//!
//! An attempt that has timed out may still arrive, even after a later one has returned. So each
//! outcome that the caller learns must stop all other attempts. That is why a rejection gets a
//! receipt too: the bounds may allow the late attempt. It is also why a repeat renews the receipt,
//! which might otherwise be about to expire.
//!
//! The receipt's name has only the idempotency key, so its use for another add is detected. The
//! receipt cannot hold the sum, which the server computes, but the counter has that value at the
//! receipt's revision.

use std::time::Duration;

use bytes::Bytes;

use crate::failure::Error;
use crate::proto::etcdserverpb::{Compare, PutRequest, RangeRequest, TxnRequest};
use crate::proto::mvccpb::KeyValue;
use crate::proto::v1::{AddRequest, RenewRequest};

/// The prefix of all receipts. It and the values of receipts must not change, because clients of
/// different releases may repeat each other's adds.
const PREFIX: &[u8] = b"mokv/receipts/";
/// The first word of a receipt, for each outcome.
const ADDED: &str = "added";
const REJECTED: &str = "rejected";
const DEFAULT_TTL: Duration = Duration::from_hours(24);

/// The receipt of one add.
#[derive(Debug)]
pub(super) struct AddReceipt {
    key: Vec<u8>,
    ttl: Duration,
    add: AddRequest,
}

impl AddReceipt {
    /// Returns the receipt of `add` with the idempotency key `id`, for a call with this `timeout`.
    pub(super) fn new(
        id: &[u8],
        add: AddRequest,
        ttl: Option<Duration>,
        timeout: Duration,
    ) -> Result<AddReceipt, Error> {
        if id.is_empty() {
            let message = "the idempotency key is empty; give each add its own".to_owned();
            return Err(Error::Invalid { message });
        }

        let ttl = ttl.unwrap_or(DEFAULT_TTL);
        let min_ttl = DEFAULT_TTL.min(2 * timeout);
        if ttl < min_ttl {
            let message = format!(
                "a receipt with a TTL of {ttl:?} could expire while its add is retried; give at \
                 least {min_ttl:?}, or shorten the timeout"
            );
            return Err(Error::Invalid { message });
        }
        Ok(AddReceipt { key: [PREFIX, id].concat(), ttl, add })
    }

    /// Returns the time after which a call must stop its retries, even with an unlimited timeout.
    /// The other half of the TTL is left for attempts that are delayed on their way.
    pub(super) fn max_retry_time(&self) -> Duration {
        self.ttl / 2
    }

    /// Nests the transaction of the add in one that lets it run only once.
    pub(super) fn guard(&self, add: TxnRequest) -> TxnRequest {
        let put = |outcome| PutRequest::new(&self.key, self.value(outcome)).with_ttl(self.ttl);
        self.lookup().then(add.then(put(ADDED)).otherwise(put(REJECTED)))
    }

    /// Returns a transaction that succeeds if the receipt is missing. Otherwise it reads and renews
    /// the receipt, and reads the counter.
    pub(super) fn lookup(&self) -> TxnRequest {
        TxnRequest::new()
            .when(Compare::absent(&self.key))
            .otherwise(RangeRequest::new(&self.key))
            .otherwise(RenewRequest::new(&self.key))
            .otherwise(self.read_counter())
    }

    pub(super) fn read_counter(&self) -> RangeRequest {
        RangeRequest::new(&self.add.key)
    }

    /// Returns whether the `stored` receipt says that the amount was added. Fails if it belongs to
    /// another add.
    pub(super) fn was_added(&self, stored: &KeyValue) -> Result<bool, Error> {
        if stored.value == self.value(ADDED) {
            return Ok(true);
        }
        if stored.value == self.value(REJECTED) {
            return Ok(false);
        }
        let message = format!(
            "the idempotency key \"{}\" was used with another key or amount; nothing was added. \
             Give each add its own",
            self.key[PREFIX.len()..].escape_ascii()
        );
        Err(Error::Invalid { message })
    }

    fn value(&self, outcome: &str) -> Bytes {
        [format!("{outcome} {} ", self.add.amount).as_bytes(), &self.add.key].concat().into()
    }
}
