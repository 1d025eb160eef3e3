//! Builds transactions that fit many writes within the servers' limits, and recognizes the errors
//! for exceeding those limits. `mokv push`, `undo`, `import` and `mirror` use it.
//!
//! Servers do not publish their limits, but they reject an oversized transaction before any write.
//! So a command tries one layout after another ([`flat_txn`], [`nested_txn`]) to write everything
//! at one revision. Only then does it fall back to several *batches*, one transaction each, which
//! `request_window` sends. A *guard* is a compare that must hold for the writes to be made.
//!
//! A large transaction might time out on a slow link before it is rejected. So [`send_large_txn`]
//! first sends a *probe*: a small transaction without any effect that has as many operations.

use mokv_client::etcdserverpb::request_op::Request;
use mokv_client::etcdserverpb::{RequestOp, TxnResponse};
use mokv_client::{Client, Compare, Error, Keys, TxnRequest};

/// An upper bound on the size of any value that a server stores. For a write through etcd's API,
/// the actual limit is `max-request-bytes`.
pub(in crate::cli) const MAX_STORED_BYTES: usize = 8 << 20;
/// The maximum number of keys in a batch. A server accepts 128 operations in a transaction, but
/// etcd also counts the operation of an inner transaction, so one is left free.
pub(in crate::cli) const MAX_BATCH_KEYS: usize = 127;
/// The maximum size of a batch of several keys. A larger value is sent alone, because it may only
/// just fit into a request.
pub(in crate::cli) const MAX_BATCH_BYTES: usize = 192 << 10;
/// The maximum number of compares in a [`nested_txn`] transaction, and of writes in each of its
/// inner transactions. By default, etcd limits the sum of the two to 128, and mökv allows 1,024
/// operations in total.
const NESTED_WIDTH: usize = 64;
/// The maximum number of compares, or of writes, in each of the nested transactions that
/// [`chained_txn`] builds. It is a server's default `max-txn-ops`, the limit on each list of a
/// transaction.
const CHAIN_WIDTH: usize = 128;
/// The maximum number of keys that [`chained_txn`] may write atomically through nested
/// transactions. With one compare and one write per key, the request stays within mökv's limit of
/// 1,024 operations in total.
pub(in crate::cli) const MAX_CHAINED_KEYS: usize = 500;
/// The maximum number of keys in the range that [`unwritten_since`] compares. The server visits all
/// of them while other writes wait, and mökv rejects a transaction that visits more than about
/// 65,000.
pub(in crate::cli) const MAX_GUARDED_KEYS: usize = 50_000;
/// The maximum number of operations in the no-op transaction that [`shape_probe`] builds to test
/// whether a server would accept a large transaction, before its values are uploaded. This many
/// exceed the default limits of both mökv and etcd, yet take only 32 KiB.
const MAX_PROBE_OPERATIONS: usize = 8192;
/// The beginnings of the error messages for a transaction with too many operations, and for one
/// that reads too many keys (the reasons TOO_MANY_OPERATIONS and LARGE_TXN in the manual). They are
/// part of etcd's API and never change, so matching on them is safe.
const TOO_MANY_MESSAGES: [&str; 2] =
    ["etcdserver: too many operations in txn request", "etcdserver: a transaction may read about"];
/// The beginnings of the error messages for an oversized request, and for an oversized gRPC message
/// (the reasons REQUEST_TOO_LARGE and MESSAGE_TOO_LARGE in the manual). etcd sends no reason code,
/// so the text must be matched; it never changes. etcd appends the sizes to the second message.
const TOO_LARGE_MESSAGES: [&str; 2] =
    ["etcdserver: request is too large", "grpc: received message larger than max"];

/// Returns a compare that fails if any key in `keys` was put after `revision`. It does not detect
/// deletes, because it checks only the keys that exist.
pub(in crate::cli) fn unwritten_since(keys: Keys, revision: u64) -> Compare {
    Compare::revision(keys).less_than(revision + 1)
}

