//! Measures an archiver's lag far from a cluster with many leases, and its memory with large responses.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::Instant;

use ::mokv::prng::Prng;
use ::mokv::proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest, PutRequest};
use mokv_client::{Client, Options, TxnRequest};
use prost::Message;

use super::{Archiver, Bench, LEASES, LIMIT, MEMORY, MOKV, POLL_INTERVAL};
use crate::link::{DELAYED_BYTES, distant};
use crate::parts::ETCD;
use crate::report::number;
use crate::store::{self, Store};
use crate::{Result, http2, keys, load};

/// The number of new leases in each `POLL_INTERVAL`, and the number of those intervals.
const BURSTS: (usize, usize) = (100, 200);
const DELETED_KEYS: usize = 400_000;
/// The number and the size of the values that an archiver catches up with. etcd sends them in one response.
const BACKLOG: (usize, usize) = (1000, 250_000);

fn send(
    store: &Store,
    path: &str,
    callers: usize,
    mut requests: impl Iterator<Item = impl Message>,
) -> Result<u64> {
    let next = |_, _: Option<&[u8]>| Some(requests.next()?.encode_to_vec());
    load::block_on(LIMIT, http2::call(&store.leader, path, callers, next))
}

pub(super) fn leases(bench: &mut Bench<'_>) -> Result<()> {
    let store = bench.start(MOKV, &[], false)?;
    let archiver = Archiver::start(&store, &distant(store.leader.clone())?, LIMIT)?;
    let (began, mut most_lag) = (Instant::now(), 0.0_f64);
    for burst in 1..=BURSTS.1 {
        let ids = burst * BURSTS.0..(burst + 1) * BURSTS.0;
        let grants = ids.clone().map(|id| LeaseGrantRequest { id: id as i64, ttl: 600 });
        send(&store, "/etcdserverpb.Lease/LeaseGrant", BURSTS.0, grants)?;
        send(
            &store,
            keys::PUT,
            BURSTS.0,
            ids.map(|id| PutRequest { lease: id as i64, ..keys::put(id) }),
        )?;
        most_lag = most_lag.max(archiver.read(["lag_seconds"])?[0]);
        thread::sleep((POLL_INTERVAL * burst as u32).saturating_sub(began.elapsed()));
    }
    let rate = (BURSTS.0 * BURSTS.1) as f64 / began.elapsed().as_secs_f64();
    archiver.catch_up(&store)?;
    if DELAYED_BYTES.load(Ordering::Relaxed) < BURSTS.0 * BURSTS.1 * keys::PAYLOAD_BYTES {
        return Err("the archiver has found a direct way to the cluster".into());
    }
    let figures = [("per_second", rate), ("lag_s", most_lag), ("peak_mib", archiver.peak_mib()?)];
    bench.report.record(LEASES, MOKV, &figures);
    let header = "new leases/s | greatest lag, s | peak memory, MiB";
    bench.report.table(
        "An archiver 30 ms from its cluster:",
        header,
        &[figures.map(|it| number(it.1)).into()],
    );
    Ok(())
}

pub(super) fn memory(bench: &mut Bench<'_>) -> Result<()> {
    let mut lines = Vec::new();
    for name in
        [MOKV, ETCD].into_iter().filter(|it| bench.measured().contains(it)).collect::<Vec<_>>()
    {
        let store = bench.start(name, &[], false)?;
        keys::fill(&store, DELETED_KEYS)?;
        let archiver = Archiver::start(&store, &store.leader, LIMIT)?;
        let all = DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false };
        send(&store, "/etcdserverpb.KV/DeleteRange", 1, [all].into_iter())?;
        archiver.catch_up(&store)?;
        let (delete_mib, mut prng) = (archiver.peak_mib()?, Prng::new(1));
        drop(archiver);

        // The load generator sends no request beyond the window of a stream.
        load::block_on(LIMIT, async {
            let client = Client::new([store.leader.clone()], Options::default())?;
            for key in 0..BACKLOG.0 {
                let value = (0..BACKLOG.1 / 8).flat_map(|_| prng.next_u64().to_le_bytes());
                let put = mokv_client::PutRequest::new(keys::name(key), Vec::from_iter(value));
                client.txn(TxnRequest::new().then(put)).await?;
            }
            Ok(())
        })?;
        let backlog_mib = Archiver::resume(&store, &store.leader, LIMIT)?.peak_mib()?;
        store::empty_directory(&store.data.join("volume"))?;
        bench.report.record(
            MEMORY,
            name,
            &[("delete_mib", delete_mib), ("backlog_mib", backlog_mib)],
        );
        lines.push(vec![name.to_owned(), number(delete_mib), number(backlog_mib)]);
    }
    let header = "source | one delete of 400,000 keys | a backlog of 238 MiB";
    bench.report.table("The peak memory of an archiver, in MiB:", header, &lines);
    Ok(())
}
