//! Measures the delay of events, the cost of watchers, and puts beside idle watchers.

use std::time::{Duration, Instant};

use mokv::proto::etcdserverpb::watch_request::RequestUnion;
use mokv::proto::etcdserverpb::{PutResponse, WatchCreateRequest, WatchRequest, WatchResponse};
use prost::Message;
use tokio::try_join;

use super::{COUNT, PER_STREAM, Trial, call_all, millis};
use crate::Result;
use crate::http2::{Connection, Endpoint, Stream};
use crate::keys::{PUT, name, put};
use crate::load::{join, quantile_ms};
use crate::store::Store;

pub(crate) const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// The puts of a key that all watchers share.
const SHARED_PUTS: usize = 10;

/// The watchers of one connection.
pub(crate) struct Watchers {
    pub(crate) stream: Stream,
    /// The key of each watcher and the revision of its last event, by its id.
    watched: Vec<(bytes::Bytes, i64)>,
}

impl Watchers {
    /// Opens a stream, and waits until the member has confirmed each watcher.
    pub(crate) async fn create(
        member: String,
        requests: Vec<WatchCreateRequest>,
    ) -> Result<Watchers> {
        Watchers::on(Stream::open(&member, WATCH).await?, requests).await
    }

    /// Creates the watchers on a new stream.
    pub(crate) async fn on(
        mut stream: Stream,
        requests: Vec<WatchCreateRequest>,
    ) -> Result<Watchers> {
        let watched: Vec<_> = requests.iter().map(|request| (request.key.clone(), 0)).collect();
        for request in requests {
            stream
                .send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
        }
        Watchers::confirm(stream, watched).await
    }