/// Returns a plain transaction that makes `writes` if all `guards` hold.
pub(in crate::cli) fn flat_txn(guards: &[Compare], writes: &[RequestOp]) -> TxnRequest {
    TxnRequest { compare: guards.to_vec(), success: writes.to_vec(), failure: Vec::new() }
}

/// Returns a transaction that makes `writes` if the compares in `guards` hold. It groups the writes
/// into inner transactions, so that a server accepts more of them than in a single list.
///
/// It keeps only the first [`NESTED_WIDTH`] compares, so the caller must put the most important
/// ones first. The others cannot move into the inner transactions: one of those could fail alone,
/// and the writes would be applied only in part.
pub(in crate::cli) fn nested_txn(guards: &[Compare], writes: &[RequestOp]) -> TxnRequest {
    let inner = writes.chunks(NESTED_WIDTH).map(|writes| flat_txn(&[], writes).into());
    let compare = guards.iter().take(NESTED_WIDTH).cloned().collect();
    TxnRequest { compare, success: inner.collect(), failure: Vec::new() }
}

/// Returns a transaction that makes all `writes` if all compares in `guards` hold, and none
/// otherwise. It works even with more compares than a server accepts in one list.
///
/// The compares are split into groups, each with its own transaction. Each of those has the next
/// one as its success branch, and the innermost has the writes. This helps only with mökv: etcd
/// accepts no more keys in this layout than without nesting.
pub(in crate::cli) fn chained_txn(guards: &[Compare], writes: &[RequestOp]) -> TxnRequest {
    if guards.len().max(writes.len()) <= CHAIN_WIDTH {
        return flat_txn(guards, writes);
    }

    let success = writes.chunks(CHAIN_WIDTH).map(|writes| flat_txn(&[], writes).into()).collect();
    let enclose = |inner: TxnRequest, guards: &[Compare]| flat_txn(guards, &[]).then(inner);
    guards.chunks(CHAIN_WIDTH).fold(TxnRequest { success, ..TxnRequest::new() }, enclose)
}

/// Returns whether a [`chained_txn`] transaction made its writes, which requires the compares at
/// every level to have held.
pub(in crate::cli) fn has_chain_succeeded(response: &TxnResponse) -> bool {
    response.succeeded && response.inner().all(has_chain_succeeded)
}

/// Sends a transaction that may exceed the servers' limits. If it has many operations, a small
/// transaction with the same shape and no effect goes first, so that a rejection does not cost the
/// upload of all values.
pub(in crate::cli) async fn send_large_txn(
    client: &Client,
    request: TxnRequest,
) -> Result<TxnResponse, Error> {
    let mut remaining = MAX_PROBE_OPERATIONS;
    let probe = shape_probe(&request, &mut remaining);
    let operation_count = MAX_PROBE_OPERATIONS - remaining;
    if operation_count > MAX_BATCH_KEYS {
        match client.txn(probe).await {
            Err(error) if exceeds_limits(&error) => return Err(error),
            // The no-op transaction only tests the server's limits, so ignore its other errors. If
            // their cause persists, the real transaction returns them.
            _ => {}
        }
    }
    client.txn(request).await
}

/// Returns a transaction without any effect that has the same nesting as the first `remaining`
/// operations of `request`, and subtracts their number from `remaining`. If a server rejects it for
/// too many operations, it would also reject `request`.
fn shape_probe(request: &TxnRequest, remaining: &mut usize) -> TxnRequest {
    let mut shape = TxnRequest::new();
    for operation in &request.success {
        let Some(rest) = remaining.checked_sub(1) else { break };
        *remaining = rest;
        shape = shape.then(match &operation.request {
            Some(Request::RequestTxn(inner)) => shape_probe(inner, remaining),
            _ => TxnRequest::new(),
        });
    }
    shape
}

/// Returns whether a server rejected a transaction for its size, its number of operations, or the
/// number of keys that it compares.
pub(in crate::cli) fn exceeds_limits(error: &Error) -> bool {
    is_too_large(error) || TOO_MANY_MESSAGES.iter().any(|text| error.to_string().contains(text))
}

