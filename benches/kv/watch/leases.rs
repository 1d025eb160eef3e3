//! Measures the cost of leases with a key each, and their simultaneous expiry.

use std::cell::Cell;
use std::iter;
use std::ops::Range;
use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    PutRequest, PutResponse, RangeRequest, RangeResponse, WatchCreateRequest, WatchResponse,
};
use mokv::proto::mvccpb::event::EventType;
use prost::Message;
use tokio::time::sleep_until;

use super::watchers::{Watchers, watch};
use super::{PER_STREAM, Trial, call_all, millis};
use crate::Result;
use crate::http2::{self, Stream};
use crate::keys::{PUT, RANGE, name, put};
use crate::load::join;
use crate::store::Store;

/// The TTL of leases that must not expire, in seconds.
const LONG_TTL: i64 = 3600;
/// The time in which each lease is renewed once. Clients renew after a third of the TTL.
const RENEWAL_PERIOD: Duration = Duration::from_secs(3);
/// The interval at which a stream sends the renewals that are due, as in etcd's Go client.
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

/// Renews the leases of some keys on one stream.
struct Keeper {
    stream: Stream,
    keys: Range<usize>,
}

impl Keeper {
    /// Renews each lease once, in `batches` batches from `first` on.
    async fn renew(mut self, first: Instant, batches: usize) -> Result<Keeper> {
        for batch in 0..batches {
            sleep_until((first + RENEWAL_INTERVAL * batch as u32).into()).await;
            let ids = self.keys.clone().skip(batch).step_by(batches).map(lease_of);
            ids.clone().for_each(|id| self.stream.send(&LeaseKeepAliveRequest { id }));
            for id in ids {
                let response: LeaseKeepAliveResponse = self.stream.receive().await?;
                assert_eq!(response.id, id, "another lease was renewed");
                if response.ttl <= 0 {
                    return Err(
                        "a lease has expired; on a slow machine, raise MOKV_BENCH_SECONDS".into()
                    );
                }
            }
        }
        Ok(self)
    }
}

/// Measures grants, and renewals at once and at a client's pace.
pub(super) async fn cost(trial: &mut Trial<'_>) -> Result<()> {
    let Trial { store, count, .. } = *trial;
    let empty = store.memory()?;
    trial.record_cpu("grant and put", grant(store, count, LONG_TTL)).await?;
    trial.record_memory("grant and put", empty)?;
    let keepers = trial.record_cpu("renew all at once", renew_all(store, count)).await?;
    let (began, gap) = (Instant::now(), RENEWAL_INTERVAL / keepers.len() as u32);
    let batches = RENEWAL_PERIOD.div_duration_f64(RENEWAL_INTERVAL) as usize;
    let paced = (0..).zip(keepers).map(|(i, keeper)| keeper.renew(began + gap * i, batches));
    let name = format!("renew all over {RENEWAL_PERIOD:?}");
    let _open = trial.record_cpu(&name, join(paced)).await?;
    trial.record_memory(&name, empty)?;
    assert_eq!(keys_and_term(store, count).await?.0, count, "keys of live leases are missing");
    Ok(())
}

/// Renews all leases at once, and watches them expire while one client writes.
pub(super) async fn expiry(trial: &mut Trial<'_>) -> Result<()> {
    let Trial { store, count, duration, .. } = *trial;
    let ttl = 2 * duration;
    grant(store, count, ttl.as_secs().cast_signed()).await?;
    let all = WatchCreateRequest { range_end: name(count).into(), ..watch(0) };
    let watcher = Watchers::create(store.leader.clone(), vec![all]).await?;
    let first_due = Instant::now() + ttl;
    renew_all(store, count).await?;
    let last_due = Instant::now() + ttl;
    let (_, term) = keys_and_term(store, count).await?;

    let (ended, mut longest) = (Cell::new(None), Duration::ZERO);
    let deletes = async {
        receive_deletes(watcher.stream, count, first_due).await?;
        ended.set(Some(Instant::now()));
        Ok(())
    };
    let puts = async {
        sleep_until(first_due.into()).await;
        let mut sent = Instant::now();
        let next = |_, _: Option<&[u8]>| {
            longest = longest.max(std::mem::replace(&mut sent, Instant::now()).elapsed());
            ended.get().is_none().then(|| put(count).encode_to_vec())
        };
        http2::call(&store.leader, PUT, 1, next).await
    };
    tokio::try_join!(deletes, puts)?;
    let (left, last_term) = keys_and_term(store, count).await?;
    assert_eq!(left, 0, "keys of expired leases remain");
    // The median of the rounds would hide a single election.
    if last_term != term {
        println!("the expiry raised the term from {term} to {last_term}");
    }
    let ended = ended.get().expect("all deletes have arrived");
    trial.record("all deadlines lie within, ms", millis(last_due - first_due));
    trial.record("first deadline to last event, ms", millis(ended - first_due));
    trial.record("longest put meanwhile, ms", millis(longest));
    trial.record("elections", (last_term - term) as f64);
    Ok(())
}

/// Waits for one delete of each key. None may come before `due`.
async fn receive_deletes(mut stream: Stream, count: usize, due: Instant) -> Result<()> {
    let (mut is_deleted, mut missing) = (vec![false; count], count);
    while missing > 0 {
        let response: WatchResponse = stream.receive().await?;
        assert!(!response.canceled, "the watch ended: {response:?}");
        assert!(Instant::now() >= due, "a lease expired early");
        for event in response.events {
            assert_eq!(event.r#type(), EventType::Delete);
            let key: usize = str::from_utf8(&event.kv.unwrap_or_default().key)?.parse()?;
            assert!(!std::mem::replace(&mut is_deleted[key], true), "{key} was deleted twice");
            missing -= 1;
        }
    }
    Ok(())
}

/// Grants `count` leases, and puts a key with each.
async fn grant(store: &Store, count: usize, ttl: i64) -> Result<()> {
    let grants = (0..count).map(|key| LeaseGrantRequest { id: lease_of(key), ttl });
    let check = |response: LeaseGrantResponse| assert_eq!(response.ttl, ttl);
    call_all(store, "/etcdserverpb.Lease/LeaseGrant", grants, check).await?;
    let puts = (0..count).map(|key| PutRequest { lease: lease_of(key), ..put(key) });
    call_all(store, PUT, puts, |_: PutResponse| {}).await?;
    Ok(())
}

/// Opens streams to each member in turn, and renews every lease without a pause.
async fn renew_all(store: &Store, count: usize) -> Result<Vec<Keeper>> {
    let streams = (0..count).step_by(PER_STREAM).zip(store.members.iter().cloned().cycle());
    join(streams.map(|(first, member)| async move {
        let stream = Stream::open(&member, "/etcdserverpb.Lease/LeaseKeepAlive").await?;
        Keeper { stream, keys: first..first + PER_STREAM }.renew(Instant::now(), 1).await
    }))
    .await
}

/// Returns how many of the first `count` keys exist, and the Raft term.
async fn keys_and_term(store: &Store, count: usize) -> Result<(usize, u64)> {
    let (key, range_end) = (name(0).into(), name(count).into());
    let request = RangeRequest { key, range_end, count_only: true, ..RangeRequest::default() };
    let mut found = RangeResponse::default();
    call_all(store, RANGE, iter::once(request), |response| found = response).await?;
    Ok((found.count as usize, found.header.ok_or("a response without a header")?.raft_term))
}

fn lease_of(key: usize) -> i64 {
    key as i64 + 1
}
