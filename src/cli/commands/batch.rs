//! Fits many writes into transactions, for `mokv push`, `undo`, `import` and `mirror`.
//!
//! Servers do not state their limits, but refuse a transaction before any write. So a command tries the forms
//! of a transaction in turn, and only then writes in batches, which `flight` sends. A slow link might not carry a large
//! attempt in time, so [`send_whole`] first asks with a small one whether the number of its operations is allowed.

use mokv_client::etcdserverpb::request_op::Request;
use mokv_client::etcdserverpb::{RequestOp, TxnResponse};
use mokv_client::{Client, Compare, Error, Keys, TxnRequest};

/// More than any value that a server stores. Through etcd's API, `max-request-bytes` is the limit.
pub(super) const MAX_STORED_BYTES: usize = 8 << 20;
/// A server accepts 128 operations in a transaction. etcd counts those of an inner one too.
pub(super) const BATCH_KEYS: usize = 127;
/// The most bytes in a batch of several keys. A larger value may fit only into a request of its own.
pub(super) const BATCH_BYTES: usize = 192 << 10;
/// The compares of a nested transaction, and the writes of each inner one. By default, etcd allows 128 for
/// their sum, and mökv 1,024 operations in all.
const NESTED_WIDTH: usize = 64;
/// The compares or the writes of each transaction in a [`chained`] one.
const CHAIN_WIDTH: usize = 128;
/// The most keys of a [`chained`] transaction within mökv's 1,024 operations.
pub(super) const MAX_CHAINED_KEYS: usize = 500;
/// The most keys in the range of [`unwritten_since`]. A server visits them all while other writes wait, and
/// mökv refuses about 65,000.
pub(super) const MAX_GUARDED_KEYS: usize = 50_000;
/// The most operations of an [`outline`]. That exceeds the default limits of mökv and etcd, and takes 32 KiB.
const MAX_OUTLINE_OPERATIONS: usize = 8192;
/// The starts of the texts of `TOO_MANY_OPERATIONS` and `LARGE_TXN` in etcd's API, which never change.
const TOO_MANY: [&str; 2] =
    ["etcdserver: too many operations in txn request", "etcdserver: a transaction may read about"];
/// The texts of `REQUEST_TOO_LARGE` and `MESSAGE_TOO_LARGE` in etcd's API, which never change. etcd sends
/// no reason code, and appends the sizes to the second text.
const TOO_LARGE: [&str; 2] =
    ["etcdserver: request is too large", "grpc: received message larger than max"];

/// Returns a comparison that is false once a key of the range was put after `revision`. It cannot see a delete.
pub(super) fn unwritten_since(keys: Keys, revision: u64) -> Compare {
    Compare::revision(keys).less_than(revision + 1)
}

/// Returns a transaction with all the guards.
pub(super) fn flat(guards: &[Compare], writes: &[RequestOp]) -> TxnRequest {
    TxnRequest { compare: guards.to_vec(), success: writes.to_vec(), failure: Vec::new() }
}

/// Returns a transaction for more writes, which has only the first guards. An inner transaction with
/// compares could fail alone, and so leave half of the writes.
pub(super) fn nested(guards: &[Compare], writes: &[RequestOp]) -> TxnRequest {
    let inner = writes.chunks(NESTED_WIDTH).map(|writes| flat(&[], writes).into());
    let compare = guards.iter().take(NESTED_WIDTH).cloned().collect();
    TxnRequest { compare, success: inner.collect(), failure: Vec::new() }
}

/// Returns a transaction that makes all writes if all guards hold, and else none. Each part of the guards encloses
/// the next, and the innermost has the writes. etcd accepts it only with as many keys as a flat one.
pub(super) fn chained(guards: &[Compare], writes: &[RequestOp]) -> TxnRequest {
    if guards.len().max(writes.len()) <= CHAIN_WIDTH {
        return flat(guards, writes);
    }

    let success = writes.chunks(CHAIN_WIDTH).map(|writes| flat(&[], writes).into()).collect();
    let enclose = |inner: TxnRequest, guards: &[Compare]| flat(guards, &[]).then(inner);
    guards.chunks(CHAIN_WIDTH).fold(TxnRequest { success, ..TxnRequest::new() }, enclose)
}