/// Returns whether a server rejected a request for its size.
///
/// This matches the message, because the gRPC code is ambiguous: an oversized message has the same
/// code as a full store, and an oversized request the same code as any other invalid request.
pub(in crate::cli) fn is_too_large(error: &Error) -> bool {
    let (Error::Invalid { message } | Error::Other { message, .. }) = error else { return false };
    let Some((_addr, text)) = message.split_once(": ") else { return false };

    TOO_LARGE_MESSAGES.iter().any(|reason| text.starts_with(reason))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use prost::Message;

    use super::*;
    use crate::server::MAX_KEY_BYTES;

    #[test]
    fn only_size_errors_count_as_too_large() {
        use mokv::service::{ApiFamily, Error as ServiceError};

        let of_mokv = |error: ServiceError| error.status(ApiFamily::Etcd).message;
        for (text, is_size) in [
            (of_mokv(ServiceError::RequestTooLarge), true),
            (of_mokv(ServiceError::MessageTooLarge(2, 1)), true),
            ("grpc: received message larger than max (3000000 vs. 2097152)".to_owned(), true),
            (of_mokv(ServiceError::MemoryFull), false),
            (of_mokv(ServiceError::Overloaded(mokv::service::OverloadCause::Backlog)), false),
            (of_mokv(mokv::store::StoreError::TooManyOperations.into()), false),
        ] {
            let message = format!("[::1]:8400: {text}");
            let code = "RESOURCE_EXHAUSTED".to_owned();

            assert_eq!(
                is_too_large(&Error::Invalid { message: message.clone() }),
                is_size,
                "{text}"
            );
            assert_eq!(is_too_large(&Error::Other { code, message }), is_size, "{text}");
        }
    }

    #[test]
    fn too_many_operations_or_compared_keys_exceed_the_limits() {
        use mokv::service::{ApiFamily, Error as ServiceError};
        use mokv::store::StoreError;

        for error in [StoreError::TooManyOperations, StoreError::LargeTxn] {
            let text = ServiceError::from(error).status(ApiFamily::Etcd).message;
            assert!(exceeds_limits(&Error::Invalid { message: format!("a:1: {text}") }), "{text}");
        }
    }

    #[test]
    fn a_probe_has_the_shape_of_its_transaction_up_to_a_limit() {
        let put = RequestOp::from(mokv_client::PutRequest::new("key", "value"));
        let empty = RequestOp::from(TxnRequest::new());
        let outline_of = |request| shape_probe(&request, &mut MAX_PROBE_OPERATIONS.clone());
        for form in [flat_txn, nested_txn] {
            let request = form(&[Compare::absent("key")], &vec![put.clone(); 1000]);
            assert_eq!(outline_of(request), form(&[], &vec![empty.clone(); 1000]));

            let huge = form(&[], &vec![put.clone(); 100_000]);
            assert!(outline_of(huge).success.len() <= MAX_PROBE_OPERATIONS);
        }
    }

    #[test]
    fn a_batch_fits_into_a_transaction() {
        // A batch is sized by its keys and values alone, so the limit must leave space for a guard
        // and for all options of each put.
        let key = vec![b'k'; (MAX_BATCH_BYTES + MAX_KEY_BYTES).div_ceil(MAX_BATCH_KEYS)];
        let put = mokv_client::PutRequest::new(&key, "")
            .with_ttl(Duration::MAX)
            .with_remaining_ttl(Duration::MAX)
            .with_version(u64::MAX);
        let guards = vec![Compare::revision(&key).equals(u64::MAX); MAX_BATCH_KEYS];
        let batch = flat_txn(&guards, &vec![RequestOp::from(put); MAX_BATCH_KEYS]);
        assert!(batch.encoded_len() < mokv::store::TxnLimits::DEFAULT.bytes);

        const { assert!(mokv::store::TxnLimits::CEILING.bytes <= MAX_STORED_BYTES) };
    }
}
