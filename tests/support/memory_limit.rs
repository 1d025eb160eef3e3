//! Starts clusters with a memory limit, writes to them, and checks the peaks of their resident
//! memory.
//!
//! The limit is 192 MiB, unless `MOKV_MEMORY_MIB` is set.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mokv_client::etcdserverpb::request_op::Request;
use mokv_client::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest};
use mokv_client::{Client, Error};
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::environment::setting;
use crate::keys::key;
use crate::memory::status_bytes;

const WRITERS: u64 = 8;
/// The number of operations in one transaction.
pub const BATCH: u64 = 100;
pub const KIB: u64 = 1 << 10;
/// The time limit for a cluster to free memory, and for a member to catch up.
pub const LIMIT: Duration = Duration::from_mins(2);

pub fn limit_bytes() -> u64 {
    setting("MOKV_MEMORY_MIB", 192u64) << 20
}

pub async fn limited(size: usize) -> Cluster {
    let mut cluster = Cluster::empty();
    cluster.settings = format!("max-memory-bytes: {}\n", limit_bytes());
    cluster.with_long_timeouts().grow(size).await
}

pub fn check_peaks(cluster: &Cluster, step: &str) {
    let peaks = cluster.nodes.iter().map(|node| status_bytes(node.id(), "VmHWM:") >> 20);
    let peaks: Vec<u64> = peaks.collect();
    println!("{step}: peaks of {peaks:?} MiB");
    assert!(peaks.iter().all(|mib| mib << 20 < limit_bytes() / 3 * 4), "{step}: {peaks:?} MiB");
}

/// Writes all of these keys.
pub async fn write(cluster: &Cluster, keys: Range<u64>, value_bytes: u64) {
    write_some(cluster, keys, value_bytes, false).await;
}

pub async fn write_some(
    cluster: &Cluster,
    keys: Range<u64>,
    value_bytes: u64,
    may_fill: bool,
) -> u64 {
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let client = cluster.client();
        let value = Bytes::from(vec![b'v'; value_bytes as usize]);
        let put = move |number| {
            let key = key(number).into();
            let value = value.clone();
            Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })
        };
        writers.spawn(async move {
            for first in (keys.start + writer * BATCH..keys.end).step_by((WRITERS * BATCH) as usize)
            {
                if !send(&client, txn((first..first + BATCH).map(&put)), may_fill).await {
                    return first;
                }
            }
            keys.end
        });
    }
    writers.join_all().await.into_iter().fold(0, u64::max)
}

/// Sends a write until it is acknowledged. With `may_fill`, returns false if the memory is full.
pub async fn send(client: &Client, request: TxnRequest, may_fill: bool) -> bool {
    let began = Instant::now();
    loop {
        match client.txn(request.clone()).await {
            Ok(_) => return true,
            Err(Error::Other { code, .. }) if may_fill && code == "RESOURCE_EXHAUSTED" => {
                return false;
            }
            // Retry, because on a busy machine the leader may change, and a snapshot may take long.
            Err(error) => assert!(began.elapsed() < LIMIT, "{error}"),
        }
    }
}

pub async fn delete_nine_of_ten(client: &Client, keys: u64) {
    for first in (0..keys).step_by(10 * BATCH as usize) {
        let nine_of_ten = (0..BATCH).map(|number| {
            let [key, range_end] = [1, 10].map(|at| key(first + 10 * number + at).into());
            Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false })
        });
        client.txn(txn(nine_of_ten)).await.expect("deletes always get through");
    }
}

pub fn txn(requests: impl IntoIterator<Item = Request>) -> TxnRequest {
    let success = requests.into_iter().map(|request| RequestOp { request: Some(request) });
    TxnRequest { success: success.collect(), ..TxnRequest::default() }
}