/// Returns whether a [`chained`] transaction has made its writes.
pub(super) fn has_passed_chain(response: &TxnResponse) -> bool {
    response.succeeded && response.inner().all(has_passed_chain)
}

/// Sends a transaction that may exceed the servers' limits.
pub(super) async fn send_whole(client: &Client, request: TxnRequest) -> Result<TxnResponse, Error> {
    let mut left = MAX_OUTLINE_OPERATIONS;
    let outline = outline(&request, &mut left);
    let operations = MAX_OUTLINE_OPERATIONS - left;
    if operations > BATCH_KEYS {
        match client.txn(outline).await {
            Err(error) if exceeds_limits(&error) => return Err(error),
            // The transaction reports any other error itself.
            _ => {}
        }
    }
    client.txn(request).await
}

/// Returns a transaction without any effect, which has the shape of the first `left` operations of `request`.
/// If a server finds too many operations in it, it would also find too many in `request`.
fn outline(request: &TxnRequest, left: &mut usize) -> TxnRequest {
    let mut shape = TxnRequest::new();
    for operation in &request.success {
        let Some(rest) = left.checked_sub(1) else { break };
        *left = rest;
        shape = shape.then(match &operation.request {
            Some(Request::RequestTxn(inner)) => outline(inner, left),
            _ => TxnRequest::new(),
        });
    }
    shape
}

/// Returns whether a server has refused a transaction for its size, its number of operations, or the keys
/// that it compares.
pub(super) fn exceeds_limits(error: &Error) -> bool {
    is_too_large(error) || TOO_MANY.iter().any(|text| error.to_string().contains(text))
}

/// Returns whether a server has refused a request for its size. The code does not tell: a full store
/// has that of a large message, and every invalid request that of a large request.
pub(super) fn is_too_large(error: &Error) -> bool {
    let (Error::Invalid { message } | Error::Other { message, .. }) = error else { return false };
    let Some((_addr, text)) = message.split_once(": ") else { return false };

    TOO_LARGE.iter().any(|reason| text.starts_with(reason))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::server::MAX_KEY_BYTES;

    #[test]
    fn only_a_refusal_of_the_size_blames_the_size() {
        use mokv::service::{Api, Error as Refusal};

        let of_mokv = |refusal: Refusal| refusal.status(Api::Etcd).message;
        for (text, is_size) in [
            (of_mokv(Refusal::RequestTooLarge), true),
            (of_mokv(Refusal::MessageTooLarge(2, 1)), true),
            ("grpc: received message larger than max (3000000 vs. 2097152)".to_owned(), true),
            (of_mokv(Refusal::MemoryFull), false),
            (of_mokv(Refusal::Overloaded(mokv::service::Overload::Backlog)), false),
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
        use mokv::service::{Api, Error as Refusal};
        use mokv::store::StoreError;

        for refusal in [StoreError::TooManyOperations, StoreError::LargeTxn] {
            let text = Refusal::from(refusal).status(Api::Etcd).message;
            assert!(exceeds_limits(&Error::Invalid { message: format!("a:1: {text}") }), "{text}");
        }
    }

    #[test]
    fn an_outline_has_the_shape_of_its_transaction_up_to_a_limit() {
        let put = RequestOp::from(mokv_client::PutRequest::new("key", "value"));
        let empty = RequestOp::from(TxnRequest::new());
        let outline_of = |request| outline(&request, &mut MAX_OUTLINE_OPERATIONS.clone());
        for form in [flat, nested] {
            let request = form(&[Compare::absent("key")], &vec![put.clone(); 1000]);
            assert_eq!(outline_of(request), form(&[], &vec![empty.clone(); 1000]));

            let huge = form(&[], &vec![put.clone(); 100_000]);
            assert!(outline_of(huge).success.len() <= MAX_OUTLINE_OPERATIONS);
        }
    }

    #[test]
    fn a_batch_fits_into_a_transaction() {
        const { assert!(2 * (BATCH_BYTES + MAX_KEY_BYTES) < mokv::store::TxnLimits::DEFAULT.bytes) };
        const { assert!(mokv::store::TxnLimits::CEILING.bytes <= MAX_STORED_BYTES) };
    }
}
