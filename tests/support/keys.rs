//! Writes, overwrites and deletes many numbered keys.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mokv_client::etcdserverpb::request_op::Request;
use mokv_client::etcdserverpb::response_op::Response;
use mokv_client::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use mokv_client::{Client, Error};

const VALUE_BYTES: usize = 64;
/// The transactions in flight while the keys are written, and the keys in each.
const WRITERS: u64 = 32;
const BATCH: u64 = 32;
/// The maximum number of attempts of a write whose outcome was lost in an election.
const MAX_REPEATS: usize = 10;
/// The number of concurrent writers of [`overwrite`].
const OVERWRITERS: u64 = 500;
/// An ordinary load, in overwrites per second.
const STEADY_RATE: f64 = 3_000.0;

pub fn key(i: u64) -> String {
    format!("key-{i:012}")
}

pub fn value_of(i: u64) -> Vec<u8> {
    format!("{i:0VALUE_BYTES$}").into_bytes()
}

/// Writes `keys` keys, and returns the number of retried transactions.
pub async fn write_all(client: &Client, keys: u64) -> usize {
    let writer = |number: u64| {
        let client = client.clone();
        tokio::spawn(async move {
            let mut repeated = 0;
            for first in (number * BATCH..keys).step_by((WRITERS * BATCH) as usize) {
                repeated += write_until_acknowledged(&client, first..keys.min(first + BATCH)).await;
            }
            repeated
        })
    };
    let mut repeated = 0;
    for task in (0..WRITERS).map(writer).collect::<Vec<_>>() {
        repeated += task.await.expect("every write succeeds in the end");
    }
    repeated
}

/// Writes keys in one transaction, and retries until it is acknowledged. Returns the number of
/// retries.
async fn write_until_acknowledged(client: &Client, keys: Range<u64>) -> usize {
    let put = |i| {
        let key = key(i).into();
        let value = value_of(i).into();
        let put = PutRequest { key, value, ..PutRequest::default() };
        RequestOp { request: Some(Request::RequestPut(put)) }
    };
    let success = keys.clone().map(put).collect();
    let request = TxnRequest { success, ..TxnRequest::default() };
    for repeated in 0..MAX_REPEATS {
        match client.txn(request.clone()).await {
            Ok(_) => return repeated,
            Err(Error::OutcomeUnknown { .. } | Error::Unavailable { .. }) => {}
            Err(other) => panic!("keys {keys:?}: {other}"),
        }
    }
    panic!("keys {keys:?} were not acknowledged in {MAX_REPEATS} tries");
}

/// Deletes all keys in one transaction. Returns their number.
pub async fn delete_all(client: &Client) -> u64 {
    let key = Bytes::from_static(&[0]);
    let range_end = Bytes::from_static(&[0]);
    let delete = DeleteRangeRequest { key, range_end, prev_kv: false };
    let success = vec![RequestOp { request: Some(Request::RequestDeleteRange(delete)) }];
    let request = TxnRequest { success, ..TxnRequest::default() };
    let response = client.txn(request).await.expect("the cluster takes deletes");
    match response.responses[0].response {
        Some(Response::ResponseDeleteRange(ref deleted)) => deleted.deleted as u64,
        ref other => panic!("a delete is answered with {other:?}"),
    }
}

/// Overwrites keys for `time` at an ordinary rate. Returns the latency of each write, measured from
/// its planned start, in ascending order.
pub async fn overwrite(client: &Client, keys: u64, time: Duration) -> Vec<Duration> {
    let began = Instant::now();
    let writers = (0..OVERWRITERS).map(|writer| {
        let client = client.clone();
        tokio::spawn(async move {
            let mut took = Vec::new();
            for round in 0.. {
                let number = round * OVERWRITERS + writer;
                let due = began + Duration::from_secs_f64(number as f64 / STEADY_RATE);
                if due >= began + time {
                    break;
                }
                tokio::time::sleep_until(due.into()).await;
                // An odd factor makes the order of the keys look random to the store.
                let i = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) % keys;
                client.set(key(i), value_of(number)).await.expect("the cluster takes writes");
                took.push(due.elapsed());
            }
            took
        })
    });
    let mut all = Vec::new();
    for writer in writers.collect::<Vec<_>>() {
        all.extend(writer.await.expect("every write succeeds"));
    }
    all.sort_unstable();
    all
}