    /// Creates `count` watchers of `key`, each in a call of its own.
    pub(crate) async fn apart(
        connection: Connection,
        key: usize,
        count: usize,
    ) -> Result<Watchers> {
        let mut stream = Stream::on(connection);
        for watch_id in 0..count as i64 {
            if watch_id > 0 {
                stream.begin_call();
            }
            let request = WatchCreateRequest { watch_id, ..watch(key) };
            stream
                .send(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
        }
        Watchers::confirm(stream, vec![(name(key).into(), 0); count]).await
    }

    /// Waits until the member has confirmed each watcher.
    async fn confirm(mut stream: Stream, watched: Vec<(bytes::Bytes, i64)>) -> Result<Watchers> {
        for _ in &watched {
            let response: WatchResponse = stream.receive().await?;
            assert!(response.created && !response.canceled, "a watch was refused: {response:?}");
        }
        Ok(Watchers { stream, watched })
    }

    /// Receives and checks one event for each watcher.
    async fn receive(mut self) -> Result<Watchers> {
        let (mut missing, value) = (self.watched.len(), put(0).value);
        while missing > 0 {
            let response: WatchResponse = self.stream.receive().await?;
            assert!(!response.canceled, "a watch ended: {response:?}");
            let (key, revision) = &mut self.watched[response.watch_id as usize];
            missing = missing.checked_sub(response.events.len()).ok_or("too many events")?;
            for event in response.events {
                let pair = event.kv.ok_or("an event without a key")?;
                assert!(pair.key == *key && pair.value == value, "a wrong event: {pair:?}");
                assert!(pair.mod_revision > *revision, "a repeated event: {pair:?}");
                *revision = pair.mod_revision;
            }
        }
        Ok(self)
    }
}

/// Measures the time from the sending of a put until the last watcher has its event.
pub(super) async fn latency(trial: &mut Trial<'_>) -> Result<()> {
    let store = trial.store;
    let (leader, followers): (Vec<_>, Vec<_>) =
        store.members.iter().cloned().partition(|member| *member == store.leader);
    let cases = [
        ("1 watcher at the leader", &leader, 1, 1),
        ("1 watcher at a follower", &followers, 1, 1),
        ("last of 1,000 on 50 connections", &store.members, 1000, 20),
    ];
    for (key, (case, members, count, per_stream)) in cases.into_iter().enumerate() {
        let streams = create(members, count, per_stream, |_| watch(key)).await?;
        let mut delays =
            delays(&Endpoint::plain(&store.leader), streams, key, trial.duration / 4).await?;
        trial.record(&format!("{case}: median, us"), quantile_ms(&mut delays, 0.5) * 1e3);
        trial.record(&format!("{case}: 90%, us"), quantile_ms(&mut delays, 0.9) * 1e3);
    }
    Ok(())
}

/// Puts `key` at the leader for `duration`, one call at a time. Returns the time from the sending
/// of each put until all watchers have its event.
pub(crate) async fn delays(
    leader: &Endpoint,
    mut streams: Vec<Watchers>,
    key: usize,
    duration: Duration,
) -> Result<Vec<Duration>> {
    let mut writer = Connection::open(leader, PUT).await?;
    let (end, request, mut delays) =
        (Instant::now() + duration, put(key).encode_to_vec(), Vec::new());
    while delays.is_empty() || Instant::now() < end {
        let began = Instant::now();
        let events = async { Ok((receive(streams).await?, began.elapsed())) };
        let (_, (idle, delay)) = try_join!(writer.call(&request), events)?;
        streams = idle;
        delays.push(delay);
    }
    Ok(delays)
}

/// Measures watchers with a key each, and then as many of one key. The cost includes the puts.
pub(super) async fn cost(trial: &mut Trial<'_>) -> Result<()> {
    let Trial { store, count, .. } = *trial;
    let empty = store.memory()?;
    let own = trial.record_cpu("create", create(&store.members, count, PER_STREAM, watch)).await?;
    trial.record_memory("create", empty)?;
    let events = async { try_join!(put_all(store, 0..count), receive(own)) };
    let _open = trial.record_cpu("a put for each", events).await?;
    trial.record_memory("a put for each", empty)?;

    let mut shared = create(&store.members, count, PER_STREAM, |_| watch(count)).await?;
    let events = async {
        // One at a time, so that no store can send several events in one response.
        for _ in 0..SHARED_PUTS {
            (_, shared) = try_join!(put_all(store, count..count + 1), receive(shared))?;
        }
        Ok(shared)
    };
    trial.record_cpu(&format!("{SHARED_PUTS} puts that all receive"), events).await?;
    Ok(())
}

/// Measures puts, and then the same beside watchers of keys and ranges between the written keys.
pub(super) async fn idle(trial: &mut Trial<'_>) -> Result<()> {
    let Trial { store, count, duration, .. } = *trial;
    put_all(store, 0..COUNT).await?;
    let without = put_for(store, duration / 4).await?;
    let unwritten = |number: usize| {
        let key = format!("{}/{number}/", name(number % COUNT));
        let end = if number.is_multiple_of(2) { format!("{key}~") } else { String::new() };
        WatchCreateRequest { key: key.into(), range_end: end.into(), ..Default::default() }
    };
    let _open = create(&store.members, count, PER_STREAM, unwritten).await?;
    let with = put_for(store, duration / 4).await?;
    for (i, figure) in ["puts/s", "CPU a put, us"].into_iter().enumerate() {
        trial.record(&format!("{figure}: without watchers"), without[i]);
        trial.record(&format!("{figure}: with idle watchers"), with[i]);
        trial.record(&format!("{figure}: with / without"), with[i] / without[i]);
    }
    Ok(())
}

/// Creates `count` watchers, on streams to each of `members` in turn.
async fn create(
    members: &[String],
    count: usize,
    per_stream: usize,
    request: impl Fn(usize) -> WatchCreateRequest,
) -> Result<Vec<Watchers>> {
    let streams = (0..count).step_by(per_stream).zip(members.iter().cycle());
    join(streams.map(|(first, member)| {
        Watchers::create(member.clone(), (first..first + per_stream).map(&request).collect())
    }))
    .await
}

async fn receive(streams: Vec<Watchers>) -> Result<Vec<Watchers>> {
    join(streams.into_iter().map(Watchers::receive)).await
}

pub(crate) fn watch(key: usize) -> WatchCreateRequest {
    WatchCreateRequest { key: name(key).into(), ..WatchCreateRequest::default() }
}

async fn put_all(store: &Store, keys: impl Iterator<Item = usize>) -> Result<u64> {
    call_all(store, PUT, keys.map(put), |_: PutResponse| {}).await
}

/// Puts [`COUNT`] keys in turn. Returns the puts a second, and the microseconds of CPU for each.
async fn put_for(store: &Store, duration: Duration) -> Result<[f64; 2]> {
    let (began, cpu) = (Instant::now(), store.cpu()?);
    let keys = (0..COUNT).cycle().take_while(|_| began.elapsed() < duration);
    let puts = put_all(store, keys).await? as f64;
    Ok([puts / began.elapsed().as_secs_f64(), millis(store.cpu()? - cpu) * 1e3 / puts])
}
